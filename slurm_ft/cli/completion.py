"""The `slurm-ft completion` command."""

from __future__ import annotations

import click
from click.shell_completion import get_completion_class

from slurm_ft.cli import common

INSTALL_PATHS = {
    "bash": "share/bash-completion/completions/slurm-ft",
    "zsh": "share/zsh/site-functions/_slurm-ft",
    "fish": "share/fish/vendor_completions.d/slurm-ft.fish",
}
"""Where each shell looks for completion scripts, relative to the install prefix."""


def script(shell: str) -> str:
    """Returns click's completion script without running the shell, which may not be installed."""
    kind = get_completion_class(shell)
    assert kind is not None
    completer = kind(click.Group(), {}, "slurm-ft", "_SLURM_FT_COMPLETE")
    return completer.source_template % completer.source_vars()


@common.command(
    "completion",
    examples=("slurm-ft completion bash > ~/.local/share/bash-completion/completions/slurm-ft",
              "slurm-ft completion fish | source"),
)  # fmt: skip
@click.argument("shell", type=click.Choice(list(INSTALL_PATHS)), metavar="bash|zsh|fish")
def completion_command(shell: str) -> None:
    """Print the tab completion script for a shell.

    For bash, add `eval "$(slurm-ft completion bash)"` to ~/.bashrc; likewise for zsh. A site's slurm-ft module already
    enables completion for bash and fish.
    """
    click.echo(script(shell))

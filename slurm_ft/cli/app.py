"""The `slurm-ft` command group and entry point.

The command NAME is `NAME_command` in `slurm_ft.cli.NAME`. `COMMANDS` holds the summaries, so `slurm-ft --help` imports
no command.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import signal
import sys
from typing import Any, NoReturn, TextIO

import click
from click.shell_completion import CompletionItem

from slurm_ft import __version__, optional
from slurm_ft.errors import UsageError
from slurm_ft.util import garbage, log_level
from slurm_ft.util.spelling import require_known

COMMANDS = {
    "submit": "Submit a training run to Slurm or Kubernetes, or start it locally.",
    "run": "Start a training run in this allocation, from an sbatch script.",
    "plan": "Estimate spare nodes, checkpoint interval and goodput.",
    "status": "Show the replicas of a run, like squeue.",
    "top": "Watch a run in the terminal, full-screen.",
    "dashboard": "Watch a run in a browser.",
    "logs": "Print or follow the logs of ranks.",
    "explain": "Explain each replica's state and what happens next.",
    "inject": "Inject a fault into a run to test recovery.",
    "report": "Report incidents, recovery times and goodput.",
    "metrics": "Export a run's metrics to Prometheus.",
    "save": "Save a checkpoint now.",
    "rollback": "Take a training back to an earlier checkpoint, and skip data.",
    "export": "Convert a checkpoint of titan to a model for transformers.",
    "replace": "Move a node's ranks to a spare node.",
    "join": "Give this job's nodes to a running training.",
    "leave": "Make a joined job leave its run after a commit.",
    "nodes": "Show failures by node and cause, and name the nodes to drain.",
    "check": "Run node health checks.",
    "stop": "Stop a run gracefully, saving a checkpoint first.",
    "cancel": "Cancel a run without waiting for a checkpoint.",
    "list": "List runs, newest first.",
    "templates": "List, show or copy example sbatch scripts.",
    "docs": "Show the manual.",
    "config": "Show the effective settings and their origins.",
    "env": "Show which environment variables slurm-ft drops or sets.",
    "module": "Print or write the modulefile of an installation.",
    "completion": "Print the completion script of bash, zsh or fish.",
}
COMMON = ("submit", "run", "status", "logs", "explain", "report", "stop", "list", "templates", "docs")
"""The commands that most users need. The help lists them first."""

EXIT_INTERRUPTED = 128 + signal.SIGINT
EXIT_BROKEN_PIPE = 128 + signal.SIGPIPE


class LazyGroup(click.Group):
    """A group that imports a command only when it is invoked."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        optional.require_command(cmd_name)
        command: click.Command = getattr(importlib.import_module(f"slurm_ft.cli.{cmd_name}"), f"{cmd_name}_command")
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = args[0]
        if not name.startswith("-") and not ctx.resilient_parsing:
            if name == "titan":
                hint = "it follows `--`, as in `slurm-ft run -- titan`; `slurm-ft docs titan options` lists its options"
                raise UsageError("`titan` is a program to train with, not a command", hint)
            require_known("command", name, COMMANDS)
        return super().resolve_command(ctx, args)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem[str]]:
        # click's implementation would import every command to check whether it is hidden.
        names = [CompletionItem(name, help=line) for name, line in COMMANDS.items() if name.startswith(incomplete)]
        return names + click.Command.shell_complete(self, ctx, incomplete)

    def invoke(self, ctx: click.Context) -> Any:
        # Handle this before click does, which would exit with code 1.
        try:
            return super().invoke(ctx)
        except BrokenPipeError:
            _exit_on_broken_pipe()

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Common commands"):
            formatter.write_dl([(name, COMMANDS[name]) for name in COMMON])
        with formatter.section("Other commands"):
            formatter.write_dl([(name, line) for name, line in COMMANDS.items() if name not in COMMON])


EPILOG = """\b
Examples:
  slurm-ft submit --cluster local -- python train.py
  slurm-ft status --follow
"""


@click.command(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]}, epilog=EPILOG)
@click.version_option(__version__, prog_name="slurm-ft", message="%(prog)s %(version)s")
def cli() -> None:
    """Fault-tolerant PyTorch training inside one Slurm allocation."""
    log_level.configure("CLI")


def main() -> NoReturn:
    """Runs the CLI. Exits with 130 on Ctrl-C, and silently with 141 on a broken pipe (`slurm-ft logs | head`)."""
    garbage.collect_rarely()
    if any(argument.startswith("--env") for argument in sys.argv):
        from slurm_ft.cli.hidden_env import hide_secrets

        hide_secrets()
    for stream in (sys.stdout, sys.stderr):
        _replace_unencodable(stream)
    try:
        result = cli.main(prog_name="slurm-ft", standalone_mode=False)
        sys.stdout.flush()
    except click.ClickException as error:
        error.show()
        sys.exit(error.exit_code)
    except (KeyboardInterrupt, click.Abort):
        sys.exit(EXIT_INTERRUPTED)
    except BrokenPipeError:
        _exit_on_broken_pipe()
    sys.exit(result if isinstance(result, int) else 0)


def _exit_on_broken_pipe() -> NoReturn:
    # Buffered output would raise again when Python flushes it at exit.
    with contextlib.suppress(OSError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    sys.exit(EXIT_BROKEN_PIPE)


def _replace_unencodable(stream: TextIO) -> None:
    reconfigure = getattr(stream, "reconfigure", None)
    if reconfigure is not None:
        reconfigure(errors="replace")

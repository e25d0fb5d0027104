"""The command decorator, shared options and output helpers. Data goes to stdout, messages to stderr."""

from __future__ import annotations

import functools
import json
import os
import sys
from collections.abc import Callable, Mapping
from itertools import takewhile
from typing import Any, TypeVar

import click
from click.core import ParameterSource

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.settings import config

PARAMETERS = {"runs": ("runs", "runs_folder")}
"""Maps settings to the command parameters they provide defaults for, where the names differ."""
GPUS_HINT = "write `#SBATCH --gpus-per-node=N` in a script; with `slurm-ft submit`, use --gpus-per-node"
FOREIGN_OPTIONS = {
    "--array": "write `#SBATCH --array=...` in the job's script; see `slurm-ft docs jobs job-arrays`",
    "--gpus": GPUS_HINT,
    "-G": GPUS_HINT,
    "--nodes": "write `#SBATCH --nodes=N` in a script; with `slurm-ft submit -- COMMAND`, use --nodes-per-replica",
    "--nnodes": "a run trains on all nodes of its job; with `slurm-ft submit -- COMMAND`, use --nodes-per-replica",
    "--nproc-per-node": "each GPU gets one rank; for another number, use --ranks-per-node",
}

F = TypeVar("F", bound=Callable[..., Any])


def command(name: str, examples: tuple[str, str], **settings: Any) -> Callable[[Callable[..., Any]], click.Command]:
    """Declares a command that accepts -h and whose help ends with two examples."""
    epilog = "\b\nExamples:\n" + "\n".join(f"  {line}" for line in examples)
    context = {"help_option_names": ["-h", "--help"], **settings.pop("context_settings", {})}
    return click.command(name, epilog=epilog, context_settings=context, **{"cls": Configured, **settings})


class Configured(click.Command):
    """A command that takes the defaults of its options from the settings named in `keys`."""

    keys: tuple[str, ...] = ("runs",)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        has_separator = "--" in args
        own_args = args[: args.index("--")] if has_separator else list(args)  # the parser consumes `args`
        takes_separator_as_folder = has_separator and own_args[-1:] in (["--run-dir"], ["--runs"])
        # Options that `submit` reads from a script have no parent, and lack the values that only the job knows.
        is_command_line = ctx.parent is not None and not ctx.resilient_parsing
        if takes_separator_as_folder and is_command_line:
            raise UsageError(f"{own_args[-1]} has no value before `--`", "name a folder; a shell variable may be unset")
        wants_help = "-h" in own_args or "--help" in own_args
        if not wants_help and not ctx.resilient_parsing:
            self._load_defaults(ctx)
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            takes_program = self.name in ("run", "submit")
            if takes_program and (hint := _hint_for_option(error.option_name, own_args, has_separator)):
                raise UsageError(f"there is no option {error.option_name}", hint) from None
            raise

    def _load_defaults(self, ctx: click.Context) -> None:
        """Makes the settings the defaults of the parameters. Reads no file if no parameter has a setting."""
        keys_by_parameter = {}
        for item in self.params:
            for key in self.keys:
                if item.name and item.name in PARAMETERS.get(key, (key,)):
                    keys_by_parameter[item.name] = key
        if keys_by_parameter:
            defaults = current_settings().defaults()
            ctx.default_map = {name: defaults[key] for name, key in keys_by_parameter.items() if key in defaults}


def _hint_for_option(name: str, own_args: list[str], has_separator: bool) -> str | None:
    """Returns a hint if an unknown option is sbatch's, torchrun's or the program's."""
    if hint := FOREIGN_OPTIONS.get(name.replace("_", "-")):
        return hint
    follows_script = any(word.endswith((".py", ".sh")) for word in takewhile(lambda word: word != name, own_args))
    if follows_script and not has_separator:
        return "put `--` in front of your program and its options"
    return None


def current_settings() -> config.Settings:
    """Returns the settings, which a command loads only once."""
    shared = click.get_current_context().meta
    if __name__ not in shared:
        shared[__name__] = config.load()
    settings: config.Settings = shared[__name__]
    return settings


def is_explicit(name: str, context: click.Context | None = None) -> bool:
    """Returns whether a parameter came from the command line rather than from a setting or default."""
    return (context or click.get_current_context()).get_parameter_source(name) is ParameterSource.COMMANDLINE


def options(*decorators: Callable[[Any], Any]) -> Callable[[F], F]:
    """Returns one decorator for several of click's parameters, which keep their order."""
    return lambda function: functools.reduce(lambda wrapped, add: add(wrapped), reversed(decorators), function)


def run_argument(function: F) -> F:
    """Adds the optional RUN argument and `--runs DIR`."""
    function = click.argument("run", required=False, metavar="[RUN]", shell_complete=_complete_run)(function)
    return runs_option(function)


def _complete_run(ctx: click.Context, parameter: click.Parameter, incomplete: str) -> list[str]:
    """Returns the run names that start with `incomplete`, newest first."""
    folder = ctx.params.get("runs_folder") or os.environ.get(env.RUNS) or "runs"
    try:
        with os.scandir(folder) as entries:
            runs = [entry for entry in entries if entry.is_dir() and not entry.name.startswith(".")]
        runs.sort(key=lambda entry: entry.stat().st_mtime, reverse=True)
    except OSError:
        return []
    return [entry.name for entry in runs if entry.name.startswith(incomplete)]


RUNS_HELP = f"Parent directory of run folders (or ${env.RUNS})."
DRY_RUN_HELP = "Print what would be done without doing it."
VERBOSE_HELP = "Also print routine events, such as job steps starting, quorum changes and each rank's exit."


runs_option = click.option("--runs", "runs_folder", metavar="DIR", default="runs", show_default=True, help=RUNS_HELP)
json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON.")
dry_run_option = click.option("--dry-run", is_flag=True, help=DRY_RUN_HELP)


def print_json(value: Mapping[str, Any]) -> None:
    click.echo(json.dumps(value, indent=1, ensure_ascii=False, allow_nan=False))


def print_message(message: str) -> None:
    click.echo(message, err=True)


def warn(*warnings: str | None) -> None:
    """Prints each warning that is neither None nor empty."""
    for warning in filter(None, warnings):
        print_message(f"warning: {warning}")


def use_color() -> bool:
    """Returns whether stdout is a color terminal and NO_COLOR is unset."""
    return sys.stdout.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"

"""The `slurm-ft templates` command."""

from __future__ import annotations

from importlib.resources import files
from pathlib import Path

import click

from slurm_ft.cli import common
from slurm_ft.errors import UsageError
from slurm_ft.util.spelling import require_known

EPILOG = """\b
Examples:
  slurm-ft templates list
  slurm-ft templates copy any_script
"""


FOLDER = files("slurm_ft").joinpath("sbatch_templates")
SELF_CONTAINED = (".py", ".yaml")
"""The suffixes of templates that need no sbatch script."""


def names() -> list[str]:
    """Returns the template names: sbatch scripts without their suffix, Python programs and SkyPilot tasks with it."""
    all_files = {item.name for item in FOLDER.iterdir()}
    scripts = {name.removesuffix(".sbatch") for name in all_files if name.endswith(".sbatch")}
    others = {name for name in all_files if name.endswith(SELF_CONTAINED)}
    return sorted(scripts | others - {f"{name}.py" for name in scripts})


def file_of(name: str) -> str:
    return name if name.endswith(SELF_CONTAINED) else f"{name}.sbatch"


def text(name: str) -> str:
    """Returns a template's content. Raises UsageError for an unknown name."""
    require_known("template", name, names())
    return FOLDER.joinpath(file_of(name)).read_text(encoding="utf-8")


def program(name: str) -> str:
    """Returns the template's training script (train_ddp.py for train_ddp.sbatch), or '' if it has none."""
    file = FOLDER.joinpath(f"{name}.py")
    return file.read_text(encoding="utf-8") if file.is_file() else ""


def summary(name: str) -> str:
    """Returns the first sentence of a template's header comment."""
    lines = [line[2:] for line in text(name).splitlines() if line.startswith("# ")]
    return " ".join(lines).split(". ")[0].rstrip(".")


def _complete(ctx: click.Context, parameter: click.Parameter, incomplete: str) -> list[str]:
    return [name for name in names() if name.startswith(incomplete)]


@click.group(epilog=EPILOG, context_settings={"help_option_names": ["-h", "--help"]})
def templates_command() -> None:
    """Example sbatch scripts, for `sbatch` or `slurm-ft submit`, and example programs."""


@common.command("list", examples=("slurm-ft templates list", "slurm-ft templates list | grep titan"))
def list_templates() -> None:
    """List the templates with a one-line summary."""
    width = max(map(len, names()))
    for name in names():
        click.echo(f"{name:<{width}}  {summary(name)}")


@common.command("show", examples=("slurm-ft templates show chain", "slurm-ft templates show chain > my_job.sbatch"))
@click.argument("name", shell_complete=_complete)
def show(name: str) -> None:
    """Print a template."""
    click.echo(text(name), nl=False)


@common.command("copy", examples=("slurm-ft templates copy any_script", "slurm-ft templates copy chain my_job.sbatch"))
@click.argument("name", shell_complete=_complete)
@click.argument("target", required=False, type=click.Path(path_type=Path), metavar="[FILE]")
@common.dry_run_option
def copy(name: str, target: Path | None, dry_run: bool) -> None:
    """Copy a template and its training script, if any, to FILE or the current directory. Never overwrites files."""
    content = text(name)
    training = program(name)
    target = target or Path(file_of(name))
    if target.is_dir():
        target /= file_of(name)
    script_path = target.with_name(f"{name}.py")
    if dry_run:
        click.echo(f"# would write {target}" + (f" and {script_path}" if training else ""))
        return
    if not _write(target, content):
        raise UsageError(f"`{target}` already exists", "choose another file name")
    if training:
        if _write(script_path, training):
            common.print_message(f"wrote {script_path}")
        else:
            common.print_message(f"{script_path} already exists and was not changed")
    if name.endswith(SELF_CONTAINED):
        hint = "see its header for how to launch it"
    else:
        hint = f"submit it with `slurm-ft submit {target}`"
    common.print_message(f"wrote {target}; {hint}")


def _write(target: Path, content: str) -> bool:
    """Creates a file. Returns False if it already exists."""
    try:
        with target.open("x", encoding="utf-8") as file:
            file.write(content)
    except FileExistsError:
        return False
    except OSError as error:
        raise UsageError(f"`{target}` cannot be written: {error.strerror}", "choose another file name") from None
    return True


for subcommand in (list_templates, show, copy):
    templates_command.add_command(subcommand)

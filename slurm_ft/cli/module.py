"""The `slurm-ft module` command."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import click

from slurm_ft import __version__
from slurm_ft.cli import common
from slurm_ft.errors import UsageError
from slurm_ft.util import lookup

NAME = "slurm-ft"
WHATIS = "fault-tolerant PyTorch training inside one Slurm allocation"
HELP = (
    "slurm-ft trains with several replicas and restarts failed ones within the same job.",
    "First steps: slurm-ft --help, slurm-ft docs, man slurm-ft.",
    "In an sbatch script: exec slurm-ft run -- python train.py",
)
XDG_DEFAULT = "/usr/local/share:/usr/share"
"""The default of an unset XDG_DATA_DIRS, which the modulefile must preserve."""


def tcl(prefix: str, version: str = __version__) -> str:
    """Returns the Tcl modulefile, for Environment Modules or Lmod."""
    lines = [
        "#%Module1.0",
        f"# Written by slurm-ft {version}.",
        *(f"module-whatis {quote_tcl(line)}" for line in _whatis(version)),
        "proc ModulesHelp { } {",
        *(f"    puts stderr {quote_tcl(line)}" for line in HELP),
        "}",
        f"conflict {NAME}",
        f"set root {quote_tcl(_validate_prefix(prefix))}",
        "setenv SLURM_FT_ROOT $root",
        "prepend-path PATH $root/bin",
        "# The trailing empty entry keeps the system's man pages.",
        "prepend-path MANPATH $root/share/man",
        "append-path MANPATH {}",
        "prepend-path XDG_DATA_DIRS $root/share",
        f"append-path XDG_DATA_DIRS {XDG_DEFAULT}",
    ]
    return "\n".join(lines) + "\n"


def lua(prefix: str, version: str = __version__) -> str:
    """Returns the Lua modulefile for Lmod."""
    help_text = "\\n".join(HELP)
    lines = [
        f"-- Written by slurm-ft {version}.",
        *(f"whatis({quote_lua(line)})" for line in _whatis(version)),
        f'help("{help_text}")',
        f'conflict("{NAME}")',
        f"local root = {quote_lua(_validate_prefix(prefix))}",
        'setenv("SLURM_FT_ROOT", root)',
        'prepend_path("PATH", root .. "/bin")',
        "-- The trailing empty entry keeps the system's man pages.",
        'prepend_path("MANPATH", root .. "/share/man")',
        'append_path("MANPATH", "")',
        'prepend_path("XDG_DATA_DIRS", root .. "/share")',
        f'append_path("XDG_DATA_DIRS", "{XDG_DEFAULT}")',
    ]
    return "\n".join(lines) + "\n"


FORMATS = {"tcl": tcl, "lua": lua}


def write(folder: Path, prefix: str, version: str = __version__) -> list[Path]:
    """Writes both modulefiles under `folder`, which can go on MODULEPATH, and returns their paths."""
    texts = {folder / NAME / version: tcl(prefix, version), folder / NAME / f"{version}.lua": lua(prefix, version)}
    (folder / NAME).mkdir(parents=True, exist_ok=True)
    for path, text in texts.items():
        path.write_text(text, encoding="utf-8")
    return list(texts)


def own_prefix() -> str:
    """Returns this installation's prefix: the one from scripts/install_centre, or the Python environment."""
    environment = Path(sys.prefix)
    parent = environment.parent
    return str(parent if lookup.exists(parent / "bin" / "slurm-ft") else environment)


def _whatis(version: str) -> tuple[str, str, str]:
    return f"Name: {NAME}", f"Version: {version}", f"Description: {WHATIS}"


def _validate_prefix(prefix: str) -> str:
    """Returns the normalized prefix. Raises UsageError if it cannot be used in PATH."""
    if not prefix.startswith("/"):
        raise UsageError(f"the prefix `{prefix}` is not an absolute path", "use the full path of the installation")
    if ":" in prefix or "\n" in prefix:
        raise UsageError(f"the prefix {prefix!r} contains a colon or newline", "install it under another name")
    return prefix.rstrip("/") or "/"


def quote_tcl(text: str) -> str:
    return '"' + re.sub(r'([\\"$\[\]{}])', r"\\\1", text) + '"'


def quote_lua(text: str) -> str:
    return '"' + re.sub(r'([\\"])', r"\\\1", text) + '"'


@common.command(
    "module",
    examples=("slurm-ft module --format lua", "slurm-ft module --write /opt/modulefiles --prefix /opt/slurm-ft"),
)
@click.option(
    "--format", "form", type=click.Choice(list(FORMATS)),
    help="tcl for Environment Modules, lua for Lmod.  [default: lua where Lmod is loaded, else tcl]",
)  # fmt: skip
@click.option("--prefix", type=click.Path(), help="Install prefix that the module loads.  [default: this one]")
@click.option("--write", "folder", type=click.Path(path_type=Path), metavar="FOLDER",
              help="Write both formats to FOLDER/slurm-ft/ instead of printing.")  # fmt: skip
@common.dry_run_option
def module_command(form: str | None, prefix: str | None, folder: Path | None, dry_run: bool) -> None:
    """Print the modulefile that loads an installation of slurm-ft.

    The prefix must hold bin/slurm-ft.
    """
    prefix = os.path.abspath(prefix) if prefix else own_prefix()
    if folder is None:
        form = form or ("lua" if "LMOD_CMD" in os.environ else "tcl")
        click.echo(FORMATS[form](prefix), nl=False)
        return
    if dry_run:
        click.echo(f"# would write {folder / NAME}/{__version__} and .lua, for {prefix}")
        return
    for path in write(folder, prefix):
        common.print_message(f"wrote {path}")

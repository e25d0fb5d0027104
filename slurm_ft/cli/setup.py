"""The commands that set slurm-ft up and train nothing: `config`, `env`, `module`, `completion` and `templates`.

`config` prints a settings file. `env` prints no values: a user's environment holds tokens and passwords. `module`
writes the modulefile of this installation, for Environment Modules (Tcl) and Lmod (Lua). The script of `completion`
is click's: at each Tab it asks `slurm-ft` itself, so it never grows old. Some templates have a training script with
them, under the same name: train_ddp.sbatch runs train_ddp.py.
"""

from __future__ import annotations

import difflib
import json
import os
import re
import sys
from collections.abc import Iterator, Mapping
from importlib.resources import files
from pathlib import Path
from typing import NamedTuple

import click
from click.shell_completion import get_completion_class

from slurm_ft import __version__, config, env
from slurm_ft.agent.environ import RankContext, rank_environment
from slurm_ft.cli import common
from slurm_ft.errors import UsageError
from slurm_ft.submit.job_environ import variables_to_drop


@common.command(
    "config", examples=("slurm-ft config --show-origin", "slurm-ft config --profile lumi-g"), cls=click.Command
)
@click.option("--show-origin", is_flag=True, help="Show the file or variable that set each value, and its source.")
@common.json_option
@click.option("--profiles", is_flag=True, help="List the bundled site profiles.")
@click.option("--profile", metavar="NAME", help="Print a bundled site profile.")
@click.option("--sample", is_flag=True, help="Print a sample settings file with every setting commented out.")
@click.option("--slurm", is_flag=True, help="Show the Slurm version and whether queries use pyslurm or Slurm's commands.")
def config_command(
    show_origin: bool, as_json: bool, profiles: bool, profile: str | None, sample: bool, slurm: bool
) -> None:
    """Show the effective settings for this user and directory.

    Precedence, highest first: options, environment variables, ./slurm-ft.toml, user file, site file, profile, defaults.
    """
    if profiles:
        for name in config.profiles():
            click.echo(f"{name:<18} {config.profile_text(name).splitlines()[0].lstrip('# ')}")
    elif profile:
        click.echo(config.profile_text(profile), nl=False)
    elif sample:
        click.echo(config.sample(), nl=False)
    elif slurm:
        _slurm(as_json)
    else:
        settings = config.settings(os.environ, Path.cwd())
        if as_json:
            common.print_json(_as_json(settings))
        else:
            click.echo("\n".join(_lines(settings, show_origin)))


def _slurm(as_json: bool) -> None:
    from slurm_ft.slurm.client import SlurmClient, choose
    from slurm_ft.slurm.commands import Commands

    release = "{}.{:02d}".format(*SlurmClient().version())
    choice = choose(Commands())
    if as_json:
        common.print_json({"schema": 1, "slurm": release, "reader": choice.reader.name, "why": choice.why})
    else:
        click.echo(f"Slurm {release}, queried through {choice.reader.name} ({choice.why})")


def _lines(settings: config.Settings, show_origin: bool) -> Iterator[str]:
    for key in config.KEYS:
        if items := settings.lists.get(key.name):
            yield f"{key.name} = ["
            yield from (_line(f"  {json.dumps(item.value, ensure_ascii=False)},", item, show_origin) for item in items)
            yield "]"
        elif item := settings.single.get(key.name):
            yield _line(f"{key.name} = {json.dumps(item.value, ensure_ascii=False)}", item, show_origin)
    if settings.network:
        yield "\n[network]"
    for name, item in settings.network.items():
        note = "  # overridden by your environment" if show_origin and name in os.environ else ""
        yield _line(f"{name} = {json.dumps(item.value, ensure_ascii=False)}", item, show_origin) + note


def _line(text: str, item: config.Value, show_origin: bool) -> str:
    if not show_origin:
        return text
    return f"{text:<34}  # {item.origin}{f' ({item.source})' if item.source else ''}"


def _as_json(settings: config.Settings) -> dict[str, object]:
    def entry(item: config.Value) -> dict[str, object]:
        return {"value": item.value, "origin": item.origin, "source": item.source}

    return {
        "schema": 1,
        "settings": {name: entry(item) for name, item in settings.single.items()}
        | {name: [entry(item) for item in items] for name, items in settings.lists.items()},
        "network": {name: entry(item) for name, item in settings.network.items()},
    }


class VariableRow(NamedTuple):
    """How a variable changes on entering a job, job step or rank. The field names are JSON keys.

    `what` is dropped, set, set-if-unset or extended.
    """

    into: str
    variable: str
    what: str
    why: str


@common.command("env", examples=("slurm-ft env", "slurm-ft env --into rank --json"))
@click.option("--into", type=click.Choice(["job", "step", "rank"]), help="Show only the changes at this stage.")
@common.json_option
def env_command(into: str | None, as_json: bool) -> None:
    """Show which environment variables slurm-ft drops or sets. Values are not printed.

    The stages are `job` (from this shell to a submitted job), `step` (to a replica's job step) and `rank` (to the
    training process). All other variables pass unchanged.
    """
    rows = [row for row in (*_job(os.environ), *_step(os.environ), *_rank()) if into in (None, row.into)]
    if as_json:
        common.print_json({"schema": 1, "variables": [row._asdict() for row in rows]})
        return
    width = max((len(row.variable) for row in rows), default=8)
    click.echo(f"{'INTO':<5} {'VARIABLE':<{width}} {'WHAT':<13} WHY")
    for row in rows:
        click.echo(f"{row.into:<5} {row.variable:<{width}} {row.what:<13} {row.why}")


def _job(surroundings: Mapping[str, str]) -> Iterator[VariableRow]:
    for name, why in sorted(variables_to_drop(surroundings).items()):
        yield VariableRow("job", name, "dropped", why)
    for name, item in config.settings(surroundings, Path.cwd()).network.items():
        yield VariableRow("job", name, "set-if-unset", item.origin)


def _step(surroundings: Mapping[str, str]) -> Iterator[VariableRow]:
    from slurm_ft.launch.srun import INHERITED_VARIABLES, step_environment

    after = step_environment(surroundings, "")
    dropped = (
        sorted(set(surroundings) - set(after)) if "SLURM_JOB_ID" in surroundings else ["SLURM_*", "SRUN_*", "SBATCH_*"]
    )
    kept = ", ".join(sorted(INHERITED_VARIABLES))
    for name in dropped:
        yield VariableRow("step", name, "dropped", f"srun options are passed explicitly; kept: {kept}")
    for name in sorted(set(step_environment({}, ""))):
        yield VariableRow("step", name, "set", MEANINGS.get(name, "distinguishes srun's own failure from the program's"))


MEANINGS = {item.name: item.meaning for item in env.VARIABLES}


def _rank() -> Iterator[VariableRow]:
    """Yields the variables that the agent sets, by building a rank's environment with and without existing values."""
    context = RankContext("", 0, 1, 1, 1, 0, 0, 1, 1, "host", 1, "", "lighthouse", "")
    names = rank_environment({}, context, {}, ())
    with_own = rank_environment(dict.fromkeys(names, "own"), context, {}, ())
    for name in sorted(names):
        what = "set-if-unset" if with_own[name] == "own" else "extended" if "own" in with_own[name] else "set"
        yield VariableRow("rank", name, what, MEANINGS.get(name, RANK_DEFAULT_REASONS.get(name, "-")))


RANK_DEFAULT_REASONS = {
    "OMP_NUM_THREADS": "1: ranks share the node's cores",
    "PYTHONUNBUFFERED": "1: output reaches the rank's log immediately",
    "RES_OPTIONS": "a lost DNS query costs 1 s instead of 5 s",
    "RUST_LOG": "warn: reduces the logging of torchft's Rust code",
    "THP_MEM_ALLOC_ENABLE": "1: huge pages for CPU tensors, so a killed rank exits faster",
    "no_proxy": "the replica's nodes, so torchft's HTTP traffic bypasses proxies",
    "NO_PROXY": "the replica's nodes, so torchft's HTTP traffic bypasses proxies",
}


NAME = "slurm-ft"
WHATIS = "fault-tolerant PyTorch training inside one Slurm allocation"
HELP = (
    "slurm-ft trains with several replicas and restarts failed ones within the same job.",
    "First steps: slurm-ft --help, man slurm-ft.",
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
    return str(parent if (parent / "bin" / "slurm-ft").exists() else environment)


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
        common.say(f"wrote {path}")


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


EPILOG = """\b
Examples:
  slurm-ft templates list
  slurm-ft templates copy any_script
"""


FOLDER = files("slurm_ft").joinpath("sbatch_templates")


def names() -> list[str]:
    """Returns the template names: sbatch scripts without their suffix, SkyPilot task files with it."""
    templates = (item.name.removesuffix(".sbatch") for item in FOLDER.iterdir() if item.name.endswith((".sbatch", ".yaml")))
    return sorted(templates)


def file_of(name: str) -> str:
    return name if name.endswith(".yaml") else f"{name}.sbatch"


def text(name: str) -> str:
    """Returns a template's content. Raises UsageError for an unknown name."""
    if name not in (known := names()):
        close = difflib.get_close_matches(name, known, 1)
        hint = f"did you mean `{close[0]}`?" if close else f"templates: {', '.join(known)}"
        raise UsageError(f"there is no template `{name}`", hint)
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
    """Example sbatch scripts, for `sbatch` or `slurm-ft submit`."""


@common.command("list", examples=("slurm-ft templates list", "slurm-ft templates list | grep titan"))
def list_templates() -> None:
    """List the templates with a one-line summary."""
    width = max(map(len, names()))
    for name in names():
        click.echo(f"{name:<{width}}  {summary(name)}")


@common.command("show", examples=("slurm-ft templates show chain", "slurm-ft templates show chain > my_job.sbatch"))
@click.argument(
    "name", shell_complete=_complete
)
def show(name: str) -> None:
    """Print a template."""
    click.echo(text(name), nl=False)


@common.command("copy", examples=("slurm-ft templates copy any_script", "slurm-ft templates copy chain my_job.sbatch"))
@click.argument(
    "name", shell_complete=_complete
)
@click.argument("target", required=False, type=click.Path(path_type=Path), metavar="[FILE]")
@common.dry_run_option
def copy(name: str, target: Path | None, dry_run: bool) -> None:
    """Copy a template and its training script, if any, to FILE or the current directory. Never overwrites files."""
    content, training = text(name), program(name)
    target = target or Path(file_of(name))
    target = target / file_of(name) if target.is_dir() else target
    script_path = target.with_name(f"{name}.py")
    if dry_run:
        click.echo(f"# would write {target}" + (f" and {script_path}" if training else ""))
        return
    if not _write(target, content):
        raise UsageError(f"`{target}` already exists", "choose another file name")
    if training:
        common.say(f"wrote {script_path}" if _write(script_path, training) else f"{script_path} already exists and was not changed")
    hint = (
        "see its header for how to launch it"
        if name.endswith(".yaml")
        else f"submit it with `slurm-ft submit {target}`"
    )
    common.say(f"wrote {target}; {hint}")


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

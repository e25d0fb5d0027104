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
@click.option("--show-origin", is_flag=True, help="Say where each value comes from, and where it is documented.")
@common.json_option
@click.option("--profiles", is_flag=True, help="List the site profiles that are shipped, and leave.")
@click.option("--profile", metavar="NAME", help="Print a shipped profile's file, and leave.")
@click.option("--sample", is_flag=True, help="Print a file that has every setting in a comment, and leave.")
@click.option("--slurm", is_flag=True, help="Say which Slurm is here and who asks it (pyslurm or its commands).")
def config_command(
    show_origin: bool, as_json: bool, profiles: bool, profile: str | None, sample: bool, slurm: bool
) -> None:
    """Show the settings that hold for this user in this folder.

    From high to low: options, variables, ./slurm-ft.toml, the user's file, the site's file, a profile, defaults.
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
        found = config.settings(os.environ, Path.cwd())
        if as_json:
            common.print_json(_as_json(found))
        else:
            click.echo("\n".join(_lines(found, show_origin)))


def _slurm(as_json: bool) -> None:
    from slurm_ft.slurm.client import SlurmClient, choose
    from slurm_ft.slurm.commands import Commands

    release = "{}.{:02d}".format(*SlurmClient().version())
    choice = choose(Commands())
    if as_json:
        common.print_json({"schema": 1, "slurm": release, "reader": choice.reader.name, "why": choice.why})
    else:
        click.echo(f"Slurm {release}, asked by {choice.reader.name} ({choice.why})")


def _lines(found: config.Settings, show_origin: bool) -> Iterator[str]:
    for key in config.KEYS:
        if items := found.lists.get(key.name):
            yield f"{key.name} = ["
            yield from (_line(f"  {json.dumps(item.value, ensure_ascii=False)},", item, show_origin) for item in items)
            yield "]"
        elif item := found.single.get(key.name):
            yield _line(f"{key.name} = {json.dumps(item.value, ensure_ascii=False)}", item, show_origin)
    if found.network:
        yield "\n[network]"
    for name, item in found.network.items():
        own = "  # your environment has a value, which stays" if show_origin and name in os.environ else ""
        yield _line(f"{name} = {json.dumps(item.value, ensure_ascii=False)}", item, show_origin) + own


def _line(text: str, item: config.Value, show_origin: bool) -> str:
    if not show_origin:
        return text
    return f"{text:<34}  # {item.origin}{f' ({item.source})' if item.source else ''}"


def _as_json(found: config.Settings) -> dict[str, object]:
    def entry(item: config.Value) -> dict[str, object]:
        return {"value": item.value, "origin": item.origin, "source": item.source}

    return {
        "schema": 1,
        "settings": {name: entry(item) for name, item in found.single.items()}
        | {name: [entry(item) for item in items] for name, items in found.lists.items()},
        "network": {name: entry(item) for name, item in found.network.items()},
    }


class VariableRow(NamedTuple):
    """What happens to one variable on its way into `into`: dropped, set, set-if-unset or extended."""

    into: str
    variable: str
    what: str
    why: str


@common.command("env", examples=("slurm-ft env", "slurm-ft env --into rank --json"))
@click.option("--into", type=click.Choice(["job", "step", "rank"]), help="Only what happens on the way into this.")
@common.json_option
def env_command(into: str | None, as_json: bool) -> None:
    """Show which of your variables are dropped, and which are set, on the way into a job and its ranks.

    Others cross unchanged. `job` is the way from this shell into a submitted job, `step` from there into a replica's
    step, `rank` from there into a rank.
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
    gone = (
        sorted(set(surroundings) - set(after)) if "SLURM_JOB_ID" in surroundings else ["SLURM_*", "SRUN_*", "SBATCH_*"]
    )
    kept = ", ".join(sorted(INHERITED_VARIABLES))
    for name in gone:
        yield VariableRow("step", name, "dropped", f"each option of a step is written out; kept: {kept}")
    for name in sorted(set(step_environment({}, ""))):
        yield VariableRow("step", name, "set", MEANINGS.get(name, "tells srun's own failure from the program's"))


MEANINGS = {item.name: item.meaning for item in env.VARIABLES}


def _rank() -> Iterator[VariableRow]:
    """What an agent sets, found by trying it on an empty environment and on one that has the names already."""
    place = RankContext("", 0, 1, 1, 1, 0, 0, 1, 1, "host", 1, "", "lighthouse", "")
    names = rank_environment({}, place, {}, ())
    with_own = rank_environment(dict.fromkeys(names, "own"), place, {}, ())
    for name in sorted(names):
        what = "set-if-unset" if with_own[name] == "own" else "extended" if "own" in with_own[name] else "set"
        yield VariableRow("rank", name, what, MEANINGS.get(name, WORDS.get(name, "-")))


WORDS = {
    "OMP_NUM_THREADS": "1: ranks share the host's cores",
    "PYTHONUNBUFFERED": "1: what a rank prints is in its log at once",
    "RES_OPTIONS": "a question to the nameserver that is lost costs 1 s and not 5",
    "RUST_LOG": "warn: torchft's Rust half is talkative",
    "THP_MEM_ALLOC_ENABLE": "1: large pages for torch on the host; a dead rank is gone sooner",
    "no_proxy": "the replica's hosts: torchft speaks HTTP between them",
    "NO_PROXY": "the replica's hosts: torchft speaks HTTP between them",
}


NAME = "slurm-ft"
WHATIS = "keeps a distributed PyTorch training alive inside one Slurm allocation"
HELP = (
    "slurm-ft runs a training as replicas and starts a broken one again, in the same job.",
    "First steps: slurm-ft --help, man slurm-ft.",
    "In an sbatch script: exec slurm-ft run -- python train.py",
)
XDG_DEFAULT = "/usr/local/share:/usr/share"
"""What an unset XDG_DATA_DIRS means (XDG Base Directory Specification); setting it must not hide these."""


def tcl(prefix: str, version: str = __version__) -> str:
    """The modulefile for Environment Modules, which Lmod reads too."""
    lines = [
        "#%Module1.0",
        f"# Written by slurm-ft {version}.",
        *(f"module-whatis {tcl_word(line)}" for line in _whatis(version)),
        "proc ModulesHelp { } {",
        *(f"    puts stderr {tcl_word(line)}" for line in HELP),
        "}",
        f"conflict {NAME}",
        f"set root {tcl_word(_checked(prefix))}",
        "setenv SLURM_FT_ROOT $root",
        "prepend-path PATH $root/bin",
        "# The empty entry at the end stands for the system's own pages.",
        "prepend-path MANPATH $root/share/man",
        "append-path MANPATH {}",
        "prepend-path XDG_DATA_DIRS $root/share",
        f"append-path XDG_DATA_DIRS {XDG_DEFAULT}",
    ]
    return "\n".join(lines) + "\n"


def lua(prefix: str, version: str = __version__) -> str:
    """The modulefile for Lmod."""
    words = "\\n".join(HELP)
    lines = [
        f"-- Written by slurm-ft {version}.",
        *(f"whatis({lua_word(line)})" for line in _whatis(version)),
        f'help("{words}")',
        f'conflict("{NAME}")',
        f"local root = {lua_word(_checked(prefix))}",
        'setenv("SLURM_FT_ROOT", root)',
        'prepend_path("PATH", root .. "/bin")',
        "-- The empty entry at the end stands for the system's own pages.",
        'prepend_path("MANPATH", root .. "/share/man")',
        'append_path("MANPATH", "")',
        'prepend_path("XDG_DATA_DIRS", root .. "/share")',
        f'append_path("XDG_DATA_DIRS", "{XDG_DEFAULT}")',
    ]
    return "\n".join(lines) + "\n"


FORMATS = {"tcl": tcl, "lua": lua}


def write(folder: Path, prefix: str, version: str = __version__) -> list[Path]:
    """Write both below `folder`, which is then fit for MODULEPATH; gives their paths."""
    texts = {folder / NAME / version: tcl(prefix, version), folder / NAME / f"{version}.lua": lua(prefix, version)}
    (folder / NAME).mkdir(parents=True, exist_ok=True)
    for path, text in texts.items():
        path.write_text(text, encoding="utf-8")
    return list(texts)


def own_prefix() -> str:
    """The installation that this process belongs to: what scripts/install_centre made, or our environment."""
    environment = Path(sys.prefix)
    centre = environment.parent
    return str(centre if (centre / "bin" / "slurm-ft").exists() else environment)


def _whatis(version: str) -> tuple[str, str, str]:
    return f"Name: {NAME}", f"Version: {version}", f"Description: {WHATIS}"


def _checked(prefix: str) -> str:
    """The prefix as it may stand in a search path. Raises UsageError for one that may not."""
    if not prefix.startswith("/"):
        raise UsageError(f"the prefix `{prefix}` is not an absolute path", "give the whole path of the installation")
    if ":" in prefix or "\n" in prefix:
        raise UsageError(f"the prefix {prefix!r} cannot stand in a search path", "install it under another name")
    return prefix.rstrip("/") or "/"


def tcl_word(text: str) -> str:
    """A word that Tcl takes literally."""
    return '"' + re.sub(r'([\\"$\[\]{}])', r"\\\1", text) + '"'


def lua_word(text: str) -> str:
    """A string that Lua takes literally."""
    return '"' + re.sub(r'([\\"])', r"\\\1", text) + '"'


@common.command(
    "module",
    examples=("slurm-ft module --format lua", "slurm-ft module --write /opt/modulefiles --prefix /opt/slurm-ft"),
)
@click.option(
    "--format", "form", type=click.Choice(list(FORMATS)),
    help="tcl for Environment Modules, lua for Lmod.  [default: lua where Lmod is loaded, else tcl]",
)  # fmt: skip
@click.option("--prefix", type=click.Path(), help="The installation to load.  [default: this one]")
@click.option("--write", "folder", type=click.Path(path_type=Path), metavar="FOLDER",
              help="Write both formats below FOLDER, as slurm-ft/VERSION, instead.")  # fmt: skip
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


PLACES = {
    "bash": "share/bash-completion/completions/slurm-ft",
    "zsh": "share/zsh/site-functions/_slurm-ft",
    "fish": "share/fish/vendor_completions.d/slurm-ft.fish",
}
"""Where each shell looks for its completion script, below an installation's prefix."""


def script(shell: str) -> str:
    """The completion script for a shell of PLACES. No shell is run for it: this machine may not have that one."""
    kind = get_completion_class(shell)
    assert kind is not None
    completer = kind(click.Group(), {}, "slurm-ft", "_SLURM_FT_COMPLETE")
    return completer.source_template % completer.source_vars()


@common.command(
    "completion",
    examples=("slurm-ft completion bash > ~/.local/share/bash-completion/completions/slurm-ft",
              "slurm-ft completion fish | source"),
)  # fmt: skip
@click.argument("shell", type=click.Choice(list(PLACES)), metavar="bash|zsh|fish")
def completion_command(shell: str) -> None:
    """Print the script that lets your shell complete slurm-ft.

    In a start-up file of bash or zsh: `eval "$(slurm-ft completion bash)"`. A centre's module does it, but not for zsh.
    """
    click.echo(script(shell))


EPILOG = """\b
Examples:
  slurm-ft templates list
  slurm-ft templates copy any_script
"""


FOLDER = files("slurm_ft").joinpath("sbatch_templates")


def names() -> list[str]:
    """sbatch scripts by their bare name, task files of SkyPilot with their ending."""
    found = (item.name.removesuffix(".sbatch") for item in FOLDER.iterdir() if item.name.endswith((".sbatch", ".yaml")))
    return sorted(found)


def file_of(name: str) -> str:
    return name if name.endswith(".yaml") else f"{name}.sbatch"


def text(name: str) -> str:
    """A template's text. Raises UsageError with the ones that there are."""
    if name not in (known := names()):
        close = difflib.get_close_matches(name, known, 1)
        hint = f"did you mean `{close[0]}`?" if close else f"templates: {', '.join(known)}"
        raise UsageError(f"there is no template `{name}`", hint)
    return FOLDER.joinpath(file_of(name)).read_text(encoding="utf-8")


def program(name: str) -> str:
    """The text of the training script that a template brings with it; '' when it has none."""
    file = FOLDER.joinpath(f"{name}.py")
    return file.read_text(encoding="utf-8") if file.is_file() else ""


def summary(name: str) -> str:
    """The first sentence of a template's comment."""
    lines = [line[2:] for line in text(name).splitlines() if line.startswith("# ")]
    return " ".join(lines).split(". ")[0].rstrip(".")


def _complete(ctx: click.Context, parameter: click.Parameter, begun: str) -> list[str]:
    return [name for name in names() if name.startswith(begun)]


@click.group(epilog=EPILOG, context_settings={"help_option_names": ["-h", "--help"]})
def templates_command() -> None:
    """sbatch scripts to start from, for `sbatch` or `slurm-ft submit`."""


@common.command("list", examples=("slurm-ft templates list", "slurm-ft templates list | grep titan"))
def list_them() -> None:
    """List the templates, each with one sentence."""
    width = max(map(len, names()))
    for name in names():
        click.echo(f"{name:<{width}}  {summary(name)}")


@common.command("show", examples=("slurm-ft templates show chain", "slurm-ft templates show chain > my_job.sbatch"))
@click.argument(
    "name", shell_complete=lambda ctx, parameter, begun: [name for name in names() if name.startswith(begun)]
)
def show(name: str) -> None:
    """Print a template."""
    click.echo(text(name), nl=False)


@common.command("copy", examples=("slurm-ft templates copy any_script", "slurm-ft templates copy chain my_job.sbatch"))
@click.argument(
    "name", shell_complete=lambda ctx, parameter, begun: [name for name in names() if name.startswith(begun)]
)
@click.argument("target", required=False, type=click.Path(path_type=Path), metavar="[FILE]")
@common.dry_run_option
def copy(name: str, target: Path | None, dry_run: bool) -> None:
    """Copy a template to FILE, or into the current folder, with its training script if it has one. Nothing is
    overwritten."""
    content, training = text(name), program(name)
    target = target or Path(file_of(name))
    target = target / file_of(name) if target.is_dir() else target
    beside = target.with_name(f"{name}.py")
    if dry_run:
        click.echo(f"# would write {target}" + (f" and {beside}" if training else ""))
        return
    if not _write(target, content):
        raise UsageError(f"`{target}` is there already", "name another file")
    if training:
        common.say(f"wrote {beside}" if _write(beside, training) else f"{beside} is there already, and stays as it is")
    how = (
        "its first lines say how it is launched"
        if name.endswith(".yaml")
        else f"submit it with `slurm-ft submit {target}`"
    )
    common.say(f"wrote {target}; {how}")


def _write(target: Path, content: str) -> bool:
    """Write a new file; False when there is one."""
    try:
        with target.open("x", encoding="utf-8") as file:
            file.write(content)
    except FileExistsError:
        return False
    except OSError as error:
        raise UsageError(f"`{target}` cannot be written: {error.strerror}", "name another file") from None
    return True


for verb in (list_them, show, copy):
    templates_command.add_command(verb)

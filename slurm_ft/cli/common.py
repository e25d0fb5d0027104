"""What the commands share: their decorator, the RUN argument, how they print, and the options that make a RunSpec.

Data goes to stdout, words to stderr. A command is declared with `@command("name", examples=(...))`, so that
every help has `-h` and ends with two examples.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import importlib.util
import json
import os
import re
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

import click
from click.core import ParameterSource

from slurm_ft import config, env
from slurm_ft.core.spec import (
    CONTAINER_RUNTIMES,
    ON_DIVERGENCE,
    STANDBY,
    Budget,
    HostSpec,
    Policy,
    ReplicaSpec,
    RunSpec,
)
from slurm_ft.env import KEEPER_MODES
from slurm_ft.errors import SpecError, UsageError
from slurm_ft.rank_command import expand_titan, is_python, program_index

PARAMETERS = {"runs": ("runs", "runs_folder"), "time": ("time_limit",)}
"""The parameters of commands that stand for a setting, where they are called differently."""

F = TypeVar("F", bound=Callable[..., Any])


def command(name: str, examples: tuple[str, str], **settings: Any) -> Callable[[Callable[..., Any]], click.Command]:
    """Declare a command whose help ends with two examples."""
    epilog = "\b\nExamples:\n" + "\n".join(f"  {line}" for line in examples)
    context = {"help_option_names": ["-h", "--help"], **settings.pop("context_settings", {})}
    return click.command(name, epilog=epilog, context_settings=context, **{"cls": Configured, **settings})


class Configured(click.Command):
    """A command whose defaults are the settings of the site, the user and the project, those in `keys`."""

    keys: tuple[str, ...] = ("runs",)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        own = args[: args.index("--")] if "--" in args else args
        wanted = {
            item.name: key for item in self.params for key in self.keys if item.name in PARAMETERS.get(key, (key,))
        }
        if wanted and not ctx.resilient_parsing and not {"-h", "--help"} & set(own):
            chosen = config.settings(os.environ, Path.cwd()).defaults()
            ctx.default_map = {name: chosen[key] for name, key in wanted.items() if name and key in chosen}
        return super().parse_args(ctx, args)


def was_typed(name: str, context: click.Context | None = None) -> bool:
    """Was this parameter given on the command line, and does not come from a setting or the default?"""
    return (context or click.get_current_context()).get_parameter_source(name) is ParameterSource.COMMANDLINE


def run_argument(function: F) -> F:
    """The optional RUN and `--runs DIR`."""
    function = click.argument("run", required=False, metavar="[RUN]", shell_complete=_complete_run)(function)
    return runs_option(function)


def _complete_run(ctx: click.Context, parameter: click.Parameter, incomplete: str) -> list[str]:
    """The runs whose names begin so, newest first."""
    folder = ctx.params.get("runs_folder") or os.environ.get(env.RUNS) or "runs"
    try:
        with os.scandir(folder) as entries:
            found = [entry for entry in entries if entry.is_dir() and not entry.name.startswith(".")]
        found.sort(key=lambda entry: entry.stat().st_mtime, reverse=True)
    except OSError:
        return []
    return [entry.name for entry in found if entry.name.startswith(incomplete)]


RUNS_HELP = f"The folder that holds run folders (or ${env.RUNS})."
DRY_RUN_HELP = "Print what would be done and do nothing."
VERBOSE_HELP = "Also print routine events, such as job steps starting, quorum changes and each rank's exit."


def runs_option(function: F) -> F:
    return click.option("--runs", "runs_folder", metavar="DIR", default="runs", show_default=True, help=RUNS_HELP)(
        function
    )


def json_option(function: F) -> F:
    return click.option("--json", "as_json", is_flag=True, help="Print JSON.")(function)


def dry_run_option(function: F) -> F:
    return click.option("--dry-run", is_flag=True, help=DRY_RUN_HELP)(function)


def print_json(value: Mapping[str, Any]) -> None:
    click.echo(json.dumps(value, indent=1, ensure_ascii=False, allow_nan=False))


def say(words: str) -> None:
    """Words for people: stderr."""
    click.echo(words, err=True)


def coloured() -> bool:
    """May stdout be coloured? Only a terminal, and not when NO_COLOR is set (https://no-color.org)."""
    return sys.stdout.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


# --- values of --env may be secrets, and every user of a host can read all command lines (`ps`) -----------------


OPTION = b"--env"
ARG_START, ARG_END = 47, 48
"""Fields of /proc/self/stat, counted from 0: where the kernel finds the words of our command line."""


def secrets(words: Sequence[bytes]) -> list[tuple[int, int]]:
    """Where the values of `--env` begin and end, in a command line whose words are parted by one byte. Pure."""
    found, place, is_value = [], 0, False
    for word in words:
        if word == b"--":
            break
        text = word.removeprefix(OPTION + b"=") if word.startswith(OPTION + b"=") else word if is_value else b""
        _, equals, value = text.partition(b"=")
        if equals and value:
            found.append((place + len(word) - len(value), place + len(word)))
        is_value = word == OPTION
        place += len(word) + 1
    return found


def hide_secrets() -> None:
    """Write over them in our own command line, as others see it. Python has its own copy of the words."""
    with contextlib.suppress(OSError, ValueError, IndexError):
        fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
        start, end = (int(fields[number - 2]) for number in (ARG_START, ARG_END))
        line = Path("/proc/self/cmdline").read_bytes()
        if not start or end - start != len(line):
            return
        for begins, ends in secrets(line.split(b"\0")):
            ctypes.memset(start + begins, ord("x"), ends - begins)


# --- the options that `submit` and `run` share -------------------------------------------------------------------


_DEFAULTS = Policy()
ORPHAN_TIMEOUT_HERE = 120.0
"""On one machine there is nobody else to bring up a head, and no shared file system to wait for."""

_OPTIONS = (
    click.option("--name", help="The run's name.  [default: the program's]"),
    click.option("--run-dir", type=click.Path(),
                 help="The run folder; reuse it to resume.  [default: RUNS/NAME-JOBID]"),
    click.option("--force-resume", is_flag=True, help="Resume in --run-dir although another program has run there."),
    click.option("--runs", type=click.Path(), metavar="DIR", default="runs", show_default=True, help=RUNS_HELP),
    click.option("--replicas", type=int, help="Replicas of the model that train together."),
    click.option("--min-replicas", type=int, default=1, show_default=True,
                 help="The fewest with which the training goes on."),
    click.option("--nodes-per-replica", type=int, default=1, show_default=True, help="Hosts of one replica."),
    click.option("--ranks-per-node", type=int, help="Ranks on each host.  [default: its GPUs, or 1]"),
    click.option("--spares", type=int, default=0, show_default=True, help="Hosts held back for repairs."),
    click.option("--restarts-in-place", type=int, default=_DEFAULTS.in_place.restarts, show_default=True,
                 help=f"Repairs of a replica without Slurm, within {_DEFAULTS.in_place.seconds:.0f} s."),
    click.option("--restarts-by-step", type=int, default=_DEFAULTS.step.restarts, show_default=True,
                 help=f"Repairs by a new step on the same hosts, within {_DEFAULTS.step.seconds:.0f} s."),
    click.option("--hang-after", type=float, metavar="SECONDS",
                 help="Restart a replica that has stood still so long while its peers move; 0 never. If not given: "
                      f"{_DEFAULTS.hang_after:g}, and a program without report() or torchft is only flagged."),
    click.option("--outage-timeout", type=float, default=_DEFAULTS.outage_timeout, show_default=True, metavar="SECONDS",
                 help="How long a run that has trained waits for storage, the network or missing hosts."),
    click.option("--reconnect-timeout", type=float, default=_DEFAULTS.reconnect_timeout, show_default=True,
                 metavar="SECONDS", help="How long an unreachable host keeps its ranks if no spare can replace it."),
    click.option("--slow-after", type=float, default=_DEFAULTS.slow_after, show_default=True, metavar="SECONDS",
                 help="Name a host that is slower than its peers for so long; 0 never."),
    click.option("--replace-slow", is_flag=True, help="A spare takes the place of such a host."),
    click.option("--on-divergence", type=click.Choice(ON_DIVERGENCE), default=_DEFAULTS.on_divergence,
                 show_default=True, help="What follows when replicas have different weights."),
    click.option("--save-every", default="", metavar="INTERVAL",
                 help="Write a checkpoint at this interval: a duration (30m), a number of steps (500), or off.  "
                      "[default: 30m for titan and the templates]"),
    click.option("--keep-saves", type=click.IntRange(min=0), metavar="N",
                 help="Delete all but the newest N checkpoints and the final one; 0 keeps all.  "
                      "[default: 2 for titan and the templates, else all]"),
    click.option("--save-within", type=float, default=_DEFAULTS.save_within, show_default=True, metavar="SECONDS",
                 help="Time for ranks that can save, before a stop or the time limit."),
    click.option("--save-signal", default="", metavar="SIGNAL",
                 help="Asks ranks that do not use slurm-ft to save, such as SIGUSR1.  [default: none]"),
    click.option("--requeue/--no-requeue", default=True, show_default=True,
                 help="Requeue the job when it ends for its time limit."),
    click.option("--zygote/--no-zygote", default=True, show_default=True,
                 help="Fork ranks from a process that has done their imports."),
    click.option("--standby", type=click.Choice(STANDBY), default="spares", show_default=True,
                 help="Hosts on which an agent has done the imports for the next step."),
    click.option("--stage", default="", metavar="DIR",
                 help="Copy the Python environment into this folder of each host's own disk, and start from there."),
    click.option("--health-check", default="", metavar="COMMAND",
                 help="A command that fails on a host unfit to train, such as `slurm-ft check`."),
    click.option("--on-event", default="", metavar="COMMAND",
                 help="A command that is told, in JSON, when a replica is given up, the run ends and the like."),
    click.option("--gpu-cpus", default="", metavar="LISTS",
                 help="The CPUs next to each GPU, in the GPUs' order, as `0-7 8-15`."),
    click.option("--keeper", type=click.Choice(list(KEEPER_MODES)), default="off", show_default=True,
                 help="Keep the state of ranks in memory that outlives them."),
    click.option("--copies", type=int, default=1, show_default=True, metavar="N",
                 help="With 2, snapshots of --keeper are in another host's memory, too."),
    click.option("--state-transport", default="", metavar="WAY",
                 help="How a replica gets a peer's state: auto, tcp, fabric, or fabric:PROVIDER.  [default: auto]"),
    click.option("--image", default="", metavar="IMAGE",
                 help="Run the ranks in a container of this image: a file, or such as docker://rocm/pytorch."),
    click.option("--bind", "binds", multiple=True, metavar="SRC[:DEST[:ro]]",
                 help="A folder of the host that the container has, too; repeatable."),
    click.option("--container-runtime", default="", metavar="NAME",
                 help=f"One of {', '.join(CONTAINER_RUNTIMES)}.  [default: what the hosts have]"),
    click.option("--env", "environment", multiple=True, metavar="NAME=VALUE", help="Set in every rank; repeatable."),
    click.option("--tail", default="", metavar="REPLICA[/RANK]",
                 help="Write this rank's output into the job's log, too."),
    click.option("--verbose", "-v", is_flag=True, help=VERBOSE_HELP),
    click.option("--dry-run", is_flag=True, help=DRY_RUN_HELP),
    click.argument("command", nargs=-1, type=click.UNPROCESSED),
)  # fmt: skip


def spec_options(function: F) -> F:
    """Give a command the options of a RunSpec."""
    return functools.reduce(lambda wrapped, option: option(wrapped), reversed(_OPTIONS), function)


OF_HOSTS = ("health_check", "gpu_cpus", "stage")
SETTINGS = (*OF_HOSTS, "on_event", "image", "container_runtime", "save_every")
"""The settings that options here stand for."""


def _host_spec(options: Mapping[str, Any], cluster: str) -> HostSpec:
    """What the options and the settings say of hosts. What a site set for its hosts says nothing of others: a run that
    is not on Slurm takes what was typed."""
    settings = config.settings(os.environ, Path.cwd())
    if cluster != "slurm":
        typed = {name: options[name] for name in (*OF_HOSTS, "container_runtime") if was_typed(name)}
        return HostSpec(**typed, spare_check=settings.single["spare_check"].value)
    return HostSpec(
        gpu_cpus=options["gpu_cpus"],
        srun_args=settings.get_list("srun_args"),
        scratch=settings.single["scratch"].value if "scratch" in settings.single else "",
        health_check=options["health_check"],
        spare_check=settings.single["spare_check"].value,
        container_runtime=options["container_runtime"],
        stage=options["stage"],
    )


def make_spec(options: Mapping[str, Any], cluster: str, replicas: int, ranks_per_node: int) -> RunSpec:
    """The RunSpec that these options ask for. Raises SpecError with all that is wrong."""
    command = tuple(options["command"])
    image = options["image"] if cluster != "local" or was_typed("image") else ""
    orphan_timeout = max(_DEFAULTS.orphan_timeout, options["outage_timeout"])  # isolated agents wait out an outage too
    policy = Policy(
        min_replicas=options["min_replicas"],
        in_place=Budget(options["restarts_in_place"], _DEFAULTS.in_place.seconds),
        step=Budget(options["restarts_by_step"], _DEFAULTS.step.seconds),
        hang_after=_DEFAULTS.hang_after if options["hang_after"] is None else options["hang_after"],
        hang_after_given=options["hang_after"] == _DEFAULTS.hang_after,
        outage_timeout=options["outage_timeout"],
        reconnect_timeout=options["reconnect_timeout"],
        slow_after=options["slow_after"],
        replace_slow=options["replace_slow"],
        on_divergence=options["on_divergence"],
        save_within=options["save_within"],
        save_every=options["save_every"],
        keep_saves=_DEFAULTS.keep_saves if options["keep_saves"] is None else options["keep_saves"],
        requeue=options["requeue"],
        orphan_timeout=ORPHAN_TIMEOUT_HERE if cluster == "local" else orphan_timeout,
    )
    return RunSpec(
        name=options["name"] or default_name(command),
        replica=ReplicaSpec(
            command,
            options["nodes_per_replica"],
            ranks_per_node,
            pairs(options["environment"]) | _given(env.STATE_TRANSPORT, options["state_transport"]),
            options["zygote"],
            _signal_name(options["save_signal"]),
            options["keeper"],
            options["standby"],
            image,
            (*config.settings(os.environ, Path.cwd()).get_list("binds"), *options["binds"]) if image else (),
            options["copies"],
            _periodic_signal(options),
        ),
        replicas=replicas,
        spares=options["spares"],
        cluster=cluster,
        policy=policy,
        host=_host_spec(options, cluster),
        on_event=options["on_event"],
        force_resume=options["force_resume"],
    ).validate()


def _periodic_signal(options: Mapping[str, Any]) -> bool:
    """Programs exit after TERM, INT and the job's time limit warning, so these never request a periodic checkpoint."""
    harmless = _signal_name(options["save_signal"]) not in ("", "SIGTERM", "SIGINT")
    return bool(options["save_every"]) and harmless and not options.get("signal_is_warning")


def _given(variable: str, text: str) -> dict[str, str]:
    return {variable: text} if text else {}


def _signal_name(text: str) -> str:
    """USR1, SIGUSR1 and usr1 are one signal."""
    word = text.upper()
    return f"SIG{word}" if word and not word.startswith("SIG") else word


def pairs(items: Sequence[str]) -> dict[str, str]:
    """NAME=VALUE options as a dictionary. Raises SpecError for one without a `=`."""
    wrong = [item for item in items if not item.partition("=")[0] or "=" not in item]
    if wrong:
        raise SpecError([(f"--env `{item}` has no `=`", "write --env NAME=VALUE") for item in wrong])
    return dict(item.split("=", 1) for item in items)


def default_name(command: Sequence[str]) -> str:
    """A run's name from its command: the script's or the module's, else the program's."""
    if not command:
        return "run"
    word = command[0]
    index = program_index(command) if is_python(word) else None
    if index is not None:
        word = command[index + 1] if command[index] == "-m" and index + 1 < len(command) else command[index]
    return folder_name(Path(word).stem.rpartition(".")[2])


def folder_name(text: str) -> str:
    """A text with what is not fit for a folder's name replaced: a run is called so."""
    return "".join(letter if letter.isalnum() or letter in "._-" else "-" for letter in text).strip("-") or "run"


def check_program(replica: ReplicaSpec, python: str) -> None:
    """Raises UsageError when the program to run, or the image that it is in, is not on this machine."""
    command = replica.command
    if replica.image:
        check_image(replica.image)
        return
    if command[0] == "titan" and importlib.util.find_spec("torchtitan") is None:
        raise UsageError("`titan` needs torchtitan, which is not installed", 'pip install "/path/to/slurm-ft[train]"')
    argv = expand_titan(command, python)
    if shutil.which(argv[0]) is None:
        raise UsageError(f"there is no program `{argv[0]}` here", "check its spelling, the PATH and loaded modules")
    index = program_index(argv) if is_python(argv[0]) else None
    if index is not None and not argv[index].startswith("-") and not Path(argv[index]).exists():
        raise UsageError(f"there is no script `{argv[index]}`", f"paths are taken from {Path.cwd()}")


def check_image(image: str) -> None:
    """Raises UsageError for an image that is a file by its name, and is not there."""
    if re.match(r"[./~]|.*\.(sif|sqsh|img)$", image) and not Path(image).exists():
        raise UsageError(f"there is no image `{image}`", "give its file, or where it is fetched from: docker://NAME")

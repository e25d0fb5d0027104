"""Applies the settings to a Slurm job, for every way to submit one. settings/defaults.py applies them to its run."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from slurm_ft.errors import UsageError
from slurm_ft.settings.config import Settings
from slurm_ft.slurm.units import sbatch_memory, sbatch_time
from slurm_ft.submit.scripts.sbatch_lines import parse_options, tasks_per_node

SBATCH_OPTIONS = {
    "time": "time",
    "partition": "partition",
    "account": "account",
    "qos": "qos",
    "gpus_per_node": "gpus-per-node",
    "cpus_per_node": "cpus-per-task",
    "mem": "mem",
}
"""Maps settings to sbatch options."""
CONVERTERS = {
    "time": sbatch_time,
    "time-min": sbatch_time,
    "mem": sbatch_memory,
    "mem-per-cpu": sbatch_memory,
    "mem-per-gpu": sbatch_memory,
}
EQUIVALENT_OPTIONS = {
    "gpus": "gpus-per-node",
    "gpus-per-task": "gpus-per-node",
    "gpus-per-socket": "gpus-per-node",
    "mem-per-cpu": "mem",
    "mem-per-gpu": "mem",
    "cpus-per-gpu": "cpus-per-task",
}
"""sbatch options that request the same resource as another. sbatch would add both requests, or reject them."""


@dataclass(frozen=True)
class JobSettings:
    """What the settings add to a job.

    Attributes:
        sbatch_args: Complete sbatch options.
        named: The values of further sbatch options, which override those.
        setup: Shell lines that run before the user's.
        network: Environment variables that the job sets unless they are already set.
    """

    sbatch_args: tuple[str, ...]
    named: dict[str, str]
    setup: tuple[str, ...]
    network: tuple[tuple[str, str], ...]

    def options(self) -> dict[str, str]:
        """Returns the values of all sbatch options by name, with '' for flags."""
        return parse_arguments(self.sbatch_args) | self.named


def job_settings(settings: Settings, own: Mapping[str, str], environ: Mapping[str, str]) -> JobSettings:
    """Returns the settings for a job that has the sbatch options `own`, without those that the user has overridden.

    For example, `--gres=gpu:2` overrides `gpus_per_node`. Raises UsageError for an invalid time or size.
    """
    taken = _subjects(own)
    if "SBATCH_NETWORK" in environ:
        taken.add("network")
    sbatch_args = [text for text in settings.get_list("sbatch_args") if not _is_overridden(text, taken)]
    # Of two options with one name the last wins, so only another form of the same request displaces a setting.
    site = parse_arguments(sbatch_args)
    taken |= _subjects({name: value for name, value in site.items() if name not in SBATCH_OPTIONS.values()})
    values = settings.defaults()
    named = {
        option: sbatch_value(option, values[name], f"the setting {name}")
        for name, option in SBATCH_OPTIONS.items()
        if option not in taken and values.get(name, "") != ""
    }
    tasks = tasks_per_node(own)
    if "cpus-per-task" in named and tasks.isdecimal() and int(tasks) > 1:  # the setting is for the whole node
        named["cpus-per-task"] = str(max(1, values["cpus_per_node"] // int(tasks)))
    return JobSettings(
        sbatch_args=tuple(sbatch_args),
        named=named,
        setup=settings.get_list("setup"),
        network=tuple(settings.variables().items()),
    )


def _subjects(options: Mapping[str, str]) -> set[str]:
    """Returns the names of the options, with one name for all forms of a request for the same resource."""
    subjects = set()
    for name, value in options.items():
        requests_gpus = name in ("gres", "tres-per-task") and "gpu" in value
        subjects.add("gpus-per-node" if requests_gpus else EQUIVALENT_OPTIONS.get(name, name))
    return subjects


def _is_overridden(argument: str, taken: set[str]) -> bool:
    subjects = _subjects(parse_arguments([argument]))
    return bool(subjects) and subjects <= taken


def parse_arguments(arguments: Iterable[str]) -> dict[str, str]:
    """Parses complete sbatch options, such as `--mem=4G` and `-C fast`."""
    words: list[str] = []
    for text in arguments:
        is_one_word = text.startswith("--") and "=" in text.partition(" ")[0]  # its value may contain spaces
        words += [text] if is_one_word else text.split()
    return parse_options(words)


def sbatch_value(option: str, value: str | int, origin: str) -> str:
    """Converts a value such as `8h` to sbatch's format. Raises UsageError, citing `origin`."""
    try:
        return CONVERTERS[option](value) if option in CONVERTERS and isinstance(value, str) else str(value)
    except UsageError as error:
        raise UsageError(f"{origin}: {error.message}", error.hint) from None


def network_lines(network: Iterable[tuple[str, str]]) -> list[str]:
    """Returns the shell lines that export the variables that are not set."""
    return [f'[ "${{{name}+set}}" ] || export {name}={shlex.quote(value)}' for name, value in network]

"""Loads settings from site, user and project files. The precedence is:

    option  >  environment variable  >  ./slurm-ft.toml  >  user file  >  site file  >  profile  >  default

Each file is TOML with the names in KEYS, a `network` table (variables for RCCL, NCCL and libfabric) and a `sources`
table (where each value is documented). `profile` selects a file in slurm_ft/settings/sites as the base. A scalar
overrides lower layers. Lists are concatenated, lowest layer first, because sbatch uses the last of repeated options.
Unknown names are errors.

settings/defaults.py applies them to a run, and submit/job_settings.py to its Slurm job.
"""

from __future__ import annotations

import os
import re
import string
import tomllib
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace
from importlib.resources import files
from pathlib import Path
from typing import Any, NamedTuple

from slurm_ft import env
from slurm_ft.core.preset import Preset
from slurm_ft.core.spec import BAD_NODES, HostSpec
from slurm_ft.core.timeout_settings import SETTINGS, parse_timeout
from slurm_ft.errors import UsageError
from slurm_ft.settings.presets import parse_presets
from slurm_ft.util import lookup
from slurm_ft.util.spelling import require_known
from slurm_ft.util.text_files import parse_toml, read_text_file
from slurm_ft.util.units import parse_duration

PROJECT_FILE = "slurm-ft.toml"
SITE_FILE = "/etc/slurm-ft/config.toml"


class Key(NamedTuple):
    """A setting. `kind` is text, flag, count, duration or texts (a list). The first set one of `variables` wins.

    A text that has `choices` must be one of them.
    """

    name: str
    kind: str
    meaning: str
    variables: tuple[str, ...] = ()
    default: Any = None
    choices: tuple[str, ...] = ()


KEYS = (
    Key("partition", "text", "Slurm partition", (env.PARTITION, "SBATCH_PARTITION")),
    Key("account", "text", "Slurm account", (env.ACCOUNT, "SBATCH_ACCOUNT")),
    Key("qos", "text", "Slurm quality of service", (env.QOS, "SBATCH_QOS")),
    Key("time", "text", "the time limit, such as `8h` or `8:00:00`", (env.TIME,)),
    Key("gpus_per_node", "count", "GPUs to request per node", (env.GPUS_PER_NODE,)),
    Key("cpus_per_node", "count", "CPUs to request per node", (env.CPUS_PER_NODE,)),
    Key("mem", "text", "memory per node, such as `64G`", (env.MEM,)),
    Key("spares", "count", "spare nodes that `slurm-ft submit` allocates", (env.SPARES,), 0),
    Key("max_requeues", "count", "how often a run may requeue its job", (env.MAX_REQUEUES,)),
    Key("gpu_cpus", "text", "one CPU list per GPU for pinning ranks, such as `49-55 57-63`", (env.GPU_CPUS,)),
    Key("srun_args", "texts", "extra options for every srun that slurm-ft starts, such as GPU binding"),
    Key("scratch", "text", "node-local directory for caches; $NAME and ~ are expanded", (env.SCRATCH_ROOT,)),
    Key("stage", "text", "node-local directory to copy the Python environment to", (env.STAGE,)),
    Key(
        "state_interface",
        "text",
        "network interface for state transfers: see `slurm-ft docs settings`",
        (env.STATE_INTERFACE,),
    ),
    Key(
        "health_check",
        "text",
        "command that fails on an unhealthy node: see `slurm-ft docs administration checking-nodes-during-a-run`",
        (env.HEALTH_CHECK,),
    ),
    Key("spare_check", "duration", "time between health checks of an idle spare node", (env.SPARE_CHECK,), 300),
    Key(
        "node_records",
        "text",
        "shared directory of node failures: see `slurm-ft docs administration node-records`",
        (env.NODE_RECORDS,),
    ),
    Key("share_records", "flag", "false keeps your runs out of node_records", (env.SHARE_RECORDS,), True),
    Key(
        "bad_nodes",
        "text",
        f"what to do with bad nodes: {', '.join(BAD_NODES)}",
        (env.BAD_NODES,),
        HostSpec.bad_nodes,
        choices=BAD_NODES,
    ),
    Key("bad_nodes_for", "duration", "how long a failure counts against a node", (), int(HostSpec.bad_nodes_for)),
    Key("image", "text", "the container image that ranks run in: see `slurm-ft docs install containers`", (env.IMAGE,)),
    Key("binds", "texts", "bind mounts for every container, as SRC[:DEST[:ro]]"),
    Key("container_runtime", "text", "apptainer, podman, pyxis or oci", (env.CONTAINER_RUNTIME,)),
    Key(
        "on_event",
        "text",
        "command to run on important events: see `slurm-ft docs monitoring getting-notified`",
        (env.ON_EVENT,),
    ),
    Key(
        "save_every", "text", "the interval of periodic checkpoints: see `slurm-ft docs checkpoints`", (env.SAVE_EVERY,)
    ),
    Key("runs", "text", "parent directory of run folders; $NAME and ~ are expanded", (env.RUNS,), "runs"),
    Key("setup", "texts", "shell lines that a job runs first, such as module load"),
    Key("sbatch_args", "texts", "extra options for sbatch"),
    Key("allowed_sbatch_args", "texts", "options that --sbatch-arg may pass; empty allows all"),
)
BY_NAME = {key.name: key for key in KEYS}
VARIABLES = tuple(
    env.Variable(key.variables[0], "user", f"overrides the setting `{key.name}`") for key in KEYS if key.variables
)
FLAGS = {"true": True, "yes": True, "1": True, "false": False, "no": False, "0": False}
TABLES = ("network", "sources")


@dataclass(frozen=True)
class Layer:
    """The validated contents of one settings file. `origin` names the file in messages."""

    origin: str
    values: Mapping[str, Any] = field(default_factory=dict)
    network: Mapping[str, str] = field(default_factory=dict)
    sources: Mapping[str, str] = field(default_factory=dict)
    profile: str = ""
    timeouts: Mapping[str, float] = field(default_factory=dict)
    presets: Mapping[str, Preset] = field(default_factory=dict)


@dataclass(frozen=True)
class Value:
    """A value, the layer that set it, and its entry in that layer's `sources` table."""

    value: Any
    origin: str
    source: str = ""


@dataclass(frozen=True)
class Settings:
    """The merged layers. Each list item is a separate Value, because items may come from different layers."""

    single: Mapping[str, Value]
    lists: Mapping[str, tuple[Value, ...]]
    network: Mapping[str, Value]
    timeouts: Mapping[str, Value]
    presets: Mapping[str, Value]

    def get_list(self, name: str) -> tuple[str, ...]:
        return tuple(item.value for item in self.lists[name])

    def variables(self) -> dict[str, str]:
        """Returns the `network` variables. They apply only if the user has not set them."""
        return {name: item.value for name, item in self.network.items()}

    def node_records(self, environ: Mapping[str, str]) -> str:
        """Returns the directory of node records as an absolute path, or ''."""
        item = self.single.get("node_records")
        return os.path.abspath(expand_path(item.value, environ)) if item and item.value else ""

    def defaults(self) -> dict[str, Any]:
        """Returns the scalar settings."""
        return {name: item.value for name, item in self.single.items()}

    def named_timeouts(self) -> dict[str, float]:
        """Returns seconds by the names of `--timeout`."""
        return {name: item.value for name, item in self.timeouts.items()}

    def without(self, names: Collection[str]) -> Settings:
        """Returns the other settings. A timeout is named by its field of `Policy`, such as `hang_after`."""
        return replace(
            self,
            single={name: item for name, item in self.single.items() if name not in names},
            lists={name: () if name in names else items for name, items in self.lists.items()},
            timeouts={name: item for name, item in self.timeouts.items() if SETTINGS[name].field not in names},
        )


def load() -> Settings:
    """Returns the effective settings of this process."""
    return settings(os.environ, Path.cwd())


def settings(environ: Mapping[str, str], folder: Path) -> Settings:
    """Returns the effective settings for an environment and a project directory."""
    return combine(list(layers(environ, folder)), environ)


def layers(environ: Mapping[str, str], folder: Path) -> Iterator[Layer]:
    """Yields the existing layers, lowest precedence first."""
    loaded = [read(path) for path in file_paths(environ, folder) if lookup.is_file(path)]
    name = _site_profile(environ)
    for layer in loaded:
        if layer.profile:
            name = layer.profile
    if name:
        yield profile(name)
    yield from loaded


def file_paths(environ: Mapping[str, str], folder: Path) -> list[Path]:
    """Returns the paths of the site, user and project files. Raises UsageError for a missing $SLURM_FT_SITE file."""
    home = environ.get("HOME", "/")
    user = Path(environ.get("XDG_CONFIG_HOME") or f"{home}/.config") / "slurm-ft" / "config.toml"
    return [*_site_paths(environ), user, folder / PROJECT_FILE]


def _site_paths(environ: Mapping[str, str]) -> list[Path]:
    site = environ.get(env.SITE)
    if site and not _site_profile(environ):
        if not lookup.is_file(Path(site)):
            raise UsageError(f"there is no site file `{site}` (from ${env.SITE})", _profiles_hint())
        return [Path(site)]
    if root := environ.get(env.ROOT):
        installed = Path(root) / "etc" / "slurm-ft" / "config.toml"
        if lookup.is_file(installed):
            return [installed]
    return [Path(SITE_FILE)]


def _site_profile(environ: Mapping[str, str]) -> str:
    """Returns $SLURM_FT_SITE if it is a profile name, or '' if it is a path."""
    site = environ.get(env.SITE, "")
    return "" if "/" in site or site.endswith(".toml") else site


def profiles() -> list[str]:
    """Returns the names of the bundled site profiles."""
    return sorted(item.name.removesuffix(".toml") for item in files("slurm_ft").joinpath("settings/sites").iterdir()
                  if item.name.endswith(".toml"))  # fmt: skip


def profile_text(name: str) -> str:
    """Returns the TOML of a bundled profile. Raises UsageError for an unknown name."""
    if name not in profiles():
        raise UsageError(f"there is no site profile `{name}`", _profiles_hint())
    return files("slurm_ft").joinpath(f"settings/sites/{name}.toml").read_text(encoding="utf-8")


def profile(name: str) -> Layer:
    return parse(profile_text(name), f"profile {name}")


def _profiles_hint() -> str:
    return f"use a file path or one of the profiles {', '.join(profiles())}"


def read(path: Path) -> Layer:
    """Reads a settings file. Raises UsageError if it is unreadable or invalid."""
    try:
        return parse(read_text_file(path), str(path))
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error}", "fix its permissions or remove it") from None


def parse(text: str, origin: str) -> Layer:
    """Parses the TOML of a settings file. Raises UsageError if it is invalid."""
    try:
        data = parse_toml(text)
    except tomllib.TOMLDecodeError as error:
        raise UsageError(f"{origin} is not TOML: {error}", 'values are written as name = "value"') from None
    known = [*BY_NAME, *TABLES, "timeouts", "presets", "profile"]
    for name in data:
        require_known("setting", name, known, f"{origin}: there is no")
    values = {name: _validate(BY_NAME[name], value, origin) for name, value in data.items() if name in BY_NAME}
    network, sources = (_validate_table(data.get(table, {}), table, origin) for table in TABLES)
    profile_name = data.get("profile", "")
    if not isinstance(profile_name, str):
        raise UsageError(f"{origin}: invalid profile {profile_name!r}", _profiles_hint())
    timeouts = _timeouts(data.get("timeouts", {}), origin)
    presets = parse_presets(data.get("presets", {}), origin)
    return Layer(origin, values, network, sources, profile_name, timeouts, presets)


def _timeouts(table: Any, origin: str) -> dict[str, float]:
    if not isinstance(table, dict):
        raise UsageError(f"{origin}: timeouts must be a table", 'write [timeouts], and below it collective = "5m"')
    try:
        return dict(parse_timeout(f"{name}={value}") for name, value in table.items())
    except UsageError as error:
        raise UsageError(f"{origin}: [timeouts]: {error.message}", error.hint) from None


def _validate(key: Key, value: Any, origin: str) -> Any:
    if key.choices and value not in key.choices:
        raise UsageError(f"{origin}: invalid value for {key.name}: {value!r}", f"use one of {', '.join(key.choices)}")
    match key.kind, value:
        case ("text", str()) | ("flag", bool()):
            return value
        case "text", int() if key.name == "save_every":  # a number of steps
            return str(value)
        case "duration", str() | float():
            return _duration(str(value), f"{origin}: invalid value for {key.name}")
        case "count" | "duration", int() if not isinstance(value, bool) and value >= 0:
            return value
        case "texts", list() if all(isinstance(item, str) for item in value):
            return value
    expected = {
        "text": 'a string such as "value"',
        "flag": "true or false",
        "count": "a whole number",
        "duration": 'a number of seconds or a duration such as "5m"',
        "texts": 'a list of strings such as ["a", "b"]',
    }
    raise UsageError(f"{origin}: invalid value for {key.name}: {value!r}", f"use {expected[key.kind]}")


def _duration(text: str, context: str) -> float:
    try:
        seconds = parse_duration(text)
    except UsageError as error:
        raise UsageError(f"{context}: {error.message}", error.hint) from None
    return int(seconds) if seconds.is_integer() else seconds


def _validate_table(value: Any, table: str, origin: str) -> dict[str, str]:
    if not isinstance(value, dict) or not all(isinstance(item, str) for item in value.values()):
        raise UsageError(f"{origin}: [{table}] values must be strings", 'write NAME = "value"')
    invalid = [name for name in value if not re.fullmatch(r"[A-Za-z_]\w*", name) or name.startswith("SLURM_")]
    if table == "network" and invalid:
        raise UsageError(
            f"{origin}: [network] cannot set `{invalid[0]}`",
            "use a valid variable name that does not start with SLURM_",
        )
    return dict(value)


def combine(loaded: list[Layer], environ: Mapping[str, str]) -> Settings:
    """Merges the layers, lowest first, and applies environment variables on top."""
    single = {key.name: Value(key.default, "default") for key in KEYS if key.default is not None}
    lists: dict[str, tuple[Value, ...]] = {key.name: () for key in KEYS if key.kind == "texts"}
    network: dict[str, Value] = {}
    for layer in loaded:
        for name, value in layer.values.items():
            source = layer.sources.get(name, "")
            if name in lists:
                lists[name] += tuple(Value(item, layer.origin, source) for item in value)
            else:
                single[name] = Value(value, layer.origin, source)
        for name, text in layer.network.items():
            network[name] = Value(text, layer.origin, layer.sources.get(name, ""))
    single |= dict(_from_variables(environ))
    single["runs"] = replace(single["runs"], value=expand_path(single["runs"].value, environ))
    timeouts = {name: Value(seconds, layer.origin) for layer in loaded for name, seconds in layer.timeouts.items()}
    presets = {name: Value(preset, layer.origin) for layer in loaded for name, preset in layer.presets.items()}
    return Settings(single, lists, network, timeouts, presets)


def _from_variables(environ: Mapping[str, str]) -> Iterator[tuple[str, Value]]:
    for key in KEYS:
        variable = next((name for name in key.variables if environ.get(name)), None)
        if variable is None:
            continue
        yield key.name, Value(_parse_variable(key, variable, environ[variable]), f"${variable}")


def _parse_variable(key: Key, variable: str, text: str) -> Any:
    """Converts the text of an environment variable to the setting's kind. Raises UsageError."""
    invalid = f"invalid ${variable} `{text}`"
    if key.choices and text not in key.choices:
        raise UsageError(invalid, f"use one of {', '.join(key.choices)}")
    match key.kind:
        case "duration":
            return _duration(text, f"invalid ${variable}")
        case "flag":
            if text.lower() not in FLAGS:
                raise UsageError(invalid, "use true or false")
            return FLAGS[text.lower()]
        case "count":
            if not (text.isascii() and text.isdigit()):
                raise UsageError(invalid, "use a whole number")
            return int(text)
    return text


def expand_path(text: str, environ: Mapping[str, str]) -> str:
    """Expands ~ and $NAME in a path. Unset variables stay as they are."""
    if text.startswith("~/"):
        text = environ.get("HOME", "~") + text[1:]
    return string.Template(text).safe_substitute(environ)


def sample() -> str:
    """Returns a settings file with every setting commented out."""
    placeholders = {"text": '"..."', "flag": "false", "count": "0", "duration": '"5m"', "texts": '["..."]'}
    lines = [
        "# Settings of slurm-ft; see `slurm-ft config --show-origin` for the effective values.",
        f'# profile = "..."      # one of {", ".join(profiles())}',
        *(f"# {key.name} = {placeholders[key.kind]}      # {key.meaning}" for key in KEYS),
        "",
        "# Variables for RCCL, NCCL and libfabric, applied unless the user has set them.",
        "[network]",
        '# NCCL_SOCKET_IFNAME = "..."',
        "",
        "# Defaults for --timeout NAME=DURATION: see `slurm-ft docs settings`.",
        "[timeouts]",
        '# collective = "5m"',
        "",
        "# A preset for --preset NAME: see `slurm-ft docs presets defining-a-preset`.",
        "# [presets.NAME]",
        '# checkpoints = ["step_{step}"]',
        '# resume_args = "--resume {checkpoint}"',
        "",
        "# Optional: where each value above is documented.",
        "[sources]",
    ]
    return "\n".join(lines) + "\n"

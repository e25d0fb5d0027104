"""Builds the command that starts a container with Apptainer, Podman, Pyxis or Slurm's OCI support.

The container runs the zygote, which forks the ranks, so restarts reuse the container. The image does not need slurm-ft:
the package directory is mounted read-only at its host path, without the rest of the host's Python.

The container shares the host's network and /dev/shm. It may have its own PID namespace.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from slurm_ft import env
from slurm_ft.agent.containers.binds import DEVICES, Bind, check_sources, collect_binds
from slurm_ft.agent.containers.environ import HOST_ONLY
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.launch.base import Session
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.slurm.backend import allocation_of
from slurm_ft.launch.slurm.srun_command import INDEPENDENT_TASKS, srun_argv, step_environment
from slurm_ft.node.rank_command import (
    BOOTSTRAP,
    IMAGE_PYTHON,
    ZYGOTE,
    expand_titan,
    is_python,
    program_index,
    rank_argv,
    split_program_flag,
)
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.settings import config
from slurm_ft.util import lookup
from slurm_ft.util.files import read_json, write_json

PROGRAMS = {"apptainer": ("apptainer", "singularity"), "podman": ("podman",), "pyxis": ("srun",), "oci": ("srun",)}
"""The executables of each runtime, in order of preference."""
REMOTE = "docker://"
"""Prefix of images that are pulled from a registry if the node does not have them."""

FABRIC = "/dev/infiniband"
GPU_FLAGS = {"cuda": ("--nv",)}
"""NVIDIA's user-space driver must match the host's. AMD's is part of the image, and the container has the host's /dev:
`--rocm` would only put the host's libraries before those of the image."""

BUNDLE_CONFIG = "config.json"
BUNDLE_ROOT = "rootfs"
SHARED_NAMESPACES = frozenset({"network", "ipc", "uts"})
"""Namespaces that the container must share with the host."""


@dataclass(frozen=True)
class Container:
    """How to run a command in a container: prepend `prefix` and start it with `environment`. A nonempty `error`
    explains why the container cannot be started."""

    prefix: tuple[str, ...] = ()
    environment: Mapping[str, str] | None = None
    error: str = ""
    leaves_cgroup: bool = False
    """Whether the runtime may start the container outside the job step's cgroups."""


def choose_runtime(image: str, requested: str, find: Callable[[str], str | None] = shutil.which) -> tuple[str, str]:
    """Returns the runtime for an image and the path of its executable.

    Uses `requested` if set, then the runtime that the image format implies, then the first one installed. Raises
    UsageError if the executable is missing.
    """
    if not requested and _is_bundle(Path(image)):
        requested = "oci"
    elif not requested and image.endswith(".sqsh"):
        requested = "pyxis"
    runtimes = [requested] if requested else ["apptainer", "podman"]
    for runtime in runtimes:
        for program in PROGRAMS[runtime]:
            if path := find(program):
                return runtime, path
    missing = PROGRAMS[requested][0] if requested else "apptainer or podman"
    raise UsageError(
        f"cannot find {missing} on this node to run `{image}`",
        "load the runtime's module, or choose another with --container-runtime",
    )


def apptainer_prefix(program: str, image: str, binds: Sequence[Bind], platform: str) -> tuple[str, ...]:
    """Returns the `apptainer exec` prefix. It uses `--cleanenv`, because the agent sends a filtered environment."""
    args = (arg for bind in binds for arg in ("--bind", str(bind)))
    return (program, "exec", "--cleanenv", *GPU_FLAGS.get(platform, ()), *args, image)


def podman_prefix(
    image: str, binds: Sequence[Bind], platform: str, name: str, exists: Callable[[str], bool]
) -> tuple[str, ...]:
    """Returns the `podman run` prefix.

    The agent moves the container into the job step's cgroups (process.py), so systemd must not manage it. It runs as
    the container's root, which maps to the user and so can write to the run folder. It replaces a container of the same
    name left by a power loss or a killed job step.
    """
    devices = [*DEVICES.get(platform, ()), *([FABRIC] if exists(FABRIC) else [])]
    pull = "missing" if image.startswith(REMOTE) else "never"
    return (
        "podman", "--cgroup-manager=cgroupfs", "run", "--rm", "--replace", f"--name={name}", f"--pull={pull}",
        "--cgroups=no-conmon", "--cgroupns=host", "--network=host", "--ipc=host",
        "--user=0:0", "--entrypoint=", "--log-driver=none", "--sig-proxy=false", "--security-opt=label=disable",
        "--security-opt=seccomp=unconfined", "--cap-add=SYS_PTRACE",
        *(["--group-add=keep-groups"] if platform == "rocm" else []),
        *(f"--device={device}" for device in devices),
        *(f"--volume={bind}" for bind in binds),
        image,
    )  # fmt: skip


def pyxis_options(image: str, binds: Sequence[Bind]) -> tuple[str, ...]:
    """Returns srun's options for Pyxis."""
    mounts = ",".join(map(str, binds))
    return (f"--container-image={_enroot_name(image)}", f"--container-mounts={mounts}", "--no-container-entrypoint")


def _enroot_name(image: str) -> str:
    """Returns an image's name as Enroot writes it: `REGISTRY#IMAGE`, without `docker://`.

    Pyxis looks in a registry for any name that does not start with `.` or `/`, so files get an absolute path.
    """
    if not image.startswith(REMOTE):
        is_file = image.endswith(".sqsh") or os.path.isfile(image)
        return str(Path(image).absolute()) if is_file else image
    name = image.removeprefix(REMOTE)
    first, slash, rest = name.partition("/")
    is_registry = "." in first or ":" in first or first == "localhost"
    if slash and is_registry:
        return f"{first}#{rest}"
    return name


def prepare_container(
    spec: RunSpec,
    paths: RunPaths,
    host: str,
    name: str,
    platform: str,
    environ: Mapping[str, str] = os.environ,
    find: Callable[[str], str | None] = shutil.which,
) -> Container:
    """Returns how to start the run's container on this node. `name` must be unique on the node."""
    image = spec.replica.image
    cwd = Path.cwd()
    scratch = config.expand_path(spec.host.scratch, environ)
    try:
        runtime, program = choose_runtime(image, spec.host.container_runtime, find)
        binds = collect_binds(spec, paths.root, cwd, scratch)
        check_sources(binds)
        if runtime == "apptainer":
            return Container(apptainer_prefix(program, image, binds, platform))
        if runtime == "podman":
            return Container(podman_prefix(image, binds, platform, name, os.path.exists), leaves_cgroup=True)
        if runtime == "pyxis":
            return _job_step_container(spec, paths, host, program, name, pyxis_options(image, binds), environ)
        bundle = paths.containers / name
        image_environ = create_bundle(Path(image).absolute(), bundle, binds, platform)
        return _job_step_container(spec, paths, host, program, name, (f"--container={bundle}",), environ, image_environ)
    except (UsageError, OSError) as error:
        return Container(error=getattr(error, "message", str(error)))


def _job_step_container(
    spec: RunSpec,
    paths: RunPaths,
    host: str,
    srun: str,
    name: str,
    options: Sequence[str],
    environ: Mapping[str, str],
    image_environ: Mapping[str, str] | None = None,
) -> Container:
    """Returns a container that runs as a separate job step, which is the only way Slurm starts containers.

    With an OCI bundle, srun's environment replaces the image's, so srun is given `image_environ`. Raises UsageError
    outside Slurm.
    """
    if not backend_of(spec.cluster).uses_slurm:
        raise UsageError("the pyxis and oci container runtimes need a Slurm job")
    allocation = allocation_of(spec, Session.read(paths, os.environ.get(env.JOINED_JOB, "")))
    cpus = allocation.cpus_per_host
    options = (*options, *spec.host.container_args)
    argv = srun_argv(
        allocation, name, [host], (), *allocation.gpus, "--unbuffered", *INDEPENDENT_TASKS, *options, cpus=cpus
    )
    environment = step_environment(environ, str(paths.root))
    if image_environ is None:
        environment = {n: value for n, value in environment.items() if n == "PATH" or not HOST_ONLY.fullmatch(n)}
    else:
        environment = {n: value for n, value in environment.items() if n.startswith("SLURM_")} | dict(image_environ)
    return Container((srun, *argv[1:]), environment)


def container_argv(command: Sequence[str], modules: Sequence[str], hooks: bool = True) -> tuple[str, list[str | None]]:
    """Returns the image's interpreter and the zygote's argv, in which None stands for the socket descriptor.

    Without modules to preload, the zygote execs the command for each rank.
    """
    argv = split_program_flag(expand_titan(command, IMAGE_PYTHON))
    python = argv[0] if is_python(argv[0]) else IMAGE_PYTHON
    if modules:
        index = program_index(argv)
        return python, [*argv[:index], ZYGOTE, None, BOOTSTRAP, "preload", *argv[index:]]
    return python, [python, "-I", "-S", ZYGOTE, None, BOOTSTRAP, "", *rank_argv(argv, IMAGE_PYTHON, hooks)]


# --- The OCI bundle for `srun --container`, derived from the user's ---------------------------------------------------


def _root_binds(root: Path, target: Path) -> list[Bind]:
    """Returns the bind mounts that make the directory `target` mirror `root`, and copies top-level symlinks.

    Slurm 22.05 ignores the configured root path and looks inside the bundle, and runtimes reject a symlink there.
    """
    target.mkdir(parents=True, exist_ok=True)
    for link in filter(lookup.is_symlink, root.iterdir()):
        with contextlib.suppress(FileExistsError):
            (target / link.name).symlink_to(os.readlink(link))
    return [Bind(str(path), f"/{path.name}") for path in sorted(root.iterdir()) if not lookup.is_symlink(path)]


def adapt_bundle_config(
    config: Mapping[str, Any], root: Sequence[Bind], binds: Sequence[Bind], platform: str
) -> dict[str, Any]:
    """Returns the user's config.json with the host's network and /dev/shm, and `binds` mounted on top of `root`."""
    linux = dict(config.get("linux", {}))
    linux["namespaces"] = [entry for entry in linux.get("namespaces", []) if entry.get("type") not in SHARED_NAMESPACES]
    devices = [Bind(path, path) for path in DEVICES.get(platform, ()) if path.startswith("/")]
    added = [Bind("/dev/shm", "/dev/shm"), *devices, *binds]
    targets = {bind.target for bind in added}
    original = [mount for mount in config.get("mounts", []) if mount.get("destination") not in targets]
    process = {**config.get("process", {}), "terminal": False, "cwd": "/"}
    result = {name: value for name, value in config.items() if name != "hostname"}
    covered = targets | {mount.get("destination") for mount in original}
    mounts = [*_mounts([bind for bind in root if bind.target not in covered]), *original, *_mounts(added)]
    return {**result, "root": {"path": BUNDLE_ROOT}, "process": process, "mounts": mounts, "linux": linux}


def _mounts(binds: Sequence[Bind]) -> list[dict[str, Any]]:
    modes = {False: "rw", True: "ro"}
    return [
        {"destination": bind.target, "source": bind.source, "type": "none", "options": ["rbind", modes[bind.read_only]]}
        for bind in binds
    ]


def _is_bundle(directory: Path) -> bool:
    return lookup.is_file(directory / BUNDLE_CONFIG)


def create_bundle(source: Path, target: Path, binds: Sequence[Bind], platform: str) -> dict[str, str]:
    """Writes an adapted copy of the bundle `source` to `target`. Returns the image's environment variables."""
    config = read_json(source / BUNDLE_CONFIG)
    root = _root_binds(source / config.get("root", {}).get("path", BUNDLE_ROOT), target / BUNDLE_ROOT)
    write_json(target / BUNDLE_CONFIG, adapt_bundle_config(config, root, binds, platform))
    return dict(item.split("=", 1) for item in config.get("process", {}).get("env", []) if "=" in item)

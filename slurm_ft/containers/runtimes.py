"""The container that a host's ranks run in (`--image`): for each runtime a prefix of a command line.

The agent stays on the host. In the container runs the zygote alone (entrypoint.py, zygote.py), from which the
ranks are forked, so an attempt that follows another needs no new container. slurm-ft need not be in the image: its
folder is there at the same path as outside, read-only, and nothing of the host's Python is beside it.

A container shares the host's network, for torch's connections and our sockets, and its /dev/shm. Processes may have
numbers of their own. Pure, but for `container_of`.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from slurm_ft import config
from slurm_ft.containers import oci_bundle
from slurm_ft.containers.binds import DEVICES, Bind, check_sources, collect_binds
from slurm_ft.containers.environ import HOST_ONLY
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.launch.base import Session
from slurm_ft.launch.srun import INDEPENDENT_TASKS, srun_argv, step_environment
from slurm_ft.paths import RunPaths
from slurm_ft.rank_command import BOOTSTRAP, ZYGOTE, expand_titan, is_python, program_index, rank_argv

PROGRAMS = {"apptainer": ("apptainer", "singularity"), "podman": ("podman",), "pyxis": ("srun",), "oci": ("srun",)}
"""The programs of each runtime; the first that there is counts."""
REMOTE = "docker://"
"""Begins the name of an image that is fetched from its registry, where the host does not have it."""
PYTHON = "python3"
"""The image's, where the command names none."""

FABRIC = "/dev/infiniband"
GPU_FLAGS = {"rocm": ("--rocm",), "cuda": ("--nv",)}
"""The same for Apptainer."""


@dataclass(frozen=True)
class Container:
    """How a program is started in it: this `prefix` before its command line, in this environment. Where it cannot be,
    `why` says so."""

    prefix: tuple[str, ...] = ()
    environment: Mapping[str, str] | None = None
    why: str = ""
    leaves_cgroup: bool = False
    """Whether the runtime may start it outside the job step's cgroups."""


def choose_runtime(image: str, named: str, find: Callable[[str], str | None] = shutil.which) -> tuple[str, str]:
    """The runtime for an image, and where its program is: the one that is named, else what the image is made for, else
    what this host has. Raises UsageError where there is none."""
    if not named and oci_bundle.is_bundle(Path(image)):
        named = "oci"
    elif not named and image.endswith(".sqsh"):
        named = "pyxis"
    for runtime in (named,) if named else ("apptainer", "podman"):
        if place := next(filter(None, map(find, PROGRAMS[runtime])), None):
            return runtime, place
    lacks = f"no {PROGRAMS[named][0]}" if named else "neither apptainer nor podman"
    raise UsageError(f"this host has {lacks} to run `{image}` with", "load its module, or name --container-runtime")


def apptainer_prefix(program: str, image: str, binds: Sequence[Bind], platform: str) -> tuple[str, ...]:
    """`--cleanenv`: the environment comes by the agent, which knows what of it is the host's alone."""
    words = (word for bind in binds for word in ("--bind", str(bind)))
    return (program, "exec", "--cleanenv", *GPU_FLAGS.get(platform, ()), *words, image)


def podman_prefix(
    image: str, binds: Sequence[Bind], platform: str, name: str, has: Callable[[str], bool]
) -> tuple[str, ...]:
    """The agent moves the container into the step's cgroups (cgroups.py), so systemd must not manage it. Its root is
    the user, or the image's user could not write the run folder. It replaces an older container of the same name, left
    by a power loss or a killed step."""
    devices = [*DEVICES.get(platform, ()), *([FABRIC] if has(FABRIC) else [])]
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
    """Enroot parts a registry from the rest by `#`, and knows no `docker://`."""
    name = image.removeprefix(REMOTE)
    registry, slash, rest = name.partition("/")
    if image.startswith(REMOTE) and slash and ("." in registry or ":" in registry or registry == "localhost"):
        name = f"{registry}#{rest}"
    mounts = ",".join(map(str, binds))
    return (f"--container-image={name}", f"--container-mounts={mounts}", "--no-container-entrypoint")


def prepare_container(
    spec: RunSpec,
    paths: RunPaths,
    host: str,
    name: str,
    platform: str,
    surroundings: Mapping[str, str] = os.environ,
    find: Callable[[str], str | None] = shutil.which,
) -> Container:
    """The container of this run on this host; `name` is no other's there."""
    image, folder = spec.replica.image, Path.cwd()
    scratch = config.expand_path(spec.host.scratch, surroundings)
    try:
        runtime, program = choose_runtime(image, spec.host.container_runtime, find)
        binds = collect_binds(spec, paths.root, folder, scratch)
        if why := check_sources(binds):
            raise UsageError(why)
        if runtime == "apptainer":
            return Container(apptainer_prefix(program, image, binds, platform))
        if runtime == "podman":
            return Container(podman_prefix(image, binds, platform, name, os.path.exists), leaves_cgroup=True)
        if runtime == "pyxis":
            return _job_step_container(spec, paths, host, program, name, pyxis_options(image, binds), surroundings)
        own = paths.containers / name
        variables = oci_bundle.create(Path(image).absolute(), own, binds, platform)
        return _job_step_container(spec, paths, host, program, name, (f"--container={own}",), surroundings, variables)
    except (UsageError, OSError) as error:
        return Container(why=getattr(error, "message", str(error)))


def _job_step_container(
    spec: RunSpec,
    paths: RunPaths,
    host: str,
    srun: str,
    name: str,
    options: Sequence[str],
    surroundings: Mapping[str, str],
    variables: Mapping[str, str] | None = None,
) -> Container:
    """A step beside the agent's: Slurm starts containers with steps alone. With a bundle, the variables of srun itself
    take the place of the image's, so it gets those. Raises UsageError without Slurm."""
    if spec.cluster != "slurm":
        raise UsageError("containers of Slurm's need a Slurm job")
    allocation = replace(Session.read(paths).allocation, options=tuple(spec.host.srun_args))
    cpus = allocation.cpus_per_host
    argv = srun_argv(
        allocation, name, [host], (), *allocation.gpus, "--unbuffered", *INDEPENDENT_TASKS, *options, cpus=cpus
    )
    environment = step_environment(surroundings, str(paths.root))
    if variables is None:
        environment = {n: value for n, value in environment.items() if n == "PATH" or not HOST_ONLY.fullmatch(n)}
    else:
        environment = {n: value for n, value in environment.items() if n.startswith("SLURM_")} | dict(variables)
    return Container((srun, *argv[1:]), environment)


def container_argv(command: Sequence[str], modules: Sequence[str]) -> tuple[str, list[str | None]]:
    """The image's Python, and the zygote's command line with None for its socket. Where nothing is imported ahead, the
    zygote starts the ranks' program afresh."""
    argv = expand_titan(command, PYTHON)
    python = argv[0] if is_python(argv[0]) else PYTHON
    if modules:
        index = program_index(argv)
        return python, [*argv[:index], ZYGOTE, None, BOOTSTRAP, ",".join(modules), *argv[index:]]
    return python, [python, "-I", "-S", ZYGOTE, None, BOOTSTRAP, "", *rank_argv(argv, PYTHON)]

"""Keeps a Podman container within the limits of the job step.

Only crun can start a container without a cgroup of its own (`--cgroups=disabled`). With any OCI runtime the agent can
move the container's first process back into its own cgroups, before that process forks a rank. Slurm's limits,
accounting and signals then apply as they do without a container.

If the process cannot be moved, the run stops with an error.
"""

from __future__ import annotations

import os
from pathlib import Path

from slurm_ft.util import procfs


def adopt(pid: int) -> None:
    """Gives a process the cgroups and CPU affinity of the calling process. Raises OSError."""
    current = procfs.cgroups(pid)
    for controllers, path in procfs.cgroups(os.getpid()).items():
        if current.get(controllers) != path:  # a rootless runtime usually cannot leave the step's cgroup
            (_directory(controllers, path) / "cgroup.procs").write_text(str(pid))
    os.sched_setaffinity(pid, os.sched_getaffinity(0))  # before Linux 6.2, entering a cpuset resets the affinity


def _directory(controllers: str, path: str) -> Path:
    """Returns where a cgroup is in the file system. A mount may show only a subtree of its hierarchy."""
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        mount, _, source = line.partition(" - ")
        root, mount_point = mount.split()[3:5]
        kind, *_, options = source.split()
        is_v1 = kind == "cgroup" and set(controllers.split(",")) <= set(options.split(","))
        if (is_v1 if controllers else kind == "cgroup2") and Path(path).is_relative_to(root):
            return Path(mount_point) / Path(path).relative_to(root)
    raise FileNotFoundError(f"the cgroup {controllers}:{path} is not mounted")

"""Builds the initial file system, which is the same for all guests."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from pathlib import Path

import guest_tools

from nfs_guests.cluster import GUEST_FILES, JOB_MEMORY_MB, KILL_WAIT, NODE_TIMEOUT

USER_ID = 1000
MACHINE_FILES = ("ld.so.cache", "netconfig", "os-release", "protocols", "rpc", "services")
EARLY_MODULES = ("overlay", "ipv6")

PASSWD = f"""\
root:x:0:0::/root:/bin/bash
user:x:{USER_ID}:{USER_ID}::/shared:/bin/bash
_rpc:x:101:65534::/:
nobody:x:65534:65534::/:
"""

GROUP = f"""\
root:x:0:
user:x:{USER_ID}:
nogroup:x:65534:
"""

SLURM_CONF = """\
ClusterName=guests
SlurmctldHost=login
SlurmUser=root
# A requeued job is held for as long as a credential lives: 120 s by default.
AuthInfo=cred_expire=20
StateSaveLocation=/var/spool/state
SlurmdSpoolDir=/var/spool/slurmd
SlurmctldLogFile=/var/log/slurm.log
SlurmdLogFile=/var/log/slurm.log
MailProg=/bin/true
ProctrackType=proctrack/cgroup
TaskPlugin=task/cgroup
PrologFlags=Contain
MpiDefault=none
SlurmdParameters=config_overrides
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
SlurmdTimeout={node_timeout}
KillWait={kill_wait}
ReturnToService=2
SchedulerParameters=batch_sched_delay=0,sched_interval=2
NodeName={hosts} CPUs=1 RealMemory={memory}
PartitionName=dev Nodes=ALL Default=YES MaxTime=INFINITE State=UP
"""

# User-mode Linux has one CPU and no cpuset controller, so there is no ConstrainCores.
CGROUP_CONF = """\
CgroupPlugin=cgroup/v2
IgnoreSystemd=yes
ConstrainRAMSpace=yes
ConstrainDevices=yes
"""


def build(folder: Path, tree: Path, addresses: Mapping[str, str], hosts: tuple[str, ...]) -> Path:
    """Returns the path of the archive."""
    root = folder / "initrd.d"
    _write_configuration(root / "etc", addresses, hosts)
    guest_tools.copy_modules(root / "modules", tree, EARLY_MODULES)
    shutil.copytree(GUEST_FILES, root / "guest")
    shutil.copy(GUEST_FILES / "init", root)
    (root / "packages").symlink_to(tree / "usr")
    (root / "shares").write_text("".join(f"{path}\n" for path in guest_tools.shared_folders()))
    return guest_tools.pack_initrd(root, tree)


def _write_configuration(etc: Path, addresses: Mapping[str, str], hosts: tuple[str, ...]) -> None:
    names = {"localhost": "127.0.0.1", **addresses}
    files = {
        "passwd": PASSWD,
        "group": GROUP,
        "hosts": "".join(f"{address} {name}\n" for name, address in names.items()),
        "nsswitch.conf": "hosts: files\n",
        "munge.key": os.urandom(64).hex(),
        "slurm/slurm.conf": SLURM_CONF.format(
            hosts=",".join(hosts),
            memory=JOB_MEMORY_MB,
            node_timeout=NODE_TIMEOUT,
            kill_wait=KILL_WAIT,
        ),
        "slurm/cgroup.conf": CGROUP_CONF,
    }
    (etc / "slurm").mkdir(parents=True)
    for name, text in files.items():
        (etc / name).write_text(text)
    for name in MACHINE_FILES:
        shutil.copy(Path("/etc", name), etc)
    (etc / "mtab").symlink_to("/proc/mounts")

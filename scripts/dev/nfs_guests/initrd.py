"""Builds the initial file system, which is the same for all guests."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from nfs_guests.cluster import GUEST_FILES, JOB_MEMORY_MB, KILL_WAIT, NODE_TIMEOUT, ROOT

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
    _copy_modules(root / "modules", tree)
    shutil.copytree(GUEST_FILES, root / "guest")
    shutil.copy(GUEST_FILES / "init", root)
    shutil.copy(tree / "usr/bin/busybox", root)
    (root / "packages").symlink_to(tree / "usr")
    (root / "shares").write_text("".join(f"{path}\n" for path in _shared_folders()))

    names = "\n".join(str(path.relative_to(root)) for path in sorted(root.rglob("*")))
    cpio = [str(root / "busybox"), "cpio", "-o", "-H", "newc"]
    archive = folder / "initrd"
    archive.write_bytes(subprocess.check_output(cpio, input=names.encode(), cwd=root, stderr=subprocess.DEVNULL))
    return archive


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


def _copy_modules(folder: Path, tree: Path) -> None:
    """Copies the modules that a guest needs before it has /usr, numbered in the order in which they load."""
    (release,) = (tree / "usr/lib/modules").iterdir()
    modprobe = ["modprobe", "--dirname", str(tree), "--set-version", release.name, "--show-depends", "--all"]
    listing = subprocess.check_output([*modprobe, *EARLY_MODULES], executable=tree / "usr/bin/kmod", text=True)
    modules = [line.removeprefix("insmod ").strip() for line in listing.splitlines() if line.startswith("insmod ")]
    folder.mkdir()
    for number, module in enumerate(dict.fromkeys(modules)):
        shutil.copy(module, folder / f"{number:02}.ko")


def _shared_folders() -> list[Path]:
    """Returns the directories outside /usr that the guests need. None of them contains another."""
    usr = Path("/usr")
    alternatives = Path("/etc/alternatives")  # Slurm's daemons are links through it
    wanted = {usr, alternatives, Path(sys.prefix), Path(sys.base_prefix), ROOT}
    return sorted(path for path in wanted - {usr} if wanted.isdisjoint(path.parents))

"""The devcluster's directory, ports and Slurm configuration.

The directory contains devcluster.json (shape and ports; it also marks the directory as a devcluster), slurm.conf,
munge.key, gpu0..., log/, state/ and spool/<host>/.
"""

from __future__ import annotations

import dataclasses
import json
import os
import pwd
import random
import shutil
import socket
import stat
import sysconfig
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from slurm_ft import env
from slurm_ft.errors import LaunchError, UsageError
from slurm_ft.testing import devcluster_network
from slurm_ft.util import private

PROGRAMS = ("munged", "slurmctld", "slurmd", "srun", "sbatch", "scancel", "scontrol", "sinfo", "setsid")
SLURM_PROGRAMS = frozenset(PROGRAMS) - {"munged", "setsid"} | {"slurmstepd", "slurmdbd", "sacct", "sacctmgr"}
PACKAGES = "apt-get install slurmctld slurmd slurm-client munge util-linux"
SYSTEM_FOLDERS = ("/usr/local/sbin", "/usr/sbin", "/sbin")  # daemons live here; a plain user's PATH lacks them
_TRIPLET = sysconfig.get_config_var("MULTIARCH") or "x86_64-linux-gnu"
MARKER = "devcluster.json"
LOOPBACK = "127.0.0.1"
SOCKET_LIMIT = 107  # size of sun_path without the terminating NUL
PORTS = range(20000, 32000)  # below Linux's ephemeral port range

# Tuned to detect failures within seconds and to avoid needless waits.
SLURM_CONF = """\
ClusterName=devcluster
SlurmctldHost={machine}({address})
SlurmctldPort={port}
SlurmUser={user}
SlurmdUser={user}
# Only this machine can reach the daemons, and only readers of munge.key can authenticate.
CommunicationParameters=NoCtldInAddrAny,NoInAddrAny
AuthType=auth/munge
CredType=cred/munge
# A requeued job is held for as long as a credential lives: 120 s by default.
AuthInfo=socket={folder}/munge.sock,cred_expire=20
# Everything stays in the folder, and out of the system log.
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool/%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
SlurmctldLogFile={folder}/log/slurmctld.log
SlurmdLogFile={folder}/log/%n.log
SlurmctldSyslogDebug=quiet
SlurmdSyslogDebug=quiet
PlugStackConfig={folder}/plugstack.conf
{plugins}
MailProg=/bin/true
# Nodes have no cgroups, so job steps are tracked through the process tree.
ProctrackType=proctrack/{proctrack}
TaskPlugin=task/none
MpiDefault=none
{accounting}
{stepmgr}
PropagateResourceLimits=NONE
# Accept nodes that declare more CPUs and memory than the machine has.
SlurmdParameters=config_overrides
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
{gres_types}
# A dead node is detected SlurmdTimeout and two MessageTimeouts later, and is back as soon as its slurmd is.
SlurmdTimeout={node_timeout}
MessageTimeout={message_timeout}
ReturnToService=2
InactiveLimit=0
KillWait={kill_wait}
MinJobAge=300
SchedulerParameters=batch_sched_delay=0,sched_interval=2,bf_interval=2
{nodes}
PartitionName=dev Nodes=ALL Default=YES MaxTime=INFINITE State=UP
{extra}"""

CGROUP_CONF = "CgroupPlugin=cgroup/v1\n"
"""The nodes use no cgroups, but slurmd always loads a plugin. That for version 2 would need systemd and root."""

ACCOUNTING = """\
JobAcctGatherType=jobacct_gather/linux
JobAcctGatherFrequency=1
AccountingStorageType=accounting_storage/slurmdbd
AccountingStoreFlags=job_comment
AccountingStorageHost=127.0.0.1
AccountingStoragePort={port}
AccountingStoragePass={folder}/munge.sock"""
"""sacct and sacctmgr find munge through AccountingStoragePass, and not through AuthInfo."""

NO_ACCOUNTING = """\
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none"""

STEPMGR = """\
PrologFlags=Contain
SlurmctldParameters=enable_stepmgr"""


@dataclass(frozen=True)
class Shape:
    """The cluster's size and features; see DevCluster. With `netns`, node addresses are 198.18.`subnet`.x."""

    hosts: int = 4
    gpus: int = 0
    cpus: int = 4
    memory: int = 4000
    node_timeout: int = 10
    kill_wait: int = 5
    netns: bool = False
    subnet: int = 0
    slurm_root: str = ""
    accounting: bool = False
    stepmgr: bool = False
    proctrack: str = "linuxproc"
    extra_conf: str = ""
    all_users: bool = False
    fast_links: int = 0

    def __post_init__(self) -> None:
        minimums = {"hosts": 1, "gpus": 0, "cpus": 1, "memory": 1, "node_timeout": 3, "kill_wait": 1}
        for name, minimum in minimums.items():
            if getattr(self, name) < minimum:
                text = f"--{name.replace('_', '-')} {getattr(self, name)} is too small"
                raise UsageError(text, hint=f"the smallest value is {minimum}")
        if not 0 <= self.fast_links <= devcluster_network.MAX_FAST_LINKS:
            hint = f"give a number from 0 to {devcluster_network.MAX_FAST_LINKS}"
            raise UsageError(f"--fast-links {self.fast_links} is out of range", hint=hint)
        if self.fast_links and not self.netns:
            raise UsageError("--fast-links needs a network namespace for each node", hint="add --netns")

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(f"node{number}" for number in range(1, self.hosts + 1))


def default_folder() -> Path:
    """Returns $SLURM_FT_DEVCLUSTER, or a per-user directory."""
    if configured := os.environ.get(env.DEVCLUSTER):
        return Path(configured)
    runtime = os.environ.get("XDG_RUNTIME_DIR")
    if runtime and os.access(runtime, os.W_OK):
        return Path(runtime) / "slurm-ft-devcluster"
    return Path(f"/tmp/slurm-ft-devcluster-{os.getuid()}")


def find_programs(names: Iterable[str] = PROGRAMS, slurm_root: str = "", hint: str = f"`{PACKAGES}`") -> dict[str, str]:
    """Returns the paths of the named programs. Slurm's come from `slurm_root` if it is set. Raises LaunchError."""
    search_path = os.pathsep.join([os.environ.get("PATH", ""), *SYSTEM_FOLDERS])
    slurm_path = os.pathsep.join(f"{slurm_root}/{folder}" for folder in ("sbin", "bin"))
    programs = {
        name: shutil.which(name, path=slurm_path if slurm_root and name in SLURM_PROGRAMS else search_path)
        for name in names
    }
    missing = [name for name, path in programs.items() if path is None]
    if slurm_root and SLURM_PROGRAMS.intersection(missing):
        raise UsageError(
            f"{slurm_root} has no {', '.join(missing)} in its bin and sbin", "pass the install prefix of a Slurm build"
        )
    if missing:
        raise LaunchError(f"not installed on this machine: {', '.join(missing)}", hint)
    return {name: path for name, path in programs.items() if path is not None}


def program(name: str, slurm_root: str = "") -> str:
    return find_programs((name,), slurm_root)[name]


def plugin_folder(slurm_root: str) -> Path:
    candidates = [Path(slurm_root) / name for name in ("lib/slurm", "lib64/slurm", f"lib/{_TRIPLET}/slurm-wlm")]
    for path in candidates:
        if (path / "auth_munge.so").exists():
            return path
    raise UsageError(
        f"{slurm_root} has no plugins of Slurm", f"looked for auth_munge.so in {', '.join(map(str, candidates))}"
    )


def check_folder(folder: Path) -> None:
    """Raises UsageError if the directory belongs to another user, contains other files or is too deep for sockets."""
    deepest = folder / "spool" / "node100" / "node100_9999999.4294967291"
    if (excess := len(os.fsencode(deepest)) - SOCKET_LIMIT) > 0:
        text = f"the folder {folder} is {excess} characters too long: Slurm puts sockets below it"
        raise UsageError(text, hint="choose a shorter one with --folder, for example below /tmp")
    try:
        info = folder.lstat()
    except FileNotFoundError:
        return
    hint = "choose another one with --folder"
    if not stat.S_ISDIR(info.st_mode):
        raise UsageError(f"{folder} is not a folder", hint=hint)
    if info.st_uid != os.geteuid():
        raise UsageError(f"the folder {folder} belongs to user {info.st_uid}", hint=hint)
    if not is_devcluster(folder) and any(folder.iterdir()):
        raise UsageError(f"the folder {folder} is not empty and is not a devcluster", hint=hint)


def is_devcluster(folder: Path) -> bool:
    return (folder / MARKER).exists()


def choose_ports(count: int) -> list[int]:
    """Returns currently free ports. `up` retries if another process binds one before the daemon does."""
    ports: list[int] = []
    for port in random.sample(PORTS, len(PORTS)):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((LOOPBACK, port))
            except OSError:
                continue
        ports.append(port)
        if len(ports) == count:
            return ports
    raise LaunchError(f"fewer than {count} free ports between {PORTS.start} and {PORTS.stop}")


def write_files(folder: Path, shape: Shape, ports: list[int]) -> None:
    """Writes the cluster's files, replacing those of an earlier devcluster."""
    clear_folder(folder)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    folder.chmod(0o700)  # mkdir applies the umask, and the directory may already exist
    write_marker(folder, shape, ports)
    for name in ("log", "state", "spool", *(f"spool/{host}" for host in shape.names)):
        (folder / name).mkdir(mode=0o700)
    private.write(folder / "munge.key", os.urandom(128))
    # Slurm needs a character device per GPU but never opens it. A symlink works without root.
    for number in range(shape.gpus):
        (folder / f"gpu{number}").symlink_to("/dev/null")
    (folder / "plugstack.conf").touch()
    (folder / "gres.conf").write_text(gres_conf(folder, shape))
    (folder / "cgroup.conf").write_text(CGROUP_CONF)
    (folder / "slurm.conf").write_text(slurm_conf(folder, shape, ports))
    if shape.all_users:
        _open_to_all_users(folder, shape)


def _open_to_all_users(folder: Path, shape: Shape) -> None:
    """Lets others reach munge's socket, the configuration and their batch scripts. The key stays private."""
    for name in (".", "spool", *(f"spool/{host}" for host in shape.names)):
        (folder / name).chmod(0o755)
    for name in ("slurm.conf", "gres.conf", "cgroup.conf", "plugstack.conf"):
        (folder / name).chmod(0o644)


def write_marker(folder: Path, shape: Shape, ports: list[int]) -> None:
    text = json.dumps({"shape": dataclasses.asdict(shape), "ports": ports}, indent=1)
    (folder / MARKER).write_text(text + "\n")  # written first, so a partly created directory is recognized


def read_marker(folder: Path) -> tuple[Shape, list[int]]:
    try:
        content = json.loads((folder / MARKER).read_text())
        return Shape(**content["shape"]), list(content["ports"])
    except FileNotFoundError:
        raise UsageError(f"no devcluster in {folder}", hint="start one: `… up`, or name it with --folder") from None
    except (ValueError, KeyError, TypeError) as error:
        raise UsageError(f"{folder / MARKER} is damaged: {error}", hint="`… down`, then `… up`") from None


def clear_folder(folder: Path) -> None:
    """Empties the directory. The marker file goes last, so an interrupted cleanup can be repeated."""
    if not folder.exists():
        return
    for entry in sorted(folder.iterdir(), key=lambda path: path.name == MARKER):
        if entry.is_dir() and not entry.is_symlink():
            shutil.rmtree(entry)
        else:
            entry.unlink()


def gres_conf(folder: Path, shape: Shape) -> str:
    if not shape.gpus:
        return ""
    last = f"[0-{shape.gpus - 1}]" if shape.gpus > 1 else "0"
    return f"NodeName={','.join(shape.names)} Name=gpu File={folder}/gpu{last}\n"


def slurm_conf(folder: Path, shape: Shape, ports: list[int]) -> str:
    machine = devcluster_network.machine()
    return SLURM_CONF.format(
        folder=folder,
        machine=machine,
        address=f"{devcluster_network.BLOCK}.{shape.subnet}.1" if shape.netns else LOOPBACK,
        user=user_name(),
        port=ports[0],
        gres_types="GresTypes=gpu" if shape.gpus else "# no GPUs",
        node_timeout=shape.node_timeout,
        message_timeout=max(2, min(10, shape.node_timeout // 3)),
        kill_wait=shape.kill_wait,
        nodes=_node_lines(folder, shape, machine, ports[1 : 1 + shape.hosts]),
        plugins=plugin_line(shape),
        proctrack=shape.proctrack,
        extra=shape.extra_conf,
        accounting=ACCOUNTING.format(port=ports[-1], folder=folder) if shape.accounting else NO_ACCOUNTING,
        stepmgr=STEPMGR if shape.stepmgr else "# slurmctld manages the steps",
    )


def plugin_line(shape: Shape) -> str:
    return f"PluginDir={plugin_folder(shape.slurm_root)}" if shape.slurm_root else "# the machine's own Slurm"


def port_count(shape: Shape) -> int:
    """Returns the number of ports needed: for slurmctld, each slurmd and slurmdbd, in that order."""
    return 1 + shape.hosts + shape.accounting


def _node_lines(folder: Path, shape: Shape, machine: str, ports: list[int]) -> str:
    network = devcluster_network.Network(folder, shape.names)
    size = f"CPUs={shape.cpus} RealMemory={shape.memory}" + (f" Gres=gpu:{shape.gpus}" if shape.gpus else "")
    return "\n".join(
        f"NodeName={name} NodeHostname={name if shape.netns else machine} "
        f"NodeAddr={network.address(shape.subnet, name) if shape.netns else LOOPBACK} Port={port} {size} State=UNKNOWN"
        for name, port in zip(shape.names, ports, strict=True)
    )


def user_name() -> str:
    try:
        return pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:
        text = f"user {os.geteuid()} has no name on this machine, but Slurm requires one"
        raise LaunchError(text, hint="add the user to /etc/passwd, or run as another one") from None

"""Where a run happens, and what `slurm-ft run` does in a batch step beside looking after the run.

**The warning before the time limit.** `#SBATCH --signal=B:USR2@120` goes to the process of the batch script alone.
With `exec slurm-ft run` that is slurm-ft. Without it that is bash, which dies of the signal, and the job with it; a
bash with a trap runs it only when its child has ended, unless the child is in the background and bash waits for it
with `wait`. Without `B:` the signal goes to all processes of all steps, and not to the batch script. So the head
looks at the clock as well (`alarm`), and early enough that the run is over before a warning that would end it.

**Several of us.** `srun slurm-ft run` in a script starts one on each host. The first looks after the run, the others
wait: many sites end a step some seconds after its first task has ended.

**The log of the job** is what people follow with `tail -f`: the run tells its events there, by threads that read them
from the run folder. A log that cannot be written, or a run folder that is away, costs lines and never holds the run
up.
"""

from __future__ import annotations

import re
import socket
import subprocess
from collections.abc import Mapping, Sequence

from slurm_ft import env
from slurm_ft.agent.network import reachable_address
from slurm_ft.controller.head import HeadLocation
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import LaunchError, UsageError
from slurm_ft.launch import local
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.slurm.commands import command_environment
from slurm_ft.slurm.hostlist import expand

LOOPBACK = "127.0.0.1"


def local_placement(spec: RunSpec, job_id: str) -> HeadLocation:
    """This machine, as `spec.hosts` hosts."""
    return HeadLocation(job_id, tuple(local.hosts(spec.hosts)), socket.gethostname(), LOOPBACK)


def allocation_placement(surroundings: Mapping[str, str]) -> HeadLocation:
    """The Slurm allocation around us. Raises UsageError where there is none."""
    if "SLURM_JOB_ID" not in surroundings or "SLURM_JOB_NODELIST" not in surroundings:
        raise UsageError(
            "there is no Slurm allocation around this process",
            "call `slurm-ft run` in an sbatch script, use `slurm-ft submit`, or add `--cluster local`",
        )
    hosts = tuple(expand(surroundings["SLURM_JOB_NODELIST"]))
    count = surroundings.get("SLURM_JOB_NUM_NODES")
    if count and int(count) != len(hosts):
        raise LaunchError(
            f"Slurm says that the job has {count} nodes, and its list `{surroundings['SLURM_JOB_NODELIST']}` "
            f"holds {len(hosts)}",
            "please report this hostlist",
        )
    host = surroundings.get("SLURMD_NODENAME") or socket.gethostname().split(".")[0]
    address = head_address(host, surroundings, [name for name in hosts if name != host])
    return HeadLocation(surroundings["SLURM_JOB_ID"], hosts, host, address)


def head_address(host: str, surroundings: Mapping[str, str], others: Sequence[str] = ()) -> str:
    """The address of this host that the other hosts reach: what the user says, else Slurm's NodeAddr.

    NodeAddr is what Slurm itself uses between hosts, so it works where a host's own idea of its name does
    not.
    """
    name = surroundings.get(env.ADDRESS) or _node_address(host, surroundings) or socket.gethostname()
    try:
        return reachable_address(name, others)
    except OSError as error:
        raise LaunchError(
            f"the address of this host, `{name}`, cannot be used: {error}",
            f"set {env.ADDRESS} to an address that the other hosts can reach",
        ) from None


def _node_address(host: str, surroundings: Mapping[str, str]) -> str | None:
    try:
        out = subprocess.run(
            ["scontrol", "--oneliner", "show", "node", host],
            env=command_environment(surroundings),
            capture_output=True,
            timeout=30,
        ).stdout.decode(errors="replace")
    except (OSError, subprocess.TimeoutExpired):
        return None
    found = re.search(r"\bNodeAddr=(\S+)", out)
    return found.group(1) if found else None


def check_gpus(place: HeadLocation, surroundings: Mapping[str, str]) -> None:
    """Raises UsageError for a job whose hosts have different numbers of GPUs, as `--gpus=6` on two hosts may give."""
    if len(place.hosts) < 2 or not surroundings.keys() & {"SLURM_GPUS", "SLURM_GPUS_PER_TASK"}:
        return
    found = SlurmClient().gpus_by_host(place.job_id)
    if len(set(found.values())) > 1:
        numbers = ", ".join(f"{host}: {count}" for host, count in found.items())
        raise UsageError(
            f"the hosts of this job have different numbers of GPUs ({numbers}), "
            "and each host of a run has as many ranks as the others",
            "ask for them by host, as in #SBATCH --gpus-per-node=4",
        )

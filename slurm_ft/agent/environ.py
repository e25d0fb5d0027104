"""The environment of a rank, and what of a shell's crosses into a job. Pure, but for `submission_environment`.

A rank's has three layers, later ones win: defaults where the surroundings have no value; torchrun's names and ours,
which must be right; what the run's spec sets. torchft's own variables count as defaults, so a value that the user
exported wins. Programs look for their place in the words of the launcher that they know, so a rank finds it in those of
torchrun and in those of srun. A replica is one start of either: the words speak of it alone.

sbatch hands the shell's environment on, and an outer job, rank or torchrun leaves variables behind that would speak of
the new job and be wrong: RULES drop them. `slurm-ft env` shows all.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from slurm_ft import env
from slurm_ft.rank_command import BOOTSTRAP
from slurm_ft.slurm import job_signals
from slurm_ft.slurm.hostlist import compress

WRAPPER_DIR = str(Path(__file__).with_name("bin"))
"""The folder of what a rank is to find before Slurm's own: an srun that does not take the rank's place for options."""


@dataclass(frozen=True)
class RankContext:
    """One rank's place in the run.

    `first_host` is the address of the replica's first host; `nodes` are the names of all, where they are Slurm's.
    `tracked_as` is the run's name for experiment trackers, and no other run's.
    """

    run: str
    replica: int
    replicas: int
    min_replicas: int
    attempt: int
    rank: int
    local_rank: int
    ranks: int
    ranks_per_host: int
    first_host: str
    port: int
    socket: str
    lighthouse: str
    error_file: str
    host: str = ""
    timeouts: str = ""
    quorum_retries: int = 0
    scratch: str = ""
    keeper: str = ""
    keeper_mode: str = "off"
    nodes: tuple[str, ...] = ()
    restarts: int = 0
    tracked_as: str = "run"
    saves: str = ""

    @property
    def hosts(self) -> int:
        return self.ranks // self.ranks_per_host

    @property
    def host_index(self) -> int:
        return self.rank // self.ranks_per_host


def rank_environment(
    surroundings: Mapping[str, str], place: RankContext, chosen: Mapping[str, str], hosts: Iterable[str] = ()
) -> dict[str, str]:
    """The environment of one rank; `hosts` are names and addresses that no web proxy may be asked for."""
    certain = _torchrun(place) | _srun(place, surroundings) | _slurm_ft(place)
    if job_signals.checkpoint_signal(surroundings):
        del certain["TORCHELASTIC_RUN_ID"]  # Lightning sees a torchrun in it, and then leaves the job's signal alone
    result = _defaults(place) | _trackers(place) | dict(surroundings) | certain | dict(chosen)
    return result | _no_proxy(result, hosts)


def _defaults(place: RankContext) -> dict[str, str]:
    defaults = {
        # torchrun's default too: ranks that share cores slow each other down with more.
        "OMP_NUM_THREADS": "1",
        "PYTHONUNBUFFERED": "1",
        # torch asks a nameserver for the name of each address that it connects to, at every quorum change; one
        # lost question costs 5 s by default.
        "RES_OPTIONS": "timeout:1 attempts:3",
        # torch asks the kernel for large pages: it then takes back the memory of a rank that died 2 to 6 times as
        # fast, and until it has, nobody knows of the death (docs/performance.md).
        "THP_MEM_ALLOC_ENABLE": "1",
        # torchft's Rust half logs five lines a step at its default level.
        "RUST_LOG": "warn",
        env.REPLICA_GROUP_ID: str(place.replica),
        env.NUM_REPLICA_GROUPS: str(place.replicas),
    }
    if place.scratch:
        defaults[env.SCRATCH] = place.scratch
    if place.lighthouse:
        defaults[env.LIGHTHOUSE] = place.lighthouse
        # With torchft's default of 0, each rank dies when the Lighthouse is away for a moment.
        defaults[env.QUORUM_RETRIES] = str(place.quorum_retries)
    return defaults


def _trackers(place: RankContext) -> dict[str, str]:
    """What has W&B and TensorBoard show all attempts of a rank as one. Each rank has its own, since two processes that
    write one run at once spoil it; in most programs rank 0 alone does."""
    replica = f" replica {place.replica}" if place.replicas > 1 else ""
    rank = f" rank {place.rank}" if place.rank else ""
    folder = f"replica_{place.replica}" + (f"_rank_{place.rank}" if place.rank else "")
    return {
        env.WANDB_ID: f"{place.tracked_as}-{place.replica}-{place.rank}",
        env.WANDB_RESUME: "allow",
        "WANDB_NAME": f"{Path(place.run).name}{replica}{rank}",
        env.TENSORBOARD: str(Path(place.run, "tensorboard", folder)),
        **({"WANDB_RUN_GROUP": place.tracked_as} if place.replicas > 1 else {}),
    }


def _torchrun(place: RankContext) -> dict[str, str]:
    """What torchrun sets. The replica's store is rank 0's and no agent's: torch would otherwise open none for a
    program that names a port or an address of its own."""
    return {
        "RANK": str(place.rank),
        "LOCAL_RANK": str(place.local_rank),
        "WORLD_SIZE": str(place.ranks),
        "LOCAL_WORLD_SIZE": str(place.ranks_per_host),
        "GROUP_RANK": str(place.host_index),
        "GROUP_WORLD_SIZE": str(place.hosts),
        "NODE_RANK": str(place.host_index),  # the same in the words of Composer and Lightning
        "ROLE_NAME": "default",
        "ROLE_RANK": str(place.rank),
        "ROLE_WORLD_SIZE": str(place.ranks),
        "MASTER_ADDR": place.first_host,
        "MASTER_PORT": str(place.port),
        "TORCHELASTIC_RUN_ID": f"{Path(place.run).name}.{place.replica}",
        "TORCHELASTIC_RESTART_COUNT": str(max(0, place.attempt - 1)),
        "TORCHELASTIC_MAX_RESTARTS": str(place.restarts),
        "TORCHELASTIC_USE_AGENT_STORE": "False",
    }


def _srun(place: RankContext, surroundings: Mapping[str, str]) -> dict[str, str]:
    """What a plain srun of this replica would set, with a task for each rank. Slurm itself knows one task on each host:
    the agent. On one machine without Slurm the numbers are the same, and there is no list of nodes."""
    hosts, ranks, per_host = str(place.hosts), str(place.ranks), str(place.ranks_per_host)
    tasks = f"{per_host}(x{hosts})" if place.hosts > 1 else per_host
    first = place.host_index * place.ranks_per_host
    numbers = {
        "SLURM_PROCID": str(place.rank),
        "SLURM_LOCALID": str(place.local_rank),
        "SLURM_NODEID": str(place.host_index),
        "SLURM_GTIDS": ",".join(map(str, range(first, first + place.ranks_per_host))),
        **dict.fromkeys(("SLURM_NTASKS", "SLURM_NPROCS", "SLURM_STEP_NUM_TASKS"), ranks),
        **dict.fromkeys(("SLURM_JOB_NUM_NODES", "SLURM_NNODES", "SLURM_STEP_NUM_NODES"), hosts),
        **dict.fromkeys(("SLURM_TASKS_PER_NODE", "SLURM_STEP_TASKS_PER_NODE"), tasks),
        "SLURM_NTASKS_PER_NODE": per_host,
    }
    if not place.nodes:
        return numbers
    if cpus := surroundings.get("SLURM_CPUS_PER_TASK", ""):
        numbers["SLURM_CPUS_PER_TASK"] = str(max(1, int(cpus) // place.ranks_per_host))
    if gpus := surroundings.get("SLURM_GPUS_ON_NODE", ""):
        numbers["SLURM_GPUS_PER_NODE"] = gpus
    if name := surroundings.get(env.JOB_NAME, ""):
        numbers["SLURM_JOB_NAME"] = name
    names = ("SLURM_JOB_NODELIST", "SLURM_NODELIST", "SLURM_STEP_NODELIST")
    path, job = surroundings.get("PATH", os.defpath), surroundings.get("SLURM_JOB_ID", "")
    found = {**numbers, **dict.fromkeys(names, compress(place.nodes))}
    return found | {env.JOB: job, "PATH": f"{WRAPPER_DIR}:{path}"}


def _slurm_ft(place: RankContext) -> dict[str, str]:
    return {
        env.RUN: place.run,
        env.REPLICA: str(place.replica),
        env.ATTEMPT: str(place.attempt),
        env.HOST: place.host,
        env.MIN_REPLICAS: str(place.min_replicas),
        env.SOCKET: place.socket,
        env.BOOTSTRAP: BOOTSTRAP,
        env.TIMEOUTS: place.timeouts,
        env.SAVES: place.saves,
        env.ERROR_FILE: place.error_file,
        # Also without a keeper: a run within a run must not find the outer one's.
        env.KEEPER: place.keeper,
        env.KEEPER_MODE: place.keeper_mode,
    }


def _no_proxy(result: Mapping[str, str], hosts: Iterable[str]) -> dict[str, str]:
    """torchft speaks HTTP between hosts; a site's web proxy must not get in between.

    Exact names only: not every client understands address ranges here. Both spellings get all: a client that
    reads the small one first must not miss what the user has in the capital one.
    """
    both = f"{result.get('no_proxy', '')},{result.get('NO_PROXY', '')}"
    present = [item.strip() for item in both.split(",") if item.strip()]
    names = ",".join(dict.fromkeys([*present, "localhost", "127.0.0.1", *hosts]))
    return {"no_proxy": names, "NO_PROXY": names}

"""Builds the environment variables of a rank.

From lowest to highest precedence:

1. Defaults, including torchft's variables.
2. The agent's environment, and so whatever the user exported.
3. The variables that identify the rank: torchrun's, srun's and slurm-ft's.
4. The user's overrides from the run spec (`--env`).

Programs read their rank from either torchrun's or srun's variables, so both are set. They describe a single replica, as
if it had been launched on its own.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from slurm_ft import env
from slurm_ft.node.rank_command import BOOTSTRAP, rank_identity
from slurm_ft.slurm import job_signals
from slurm_ft.slurm.hostlist import compress

WRAPPER_DIR = str(Path(__file__).with_name("bin"))
"""Prepended to a rank's PATH. It holds an srun wrapper that keeps the rank's SLURM_* variables from acting as
options."""


@dataclass(frozen=True)
class RankContext:
    """The identity and settings of one rank, from which its environment is built.

    `first_host` is the address of the replica's first node. `nodes` lists the replica's node names, and is empty
    without Slurm. `tracked_as` is the run's unique name in experiment trackers. `shares_machine` says that
    the run's nodes are one machine.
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
    preset: str = ""
    jit_dir: str = ""
    adapters: bool = True
    layout_check: str = ""
    submission: str = ""
    seed: str = ""
    workdir: str = ""
    pinned: str = ""
    zygotes: str = ""
    shares_machine: bool = False
    hooks: bool = True

    @property
    def hosts(self) -> int:
        return self.ranks // self.ranks_per_host

    @property
    def host_index(self) -> int:
        return self.rank // self.ranks_per_host


def rank_environment(
    environ: Mapping[str, str], context: RankContext, overrides: Mapping[str, str], hosts: Iterable[str] = ()
) -> dict[str, str]:
    """Returns the environment of one rank. `hosts` are names and addresses to add to `no_proxy`."""
    identity = _torchrun(context) | _srun(context, environ) | _slurm_ft(context)
    if job_signals.checkpoint_signal(environ):
        del identity["TORCHELASTIC_RUN_ID"]  # Lightning would assume torchrun and ignore the job's signal
    result = _defaults(context) | dict(environ) | identity | dict(overrides)
    if not context.hooks:
        return result | {env.HOOKS: "0"} | _no_proxy(result, hosts)
    return result | {env.ATTACH: rank_identity(result)} | _no_proxy(result, hosts) | _hash_seed(result)


def _defaults(context: RankContext) -> dict[str, str]:
    defaults = {
        **env.PROGRAM_DEFAULTS,
        # torchft's Rust code logs five lines per sync step at its default level.
        "RUST_LOG": "warn",
        env.REPLICA_GROUP_ID: str(context.replica),
        env.NUM_REPLICA_GROUPS: str(context.replicas),
    }
    if context.ranks_per_host > 1 or context.shares_machine:
        # As in torchrun: with more threads, ranks that share cores slow each other down.
        defaults["OMP_NUM_THREADS"] = "1"
    if context.shares_machine:
        # Every node has a LOCAL_RANK 0. NCCL and RCCL refuse two ranks on one GPU, unless their hosts differ.
        defaults["NCCL_HOSTID"] = context.host
    if context.hooks:
        defaults |= _trackers(context)
        # torch does a reverse DNS lookup for each connection, at every quorum change. A lost query costs 5 s by
        # default.
        defaults["RES_OPTIONS"] = "timeout:1 attempts:3"
        # Off, as in torch: with 1, torch 2.6 gives even the smallest tensor a page. Scripts may rely on it being set.
        defaults["THP_MEM_ALLOC_ENABLE"] = "0"
    if context.scratch:
        defaults[env.SCRATCH] = context.scratch
    if context.lighthouse:
        defaults[env.LIGHTHOUSE] = context.lighthouse
        # With torchft's default of 0 retries, a brief Lighthouse outage crashes every rank.
        defaults[env.QUORUM_RETRIES] = str(context.quorum_retries)
    if context.lighthouse and context.replicas > 1:
        # An NCCL error in any group, as when another replica dies, makes the heartbeat monitor of torch's default group
        # kill the rank 8 minutes later. The controller detects hangs itself.
        defaults["TORCH_NCCL_ENABLE_MONITORING"] = "0"
    return defaults


def _trackers(context: RankContext) -> dict[str, str]:
    """Returns the variables that make W&B and TensorBoard show all attempts of a rank as one run.

    Each rank gets its own ID, because concurrent writers corrupt a run. train/world/wandb_runs.py derives those of
    its further runs.
    """
    replica = f" replica {context.replica}" if context.replicas > 1 else ""
    rank = f" rank {context.rank}" if context.rank else ""
    folder = f"replica_{context.replica}" + (f"_rank_{context.rank}" if context.rank else "")
    return {
        env.WANDB_ID: f"{context.tracked_as}-{context.replica}-{context.rank}",
        env.WANDB_RESUME: "allow",
        "WANDB_NAME": f"{Path(context.run).name}{replica}{rank}",
        env.TENSORBOARD: str(Path(context.run, "tensorboard", folder)),
        **({"WANDB_RUN_GROUP": context.tracked_as} if context.replicas > 1 else {}),
    }


def _torchrun(context: RankContext) -> dict[str, str]:
    """Returns the variables that torchrun sets.

    Rank 0 hosts the TCPStore. With an agent store, torch would not start one for a program that picks its own port or
    address.
    """
    return {
        "RANK": str(context.rank),
        "LOCAL_RANK": str(context.local_rank),
        "WORLD_SIZE": str(context.ranks),
        "LOCAL_WORLD_SIZE": str(context.ranks_per_host),
        "GROUP_RANK": str(context.host_index),
        "GROUP_WORLD_SIZE": str(context.hosts),
        "NODE_RANK": str(context.host_index),  # Composer's and Lightning's name for GROUP_RANK
        "ROLE_NAME": "default",
        "ROLE_RANK": str(context.rank),
        "ROLE_WORLD_SIZE": str(context.ranks),
        "MASTER_ADDR": context.first_host,
        "MASTER_PORT": str(context.port),
        "TORCHELASTIC_RUN_ID": f"{Path(context.run).name}.{context.replica}",
        "TORCHELASTIC_RESTART_COUNT": str(max(0, context.attempt - 1)),
        "TORCHELASTIC_MAX_RESTARTS": str(context.restarts),
        "TORCHELASTIC_USE_AGENT_STORE": "False",
    }


def _srun(context: RankContext, environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that srun would set if it launched the replica with one task per rank.

    Slurm's real values describe one task per node, the agent. Without Slurm, the node lists are omitted.
    """
    hosts = str(context.hosts)
    ranks = str(context.ranks)
    per_host = str(context.ranks_per_host)
    tasks = f"{per_host}(x{hosts})" if context.hosts > 1 else per_host
    first = context.host_index * context.ranks_per_host
    variables = {
        "SLURM_PROCID": str(context.rank),
        "SLURM_LOCALID": str(context.local_rank),
        "SLURM_NODEID": str(context.host_index),
        "SLURM_GTIDS": ",".join(map(str, range(first, first + context.ranks_per_host))),
        **dict.fromkeys(("SLURM_NTASKS", "SLURM_NPROCS", "SLURM_STEP_NUM_TASKS"), ranks),
        **dict.fromkeys(("SLURM_JOB_NUM_NODES", "SLURM_NNODES", "SLURM_STEP_NUM_NODES"), hosts),
        **dict.fromkeys(("SLURM_TASKS_PER_NODE", "SLURM_STEP_TASKS_PER_NODE"), tasks),
        "SLURM_NTASKS_PER_NODE": per_host,
    }
    if not context.nodes:
        return variables
    if cpus := environ.get("SLURM_CPUS_PER_TASK", ""):
        variables["SLURM_CPUS_PER_TASK"] = str(max(1, int(cpus) // context.ranks_per_host))
    if gpus := environ.get("SLURM_GPUS_ON_NODE", ""):
        variables["SLURM_GPUS_PER_NODE"] = gpus
    if name := environ.get(env.JOB_NAME, ""):
        variables["SLURM_JOB_NAME"] = name
    names = ("SLURM_JOB_NODELIST", "SLURM_NODELIST", "SLURM_STEP_NODELIST")
    path = environ.get("PATH", os.defpath)
    job = environ.get("SLURM_JOB_ID", "")
    result = {**variables, **dict.fromkeys(names, compress(context.nodes))}
    return result | {env.JOB: job, "PATH": f"{WRAPPER_DIR}:{path}"}


def _slurm_ft(context: RankContext) -> dict[str, str]:
    return {
        env.RUN: context.run,
        env.REPLICA: str(context.replica),
        env.ATTEMPT: str(context.attempt),
        env.SUBMISSION: context.submission,
        env.SEED: context.seed,
        env.WORKDIR: context.workdir,
        env.PINNED: context.pinned,
        env.ZYGOTES: context.zygotes,
        env.HOST: context.host,
        env.MIN_REPLICAS: str(context.min_replicas),
        env.SOCKET: context.socket,
        env.BOOTSTRAP: BOOTSTRAP,
        env.TIMEOUTS: context.timeouts,
        env.LAYOUT_CHECK: context.layout_check,
        env.SAVES: context.saves,
        env.PRESET: context.preset,
        env.JIT_DIR: context.jit_dir,
        **({} if context.adapters else {env.ADAPTERS: "0"}),
        env.ERROR_FILE: context.error_file,
        # Set even without a keeper, so that a nested run does not use the outer run's.
        env.KEEPER: context.keeper,
        env.KEEPER_MODE: context.keeper_mode,
    }


def _hash_seed(result: Mapping[str, str]) -> dict[str, str]:
    """Returns the run's PYTHONHASHSEED, unless the user has chosen one. It keeps the order of sets in a restart.

    All ranks have the same, because a zygote has it before it knows its ranks.
    """
    if not result[env.SEED] or result.get("PYTHONHASHSEED", "") not in ("", "random"):
        return {}
    return {"PYTHONHASHSEED": str(zlib.crc32(os.fsencode(result[env.SEED])))}


def _no_proxy(result: Mapping[str, str], hosts: Iterable[str]) -> dict[str, str]:
    """Returns `no_proxy` settings that keep torchft's HTTP traffic between nodes away from a web proxy.

    Hosts are listed individually, because not every client supports address ranges. Both spellings get the full list,
    so that the lowercase one does not hide the user's uppercase one.
    """
    both = f"{result.get('no_proxy', '')},{result.get('NO_PROXY', '')}"
    present = [item.strip() for item in both.split(",") if item.strip()]
    names = ",".join(dict.fromkeys([*present, "localhost", "127.0.0.1", *hosts]))
    return {"no_proxy": names, "NO_PROXY": names}

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import os
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from slurm_ft import config, env, lease
from slurm_ft.affinity import gpu_numbers, rank_cpus
from slurm_ft.agent.environ import RankContext, rank_environment
from slurm_ft.agent.preload import host_has_gpu, modules_to_preload
from slurm_ft.agent.zygote_client import ZygoteSpec
from slurm_ft.containers.environ import drop_host_variables
from slurm_ft.containers.runtimes import Container, prepare_container
from slurm_ft.core import timeouts
from slurm_ft.core.spec import RunSpec, parse_cpus
from slurm_ft.gpu_visibility import apply_visibility, step_mask, visibility
from slurm_ft.keeper.address import socket_path
from slurm_ft.paths import RunPaths
from slurm_ft.rank_command import rank_argv
from slurm_ft.staging.layout import StagedEnvironment


@dataclass(frozen=True)
class RankPlan:
    rank: int
    local_rank: int
    argv: Sequence[str]
    environment: Mapping[str, str]
    log: Path
    cpus: frozenset[int]


@dataclass(frozen=True)
class Planner:
    """The host with this `index` among the `hosts` of a replica.

    `socket` is where its ranks report, `lighthouse` the address that they are told, `platform` that of its GPUs
    (rocm, cuda, or '' without any), and `gpus` how many were found.
    """

    paths: RunPaths
    spec: RunSpec
    replica: int
    hosts: Sequence[str]
    index: int
    socket: str
    lighthouse: str
    platform: str
    gpus: int

    def preload(self) -> ZygoteSpec | None:
        """The zygote for this run's command, if it is to have one. In a container all ranks are forked from one."""
        replica = self.spec.replica
        modules = modules_to_preload(replica.command, host_has_gpu()) if replica.zygote else ()
        if not modules and not replica.image:
            return None
        # Whatever asks for a GPU while it is imported must ask in a way that leaves the fork usable.
        environment = {"PYTORCH_NVML_BASED_CUDA_CHECK": "1", **self._environment(0, 0, "", 0)}
        del environment[env.SOCKET]  # the zygote is no rank and has nothing to report
        inside = self._container() if replica.image else None
        return ZygoteSpec(self._copy.command(replica.command), modules, environment, replica.environment, inside)

    def _container(self) -> Container:
        """Named after the replica, so that an older one goes; an agent that stands by has none yet."""
        host = self.hosts[self.index]
        whose = f"{self.paths.root}#{host}#{self.replica if self.socket else f'standby {os.getpid()}'}"
        name = f"slurm-ft-{hashlib.sha256(whose.encode()).hexdigest()[:12]}"
        return prepare_container(self.spec, self.paths, host, name, self.platform)

    def plans(
        self, attempt: int, first_host: str, port: int, kept: bool = True, fencing: bool = False
    ) -> list[RankPlan]:
        """One for each rank of this host. The ranks of all hosts meet at `port` of `first_host`. Without `kept` they do
        not go on from what the keeper holds."""
        replica = self.spec.replica
        devices = [visibility(os.environ, local, replica.ranks_per_host, self.platform).device
                   for local in range(replica.ranks_per_host)]  # fmt: skip
        gpu_cpus = parse_cpus(self.spec.host.gpu_cpus)
        numbers = gpu_numbers(step_mask(os.environ, self.platform), self.gpus, len(gpu_cpus))
        cpus = rank_cpus(sorted(os.sched_getaffinity(0)), devices, gpu_cpus, numbers)
        argv = rank_argv(self._copy.command(replica.command), sys.executable)
        plans = []
        for local in range(replica.ranks_per_host):
            rank = self.index * replica.ranks_per_host + local
            log = self.paths.rank_log(self.replica, attempt, rank)
            environment = self._environment(attempt, local, first_host, port)
            if not kept:
                environment |= {env.KEEPER: "", env.KEEPER_MODE: "off"}
            # The user's own Lighthouse may also serve replicas that are not ours.
            if fencing and self.lighthouse and environment.get(env.LIGHTHOUSE) == self.lighthouse:
                environment[env.MAJORITY] = str(self.spec.replicas // 2 + 1)
            plans.append(RankPlan(rank, local, argv, environment, log, cpus[local]))
        return plans

    @functools.cached_property
    def _copy(self) -> StagedEnvironment:
        """This host's copy of the Python environment."""
        return StagedEnvironment.found(os.environ) if self.spec.stage else StagedEnvironment()

    @functools.cached_property
    def _tracked_as(self) -> str:
        """The run folder's name, and when its first head began: another run in a folder of this name is another one for
        experiment trackers too, and a later job of this run is not."""
        began = 0.0
        with contextlib.suppress(OSError):
            began = lease.read(self.paths.lease, 1).at
        name = re.sub(r"[^A-Za-z0-9_.-]", "_", self.paths.root.name)[:40]
        return f"{name}-{hashlib.sha256(repr(began).encode()).hexdigest()[:8]}"

    def _environment(self, attempt: int, local: int, first_host: str, port: int) -> dict[str, str]:
        """The environment of one rank of an attempt; that of attempt 0 is the zygote's."""
        replica = self.spec.replica
        host = self.hosts[self.index]
        rank = self.index * replica.ranks_per_host + local
        place = RankContext(
            run=str(self.paths.root),
            replica=self.replica,
            replicas=self.spec.replicas,
            min_replicas=self.spec.policy.min_replicas,
            saves=json.dumps({"every": self.spec.policy.save_every, "keep": self.spec.policy.keep_saves}),
            attempt=attempt,
            rank=rank,
            local_rank=local,
            ranks=replica.ranks,
            ranks_per_host=replica.ranks_per_host,
            first_host=first_host,
            port=port,
            socket=self.socket,
            lighthouse=self.lighthouse,
            error_file=str(self.paths.error(self.replica, attempt, rank)),
            host=host,
            timeouts=timeouts.encode(timeouts.torchft_defaults(self.spec.policy)),
            quorum_retries=timeouts.quorum_retries(self.spec.policy),
            scratch=config.expand_path(self.spec.host.scratch, os.environ),
            keeper=str(socket_path(self.paths.root, host)) if replica.keeper != "off" else "",
            keeper_mode=replica.keeper,
            nodes=tuple(self.hosts) if self.spec.cluster == "slurm" else (),
            restarts=self.spec.policy.in_place.restarts + self.spec.policy.step.restarts,
            tracked_as=self._tracked_as,
        )
        seen = visibility(os.environ, local, replica.ranks_per_host, self.platform)
        surroundings, known = apply_visibility(os.environ, seen), [*self.hosts, first_host]
        environment = self._copy.environment(rank_environment(surroundings, place, replica.environment, known))
        return drop_host_variables(environment, replica.environment) if replica.image else environment

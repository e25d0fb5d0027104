"""Computes the argv, environment, log file and CPU affinity of each rank on a node."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import os
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from slurm_ft import env
from slurm_ft.agent.compile_cache import CompileCache, node_cache
from slurm_ft.agent.containers.environ import drop_host_variables
from slurm_ft.agent.environ import RankContext, rank_environment
from slurm_ft.agent.zygote.client import ZygoteSpec
from slurm_ft.agent.zygote.learned import ADDRESS_PREFIX
from slurm_ft.agent.zygote.preload import mesh_worker_steps, modules_to_preload
from slurm_ft.core import timeouts
from slurm_ft.core.migrations import with_present_names
from slurm_ft.core.relaunch import CHECKED
from slurm_ft.core.spec import RunSpec, parse_cpus
from slurm_ft.keeper.address import socket_path
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.staging.mirror import StagedEnvironment
from slurm_ft.node import topology
from slurm_ft.node.affinity import gpu_numbers, rank_cpus
from slurm_ft.node.gpu_visibility import apply_visibility, step_mask, visibility, with_overrides
from slurm_ft.node.rank_command import HOOK_DIR, is_mesh_worker, needs_launcher_hook, rank_argv, with_launcher_hook
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.jit_dir import jit_directory
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.seed import read_seed
from slurm_ft.run_folder.submission import read_submission
from slurm_ft.settings import config
from slurm_ft.train.world.pins import pin_preload
from slurm_ft.util.files import read_json
from slurm_ft.util.storage import retry
from slurm_ft.wire.state_network import StateNetwork

if TYPE_CHECKING:
    from slurm_ft.agent.containers.runtimes import Container


@dataclass(frozen=True)
class RankPlan:
    """Everything needed to start one rank."""

    rank: int
    local_rank: int
    argv: Sequence[str]
    environment: Mapping[str, str]
    log: Path
    cpus: frozenset[int]
    pinned: bool = False
    """Whether the user or the site chose the CPUs."""
    log_link: Path | None = None
    """The rank's usual log path, if that is only a link to `log`."""


def _apptainer_mounts(environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that add slurm-ft's package to the mounts of a container that the command starts itself."""
    names = ("APPTAINER_MOUNT", "SINGULARITY_MOUNT")
    package = Path(HOOK_DIR).parents[1]
    mounts = f"type=bind,src={package},dst={package},ro"
    for name in names:
        if environment.get(name):
            mounts = f"{environment[name]}\n{mounts}"
            break
    return dict.fromkeys(names, mounts)


@dataclass(frozen=True)
class Planner:
    """Plans the ranks of the node `hosts[index]` of a replica.

    `socket` and `lighthouse` are the addresses that the ranks connect to. `platform` is 'rocm', 'cuda', or '' on a node
    without GPUs. `gpus` is the number of GPUs on the node, and `bus_ids` identifies those of the job step.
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
    bus_ids: Sequence[str] = ()
    network: StateNetwork = field(default_factory=StateNetwork)

    def preload(self) -> ZygoteSpec | None:
        """Returns how to start the zygote, or None if none is needed. Ranks in a container always need one."""
        replica = self.spec.replica
        modules: tuple[str, ...] = ()
        if replica.zygote and replica.hooks:
            modules = self._preload_steps()
        if not modules and not replica.image:
            return None
        environment = self._zygote_environment()
        container = self._container() if replica.image else None
        return ZygoteSpec(self._staged.command(replica.command), modules, environment, replica.environment, container)

    def _preload_steps(self) -> tuple[str, ...]:
        replica = self.spec.replica
        if is_mesh_worker(replica.command):
            mesh = retry(read_json, self.paths.mesh_files(os.environ).mesh)
            return mesh_worker_steps(replica.command[3:], mesh["worker"]["sys_path"])
        environ = {**os.environ, **replica.environment}
        may_keep = replica.keeper != "off" or not self.lighthouse  # without torchft, `keep` chooses a store itself
        scan = functools.partial(modules_to_preload, replica.command, environ, may_keep=may_keep)
        return with_present_names(pin_preload(self.paths.pinned, scan)) if replica.pin_files else scan()

    def learning_environment(self) -> dict[str, str] | None:
        """Returns the variables for zygotes that preload what the first attempt has imported, or None."""
        return self._zygote_environment() if self._learns_imports else None

    @property
    def _learns_imports(self) -> bool:
        """Whether zygotes preload what the first attempt has imported.

        That needs pinned files, because a restart may otherwise run other code than was traced.
        """
        replica = self.spec.replica
        return replica.zygote and self._pins_files and not replica.image

    @property
    def _pins_files(self) -> bool:
        return self.spec.replica.pin_files and self.spec.replica.hooks and bool(self._workdir)

    def _zygote_environment(self) -> dict[str, str]:
        environment = self._environment(0, 0, "", 0)
        del environment[env.SOCKET]  # the zygote must not report as a rank
        environment.pop(env.ATTACH, None)
        return environment

    def _container(self) -> Container:
        """Prepares the container.

        Its name derives from the replica, so that it replaces a stale container of that replica. A standby agent has no
        replica yet and uses its PID.
        """
        from slurm_ft.agent.containers.runtimes import prepare_container  # most runs use no container

        host = self.hosts[self.index]
        owner = self.replica if self.socket else f"standby {os.getpid()}"
        key = f"{self.paths.root}#{host}#{owner}"
        name = f"slurm-ft-{hashlib.sha256(key.encode()).hexdigest()[:12]}"
        return prepare_container(self.spec, self.paths, host, name, self.platform)

    def plans(
        self, attempt: int, first_host: str, port: int, use_keeper: bool = True, given_up_step: int | None = None
    ) -> list[RankPlan]:
        """Returns a plan for each rank on this node.

        The replica's ranks rendezvous at `first_host:port`. If `use_keeper` is False, they do not resume from the
        keeper's state. They set a state of the training step `given_up_step` aside.
        """
        plans = self._plans(attempt, first_host, port, use_keeper, given_up_step)
        replica = self.spec.replica
        if needs_launcher_hook(replica.command):
            return [self._with_hook(plan) for plan in plans]
        if not replica.hooks and not replica.image:  # in place of the bootstrap, the hook lets it import slurm_ft
            return [replace(plan, environment=with_launcher_hook(plan.environment)) for plan in plans]
        return plans

    def launched_plans(
        self, attempt: int, first_host: str, port: int, use_keeper: bool, given_up_step: int | None, count: int
    ) -> list[RankPlan]:
        """Returns a plan for each of the `count` ranks that the user's launcher starts on this node. See `plans`."""
        overrides = {name: value for name, value in self.spec.replica.environment.items() if name != "WORLD_SIZE"}
        replica = replace(self.spec.replica, ranks_per_host=count, environment=overrides)
        host = replace(self.spec.host, rank_cpus="")  # the ranks inherit their task's CPUs
        planner = replace(self, spec=replace(self.spec, replica=replica, host=host))
        return planner._plans(attempt, first_host, port, use_keeper, given_up_step)

    def _with_hook(self, plan: RankPlan) -> RankPlan:
        """Prepares a command that may start a launcher."""
        replica = self.spec.replica
        environment = {**plan.environment, env.TASK: f"{plan.rank}{self.socket}"}
        if not replica.image:  # in a container, the zygote does this
            environment = with_launcher_hook(environment)
        if re.search(r"\b(apptainer|singularity) ", " ".join(replica.command)):
            environment |= _apptainer_mounts(environment)
        if self.index == 0 or replica.ranks_per_host > 1:
            return replace(plan, environment=environment)
        # A launcher would renumber the ranks, after which this rank's number and log belong to another node.
        log = plan.log.with_name(f"node_{self.index}.log")
        return replace(plan, environment=environment, log=log, log_link=plan.log)

    def _cpus(self) -> tuple[list[frozenset[int]], bool]:
        """Returns the CPUs of each local rank, and whether they follow the location of its GPU."""
        count = self.spec.replica.ranks_per_host
        allowed = os.sched_getaffinity(0)
        masks = with_overrides(os.environ, self.spec.replica.environment, self.platform)
        devices = [visibility(masks, local_rank, self.platform).device for local_rank in range(count)]
        gpu_cpus = parse_cpus(self.spec.host.gpu_cpus)
        numbers = gpu_numbers(step_mask(masks, self.platform), self.gpus, len(gpu_cpus))
        if not gpu_cpus or numbers is None:  # no setting applies to these GPUs, so ask the kernel
            gpu_cpus = [topology.local_cpus(bus) for bus in self.bus_ids]
            numbers = list(range(len(self.bus_ids)))
        cpus = rank_cpus(sorted(allowed), devices, gpu_cpus, numbers, topology.core_of)
        if chosen := parse_cpus(self.spec.host.rank_cpus):
            for local_rank in range(len(cpus)):
                usable = chosen[local_rank % len(chosen)] & allowed
                if usable:  # a mask that lies outside the job step's CPUs is ignored
                    cpus[local_rank] = usable
        return cpus, bool(gpu_cpus)

    def _plans(
        self, attempt: int, first_host: str, port: int, use_keeper: bool, given_up_step: int | None
    ) -> list[RankPlan]:
        replica = self.spec.replica
        cpus, pinned = self._cpus()
        argv = rank_argv(self._staged.command(replica.command), sys.executable, replica.hooks)
        plans = []
        for local_rank in range(replica.ranks_per_host):
            rank = self.index * replica.ranks_per_host + local_rank
            log = self.paths.rank_log(self.replica, attempt, rank)
            environment = self._environment(attempt, local_rank, first_host, port)
            if not use_keeper:
                environment |= {env.KEEPER: "", env.KEEPER_MODE: "off"}
            if given_up_step is not None:
                environment[env.GIVEN_UP_STEP] = str(given_up_step)
            # The user's own Lighthouse may also serve replicas outside this run.
            if self.lighthouse and environment.get(env.LIGHTHOUSE) == self.lighthouse:
                environment[env.MAJORITY] = str(self.spec.replicas // 2 + 1)
            plans.append(RankPlan(rank, local_rank, argv, environment, log, cpus[local_rank], pinned))
        return plans

    @functools.cached_property
    def compile_cache(self) -> CompileCache | None:
        return node_cache(self.paths, self.spec, self.index, os.environ)

    @functools.cached_property
    def _staged(self) -> StagedEnvironment:
        """The staged Python environment on this node."""
        return StagedEnvironment.from_environ(os.environ) if self.spec.stage else StagedEnvironment()

    @functools.cached_property
    def _tracked_as(self) -> str:
        """The run's name in experiment trackers: the run folder's name plus a hash of the first head's start time.

        It stays the same across the jobs of a run, and differs between runs whose folders have the same name.
        """
        started_at = 0.0
        with contextlib.suppress(OSError):
            started_at = lease.read(self.paths.lease, 1).at
        name = re.sub(r"[^A-Za-z0-9_.-]", "_", self.paths.root.name)[:40]
        return f"{name}-{hashlib.sha256(repr(started_at).encode()).hexdigest()[:8]}"

    @functools.cached_property
    def _submission(self) -> str:
        return retry(read_submission, self.paths).id

    @functools.cached_property
    def _seed(self) -> str:
        return retry(read_seed, self.paths)

    @functools.cached_property
    def _workdir(self) -> str:
        with contextlib.suppress(OSError):  # it has been deleted
            return os.getcwd()
        return ""

    @functools.cached_property
    def _jit_dir(self) -> str:
        return str(jit_directory(self.paths, self.spec))

    def _environment(self, attempt: int, local_rank: int, first_host: str, port: int) -> dict[str, str]:
        """Returns the environment of one rank. Attempt 0 denotes the zygote."""
        replica = self.spec.replica
        context = self._context(attempt, local_rank, first_host, port)
        environ = self._node_environment(local_rank)
        no_proxy_hosts = [*self.hosts, first_host]
        environment = rank_environment(environ, context, replica.environment, no_proxy_hosts)
        environment = self._staged.environment(environment)
        if replica.image:
            return drop_host_variables(environment, replica.environment)
        return environment

    def _node_environment(self, local_rank: int) -> dict[str, str]:
        """Returns the agent's environment, with the rank's GPU, compile cache and network."""
        overrides = self.spec.replica.environment
        visible = visibility(os.environ, local_rank, self.platform)
        environ = apply_visibility(os.environ, visible)
        if self.compile_cache:
            environ = self.compile_cache.variables(local_rank, {**environ, **overrides}) | environ
        for name in (env.STATE_ADDRESS, env.GIVEN_UP_STEP):  # those of an outer run
            environ.pop(name, None)
        environ |= self.network.variables({**environ, **overrides})
        return environ

    def _encoded_preset(self) -> str:
        """Returns the value of the preset's variable, which is empty in a run without a preset."""
        replica = self.spec.replica
        if not replica.preset.is_set:
            return ""
        preset = asdict(replace(replica.preset, save_signal=replica.save_signal))
        preset["rehearse"] = replica.rehearse
        preset["require_protection"] = self.spec.policy.require_protection
        preset["force_resume"] = self.spec.force_resume
        return json.dumps(preset)

    def _context(self, attempt: int, local_rank: int, first_host: str, port: int) -> RankContext:
        """Returns what a rank is told about its run. An empty string turns a feature off."""
        replica = self.spec.replica
        backend = backend_of(self.spec.cluster)
        host = self.hosts[self.index]
        rank = self.index * replica.ranks_per_host + local_rank
        checks_layout = self.spec.layout in CHECKED and replica.hooks
        return RankContext(
            run=str(self.paths.root),
            replica=self.replica,
            replicas=self.spec.replicas,
            min_replicas=self.spec.policy.min_replicas,
            saves=json.dumps({"every": self.spec.policy.save_every, "keep": self.spec.policy.keep_saves}),
            preset=self._encoded_preset(),
            attempt=attempt,
            rank=rank,
            local_rank=local_rank,
            ranks=replica.ranks,
            ranks_per_host=replica.ranks_per_host,
            first_host=first_host,
            port=port,
            socket=self.socket,
            lighthouse=self.lighthouse,
            error_file=str(self.paths.error(self.replica, attempt, rank)),
            host=host,
            timeouts=timeouts.encode(timeouts.rank_timeouts(self.spec.policy)),
            quorum_retries=timeouts.quorum_retries(self.spec.policy),
            scratch=config.expand_path(self.spec.host.scratch, os.environ),
            keeper=str(socket_path(self.paths.root, host)) if replica.keeper != "off" else "",
            keeper_mode=replica.keeper,
            nodes=tuple(self.hosts) if backend.uses_slurm else (),
            restarts=self.spec.policy.in_place.restarts + self.spec.policy.step.restarts,
            tracked_as=self._tracked_as,
            jit_dir=self._jit_dir,
            adapters=replica.adapters and not replica.preset.is_set,
            layout_check=self.spec.layout if checks_layout else "",
            submission=self._submission if replica.pin_files else f"{self._submission}.{attempt}",
            seed=self._seed,
            workdir=self._workdir,
            pinned=str(self.paths.pinned) if self._pins_files else "",
            zygotes=ADDRESS_PREFIX if self._learns_imports else "",
            shares_machine=backend.is_one_machine and self.spec.replicas * replica.hosts > 1,
            hooks=replica.hooks,
        )

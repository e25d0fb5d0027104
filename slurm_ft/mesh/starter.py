"""Builds and starts both kinds of mesh on the nodes of an allocation, with the configuration for their workers.

A default mesh has no controller. It uses only USED_FIELDS of its policy, and warns of the other options and settings.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any

from slurm_ft import env
from slurm_ft.core import timeouts
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.launch.base import Launcher, Session
from slurm_ft.launch.slurm.srun_command import array_task
from slurm_ft.mesh.actors.actor_runtime import REMEDY, ActorRuntime
from slurm_ft.mesh.actors.run_files import RunFiles
from slurm_ft.mesh.allocated_job import AllocatedJob
from slurm_ft.mesh.caller import next_id
from slurm_ft.mesh.calls.call import Call
from slurm_ft.mesh.calls.runtime import Runtime
from slurm_ft.mesh.calls.state import Handler, MeshState
from slurm_ft.mesh.holdings import Holdings
from slurm_ft.mesh.lifetime.own_job import OwnJob
from slurm_ft.mesh.process_mesh import ProcessMesh
from slurm_ft.mesh.training.training_run import TrainingRun
from slurm_ft.mesh.training.training_runtime import TrainingRuntime
from slurm_ft.mesh.values import log
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.settings import config
from slurm_ft.settings.defaults import with_settings
from slurm_ft.util import search_path
from slurm_ft.util.files import write_json
from slurm_ft.wire.channel import make_keys

RESTART_FIELDS = ("in_place", "step", "backoff", "backoff_max", "launch_timeout", "agent_timeout", "outage_timeout")
TORCHFT_TIMEOUTS = ("connect_timeout", "collective_timeout", "manager_timeout", "quorum_timeout", "transfer_timeout")
USED_FIELDS = (*RESTART_FIELDS, *TORCHFT_TIMEOUTS, "min_replicas", "finish_grace")
IGNORED_SETTINGS = ("image", "health_check", "on_event", "save_every", "max_requeues", "stage", "scratch", "gpu_cpus")


@dataclass(frozen=True)
class HostOptions:
    """The options for the host processes of a default mesh.

    Attributes:
        preload: The modules to import before the workers are forked.
        environment: Extra environment variables for every worker.
        is_temporary: Whether the run folder is removed when the mesh stops.
    """

    preload: list[str]
    environment: dict[str, str]
    is_temporary: bool


def _host_config(mesh_state: MeshState, options: HostOptions) -> dict[str, Any]:
    """Returns what the host processes of a default mesh read from its run folder (actors/host.py)."""
    return {
        **_worker_config(mesh_state),
        "preload": options.preload,
        "environment": options.environment,
        "temporary": options.is_temporary,
        "size": mesh_state.extent.size,
        "client": os.getpid(),
        "rank_settings": _rank_settings(mesh_state.policy),
    }


def _worker_config(mesh_state: MeshState) -> dict[str, Any]:
    """Returns what a worker of either kind of mesh needs to know about it."""
    return {
        "name": mesh_state.name,
        "labels": mesh_state.extent.labels,
        "sizes": mesh_state.extent.sizes,
        "per_host": mesh_state.per_host,
        "sys_path": search_path.describe(),
    }


def _rank_settings(policy: Policy) -> dict[str, object]:
    """Returns the fields of a `RankContext` that come from the policy (agentless_rank.py)."""
    return {
        "min_replicas": policy.min_replicas,
        "timeouts": timeouts.encode(timeouts.rank_timeouts(policy)),
        "quorum_retries": timeouts.quorum_retries(policy),
    }


class MeshStarter:
    """Starts meshes on `hosts`, and records them in `holdings`.

    `launcher` returns the launcher for these nodes. `why_job_ends` blocks, and returns None unless the job is ending.
    """

    def __init__(
        self,
        hosts: tuple[str, ...],
        job: AllocatedJob,
        holdings: Holdings,
        launcher: Callable[[], Launcher],
        why_job_ends: Callable[[], str | None],
    ) -> None:
        self._hosts = hosts
        self._job = job
        self._holdings = holdings
        self._launcher = launcher
        self._why_job_ends = why_job_ends

    def start_default_mesh(
        self,
        mesh_state: MeshState,
        mesh_id: str,
        options: HostOptions,
        owner: object,
        fault_hook: Handler,
        shared_spares: int,
    ) -> ProcessMesh:
        """Starts a mesh whose processes restart singly."""
        with self._holdings.pool.reserving(mesh_state, shared_spares):
            runtime = self._new_actor_runtime(mesh_state, mesh_id, options, owner, fault_hook)
        started = Call(next_id(), mesh_state.extent.region, "mesh startup")
        runtime.start(self._job.address, started)
        return self._add_mesh(runtime, started)

    def start_training_mesh(
        self, mesh_state: MeshState, spec: RunSpec, owner: object, fault_hook: Handler, shared_spares: int
    ) -> ProcessMesh:
        """Starts a mesh whose processes are the ranks of a run. `SlurmFTJob` uses it too."""
        self._holdings.check_open()
        if self._holdings.pool.has_free and not (spec.spares or shared_spares):
            log.warning("mesh %s uses no shared spare, unless it reserves one with spares=1", mesh_state.name)
        with self._holdings.pool.reserving(mesh_state, shared_spares):
            hosts = (*self._hosts[: spec.hosts], *mesh_state.borrowed)
            spec = replace(spec, spares=spec.spares + len(mesh_state.borrowed))
            run = self._new_training_run(mesh_state.paths, spec, hosts)
        mesh_state.policy = run.spec.policy  # with the settings
        runtime = TrainingRuntime(mesh_state, run, owner, fault_hook, self._why_job_ends)
        started = Call(next_id(), mesh_state.extent.region, "mesh startup")
        runtime.start(self._job.address, started, _worker_config(mesh_state), writes_job_log=self._job.is_launched)
        return self._add_mesh(runtime, started)

    def _add_mesh(self, runtime: Runtime, started: Call) -> ProcessMesh:
        """Records a started mesh and returns its handle."""
        if self._job.is_in_own_script:  # the job of a Cluster has its holders already
            runtime.tether.guard_script(self._job.hosts, self._job.variables, runtime.mesh_state.paths.root)
        self._holdings.add_mesh(runtime)
        return ProcessMesh(runtime, runtime.mesh_state.extent.region, started)

    def _new_actor_runtime(
        self, mesh_state: MeshState, mesh_id: str, options: HostOptions, owner: object, fault_hook: Handler
    ) -> ActorRuntime:
        """Applies the settings to a default mesh, creates its run folder, and returns its runtime."""
        settings = _valid_settings()
        replica = ReplicaSpec((), environment=options.environment)
        spec = with_settings(mesh_state.run_spec(replica, self._job.kind), settings, os.environ)
        mesh_state.policy = _used_policy(mesh_state.policy, spec.policy)
        network = self._job.network_variables(settings)
        paths = mesh_state.paths
        paths.create()
        make_keys(paths)
        options = replace(options, environment={**network, **spec.replica.environment})
        write_json(paths.mesh, _host_config(mesh_state, options), 0o600)
        hosts = (*self._hosts, *self._holdings.pool.hosts)
        session = Session(
            mesh_id, self._job.job_id or f"L{os.getpid()}", hosts, task=array_task(self._job.environ or {})
        )
        files = RunFiles(mesh_state, self._job.kind, session)
        runtime = ActorRuntime(
            mesh_state, files, mesh_id, self._launcher(), owner, fault_hook, options.is_temporary, self._why_job_ends
        )
        expects_requeue = self._job.is_repeatable and not self._holdings.training_runs
        _warn_of_ignored(f"mesh {mesh_state.name}", mesh_state.policy, expects_requeue, settings.without(USED_FIELDS))
        runtime.supervisor.hosts.job = None if self._job.is_local else OwnJob(self._job.variables)
        return runtime

    def _new_training_run(self, paths: RunPaths, spec: RunSpec, hosts: Sequence[str]) -> TrainingRun:
        """Creates and records the run of a training mesh. Raises UsageError if its folder is in use."""
        if any(run.paths.root == paths.root and not run.ended.is_set() for run in self._holdings.training_runs):
            raise UsageError(f"another mesh is running in {paths.root}", "give each its own run_dir")
        environ = dict(self._job.variables)
        if self._job.is_in_own_script:  # the job of a Cluster handles its own signal
            from slurm_ft.mesh.training.script_signal import signal_for_run  # slow, and other meshes skip it

            environ[env.SIGNAL] = signal_for_run(environ)
        run = TrainingRun(paths, spec, hosts, environ)
        self._holdings.training_runs.append(run)
        return run


def _valid_settings() -> config.Settings:
    """Returns the settings, or the defaults if they are invalid: a local mesh needs none."""
    try:
        return config.load()
    except UsageError:
        return config.combine([], {})


def _used_policy(own: Policy, complete: Policy) -> Policy:
    """Returns `own` with the fields of `complete` that need no controller."""
    return replace(own, **{name: getattr(complete, name) for name in USED_FIELDS})


def _warn_of_ignored(subject: str, policy: Policy, expects_requeue: bool, unused: config.Settings) -> None:
    """Logs one warning that lists the policy's fields and the settings that `subject` ignores.

    `unused` are the settings that it has not applied. An option that turns a feature off gets what it asks for, and so
    is not listed.
    """
    ignored = ["requeue=True at the time limit"] if expects_requeue else []
    for field in fields(policy):
        value = getattr(policy, field.name)
        if value and value != field.default and field.name not in USED_FIELDS:
            ignored.append(f"Policy.{field.name}")
    ignored += [f"the setting `{name}`" for name in IGNORED_SETTINGS if unused.defaults().get(name)]
    ignored += [f"the setting `timeouts.{name}`" for name in unused.timeouts]
    if ignored:
        log.warning("%s ignores %s; for a training, %s", subject, ", ".join(ignored), REMEDY)

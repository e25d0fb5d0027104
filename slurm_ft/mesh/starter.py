"""Builds and starts both kinds of mesh on the nodes of an allocation."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import replace

from slurm_ft import env
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.launch.base import Launcher, Session
from slurm_ft.launch.slurm.srun_command import array_task
from slurm_ft.mesh.actors.actor_runtime import ActorRuntime
from slurm_ft.mesh.actors.ignored import USED_FIELDS, used_policy, valid_settings, warn_of_ignored
from slurm_ft.mesh.actors.run_files import RunFiles
from slurm_ft.mesh.allocated_job import AllocatedJob
from slurm_ft.mesh.caller import next_id
from slurm_ft.mesh.calls.call import Call
from slurm_ft.mesh.calls.runtime import Runtime
from slurm_ft.mesh.calls.state import Handler, MeshState
from slurm_ft.mesh.configuration import HostOptions, host_config, worker_config
from slurm_ft.mesh.holdings import Holdings
from slurm_ft.mesh.lifetime.own_job import OwnJob
from slurm_ft.mesh.process_mesh import ProcessMesh
from slurm_ft.mesh.training.training_run import TrainingRun
from slurm_ft.mesh.training.training_runtime import TrainingRuntime
from slurm_ft.mesh.values import log
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.settings.defaults import with_settings
from slurm_ft.util.files import write_json
from slurm_ft.wire.channel import make_keys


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
        runtime.start(self._job.address, started, worker_config(mesh_state), writes_job_log=self._job.is_launched)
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
        settings = valid_settings()
        replica = ReplicaSpec((), environment=options.environment)
        spec = with_settings(mesh_state.run_spec(replica, self._job.kind), settings, os.environ)
        mesh_state.policy = used_policy(mesh_state.policy, spec.policy)
        network = self._job.network_variables(settings)
        paths = mesh_state.paths
        paths.create()
        make_keys(paths)
        options = replace(options, environment={**network, **spec.replica.environment})
        write_json(paths.mesh, host_config(mesh_state, options), 0o600)
        hosts = (*self._hosts, *self._holdings.pool.hosts)
        session = Session(
            mesh_id, self._job.job_id or f"L{os.getpid()}", hosts, task=array_task(self._job.environ or {})
        )
        files = RunFiles(mesh_state, self._job.kind, session)
        runtime = ActorRuntime(
            mesh_state, files, mesh_id, self._launcher(), owner, fault_hook, options.is_temporary, self._why_job_ends
        )
        expects_requeue = self._job.is_repeatable and not self._holdings.training_runs
        warn_of_ignored(f"mesh {mesh_state.name}", mesh_state.policy, expects_requeue, settings.without(USED_FIELDS))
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

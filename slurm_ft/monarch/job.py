"""Implements Monarch's job interface on a slurm-ft allocation."""

from __future__ import annotations

import atexit
import inspect
import logging
import os
from collections.abc import Mapping
from numbers import Integral
from pathlib import Path
from typing import Any

from slurm_ft.core.roles import ACTOR_FAILED
from slurm_ft.core.spec import Policy
from slurm_ft.errors import UsageError
from slurm_ft.mesh import Allocation
from slurm_ft.mesh.calls.runtime import STOP_GRACE, outcome_of
from slurm_ft.mesh.transport.sockets import PEER_TIMEOUT_MS
from slurm_ft.monarch import rank
from slurm_ft.monarch.checkpoints import ProgramCheckpoints
from slurm_ft.monarch.run import DelayedSigterm, default_folder, start_ranks
from slurm_ft.monarch.slots import CLOSED, JobEnded, Slot, Slots, cause_of
from slurm_ft.monarch.tls import ANY_CERTIFIED_PEER, copy_authority, prepare_client, url
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.recovery.last_save import LastSave, last_save
from slurm_ft.train.recovery.on_save import check_save_options
from slurm_ft.train.recovery.saver import Callback

CLIENT_FOLDER = prepare_client(os.environ)  # Monarch reads the certificate when it is first imported

import monarch.actor  # noqa: E402
from monarch.actor import attach_to_workers, enable_transport  # noqa: E402
from monarch.config import configure  # noqa: E402
from monarch.job import JobState, JobTrait  # noqa: E402

log = logging.getLogger(__name__)

SILENCE_TIMEOUT = "30s"
"""Monarch gives the actors of a silent node up for good. Until then, calls that do not use `Slot.race` wait for it."""
MAX_TRACE_LENGTH = 4000


class SlurmFTJob(JobTrait):  # type: ignore[misc]  # mypy does not follow Monarch's types
    """A Monarch job whose worker loops are the replicas of a run. Each mesh is a *role*.

    Create it before any other use of Monarch, because a process can select its transport (mutual TLS) only once.

    The restart policy and the settings apply, except for `same_failures` and `image`. A killed or stopped worker loop,
    a lost, unhealthy or drained node, and a killed controller are handled as in any run. With neither `on_save` nor a
    requeue, the job runs up to its time limit. Actors have the environment of their job step, without torchrun's
    variables.

    Args:
        meshes: The number of nodes for each mesh name. Nodes are assigned in this order, with spares last.
        spares: The number of nodes reserved to replace failed ones of any role.
        cluster: "slurm" uses the nodes of the current Slurm job, and "local" simulates nodes on this machine. "auto"
            selects "slurm" inside a job.
        folder: The run folder, which all nodes must share. Pass an existing one to continue its run. Default:
            `runs/monarch-JOBID` in a Slurm job, otherwise a temporary directory.
        allocation: The nodes to use instead of those that `cluster` selects, as from `Cluster.allocate`. With the
            one from `Cluster(requeue=True).launch`, the job is requeued, and continues its run.
        policy: Restart budgets, timeouts and checkpoint options. `min_replicas` counts slots.

    Raises:
        UsageError: An argument is invalid, or the allocation has too few nodes.
    """

    def __init__(
        self,
        meshes: Mapping[str, int],
        spares: int = 0,
        cluster: str = "auto",
        folder: str | Path | None = None,
        *,
        allocation: Allocation | None = None,
        policy: Policy | None = None,
    ) -> None:
        super().__init__()
        _check_arguments(meshes, spares, policy)
        self._meshes = dict(meshes)
        self._roles = tuple(name for name, size in meshes.items() for _ in range(size))
        self._spares = spares
        self._policy = policy or Policy()
        count = len(self._roles)
        if allocation is None:
            allocation = _default_allocation(cluster, count + spares)
        if len(allocation.hosts) + allocation._holdings.pool.share_of(spares) < count + spares:
            raise UsageError(
                f"the job needs {count} nodes and {spares} spares, but the allocation has {len(allocation.hosts)}",
                "request more nodes from Slurm, or use smaller meshes",
            )
        self._allocation = allocation
        self._paths = RunPaths(folder or default_folder(allocation))
        self._slots: Slots | None = None
        self._checkpoints: ProgramCheckpoints | None = None
        self._sigterm: DelayedSigterm | None = None
        allocation.resources.callback(self.close)

    # --- Monarch's interface ---------------------------------------------------------------------------------

    def state(self, cached_path: str | None = None) -> JobState:
        """Returns a Monarch `JobState` with a new HostMesh for each mesh name, over the current worker loops.

        Args:
            cached_path: Ignored. The job is never cached on disk, because no other process can take it over.

        Raises:
            LaunchError: A worker loop failed to start or restart.
        """
        return super().state(cached_path=None)

    def _create(self, client_script: str | None) -> None:
        if client_script is not None:
            raise UsageError("SlurmFTJob does not support client_script", "run the client inside the allocation")
        enable_transport(url(self._allocation.address, 0))
        configure(get_proc_state_max_idle=SILENCE_TIMEOUT, get_actor_state_max_idle=SILENCE_TIMEOUT)
        pause = f"{PEER_TIMEOUT_MS}ms"  # each of these would end the actors of a suspended client
        configure(mesh_orphan_timeout=pause, message_delivery_timeout=pause, supervision_watchdog_timeout=pause)
        self._slots = Slots(start_ranks(self._allocation, self._paths, self._roles, self._spares, self._policy))
        self._checkpoints = None
        self._slots.runtime.before_stop = self._stop_actors
        copy_authority(CLIENT_FOLDER, self._slots.runtime.run.files.secret)
        self._slots.start()
        monarch.actor.context()  # registers Monarch's own exit handler, which must run after ours
        atexit.register(self._stop_actors)

    def _state(self) -> JobState:
        """Attaches new meshes to the current worker loops. Raises LaunchError if a loop does not start."""
        slots = self.slots
        generation = "-".join(str(slot.incarnation) for slot in slots)
        meshes = {}
        for name in self._meshes:
            addresses = [slot.address for slot in slots if slot.role == name]
            meshes[name] = attach_to_workers(ca=ANY_CERTIFIED_PEER, workers=addresses, name=f"{name}-{generation}")
        return JobState(meshes)

    def can_run(self, spec: JobTrait) -> bool:
        """Returns False: the worker loops of a cached job belong to another process and cannot be reused."""
        return False

    def _kill(self) -> None:
        self.close()

    # --- Extensions ------------------------------------------------------------------------------------------

    @property
    def folder(self) -> Path:
        """The job's run folder, for `slurm-ft status`, `logs` and `report`."""
        return self._paths.root

    @property
    def _started(self) -> Slots:
        if self._slots is None:
            self.apply()
        assert self._slots is not None
        return self._slots

    @property
    def slots(self) -> list[Slot]:
        """All slots in mesh order. Starts the job if necessary and blocks until every slot is up.

        Raises:
            LaunchError: The controller has given a slot up. It is a `JobEnded` if the run is ending.
        """
        self.apply()
        return self._started.current()

    def replacement(self, slot: Slot) -> Slot:
        """Waits until the replacement for a lost slot is up and returns it.

        If the run stops meanwhile, this raises `JobEnded` without saving. `save` can still write a checkpoint.

        Args:
            slot: The lost slot.

        Raises:
            LaunchError: Its restart budget is exhausted, or no node is left. It is a `JobEnded` if the run is ending.
        """
        if self._slots is None:
            raise JobEnded(CLOSED)
        return self._slots.replacement(slot)

    def restart(self, slot: Slot, cause: BaseException | str) -> Slot:
        """Reports that an actor of a slot has failed or hangs, and returns the slot's replacement.

        All processes of the slot end. The failure appears in the reports and counts against the restart budgets, so
        a spare replaces a node on which it recurs. A slot that is lost already is not restarted again.

        Monarch reports a dead actor through `SupervisionError`, `__supervise__` and `unhandled_fault_hook`. Without a
        call of this method, reports show only a warning, and only if the failed call went through `Slot.race`.

        Args:
            slot: The slot of that actor.
            cause: The exception of the call, or a description.

        Raises:
            LaunchError: As for `replacement`.
        """
        if not slot.lost.done():
            slot._send(rank.fail, slot.address, ACTOR_FAILED + cause_of(cause), str(cause)[-MAX_TRACE_LENGTH:])
        return self.replacement(slot)

    # --- Steps and checkpoints -------------------------------------------------------------------------------

    def on_save(self, save: Callback, *, every: str | int = "", keep: int = 0) -> None:
        """Registers a function that writes a checkpoint of all roles. Starts the job if necessary.

        `report` calls it before a stop, a time limit, a preemption or a planned move, on `slurm-ft save`, and
        periodically. If it raises, the checkpoint is reported as failed. Unless the program handles SIGTERM itself,
        that signal now stops the run first.

        Args:
            save: Called with the training step. It may return the path that was written. A step can be saved twice, so
                replace files atomically.
            every: The default for `Policy.save_every`: a number of steps, or a duration such as "30m".
            keep: The default for `Policy.keep_saves`. 0 keeps all checkpoints.

        Raises:
            UsageError: An argument is invalid.
        """
        check_save_options(every, keep)
        if not callable(save) or inspect.iscoroutinefunction(save):
            raise UsageError("on_save needs a sync function", "in a coroutine, use asyncio.to_thread(job.report, step)")
        self.apply()  # also after `kill`
        self._checkpoints = ProgramCheckpoints(self._started, save, str(every), keep)
        self._sigterm = self._sigterm or DelayedSigterm(self._started.runtime)

    def report(self, step: int, loss: float | None = None, *, total_steps: int | None = None) -> None:
        """Reports a finished training step, and saves if that is due. Call it from one thread.

        Args:
            step: The training step. A program that waits for its actors may repeat it.
            loss: The loss of that step. While it is not finite, no checkpoint is written.
            total_steps: The step at which the training ends.

        Raises:
            JobEnded: The run is stopping. The function of `on_save` has been called, and the job is closed.
        """
        slots = self._started
        end = slots.end()  # read first, so that the save request of a stop is never missed
        loss = None if loss is None else float(loss)
        for slot in slots.record_step(int(step)):
            slot._send(rank.report_step, int(step), loss, total_steps)
        if self._checkpoints and not slots.runtime.stopped:
            self._checkpoints.at_step(int(step), loss)
        if end:
            self._close(end)
            raise end

    def save(self, step: int) -> None:
        """Writes a checkpoint now, with the function of `on_save`. Raises what that raises.

        Args:
            step: The training step.

        Raises:
            UsageError: `on_save` has not been called.
            JobEnded: The job is closed.
        """
        if self._checkpoints is None:
            raise UsageError("the job has no function that saves", "call job.on_save first")
        if self._started.runtime.stopped and (end := self._started.end()):
            raise end
        self._checkpoints.save(int(step))

    def last_save(self) -> LastSave | None:
        """Returns the newest complete checkpoint of the run, from this Slurm job or an earlier one, or None."""
        own = self._checkpoints.newest if self._checkpoints else None  # the run's index lags behind
        return own or last_save(self.folder)

    # --- The end ---------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Ends the run. Lets idle actors finish their files first.

        The actors get up to 20 s to run `__cleanup__`, also after a stop. If the run stops before the program closes
        the job, Monarch may kill the actors that an actor on another node has spawned.
        """
        self._close(None)

    def _close(self, error: BaseException | None) -> None:
        if self._slots is not None:
            self._slots.runtime.stop(STOP_GRACE, *outcome_of(error))
        if self._sigterm is not None:
            self._sigterm.remove()
            self._sigterm = None

    def _stop_actors(self) -> None:
        slots = self._started
        if slots.runtime.stopped or slots.runtime.loop.pid != os.getpid():
            return
        hook = monarch.actor.unhandled_fault_hook

        def on_fault(failure: Any) -> None:
            """An actor that is too busy to stop must not interrupt the program. Its fault may arrive much later."""
            if not slots.runtime.run.ended.is_set() or "cleanup error" in failure.report():
                log.warning("at the job's end: %s", failure.report())
            else:
                hook(failure)

        monarch.actor.unhandled_fault_hook = on_fault
        if self._checkpoints:
            slots.send_at_each_start(rank.refuse_save_requests, slots.runtime.tether.client)
        slots.shut_down()

    def __enter__(self) -> SlurmFTJob:
        return self

    def __exit__(self, kind: object = None, error: BaseException | None = None, trace: object = None) -> None:
        self._close(error)


def _default_allocation(cluster: str, local_nodes: int) -> Allocation:
    if cluster == "auto":
        cluster = "slurm" if "SLURM_JOB_ID" in os.environ else "local"
    return Allocation.here() if cluster == "slurm" else Allocation.local(local_nodes)


def _check_arguments(meshes: Mapping[str, int], spares: int, policy: Policy | None) -> None:
    has_sizes = isinstance(meshes, Mapping) and all(isinstance(size, Integral) for size in meshes.values())
    if not has_sizes or not any(meshes.values()) or min(meshes.values()) < 0:
        raise UsageError(f"meshes is {meshes!r}", 'give the number of nodes of each, as in {"trainers": 2}')
    if spares < 0:
        raise UsageError(f"spares is {spares}", "use 0 or more")
    if policy and not isinstance(policy, Policy):
        raise UsageError(f"policy is a {type(policy).__name__}", "pass slurm_ft.Policy(...)")
    if policy and policy.require_protection:
        raise UsageError("slurm-ft cannot verify that actors resume", "remove require_protection from the policy")

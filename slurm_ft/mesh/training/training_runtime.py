"""The client-side runtime of a training mesh. It follows the mesh's run, and ends it when the mesh is closed.

The run's restart policy decides about failures. Served calls are no progress, so equal failures of a role that reports
no steps are a crash loop (`Policy.same_failures`). A SIGKILL outside of `as_rank` counts only against the budgets,
unless memory ran out.

Outside of `as_rank`, a process may wait for any time unless a signal has stopped it. An exception there goes to the
caller, but also restarts the replica if the rank's peers have gone on into the block. A hang is reported at the
replica's first process.

Calls to a replica that was given up raise `MeshFailure`. A replica that has finished its torchft training answers calls
until it fails, and is not restarted. `Context.incarnation` keeps counting in a resumed run.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from slurm_ft.core.state import RunState
from slurm_ft.errors import EXIT_DONE, EXIT_FAILED
from slurm_ft.mesh.calls.call import Call
from slurm_ft.mesh.calls.runtime import Runtime, run_handler
from slurm_ft.mesh.calls.state import Handler, MeshProcess, MeshState, ProcessState
from slurm_ft.mesh.decisions import Action
from slurm_ft.mesh.errors import MeshFailure
from slurm_ft.mesh.extent import Region
from slurm_ft.mesh.lifetime.stop_requests import request_stop
from slurm_ft.mesh.lifetime.tether import Tether
from slurm_ft.mesh.training.outcomes import (
    Outcome,
    Work,
    outcome_of_work,
    outcome_to_report,
    outcome_to_request,
    was_intended,
)
from slurm_ft.mesh.training.replica_tracker import HAS_WORKERS, ReplicaTracker
from slurm_ft.mesh.training.run_watcher import MAX_POLL_INTERVAL, MIN_POLL_INTERVAL, RunWatcher
from slurm_ft.mesh.training.training_run import TrainingRun
from slurm_ft.mesh.values import log
from slurm_ft.run_folder.event_log import Follower
from slurm_ft.submit.job_log import stream_to_job_log
from slurm_ft.util.io_thread import IOThread


class TrainingRuntime(Runtime):
    """Starts a mesh's run, and ties the ends of the two together.

    Either may end first. `stop` records the program's request, and `_close` passes it to the run. `_follow` waits for
    the run's end, and tears the mesh down. Both mark the mesh as `stopped`. outcomes.py chooses the exit code.

    `why_job_ends` blocks, and returns None unless the mesh's job is ending.

    Attributes:
        run: The mesh's run.
        before_stop: Called first when the mesh is closed, also by its allocation or at the program's exit.
    """

    def __init__(
        self,
        mesh_state: MeshState,
        run: TrainingRun,
        owner: object,
        fault_hook: Handler,
        why_job_ends: Callable[[], str | None],
    ) -> None:
        super().__init__(mesh_state)
        self._resources = contextlib.ExitStack()
        self.run = run
        self.router.interruptions.expects_training = not run.spec.roles
        self._fault_hook = fault_hook
        self._why_job_ends = why_job_ends
        self._news = asyncio.Event()
        self._requested: Outcome | None = None  # None until the program closes the mesh
        self.before_stop: Callable[[], None] = lambda: None
        if hook := getattr(owner, "__supervise__", None):
            self.handlers.append(hook)

    def start(self, address: str, started: Call, config: Mapping[str, Any], writes_job_log: bool) -> None:
        """Starts the run, and returns once its controller is up. Raises SlurmFTError."""

        async def listen() -> None:
            self._tracker = ReplicaTracker(self.mesh_state, self.router, self.run.files, address, self._news.set)
            self._tracker.on_failure = lambda failure: self._tasks.spawn(self._notify(failure))
            self._tracker.on_given_up = lambda failure: self._tasks.spawn(run_handler(self._fault_hook, failure))
            self.mesh_state.socket = self._tracker
            self.router.wait_up(started)

        try:
            self._resources.callback(shutil.rmtree, self.run.files.root, ignore_errors=True)
            self.run.prepare()
            self.tether = self._resources.enter_context(contextlib.closing(Tether(address, self.run.files.root)))
            self.loop.run(listen())
            self._resources.callback(self.loop.schedule, self._tracker.close)
            if writes_job_log:
                self._resources.enter_context(stream_to_job_log(self.run.paths))
            offset = self.run.start(self.tether.client, config)
        except BaseException as error:
            self._tear_down(getattr(error, "exit_code", EXIT_FAILED))
            raise
        self._files = IOThread("slurm-ft-mesh-files")
        watcher = RunWatcher(self.run, self._tracker, self._files, self._news, self._why_job_ends, self._on_update)
        self.loop.schedule(self._tasks.spawn, self._follow(watcher, Follower(self.run.paths.events, offset)))
        self._stop_at_exit(True)

    @property
    def run_state(self) -> RunState:
        """The state of the run, up to a second ago. Any thread may read it."""
        return self._tracker.run

    def log_of(self, process: MeshProcess) -> Path:
        replica, rank = self.mesh_state.rank_of(process)
        return self.run.paths.rank_log(replica, process.incarnation + 1, rank)

    def restart(self, region: Region, call: Call) -> None:
        mesh = self.mesh_state
        if not mesh.stopping:
            for replica in {mesh.rank_of(mesh.processes[index])[0] for index in region}:
                self._tracker.restart(replica)
        self.router.wait_up(call)

    async def _notify(self, failure: MeshFailure) -> None:
        """Logs a failure and calls the user's handlers, which cannot choose the recovery."""
        if not self.run.spec.roles:  # a Monarch job names the slot instead
            log.warning("%s", failure.report())
        for handler in reversed(self.handlers):
            result = await run_handler(handler, failure)
            if isinstance(result, Action):
                log.warning("mesh %s: its controller decides, so `%s` is ignored", self.mesh_state.name, result)

    # Following the run.

    async def _follow(self, watcher: RunWatcher, events: Follower) -> None:
        """Follows the run to its end. Then records the outcome, fails the open calls and tears the mesh down."""
        outcome = Outcome(EXIT_FAILED, "of an internal slurm-ft error")
        try:
            end = await watcher.wait(events)
            outcome = outcome_to_report(end, self._tracker.run, self._requested)
        finally:
            if not was_intended(outcome, self._requested):
                self.outcome = outcome
                self._has_unreported_end = outcome.code != EXIT_DONE
            self.stopped = True
            self.mesh_state.stopping = True
            self.router.fail_all()
            await self._files.do(partial(self._tear_down, outcome.code))
            self._files.close()

    def _on_update(self) -> None:
        """Closes the workers of a stopping run."""
        run = self._tracker.run
        may_need_calls_to_save = self._requested is None and run.save is not None
        # Not before the stop is recorded: workers that exit earlier count as finished.
        if run.stop and not may_need_calls_to_save:
            self._close_workers()

    def _tear_down(self, code: int) -> None:
        """Closes the mesh's connections, deletes its own files in the run folder, and gives back its shared spares."""
        try:
            self._resources.close()
        finally:
            self._stop_at_exit(False)
            self.mesh_state.return_spares()
            self.run.end(code)

    # Closing.

    def stop(self, grace: float, code: int = EXIT_DONE, why: str = "") -> None:
        """Stops the run, and waits until an unfinished training has saved.

        The run also ends if that wait is interrupted.
        """
        self._check_process()
        self.before_stop()
        self._stop_at_exit(False)
        with self._stop_lock:
            if not self.stopped:
                requested = Outcome(code, why)
                self.outcome = requested
                self._requested = requested
                self.stopped = True
                self.loop.schedule(self._tasks.spawn, self._close(requested, grace))
        self.run.ended.wait()

    def stop_soon(self, code: int, why: str) -> None:
        """Asks the run to save and stop, and leaves the mesh open until then."""
        self.loop.schedule(self._tasks.spawn, self._request_stop(code, why))

    async def _close(self, outcome: Outcome, grace: float) -> None:
        """Asks the run to stop, with an exit code that also reflects unfinished work and missing nodes."""
        mesh = self.mesh_state
        if outcome.code == EXIT_DONE and not self.run.spec.roles:  # the calls of a Monarch job are not its work
            await self._wait_until(lambda: not self._has_calls_in_flight(), grace)
            work = self._work()
            outcome = outcome_of_work(work, outcome)
            if outcome == work.cut_short:
                self._requested = outcome
                self._record_cut_short(outcome.why)
        outcome = outcome_to_request(outcome, self._tracker.run)
        if outcome.code == EXIT_DONE and not mesh.stopping:
            await self._let_workers_exit(max(grace, mesh.policy.stop_grace))
        await self._request_stop(outcome.code, outcome.why)

    def _work(self) -> Work:
        """Returns the current state of the mesh's work."""
        mesh = self.mesh_state
        is_finished = self._tracker.run.training_is_finished
        may_be_cut_short = not is_finished and not mesh.stopping
        why_cut_short = self._why_cut_short() if may_be_cut_short else None
        return Work(
            is_unfinished=bool(self._tracker.unfinished) and not is_finished,
            first_given_up=next(iter(mesh.failed.values()), None),
            cut_short=Outcome(EXIT_FAILED, why_cut_short) if why_cut_short else None,
            has_calls_in_flight=self._has_calls_in_flight(),
        )

    def _has_calls_in_flight(self) -> bool:
        return any(process.sent for process in self.mesh_state.processes)

    async def _request_stop(self, code: int, why: str) -> None:
        """Writes a stop request. While that fails, also sends the request through the relays.

        A file needs no running replica, and a message needs no space in the run folder.
        """
        write = partial(request_stop, self.run.files, code, why)
        while not self.run.ended.is_set() and not await self._files.do(write):
            self.mesh_state.send(range(self.mesh_state.extent.size), {"k": "stop_run", "why": why, "code": code})
            await asyncio.sleep(MAX_POLL_INTERVAL)
        self._news.set()

    async def _let_workers_exit(self, timeout: float) -> None:
        """Closes the workers' connections, and waits up to `timeout` seconds for their exit.

        Idle workers finalize their actors, and exit with code 0.
        """
        mesh = self.mesh_state
        replicas = {mesh.rank_of(process)[0] for process in mesh.processes if process.state is ProcessState.UP}

        def have_exited() -> bool:
            return all(self._tracker.run.replicas[number].state not in HAS_WORKERS for number in replicas)

        self._close_workers()
        mesh.stopping = True
        await self._wait_until(have_exited, timeout)
        if not have_exited():
            log.warning("mesh %s: terminating the processes that have not exited within %g s", mesh.name, timeout)

    def _close_workers(self) -> None:
        self.mesh_state.send(range(self.mesh_state.extent.size), {"k": "close"})

    async def _wait_until(self, condition: Callable[[], bool], timeout: float) -> None:
        """Waits until the condition holds, the timeout expires or the run ends."""
        deadline = time.monotonic() + timeout
        while not condition() and time.monotonic() < deadline and not self.run.ended.is_set():
            await asyncio.sleep(MIN_POLL_INTERVAL)

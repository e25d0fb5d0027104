"""The head process, which keeps the Lighthouse and the controller running.

Both children get SIGTERM if the head dies, so the run still stops cleanly. If the whole node fails, an agent starts a
new head on its own node (agent/failover.py, submit/takeover.py). A head that was only suspended or partitioned then
finds itself deposed, and terminates its children without touching the job steps.

The head of a shared run (join/seat.py) is not concerned by its job's signals and time limit. Its children outlast
Slurm's SIGTERM, and end with it.

If the controller crashes six times in five minutes, the keepers store their state and the run exits with code 1.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
import time
from dataclasses import dataclass
from enum import Enum, auto
from urllib.parse import urlsplit

from slurm_ft.controller.exits import EXIT_CRASHED, EXIT_DEPOSED, SIGNALS
from slurm_ft.controller.lighthouse import server as lighthouse
from slurm_ft.controller.lighthouse.join_timeout import uses_sync_intervals
from slurm_ft.core import timeouts
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import LaunchError, RunFailed
from slurm_ft.head.alarm import TimeLimitAlarm, WarnIn
from slurm_ft.head.children import Child, ControllerChild
from slurm_ft.head.headless import store_held_states
from slurm_ft.run_folder import lease as leases
from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.lease import RENEW, Deposed, Lease, LeaseHolder
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup
from slurm_ft.util.own_python import own_python
from slurm_ft.util.storage import retry

LIGHTHOUSE_BACKOFF = 30.0
"""Seconds before a crash-looping Lighthouse is restarted."""
DEPOSED_GRACE = 5.0
"""Seconds that a deposed head waits for its controller to exit before killing it."""
CONTROLLER_START_TIMEOUT = 30.0
"""Seconds for which the head renews the lease on behalf of a controller that is starting."""
ADDRESS_POLL_INTERVAL = 0.02
WARNING_SIGNAL = signal.SIGUSR2
"""The signal with which the head warns the controller of the time limit."""


class Renewer(Enum):
    """Who renews the lease. It passes from the head to the controller once, and never back.

    From then on, a head whose controller cannot run lets the lease expire, so that another node takes over.
    """

    HEAD = auto()
    CONTROLLER = auto()


@dataclass(frozen=True)
class HeadLocation:
    """The job and its nodes, and the name and address of the node that the head runs on."""

    job_id: str
    hosts: tuple[str, ...]
    host: str
    address: str


class Head:
    """Runs and restarts the Lighthouse and the controller.

    `warning_signal` is the signal that Slurm sends before the time limit. See `TimeLimitAlarm` for `warn_in` and
    `slack`. Methods run on the event loop, unless they say otherwise.
    """

    def __init__(
        self,
        paths: RunPaths,
        spec: RunSpec,
        location: HeadLocation,
        lease: Lease,
        warn_in: WarnIn,
        warning_signal: int = 0,
        slack: float = 0.0,
    ) -> None:
        self._policy = spec.policy
        self._paths = paths
        self._lease = lease
        self._alarm = TimeLimitAlarm(paths, spec.policy, warn_in, slack)
        self._warning_signal = warning_signal
        controller_end = signal.SIGKILL if spec.policy.is_shared else signal.SIGTERM
        self._controller = ControllerChild(
            lambda pipe: _controller_argv(paths, location, lease.epoch, pipe), paths.controller_log, controller_end
        )
        self._renewer = Renewer.HEAD
        # A kill could come between the answers of one quorum, whose members would then wait for each other.
        self._lighthouse_end = signal.SIGINT if spec.policy.is_shared else signal.SIGTERM
        self._lighthouse = Child(
            lambda: _lighthouse_argv(paths, spec, location, self._last_port), paths.head_log, self._lighthouse_end
        )
        self._with_lighthouse = lighthouse.extension_path() is not None
        self._lighthouse_address = ""
        self._last_port = 0
        self._tasks: list[asyncio.Task[None]] = []
        self._stop_signal = 0
        """The last signal passed on to the controller, or 0. A restarted controller gets it again."""

    async def run(self) -> int:
        """Supervises both children until the run ends, and returns its exit code. Raises Deposed after a takeover."""
        try:
            self._tasks.append(asyncio.ensure_future(self._watch_lease()))
            if not self._policy.is_shared:
                self._follow_job()
            if self._with_lighthouse:
                retry(self._start_lighthouse)
                await self._require_address()
                self._tasks.append(asyncio.ensure_future(self._supervise_lighthouse()))
            else:
                self._paths.lighthouse.unlink(missing_ok=True)
            return await self._supervise_controller()
        finally:
            for task in self._tasks:
                task.cancel()
            if self._policy.is_shared:
                await self._controller.end()
            await self._lighthouse.end()

    def _follow_job(self) -> None:
        """Has the run stop when this job is signaled, or nears its time limit."""
        loop = asyncio.get_running_loop()
        for signum in SIGNALS:
            loop.add_signal_handler(signum, self._on_signal, signum)
        if self._warning_signal and self._warning_signal not in SIGNALS:
            loop.add_signal_handler(self._warning_signal, self._forward, WARNING_SIGNAL)
        self._tasks.append(asyncio.ensure_future(self._warn_before_time_limit()))

    async def _warn_before_time_limit(self) -> None:
        is_due = await self._alarm.wait()
        if is_due and not self._stop_signal:  # the warning must not replace an earlier reason to stop
            self._forward(WARNING_SIGNAL)

    def _on_signal(self, signum: int) -> None:
        """Forwards a signal to the controller.

        A warning signal that also means "stop", such as SIGTERM, counts as a warning only near the time limit.
        """
        is_warning = signum == self._warning_signal and self._alarm.is_near
        self._forward(WARNING_SIGNAL if is_warning else signum)

    def _forward(self, signum: int) -> None:
        self._stop_signal = signum
        self._controller.signal(signum)

    def _raise_if_deposed(self) -> None:
        """Raises Deposed if another head has taken over."""
        with contextlib.suppress(OSError):
            if self._lease.deposed_by():
                raise Deposed

    def _start_lighthouse(self) -> None:
        """Clears the address file, then starts the Lighthouse. Raises Deposed if another head has taken over.

        The old address may belong to another process or a deposed head.
        """
        self._raise_if_deposed()
        self._last_port = urlsplit(self._lighthouse_address).port or 0
        self._lighthouse_address = ""
        linked_files.write(self._paths.lighthouse, "")
        self._lighthouse.start()

    async def _watch_lease(self) -> None:
        """Polls the lease until this head is deposed, then terminates the children."""
        deposed = False
        while not deposed:
            with contextlib.suppress(OSError):
                deposed = await asyncio.to_thread(self._maintain_lease)
            await asyncio.sleep(DEPOSED_GRACE if deposed else RENEW)
        self._lighthouse.signal(self._lighthouse_end)
        self._controller.signal(signal.SIGKILL)

    def _maintain_lease(self) -> bool:
        """Returns True if deposed, and otherwise keeps the lease alive until the controller does.

        Runs in a worker thread, because the run folder may stall.
        """
        if self._lease.deposed_by():
            return True
        if self._renewer is Renewer.HEAD and self._controller_renews():
            self._renewer = Renewer.CONTROLLER
        if self._renewer is Renewer.HEAD and not self._controller_is_late():
            self._lease.renew()
        self._restore_lighthouse_address()
        return False

    def _restore_lighthouse_address(self) -> None:
        """Undoes what a deposed head did to the address file. An empty file means that a Lighthouse is starting."""
        address = self._lighthouse_address
        if not address:
            return
        file = self._paths.lighthouse
        if not lookup.exists(file) or linked_files.read(file) not in ("", address):
            linked_files.write(file, address)

    def _controller_renews(self) -> bool:
        """Returns whether the controller has renewed the lease. Raises OSError."""
        return leases.read(self._lease.folder, self._lease.epoch).beat > self._lease.claim.beat

    def _controller_is_late(self) -> bool:
        """Returns whether the controller has exceeded its startup timeout, so that another node should take over."""
        child = self._controller
        return child.watched is not None and time.monotonic() - child.started > CONTROLLER_START_TIMEOUT

    async def _require_address(self) -> None:
        """Waits for the first Lighthouse to publish its address. Raises LaunchError if it does not."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._policy.launch_timeout):
                await self._wait_for_address()
        if not self._lighthouse_address:
            raise LaunchError("torchft's Lighthouse did not start", f"see {self._paths.head_log}")

    async def _wait_for_address(self) -> None:
        """Waits until the Lighthouse has published its address, which can change with each start, or has exited."""
        while not self._lighthouse.ended and not self._lighthouse_address:
            with contextlib.suppress(OSError):
                self._lighthouse_address = self._paths.lighthouse.read_text()
            await asyncio.sleep(ADDRESS_POLL_INTERVAL)

    async def _supervise_lighthouse(self) -> None:
        """Restarts the Lighthouse whenever it exits, with a backoff if it keeps failing during startup."""
        while True:
            await self._lighthouse.wait()
            served = self._lighthouse_address != ""
            if not served and not self._lighthouse.may_restart():
                print_status("the Lighthouse is in a crash loop")
                await asyncio.sleep(LIGHTHOUSE_BACKOFF)
            try:
                self._start_lighthouse()
            except Deposed:
                return
            except OSError as error:  # the run folder is unavailable
                print_status(f"the Lighthouse cannot be started yet: {error}")
                await asyncio.sleep(RENEW)
                continue
            await self._wait_for_address()

    async def _supervise_controller(self) -> int:
        """Restarts the controller until the run ends, and returns the run's exit code.

        A controller that exits with an error before the run has started ends it, because no training is at stake yet.
        Later, every exit before the end of the run counts as a crash.
        """
        is_failover = self._lease.claim.silence > 0
        has_begun = is_failover or self._policy.is_shared  # other jobs may be training
        while True:
            await self._start_controller(is_restart=has_begun)
            if self._stop_signal:  # received before this controller started
                self._controller.signal(self._stop_signal)
            code = await self._controller.wait()
            ended = self._controller.run_ended()
            if ended is not None:
                return ended
            if code == EXIT_DEPOSED:
                raise Deposed
            has_crashed = code < 0 or code == EXIT_CRASHED
            if has_crashed:
                has_begun = True
            elif not has_begun:
                has_begun = await asyncio.to_thread(self._controller_held_lease)
            if not has_begun:
                return code
            self._renewer = Renewer.CONTROLLER
            if not self._controller.may_restart():
                await self._store_held_states()
                raise RunFailed("the controller is in a crash loop", f"see {self._paths.controller_log}")
            await asyncio.sleep(self._controller.backoff)

    async def _store_held_states(self) -> None:
        """Has the keepers write their states to storage, because their memory ends with the job.

        Raises Deposed if another head has taken over meanwhile, because the job must then go on.
        """
        renewals = LeaseHolder(self._lease).keep_renewed(lambda: True, lambda: None)  # no controller renews it now
        self._tasks.append(asyncio.ensure_future(renewals))
        await asyncio.to_thread(store_held_states, self._paths, self._policy)
        self._raise_if_deposed()

    async def _start_controller(self, is_restart: bool) -> None:
        """Starts the controller. A restart is retried for as long as the run folder is unavailable."""
        while True:
            try:
                self._raise_if_deposed()
                self._controller.start()
                return
            except OSError as error:
                is_cancelled = self._stop_signal not in (0, WARNING_SIGNAL)
                if is_cancelled or not is_restart:
                    raise LaunchError(f"the controller could not be started: {error}", "see `slurm-ft check`") from None
                print_status(f"the controller cannot be started yet: {error}")
            await asyncio.sleep(RENEW)

    def _controller_held_lease(self) -> bool:
        """Returns whether the exited controller ever renewed the lease. Assumes so if the lease is unreadable.

        Runs in a worker thread.
        """
        try:
            return self._renewer is Renewer.CONTROLLER or self._controller_renews()
        except OSError:
            return True


def print_status(message: str) -> None:
    print(f"slurm-ft: {message}", file=sys.stderr, flush=True)


def _controller_argv(paths: RunPaths, location: HeadLocation, epoch: int, result_fd: int) -> list[str]:
    run = [f"--run-dir={paths.root}", f"--epoch={epoch}", f"--result-fd={result_fd}"]
    node = [f"--host={location.host}", f"--address={location.address}"]
    return [*own_python(), "-m", "slurm_ft.controller.main", *run, *node]


def _lighthouse_argv(paths: RunPaths, spec: RunSpec, location: HeadLocation, last_port: int) -> list[str]:
    options = spec.policy.lighthouse
    min_timeout_ms = round(1000 * timeouts.min_join_timeout(spec.policy))
    max_timeout_ms = round(1000 * timeouts.max_join_timeout(spec.policy))
    address = f"[{location.address}]" if ":" in location.address else location.address
    return [
        *own_python(),
        "-m",
        "slurm_ft.controller.lighthouse.server",
        f"--host={address}",
        f"--port={last_port}",
        f"--address-file={paths.lighthouse}",
        f"--events={paths.events}",
        f"--min-replicas={spec.policy.min_replicas}",
        f"--join-timeout-ms={min_timeout_ms}",
        f"--most-join-timeout-ms={max_timeout_ms}",
        f"--quorum-tick-ms={options.quorum_tick_ms}",
        f"--heartbeat-timeout-ms={options.heartbeat_timeout_ms}",
        *(["--outlast-sigterm"] if spec.policy.is_shared else []),
        *(["--between"] if uses_sync_intervals(spec.replica.command) else []),
    ]

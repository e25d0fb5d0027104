"""Starts job steps with srun inside a Slurm allocation.

The srun client starts with setsid, so it outlives the controller. If the client is killed, loses its node or belongs
to an earlier head, the job step keeps running *detached*. The agents' output is then lost, and one agent's failure no
longer kills the others. A detached job step counts as ended when its agents announce their exit, when the controller
kills it, or when Slurm stops listing it. One query to Slurm covers all detached job steps.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import re
import signal
import time
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from functools import partial

from slurm_ft import env
from slurm_ft.core.srun_errors import AGENT_DIED, NODE_FAILURE
from slurm_ft.errors import EXIT_LAUNCH, LaunchError, SlurmFTError
from slurm_ft.launch.base import (
    KEEPER_MODULE,
    Ended,
    JobAllocation,
    KeeperStepRequest,
    Launchable,
    Launcher,
    StandbyRequest,
)
from slurm_ft.launch.coupling import CoupledStep
from slurm_ft.launch.detached import detach_srun, start_detached
from slurm_ft.launch.health_check import check_argv, check_environment
from slurm_ft.launch.keeper import start_service
from slurm_ft.launch.process import WatchedProcess, describe_exit, watch_if_same
from slurm_ft.launch.slurm.srun_command import (
    INDEPENDENT_TASKS,
    NO_FABRIC,
    helper_argv,
    keeper_argv,
    step_argv,
    step_environment,
    step_name,
)
from slurm_ft.slurm.client import SlurmClient, Unknown, Unreachable
from slurm_ft.slurm.commands import SLURMCTLD_UNREACHABLE
from slurm_ft.slurm.rate_limit import SCANCEL_RPCS, SQUEUE_RPCS, SRUN_RPCS, RpcBudget
from slurm_ft.util.io_thread import IOThread

log = logging.getLogger("slurm_ft.controller")

CANCEL_TIMEOUT = 5.0
"""Seconds to wait for a cancelled job step to disappear.

Slurm keeps listing the job steps of a dead node for much longer, so after this time the cleanup is left to Slurm.
"""

FIRST_POLL_DELAYS = (0.0, 2.0, 5.0)
"""Seconds before each of the first polls of a job step that has just lost its srun client.

The job step may have died with the client: srun's watchdog child cancels it when srun is killed.
"""
LOG_READ_TIMEOUT = 2.0
SLURM_TIMEOUT = 20.0
"""Timeout in seconds for one Slurm command about a job step."""
POLL_INTERVAL = 60.0
"""Seconds between polls of Slurm for detached job steps."""
CANCEL_POLL_INTERVAL = 0.5
FRESH_LISTING = 0.2
"""The greatest age in seconds of a listing that is used to cancel a job step."""
ERROR_PREFIXES = ("srun: error", "slurmstepd: error", "srun: fatal")
THROTTLED = re.compile(r"^srun: RPC rate limited", re.MULTILINE)
ADMITTED = re.compile(r"^srun: launching ", re.MULTILINE)
"""These two match lines of `srun --verbose`."""
THROTTLED_FRACTION = 0.5
"""The part of the launch timeout after which a throttled srun starts over. The agents need the rest to connect."""
RATE_LIMITED = "Slurm limits the rate of requests (rl_enable)"


class SrunLauncher(Launcher):
    can_probe_hosts = True
    allocation: JobAllocation

    def __init__(
        self,
        allocation: JobAllocation,
        staging_dir: str = "",
        launch_timeout: float = math.inf,
        environ: Mapping[str, str] | None = None,
    ) -> None:
        """Creates the launcher. `environ` is the job's environment, for `launch` in a process outside of the job."""
        super().__init__()
        self._environ = environ
        self.allocation = allocation
        self._staging_dir = staging_dir
        self._budget = RpcBudget(allocation.rate_limit)
        self._listing = StepListing(allocation.slurm_id, budget=self._budget)
        self._throttled_timeout = THROTTLED_FRACTION * launch_timeout if allocation.rate_limit else math.inf

    def hold_reason(self) -> str | None:
        return None if self._budget.has(SRUN_RPCS) else RATE_LIMITED

    def keeper_steps(self, hosts: Sequence[str]) -> list[list[str]]:
        return [list(hosts)]

    def start_keepers(self, request: KeeperStepRequest) -> SrunStep:
        self._budget.spend(SRUN_RPCS)
        return launch_service_step(request, self.allocation)

    def start_deputy(self, request: StandbyRequest) -> SrunStep:
        self._budget.spend(SRUN_RPCS)
        return launch_service_step(request, self.allocation)

    def adopt_keepers(self, request: KeeperStepRequest, pid: int) -> SrunStep:
        return SrunStep(request, StepListing(self.allocation.slurm_id), watch_if_same(pid, KEEPER_MODULE))

    def launch(self, request: Launchable) -> SrunStep:
        self._budget.spend(SRUN_RPCS)
        environ = step_environment(self._environ or os.environ, str(request.paths.root))
        try:
            process = start_detached(step_argv(request, self.allocation, self._staging_dir), environ, request.log)
        except OSError as error:
            raise LaunchError(f"cannot start srun: {error.strerror}", "check that srun is on the PATH") from None
        client = WatchedProcess(process.pid, process)
        return SrunStep(request, self._listing, client, coupled=True, throttled_timeout=self._throttled_timeout)

    def health_check_command(self, host: str, command: str) -> tuple[list[str], dict[str, str]]:
        self._budget.spend(SRUN_RPCS)
        name = f"sft-check-{host}"
        # The standby agent's job step on this node keeps its VNI and the card's settings only if no other has one.
        options = (*self.allocation.gpus, NO_FABRIC, "--time=2", *INDEPENDENT_TASKS)
        argv = helper_argv(self.allocation, name, [host], check_argv(command), *options)
        return argv, check_environment(step_environment(os.environ, os.environ.get(env.RUN, "")))

    def adopt(self, request: Launchable, pid: int) -> SrunStep:
        return SrunStep(
            request, self._listing, watch_if_same(pid, f"--job-name={step_name(request.name)}"), coupled=True
        )


def launch_service_step(request: Launchable, allocation: JobAllocation) -> SrunStep:
    """Starts a job step for keepers or a similar service. Raises LaunchError if srun cannot start."""
    environ = step_environment(os.environ, str(request.paths.root))
    client = start_service(keeper_argv(request, allocation), environ, request.log)
    return SrunStep(request, StepListing(allocation.slurm_id), client)


class StepListing:
    """A cache of the job steps that Slurm lists for a job, shared to limit the number of queries.

    A job step that is missing from the list has ended. One that is listed may still be dead, because Slurm keeps
    listing the job steps of a failed node.
    """

    def __init__(self, job_id: str, slurm: SlurmClient | None = None, budget: RpcBudget | None = None) -> None:
        self.budget = budget or RpcBudget()
        self._job_id = job_id
        self._slurm = slurm or SlurmClient(timeout=SLURM_TIMEOUT)
        self._queried_at = float("-inf")
        self._ids: dict[str, list[str]] | None = None
        self._lock = asyncio.Lock()

    async def ids(self, name: str, max_age: float) -> list[str] | None:
        """Returns the IDs of the job steps named `name`, or None if Slurm is unreachable.

        The result may come from a query up to `max_age` seconds old.
        """
        async with self._lock:
            if time.monotonic() - self._queried_at > max_age:
                self.budget.spend(SQUEUE_RPCS)
                self._ids = await asyncio.to_thread(self._query)
                self._queried_at = time.monotonic()
        return None if self._ids is None else self._ids.get(step_name(name), [])

    def _query(self) -> dict[str, list[str]] | None:
        steps = self._slurm.steps(self._job_id)
        if isinstance(steps, Unreachable):
            return None
        if isinstance(steps, Unknown):  # the job is gone
            return {}
        ids: dict[str, list[str]] = {}
        for step in steps:
            ids.setdefault(step.name, []).append(step.step_id)
        return ids

    async def signal(self, step_id: str, number: signal.Signals) -> None:
        """Sends a signal to a job step. Errors are ignored, because recovery does not depend on the delivery."""
        job, _, step = step_id.rpartition(".")
        self.budget.spend(SCANCEL_RPCS)
        with contextlib.suppress(SlurmFTError, ValueError):
            await asyncio.to_thread(self._slurm.signal_step, job, int(step), number)


class _Kill(Enum):
    """Whether a job step was killed, and whether its replacement has to wait until Slurm has removed it."""

    NOT_KILLED = auto()
    AWAIT_REMOVAL = auto()
    UNREACHABLE = auto()  # Slurm cannot remove it before it has given up on the nodes


class SrunStep(CoupledStep):
    """A Slurm job step, tracked through its srun client or, once that is gone, by polling Slurm."""

    def __init__(
        self,
        request: Launchable,
        listing: StepListing,
        client: WatchedProcess,
        coupled: bool = False,
        throttled_timeout: float = math.inf,
    ) -> None:
        """Tracks the job step of an srun client. If `coupled`, the failure of one task ends the others.

        If Slurm's rate limit keeps the job step from being created for `throttled_timeout` seconds, it ends as
        unanswered. It is then launched again, and neither its nodes nor its restart budget are charged.
        """
        self._throttled_timeout = throttled_timeout
        self._was_throttled = False
        self._coupled = coupled
        self.pid = client.pid
        self.request = request
        self._listing = listing
        self._client = client
        self._agents_exited = False
        self._kill = _Kill.NOT_KILLED
        self._ending = asyncio.Event()  # set when the agents exit or the job step is killed
        self._cancel_task: asyncio.Task[None] | None = None

    async def wait(self) -> Ended:
        code = await self._wait_for_client()
        if self._was_throttled:
            return Ended(EXIT_LAUNCH, f"the job step was not created, because {RATE_LIMITED}", unanswered=True)
        if code is not None and code >= 0:
            return await self._result_of_client(code)
        # The client was killed or belongs to an earlier head, so its exit says nothing about the tasks.
        return await self._wait_detached(describe_exit(code))

    async def _wait_for_client(self) -> int | None:
        if not self._coupled:
            return await self._client.wait()
        watch = asyncio.ensure_future(self._kill_client_if_throttled())
        try:  # on SIGTERM, srun sends SIGKILL to its tasks
            return await self._wait_coupled(self.request, self._client, AGENT_DIED, signal.SIGTERM)
        finally:
            watch.cancel()

    async def _kill_client_if_throttled(self) -> None:
        if math.isinf(self._throttled_timeout):
            return
        await asyncio.sleep(self._throttled_timeout)
        text = await self._read_log()
        if THROTTLED.search(text) and not ADMITTED.search(text):
            self._was_throttled = True
            self._client.signal(signal.SIGKILL)

    async def _read_log(self) -> str:
        """Returns srun's output, or ''. It is read in a thread, because the run folder's file system may hang."""
        read = partial(self.request.log.read_text, encoding="utf-8", errors="replace")
        with contextlib.suppress(OSError), contextlib.closing(IOThread("srun log")) as reader:  # and TimeoutError
            async with asyncio.timeout(LOG_READ_TIMEOUT):
                return await reader.do(read)
        return ""

    async def _result_of_client(self, code: int) -> Ended:
        lines = (await self._read_log()).splitlines()
        errors = [line for line in lines if line.startswith(ERROR_PREFIXES)]  # the exit code does not give the cause
        unanswered = code == EXIT_LAUNCH and any(map(SLURMCTLD_UNREACHABLE.search, errors))
        what = ": ".join([f"srun {describe_exit(code)}", *root_cause(errors)])
        return Ended(code, what, unanswered)

    async def _wait_detached(self, client_exit: str) -> Ended:
        if not self._ending.is_set():
            log.info("%s keeps running without its srun client, which %s", self.request.name, client_exit)
        delays = iter(FIRST_POLL_DELAYS)
        while not self._ending.is_set():
            delay = next(delays, POLL_INTERVAL)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await self._ending.wait()
            ids = await self._listing.ids(self.request.name, max_age=max(0.5, delay - 1.0))
            if ids == []:  # None means that Slurm is unreachable
                return Ended(None, f"Slurm no longer lists the job step, whose srun {client_exit}")
        if self._kill is _Kill.AWAIT_REMOVAL:
            await self._cancel_until_gone()
        return Ended(None, "the job step's agents exited" if self._agents_exited else "the job step was cancelled")

    async def terminate(self) -> None:
        await self._cancel(self.request.stop_signal if isinstance(self.request, KeeperStepRequest) else signal.SIGTERM)

    async def kill(self, unreachable: bool = False) -> None:
        self._kill = _Kill.UNREACHABLE if unreachable else _Kill.AWAIT_REMOVAL
        self._ending.set()
        self._start_cancel()
        self._client.signal(signal.SIGKILL)

    def _start_cancel(self) -> None:
        """Starts scancel unless one is in progress. It runs in the background because a dead node makes it slow."""
        if self._cancel_task is None or self._cancel_task.done():
            self._cancel_task = asyncio.ensure_future(self._cancel(signal.SIGKILL))

    def mark_agents_exited(self) -> None:
        self._agents_exited = True
        self._ending.set()

    def detach(self) -> None:
        if not self._client.over:
            detach_srun(self.pid)

    async def _cancel_until_gone(self) -> None:
        """Repeats scancel until Slurm stops listing the job step, for at most CANCEL_TIMEOUT seconds.

        Time during which Slurm is unreachable does not count: a replacement could not start then either.
        """
        remaining = CANCEL_TIMEOUT
        pause = max(CANCEL_POLL_INTERVAL, self._listing.budget.interval(SQUEUE_RPCS + SCANCEL_RPCS))
        while remaining > 0:
            started = time.monotonic()
            ids = await self._listing.ids(self.request.name, FRESH_LISTING)
            if ids == []:
                return
            self._start_cancel()
            await asyncio.sleep(pause)
            if ids is not None:
                remaining -= time.monotonic() - started

    async def _cancel(self, number: signal.Signals) -> None:
        step_ids = await self._listing.ids(self.request.name, FRESH_LISTING)
        if step_ids is None:  # Slurm is unreachable
            return
        for step_id in step_ids:
            await self._listing.signal(step_id, number)


def root_cause(errors: Sequence[str]) -> list[str]:
    """Returns at most one srun error line that explains why the job step ended.

    It prefers a node failure, then the first agent that died, because the others were killed in response.
    """
    for pattern in (NODE_FAILURE, AGENT_DIED):
        if matches := [line for line in errors if pattern.search(line)]:
            return matches[:1]
    return list(errors[-1:])

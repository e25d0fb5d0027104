"""Head failover: an agent starts a new head on its own node when the run has lost its head.

An agent claims the lease once the controller has been silent for `head_timeout` and the lease, normally renewed every
second, has been unchanged for half that time. A partitioned agent never claims it: it either sees the renewals or
cannot read the lease.

Claims are atomic, so only one agent wins. To avoid contention, agents are staggered by index. If the winner fails to
start a head, the lease goes stale again and another claim follows. The nodes of the failed head and of the previous
winner claim last, because they may be partitioned.

A try that fails because slurmctld is unreachable does not count. The agent then leaves the election to the others until
slurmctld responds to it, and its orphan timeout starts again.

The orphan timeout of keepers does not start again. Multi-node job steps run with `--no-kill`, so that their other
agents survive the head node. If the controller of a replacement head keeps crashing, that head leaves the run to other
nodes for the orphan timeout before it ends the run.

If no head starts in time, the agents stop their ranks, and end the run with exit code 75. They do not save, because the
run may have continued elsewhere, and their old state could overwrite a newer checkpoint.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from slurm_ft import env
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_TRY_AGAIN, SlurmFTError
from slurm_ft.launch.backend import HeadRequest
from slurm_ft.launch.base import Session
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.staging.mirror import shared_path
from slurm_ft.run_folder import lease as leases
from slurm_ft.run_folder.event_log import Clock, EventLog, last_timestamp, log_size
from slurm_ft.run_folder.lease import RENEW, Claim, LeaseWatch
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.commands import SLURMCTLD_UNREACHABLE
from slurm_ft.util.files import read_log
from slurm_ft.util.own_python import own_python

STAGGER = 0.5
MAX_STAGGER = 10.0
"""Upper limit in seconds of the delay that an agent gets from its index, however large the run is."""
MAX_TRIES = 2
"""How many heads one agent starts, or fails to start although slurmctld responds."""

RECOVERY_SECONDS = 120.0
"""For this long after an outage, slurmctld may respond but still refuse job steps."""

POLL_INTERVAL = 0.5
CHECK_LEASE_AFTER = 2.0
"""Seconds of controller silence (two missed heartbeat replies) before the agent starts polling the lease."""
START_POLL_INTERVAL = 0.1
OUTAGE_POLL_INTERVAL = 10.0
"""Seconds between queries to a slurmctld that does not respond."""
CHECKS_PER_ORPHAN_TIMEOUT = 3


def stale_after(head_timeout: float) -> float:
    """Returns the seconds without a renewal after which agents consider the lease expired."""
    return max(head_timeout / 2, 3 * RENEW)


class Election:
    """Decides when an agent should claim the lease. `index` is its position among all agents of the run."""

    def __init__(self, index: int, host: str, head_timeout: float) -> None:
        self._index = index
        self._host = host
        self._head_timeout = head_timeout
        self._watch = LeaseWatch()
        self.tries = 0
        self.headless = False
        """Whether the lease last showed that the run goes on, and that no head is running."""

    def should_claim(self, now: float, silence: float, current: Claim | None, patience: float = 0.0) -> bool:
        """Returns whether to claim the epoch after `current` now.

        `silence` is the seconds since the controller's last message. `current` is None if the lease is unreadable.
        The lease must have been unchanged for at least `patience` seconds.
        """
        unchanged = self._watch.unchanged(now, current)
        if current is None or current.ended is not None:
            self.headless = False
            return False
        self.headless = current.is_pending or unchanged >= stale_after(self._head_timeout)
        if self.tries >= MAX_TRIES or unchanged < patience:
            return False
        failed_here = self._host in (current.host, current.last_head)
        delay = min(self._index * STAGGER, MAX_STAGGER) + (MAX_STAGGER if failed_here else 0.0)
        return silence >= self._head_timeout + delay and unchanged >= stale_after(self._head_timeout) + delay


class HeadFailover:
    """Monitors the head on behalf of one agent, and starts a replacement when it fails.

    The new head gets its own job step, or its own process without Slurm. Its srun client is detached once the head is
    up, because the client runs inside this replica's job step and the head must outlive that.

    `silence` returns the seconds since the controller's last message, and `address` returns this node's address.
    `on_epoch` is called with the lease's newest epoch.
    """

    def __init__(
        self,
        paths: RunPaths,
        spec: RunSpec,
        index: int,
        host: str,
        silence: Callable[[], float],
        address: Callable[[], str],
        on_epoch: Callable[[int], None],
    ) -> None:
        self._address = address
        self._paths = paths
        self._spec = spec
        self._backend = backend_of(spec.cluster)
        self._host = host
        self._silence = silence
        self._on_epoch = on_epoch
        self._resigned = False
        self._may_start_head = env.JOINED_JOB not in os.environ  # a head belongs to the job of its session
        self._election = Election(index, host, spec.policy.head_timeout)
        self._outage = _SlurmOutage(paths)
        self._check_interval = spec.policy.orphan_timeout / CHECKS_PER_ORPHAN_TIMEOUT

    @property
    def is_overdue(self) -> bool:
        """Whether the run has had no controller for `orphan_timeout`, since slurmctld last failed to respond.

        Giving up during an outage would only lose work: the allocation cannot be released either.
        """
        return min(self._silence(), time.monotonic() - self._outage.seen_at) > self._spec.policy.orphan_timeout

    async def watch(self) -> None:
        """Polls the lease while the controller is silent, and starts a head when it is this agent's turn."""
        while not self._resigned:
            await asyncio.sleep(POLL_INTERVAL)
            if self._silence() < CHECK_LEASE_AFTER:
                continue
            current = await asyncio.to_thread(self._read_lease)
            if current is not None:
                self._on_epoch(current.epoch)
            # An occasional try during an outage changes the lease. A deposed head ends the job if it stops changing.
            patience = self._check_interval if self._outage.ongoing else 0.0
            should_claim = self._election.should_claim(time.monotonic(), self._silence(), current, patience)
            if should_claim and self._may_start_head and not self._resigned:
                assert current is not None
                await self._take_over(current)

    async def watch_slurmctld(self) -> None:
        """Queries slurmctld while the run has no head: rarely to notice an outage, and then often to notice its end."""
        while self._backend.uses_slurm:
            await asyncio.sleep(min(self._check_interval, OUTAGE_POLL_INTERVAL))
            unchecked = min(self._silence(), time.monotonic() - self._outage.checked_at)
            is_due = self._outage.ongoing or unchecked >= self._check_interval
            lacks_head = self._election.headless and self._silence() >= self._spec.policy.head_timeout
            if is_due and lacks_head:
                await self._outage.check()

    def _read_lease(self) -> Claim | None:
        return leases.newest_if_readable(self._paths.lease)

    async def _take_over(self, current: Claim) -> None:
        silence = self._silence()
        claim = self._next_claim(current, silence)
        if not await asyncio.to_thread(self._try_claim, claim):
            return
        self._on_epoch(claim.epoch)
        _log(f"no head for {silence:.0f} s; starting one on {self._host} (epoch {claim.epoch})")
        log_offset = await asyncio.to_thread(log_size, self._paths.head_log)
        problem = await self._start_head(claim)
        if problem and await self._failed_in_an_outage(log_offset):
            _log(f"{problem}, because of a slurmctld outage; trying again when it responds")
            return
        self._election.tries += 1
        if problem:
            _log(f"{problem} (try {self._election.tries} of {MAX_TRIES})")

    async def _start_head(self, claim: Claim) -> str | None:
        """Starts a head, and waits until it has taken over the claim. Returns what went wrong, or None."""
        try:
            process = self._backend.start_head(self._head_request(claim.epoch))
        except (OSError, SlurmFTError) as error:
            return f"cannot start a head on this node: {error}"
        is_up = await self._is_up(claim, process)
        if process.poll() is None and self._backend.detach_head(process):
            await asyncio.to_thread(process.wait)
        return None if is_up else f"the head on {self._host} failed to start"

    async def _failed_in_an_outage(self, log_offset: int) -> bool:
        """Returns whether slurmctld was unreachable while the head was to start.

        That takes both srun's log and a query: an srun that hangs logs nothing, and slurmctld may be back in time for
        the query.
        """
        if not self._backend.uses_slurm:
            return False
        unanswered = await asyncio.to_thread(srun_was_unanswered, self._paths.head_log, log_offset)
        await self._outage.check()
        return unanswered or self._outage.is_recent

    def _next_claim(self, current: Claim, silence: float) -> Claim:
        return Claim(
            epoch=current.epoch + 1,
            host=self._host,
            machine=leases.machine(),
            pid=os.getpid(),
            job_id=current.job_id,
            at=time.time(),
            silence=silence,
            before=current.last_head,
        )

    def _try_claim(self, claim: Claim) -> bool:
        try:
            return leases.take(self._paths.lease, claim)
        except OSError as error:
            _log(f"cannot claim the lease: {error}")
            return False

    def _head_request(self, epoch: int) -> HeadRequest:
        address = self._address()
        options = [f"--run-dir={self._paths.root}", f"--epoch={epoch}", f"--host={self._host}", f"--address={address}"]
        python = shared_path(sys.executable, os.environ)  # other nodes may lack the staged environment
        argv = [*own_python(python), "-m", "slurm_ft.submit.takeover", *options]
        return HeadRequest(self._paths, self._spec, self._host, epoch, argv)

    async def _is_up(self, claim: Claim, process: subprocess.Popen[bytes]) -> bool:
        """Waits for the new head to take over the claim, and returns whether it did. Renews the claim meanwhile, so
        that another agent does not depose a head that starts slowly."""
        deadline = time.monotonic() + self._backend.head_start_timeout
        renewed = time.monotonic()
        while process.poll() is None and time.monotonic() < deadline:
            await asyncio.sleep(START_POLL_INTERVAL)
            current = await asyncio.to_thread(self._read_lease)
            if current is None:
                continue
            if current.epoch != claim.epoch:
                return False
            if current.up or current.pid != claim.pid:  # processes in different pods often have the same PID
                return True
            if time.monotonic() - renewed >= leases.RENEW:
                renewed = time.monotonic()
                await asyncio.to_thread(self._renew, current)
        return False

    def _renew(self, claim: Claim) -> None:
        with contextlib.suppress(OSError), contextlib.closing(leases.Lease(self._paths.lease, claim)) as lease:
            lease.renew()

    async def give_up(self) -> None:
        """Ends the run and requeues or cancels its job, after no agent has managed to start a head.

        Does neither if a head still renews the lease, since then only this agent is partitioned. In both cases this
        agent, whose ranks are already stopped, withdraws from the election.
        """
        self._resigned = True
        current = await self._abandoned_claim() if self._may_start_head else None
        if current is None:
            return
        claim = self._next_claim(current, self._silence())
        if await asyncio.to_thread(self._try_claim, claim):
            await asyncio.to_thread(_release, self._paths, self._spec, claim)

    async def _abandoned_claim(self) -> Claim | None:
        """Returns the newest claim once it is stale, or None if the run has a head or has ended.

        Also waits until slurmctld responds. A partitioned node that ended the run would make the other agents exit,
        and could not cancel the job.
        """
        current = await asyncio.to_thread(self._read_lease)
        while current is not None and current.ended is None:
            await asyncio.sleep(stale_after(self._spec.policy.head_timeout))
            latest = await asyncio.to_thread(self._read_lease)
            if latest == current and await self._can_release(current):
                return current
            if latest is not None and latest != current and not latest.is_pending:
                return None
            current = latest
        return None

    async def _can_release(self, claim: Claim) -> bool:
        if not self._backend.uses_slurm:
            return True
        await self._outage.check()
        return not self._outage.ongoing and await asyncio.to_thread(self._read_lease) == claim


def _release(paths: RunPaths, spec: RunSpec, claim: Claim) -> None:
    """Ends the run in place of a head: logs its end, releases the lease, and requeues or cancels the job."""
    reason = f"no node could take over from the head on {claim.before or 'the head node'}"
    log = EventLog(paths.events)
    clock = Clock()
    clock.not_before(last_timestamp(paths.events))
    started = {"host": claim.host, "pid": claim.pid, "before": claim.before, "silence": claim.silence, "age": 0.0}
    log.append(Event(clock(), Kind.HEAD_STARTED, None, started, claim.epoch))
    ended = {"code": EXIT_TRY_AGAIN, "why": reason, "reason_code": Reason.NODES_LOST}
    log.append(Event(clock(), Kind.RUN_ENDED, None, ended, claim.epoch))
    log.close()
    leases.Lease(paths.lease, claim).release(EXIT_TRY_AGAIN)
    backend_of(spec.cluster).release_job(paths, claim.job_id, reason, _log)


def _log(message: str) -> None:
    print(f"slurm-ft agent: {message}", file=sys.stderr, flush=True)


# --- Outages of slurmctld ---------------------------------------------------------------------------------------------


class _SlurmOutage:
    """What this node has observed of slurmctld. Times are from time.monotonic().

    Attributes:
        ongoing: Whether the latest query went unanswered.
        checked_at: When the latest query ended.
        seen_at: When the latest unanswered query ended.
    """

    def __init__(self, paths: RunPaths) -> None:
        self._paths = paths
        self.ongoing = False
        self.checked_at = -math.inf
        self.seen_at = -math.inf

    @property
    def is_recent(self) -> bool:
        """Whether the outage goes on, or slurmctld may still be recovering from it."""
        return time.monotonic() - self.seen_at < RECOVERY_SECONDS

    async def check(self) -> None:
        """Queries slurmctld, which can take 30 s."""
        self.ongoing = await asyncio.to_thread(self._is_unreachable)
        self.checked_at = time.monotonic()
        if self.ongoing:
            self.seen_at = self.checked_at

    def _is_unreachable(self) -> bool:
        """Other errors, such as a missing or broken squeue, are no reason to wait: they would never end."""
        from slurm_ft.slurm.client import SlurmClient, Unreachable  # slow, and most agents never need it

        with contextlib.suppress(OSError, SlurmFTError):
            job = SlurmClient().job(Session.read(self._paths).allocation.slurm_id)
            if isinstance(job, Unreachable):
                return "timed out" in job.reason or SLURMCTLD_UNREACHABLE.search(job.reason) is not None
        return False


def srun_was_unanswered(log: Path, offset: int) -> bool:
    """Returns whether an srun that logs from `offset` on has failed to reach slurmctld.

    srun has the same wording for a slurmd that it cannot reach, but those lines do not begin with "Unable to".
    """
    lines = read_log(log, offset).splitlines()
    return any(line.startswith("srun: error: Unable to") and SLURMCTLD_UNREACHABLE.search(line) for line in lines)

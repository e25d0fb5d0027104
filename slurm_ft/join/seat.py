"""Runs the head of a shared run in this job, whenever the lease falls to it.

The head is a task of the job's own process, so it needs no job step. A job that ends resigns the lease, and another
claims it at once. After a loss, the jobs hold the election of agents (agent/failover.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Protocol

from slurm_ft.agent.failover import POLL_INTERVAL, Election
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import SlurmFTError
from slurm_ft.head.head import Head, HeadLocation, print_status
from slurm_ft.head.session import clean_up_after_success
from slurm_ft.observe.shared_runs import array_of
from slurm_ft.run_folder import lease as leases
from slurm_ft.run_folder.lease import Claim, Deposed, Lease, LeaseWatch
from slurm_ft.run_folder.paths import RunPaths

LEAVER_DELAY = 2.0
"""Seconds for which a job that is leaving lets the others claim a resigned lease, or the head would move again."""


class JobLog(Protocol):
    """Copies the run's events and output into this job's log during a block, like `stream_to_job_log`."""

    def __call__(self, *, has_session: bool) -> AbstractContextManager[None]: ...


@dataclass(frozen=True)
class Claimant:
    """A task of the run's job array. `location.job_id` is its ID, such as `100_1`."""

    paths: RunPaths
    spec: RunSpec
    location: HeadLocation
    job_log: JobLog

    @property
    def array(self) -> str:
        return array_of(self.location.job_id)

    @property
    def index(self) -> int:
        return int(self.location.job_id.partition("_")[2])

    def claim_after(self, current: Claim, silence: float = 0.0) -> Lease | None:
        """Claims the next epoch. Returns None if another job was first. Raises OSError."""
        now = time.time()
        claim = Claim(current.epoch + 1, self.location.host, leases.machine(), os.getpid(), self.location.job_id)
        claim = replace(claim, at=now, up=now, silence=silence, before=current.last_head)
        return Lease(self.paths.lease, claim) if leases.take(self.paths.lease, claim) else None


class Seat:
    """This job's place in the election, for one stay.

    `ended` gets the exit code if this job's head has ended the run, and `failure` the error if it cannot run here.
    """

    def __init__(self, claimant: Claimant) -> None:
        self._claimant = claimant
        self._term: asyncio.Task[None] | None = None
        self.ended: int | None = None
        self.failure: SlurmFTError | None = None
        self.is_over = asyncio.Event()
        """Set with `ended` or `failure`."""

    @property
    def is_held(self) -> bool:
        return self._term is not None and not self._term.done()

    @property
    def was_taken(self) -> bool:
        return self._term is not None

    def take(self, lease: Lease, is_new_session: bool = False) -> None:
        self._term = asyncio.ensure_future(self._run_head(lease, is_new_session))

    async def vacate(self) -> None:
        """Ends the head, and leaves the run to another job."""
        if self._term is not None:
            self._term.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._term

    async def stand(self, silence: Callable[[], float], is_leaving: Callable[[], bool]) -> None:
        """Claims the lease whenever it is this job's turn. `silence` is the time since the controller's last word."""
        claimant = self._claimant
        election = Election(claimant.index, claimant.location.host, claimant.spec.policy.head_timeout)
        watch = LeaseWatch()
        while not self.is_over.is_set():
            await asyncio.sleep(POLL_INTERVAL)
            current = await asyncio.to_thread(leases.newest_if_readable, claimant.paths.lease)
            now = time.monotonic()
            is_lost = election.should_claim(now, silence(), current)
            unchanged = watch.unchanged(now, current)
            if current is None or self.is_held or self.is_over.is_set():
                continue
            is_offered = current.is_resigned and unchanged >= (LEAVER_DELAY if is_leaving() else 0.0)
            if is_offered or is_lost:
                await self.succeed(current, silence())

    async def succeed(self, current: Claim, silence: float) -> None:
        """Takes the head, unless another job is first. `silence` counts only if the last head has not resigned."""
        outage = 0.0 if current.is_resigned else silence
        try:
            lease = await asyncio.to_thread(self._claimant.claim_after, current, outage)
        except OSError:  # the ranks keep their state until the run folder is back
            return
        if lease is not None:
            print_status(f"the head moves from job {current.job_id} to this one")
            self.take(lease)

    async def _run_head(self, lease: Lease, is_new_session: bool) -> None:
        """An error ends a session that has just begun. In a running one, the head may work in another job."""
        claimant = self._claimant
        paths = claimant.paths
        code = None
        try:
            with claimant.job_log(has_session=True):
                code = await Head(paths, claimant.spec, claimant.location, lease, lambda: None).run()
            clean_up_after_success(paths, claimant.spec, code)
        except Deposed:
            print_status("another job has taken over the head")
        except SlurmFTError as error:
            self.failure = error
        except OSError as error:
            self.failure = SlurmFTError(f"the head cannot run in this job: {error}", f"see {paths.head_log}")
        except Exception:  # a bug, which `vacate` raises
            self.is_over.set()
            raise
        finally:
            if self.failure is not None:
                self.failure.show()
                if is_new_session and not _has_had_controller(lease):
                    code = self.failure.exit_code
            self._give_back(lease, code)

    def _give_back(self, lease: Lease, code: int | None) -> None:
        """Of all jobs, only the one that releases the lease counts as having ended the run."""
        with contextlib.suppress(OSError), contextlib.closing(lease):
            if lease.deposed_by():
                pass
            elif code is None:
                lease.resign()
            else:
                lease.release(code)
                self.ended = code
        if self.ended is not None or self.failure is not None:
            self.is_over.set()


def _has_had_controller(lease: Lease) -> bool:
    claim = leases.newest_if_readable(lease.folder)
    return claim is None or claim.beat >= leases.CONTROLLER_BEAT_OFFSET

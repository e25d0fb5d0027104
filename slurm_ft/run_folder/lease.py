"""The lease that determines which head supervises a run. Its epoch fences off earlier heads.

A head claims an epoch by creating `lease/<epoch>` with O_EXCL, which is atomic on NFS and Lustre too. These files are
never deleted. The holder increments a counter in its file every RENEW seconds, and is deposed as soon as a higher epoch
exists. A lease is stale when it has not *changed* for a while by the observer's clock, so the clocks of different nodes
are never compared.

The file is rewritten in place at a fixed length, then closed. NFS makes that visible to the next `open` on another
node, whereas a cached directory can hide a rename.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import os
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from slurm_ft.errors import UsageError
from slurm_ft.util import procfs
from slurm_ft.util.coherence import clock_offset, current_stat, open_for_writing, read_shared, refreshed

RENEW = 1.0
"""Seconds between renewals."""
STALE = 5.0
"""Seconds without a renewal before a newly started head takes the lease from another machine."""
SIZE = 1024
"""Bytes in a lease file: enough for any claim, and less than a disk block."""


@dataclass(frozen=True)
class Claim:
    """The contents of a lease file. The field names are stored.

    `at` is the Unix time of the claim, and `up` the time at which its head was running, both by the claimant's clock.
    `before` is the previous head's node, and `silence` the seconds for which that head had not responded. `beat` counts
    renewals. `ended` is the run's exit code once it has ended. `is_resigned` says that the head of a shared run has
    left with its job, and that the run goes on.
    """

    epoch: int
    host: str = ""
    machine: str = ""
    pid: int = 0
    job_id: str = ""
    at: float = 0.0
    silence: float = 0.0
    before: str = ""
    up: float = 0.0
    beat: int = 0
    ended: int | None = None
    is_resigned: bool = False

    @property
    def is_pending(self) -> bool:
        """Whether an agent made this claim for a head that has not started yet."""
        return self.silence > 0 and not self.up

    @property
    def last_head(self) -> str:
        """The node of the latest head that has supervised the run.

        A successor that did not get that far was probably waiting for storage, so its node is not under suspicion.
        """
        was_only_starting = self.silence > 0 and self.beat < CONTROLLER_BEAT_OFFSET
        return self.before if was_only_starting else self.host

    def to_bytes(self) -> bytes:
        return json.dumps(dataclasses.asdict(self)).encode().ljust(SIZE - 1) + b"\n"


def machine() -> str:
    """Returns an ID for the scope in which PIDs are unique: this kernel boot and PID namespace."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot}:{os.stat('/proc/self/ns/pid').st_ino}"
    except OSError:
        return socket.gethostname()


def newest(folder: Path) -> Claim | None:
    """Returns the claim with the highest epoch, or None. Raises OSError if the directory cannot be read."""
    epoch = newest_epoch(folder)
    return read(folder, epoch) if epoch else None


def newest_if_readable(folder: Path) -> Claim | None:
    """Like `newest`, but also returns None while the run folder is unavailable."""
    with contextlib.suppress(OSError):
        return newest(folder)
    return None


def newest_epoch(folder: Path) -> int:
    """Returns the highest claimed epoch, or 0. Raises OSError."""
    try:
        return max((int(name) for name in os.listdir(refreshed(folder)) if name.isdigit()), default=0)
    except FileNotFoundError:
        return 0


def read(folder: Path, epoch: int) -> Claim:
    """Returns an epoch's claim, which is empty if the claimant died before writing it. Raises OSError."""
    field_names = {field.name for field in dataclasses.fields(Claim)}
    try:
        value = json.loads(read_shared(folder / str(epoch)))
        return Claim(**{name: item for name, item in value.items() if name in field_names})
    except (ValueError, TypeError, AttributeError):
        return Claim(epoch)


def renewed_at(folder: Path, epoch: int) -> float:
    """Returns the Unix time of the last renewal, for an observer that cannot wait for the next. Raises OSError."""
    offset = 0.0
    with contextlib.suppress(OSError):  # a reader that may not write has to trust the server's clock
        offset = clock_offset(folder)
    return current_stat(folder / str(epoch)).st_mtime - offset


def take(folder: Path, claim: Claim) -> bool:
    """Claims an epoch. Returns False if another process was first. Raises OSError if the file cannot be written."""
    folder.mkdir(exist_ok=True)
    try:
        descriptor = os.open(folder / str(claim.epoch), os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o644)
    except FileExistsError:
        return False
    try:
        os.write(descriptor, claim.to_bytes())
    finally:
        os.close(descriptor)
    return True


CONTROLLER_BEAT_OFFSET = 1_000_000
"""Added to the controller's renewal counter, so that the head can distinguish it from its own."""


class Held(UsageError):
    """Another head holds the lease."""


def held_by(claim: Claim) -> Held:
    return Held(
        f"the run is already supervised by process {claim.pid} on {claim.host} (job {claim.job_id})",
        "inspect it with `slurm-ft status`, or end it with `slurm-ft stop`",
    )


class Deposed(Exception):
    """Another head has claimed a higher epoch."""


class LeaseWatch:
    """Measures how long a lease has stayed unchanged, by the observer's clock."""

    def __init__(self) -> None:
        self._seen: object = None
        self._since = 0.0

    def unchanged(self, now: float, seen: object) -> float:
        """Returns the seconds since `seen` last changed. Returns 0 on the first call, and for None (an unreadable
        lease)."""
        if seen is None or seen != self._seen:
            self._seen = seen
            self._since = now
        return now - self._since


def wait_for_end(folder: Path, orphan_timeout: float, interval: float) -> int | None:
    """Returns the run's exit code once it has ended, or None if no head renews the lease for `orphan_timeout`."""
    watch = LeaseWatch()
    while True:
        claim = newest_if_readable(folder)  # an unreadable lease restarts the timeout
        if claim is not None and claim.ended is not None:
            return claim.ended
        if watch.unchanged(time.monotonic(), claim) > orphan_timeout:
            return None
        time.sleep(interval)


class Lease:
    """The holder's handle on one epoch. It writes only that epoch's file, so it is harmless after a failover."""

    def __init__(self, folder: Path, claim: Claim) -> None:
        self.folder = folder
        self.claim = claim
        self._path = folder / str(claim.epoch)
        # The open descriptor identifies this process as the holder (see `held_by_process`).
        self._descriptor = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)

    @staticmethod
    def resume(folder: Path, epoch: int, host: str = "") -> Lease:
        """Makes this process the holder of an epoch that an agent has claimed for it, possibly on another `host`."""
        claim = dataclasses.replace(read(folder, epoch), pid=os.getpid(), machine=machine(), up=time.time())
        lease = Lease(folder, dataclasses.replace(claim, host=host or claim.host))
        lease.renew()
        return lease

    @staticmethod
    def share(folder: Path, epoch: int) -> Lease:
        """Opens the head's lease for its controller, which then takes over the renewals. Raises OSError."""
        claim = read(folder, epoch)
        return Lease(folder, dataclasses.replace(claim, beat=claim.beat + CONTROLLER_BEAT_OFFSET))

    @property
    def epoch(self) -> int:
        return self.claim.epoch

    def deposed_by(self) -> int:
        """Returns the higher epoch that has replaced this one, or 0. Raises OSError."""
        epoch = newest_epoch(self.folder)
        return epoch if epoch > self.epoch else 0

    def renew(self) -> None:
        """Increments the renewal counter. Raises OSError."""
        self._write(dataclasses.replace(self.claim, beat=self.claim.beat + 1))

    def release(self, code: int) -> None:
        """Records the run's exit code, so that no agent starts a failover. Raises OSError."""
        self._write(dataclasses.replace(self.claim, beat=self.claim.beat + 1, ended=code))

    def resign(self) -> None:
        """Offers the lease to the other jobs of a shared run. Raises OSError."""
        self._write(dataclasses.replace(self.claim, beat=self.claim.beat + 1, is_resigned=True))

    def _write(self, claim: Claim) -> None:
        descriptor = open_for_writing(self._path, os.O_WRONLY | os.O_CLOEXEC)
        try:
            os.pwrite(descriptor, claim.to_bytes(), 0)
        finally:
            os.close(descriptor)
        self.claim = claim

    def close(self) -> None:
        os.close(self._descriptor)


def acquire(
    folder: Path,
    host: str,
    job_id: str,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> Lease:
    """Claims the next epoch, if no head is supervising the run.

    An unreleased lease from another machine must first stay unchanged for STALE seconds. Raises Held if its holder is
    alive, and OSError if the claim cannot be written.
    """
    first_beat: tuple[int, int] | None = None  # the epoch and the renewal count when the wait began
    waiting_since = 0.0
    while True:
        current = newest(folder) or Claim(0)
        if not _is_free(folder, current):
            beat = (current.epoch, current.beat)
            was_renewed = first_beat is not None and beat != first_beat
            if current.machine == machine() or was_renewed:
                raise held_by(current)
            if first_beat is None:
                first_beat = beat
                waiting_since = clock()
            if clock() - waiting_since < STALE:
                sleep(RENEW / 4)
                continue
        now = time.time()
        claim = Claim(current.epoch + 1, host, machine(), os.getpid(), job_id, at=now, before=current.host, up=now)
        if take(folder, claim):
            return Lease(folder, claim)


def _is_free(folder: Path, claim: Claim) -> bool:
    """Returns whether the claim is known to have no holder, without waiting for it to become stale."""
    if claim.ended is not None or not claim.pid:
        return True
    return claim.machine == machine() and not held_here(folder, claim)


def held_by_process(folder: Path, claim: Claim) -> bool:
    """Returns whether the claim's process on this machine has the lease file open. The PID alone may have been
    reused."""
    try:
        lease_file = os.stat(folder / str(claim.epoch))
        descriptors = list((procfs.ROOT / str(claim.pid) / "fd").iterdir())
    except OSError:
        return False
    for descriptor in descriptors:
        with contextlib.suppress(OSError):
            if os.path.samestat(os.stat(descriptor), lease_file):
                return True
    return False


def held_here(folder: Path, claim: Claim) -> bool:
    """Returns whether any process on this machine has the lease file open.

    A controller whose head was killed still holds the lease while it stops the run.
    """
    return any(held_by_process(folder, dataclasses.replace(claim, pid=pid)) for pid in procfs.pids())


RECHECK_AFTER = 3.0
"""`may_act` reads the lease again if the last check is older than this many seconds."""
log = logging.getLogger("slurm_ft.controller")


def _clock() -> float:
    """Returns monotonic seconds that include time spent in system suspend."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class LeaseHolder:
    """Renews the lease for a controller, and detects when it is deposed.

    A suspended or partitioned controller can be replaced without noticing. It therefore calls `may_act` before anything
    irreversible, such as launching a job step or writing an event. If it is suspended between the check and the action,
    the epoch still protects the run: readers drop the event, agents ignore the command, and the new job step is
    rejected.

    `lease` is None in tests that need no failover.
    """

    def __init__(self, lease: Lease | None = None, clock: Callable[[], float] = _clock) -> None:
        self._lease = lease
        self._clock = clock
        self._checked_at = self._called_at = clock()
        self._renewing = False
        self.renewed_at = float("-inf")
        """When the last successful renewal began, by time.monotonic()."""
        self.deposed_by = 0
        """The epoch that has replaced this one, or 0."""

    @property
    def epoch(self) -> int:
        return self._lease.epoch if self._lease else 0

    @property
    def claim(self) -> Claim:
        return self._lease.claim if self._lease else Claim(0)

    def may_act(self) -> bool:
        """Returns whether this controller still holds the lease, as far as it can know.

        It skips the file check while `keep_renewed` is blocked on a stalled file system, where no other head can claim
        an epoch either. It always checks after this process was suspended.
        """
        now = self._clock()
        may_have_been_suspended = now - self._called_at > RECHECK_AFTER
        self._called_at = now
        is_due = now - self._checked_at > RECHECK_AFTER
        is_only_blocked = self._renewing and not may_have_been_suspended
        if is_due and not is_only_blocked:
            self._check()
        return not self.deposed_by

    def observe_epoch(self, epoch: int) -> None:
        """Marks this controller as deposed if `epoch` is higher than its own."""
        if self._lease is not None and epoch > self.epoch:
            self.deposed_by = max(self.deposed_by, epoch)

    def _check(self) -> None:
        if self._lease is None:
            return
        try:
            self.observe_epoch(self._lease.deposed_by())
            self._checked_at = self._clock()
        except OSError as error:
            # No other head can claim an epoch in an unavailable directory, and agents check the epoch themselves.
            log.warning("cannot read the lease: %s", error)

    async def keep_renewed(self, healthy: Callable[[], bool], deposed: Callable[[], None]) -> None:
        """Renews the lease periodically, except while `healthy` returns False. Calls `deposed` once the lease is
        lost."""
        import asyncio  # lazily, to keep commands that only read the lease fast

        while not self.deposed_by:
            self._renewing = True
            began = time.monotonic()
            checked_at = self._checked_at
            await asyncio.to_thread(self._check)
            if self._lease is not None and not self.deposed_by and healthy():
                try:
                    await asyncio.to_thread(self._lease.renew)
                    if self._checked_at != checked_at:  # otherwise the check failed, and may have missed a higher epoch
                        self.renewed_at = began
                except OSError as error:
                    log.warning("cannot renew the lease: %s", error)
            self._renewing = False
            await asyncio.sleep(RENEW)
        deposed()

"""Who looks after a run: a lease in the run folder, whose epoch fences off those who have lost it.

`lease/<epoch>` is one term of office. It is claimed by making the file, which one process alone can do (O_EXCL), on NFS
and Lustre as on a local disk, and never taken away. Its holder writes a counter into it every RENEW seconds. Whoever
finds a higher epoch than its own has been deposed, and leaves. A lease has gone stale when it has not *changed* for a
while by the observer's own clock: clocks of two hosts are never compared.

A term file is rewritten in place, at the same length each time, and closed: on NFS that is what the next `open` on
another host sees, where a renamed file may hide behind a cached folder.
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

RENEW = 1.0
"""Seconds between two renewals."""
STALE = 5.0
"""Seconds without a renewal after which a head that is started anew takes the lease of another machine."""
SIZE = 1024
"""Bytes of a term file: more than any claim needs, and less than a block."""


@dataclass(frozen=True)
class Claim:
    """A term of office, as its file tells it.

    `at` is when it was claimed (seconds since 1970, by the claimant's clock), `silence` for how many seconds
    nobody had been heard then, `before` whose host was followed, `up` when its head was there. `ended` is the
    run's exit code once the run is over.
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

    def to_bytes(self) -> bytes:
        return json.dumps(dataclasses.asdict(self)).encode().ljust(SIZE - 1) + b"\n"


def machine() -> str:
    """What a process number is unique in: this boot of this kernel, and the namespace of processes."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot}:{os.stat('/proc/self/ns/pid').st_ino}"
    except OSError:
        return socket.gethostname()


def newest(folder: Path) -> Claim | None:
    """The claim that counts, or None where there is none yet. Raises OSError when the folder cannot be read."""
    epoch = newest_epoch(folder)
    return read(folder, epoch) if epoch else None


def newest_epoch(folder: Path) -> int:
    """The highest epoch that was claimed; 0 before the first. Raises OSError."""
    try:
        return max((int(name) for name in os.listdir(folder) if name.isdigit()), default=0)
    except FileNotFoundError:
        return 0


def read(folder: Path, epoch: int) -> Claim:
    """The claim of an epoch; one of nobody where its maker died before it had written it. Raises OSError."""
    known = {field.name for field in dataclasses.fields(Claim)}
    try:
        value = json.loads((folder / str(epoch)).read_bytes())
        return Claim(**{name: item for name, item in value.items() if name in known})
    except (ValueError, TypeError, AttributeError):
        return Claim(epoch)


def take(folder: Path, claim: Claim) -> bool:
    """Claim an epoch; False when somebody else was faster. Raises OSError when nothing can be written."""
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


FAR = 1_000_000
"""Between the beats of a head and those of its controller: neither is ever taken for one of the other's."""


class Held(UsageError):
    """Somebody looks after the run."""


class Deposed(Exception):
    """Another head has begun a higher epoch."""


class LeaseWatch:
    """For how long a lease has not changed, by the observer's clock."""

    def __init__(self) -> None:
        self._seen: object = None
        self._since = 0.0

    def unchanged(self, now: float, seen: object) -> float:
        """Seconds since what is seen differed from what was seen before; 0 at the first look and whenever
        nothing can be seen (None)."""
        if seen is None or seen != self._seen:
            self._seen, self._since = seen, now
        return now - self._since


class Lease:
    """The holder's end of a term. Its writes reach no other term's file, also when it has lost the lease."""

    def __init__(self, folder: Path, claim: Claim) -> None:
        self.folder, self.claim = folder, claim
        self._path = folder / str(claim.epoch)
        # Held open for as long as we live: that tells which process is the head (see `held_by_process`).
        self._descriptor = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)

    @staticmethod
    def resume(folder: Path, epoch: int) -> Lease:
        """The term that another process has claimed for us: this process is its holder from now on."""
        claim = dataclasses.replace(read(folder, epoch), pid=os.getpid(), machine=machine(), up=time.time())
        lease = Lease(folder, claim)
        lease.renew()
        return lease

    @staticmethod
    def share(folder: Path, epoch: int) -> Lease:
        """The term that our head holds, for its controller: it renews it for the head. The head does so itself until it
        sees that we do. Raises OSError."""
        claim = read(folder, epoch)
        return Lease(folder, dataclasses.replace(claim, beat=claim.beat + FAR))

    @property
    def epoch(self) -> int:
        return self.claim.epoch

    def deposed_by(self) -> int:
        """The epoch that has ended this one, or 0. Raises OSError when that cannot be told."""
        epoch = newest_epoch(self.folder)
        return epoch if epoch > self.epoch else 0

    def renew(self) -> None:
        """Show that we are here. Raises OSError."""
        self._write(dataclasses.replace(self.claim, beat=self.claim.beat + 1))

    def release(self, code: int) -> None:
        """The run is over, with this exit code: nobody need take over. Raises OSError."""
        self._write(dataclasses.replace(self.claim, beat=self.claim.beat + 1, ended=code))

    def _write(self, claim: Claim) -> None:
        descriptor = os.open(self._path, os.O_WRONLY | os.O_CLOEXEC)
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
    """Become the head of a run that nobody looks after.

    Another machine's lease that its holder did not give back is watched for STALE seconds first. Raises
    Held when somebody looks after the run, OSError when nothing can be written.
    """
    seen, since = None, 0.0
    while True:
        there = newest(folder) or Claim(0)
        if not _is_free(folder, there):
            if there.machine == machine() or seen not in (None, (there.epoch, there.beat)):
                raise Held(
                    f"the run is looked after already, by process {there.pid} on {there.host} (job {there.job_id})",
                    "see it with `slurm-ft status`, end it with `slurm-ft stop`",
                )
            if seen is None:
                seen, since = (there.epoch, there.beat), clock()
            if clock() - since < STALE:
                sleep(RENEW / 4)
                continue
        now = time.time()
        claim = Claim(there.epoch + 1, host, machine(), os.getpid(), job_id, at=now, before=there.host, up=now)
        if take(folder, claim):
            return Lease(folder, claim)


def _is_free(folder: Path, claim: Claim) -> bool:
    """Can we know at once that nobody holds this claim?"""
    return claim.ended is not None or not claim.pid or (claim.machine == machine() and not held_here(folder, claim))


def held_by_process(folder: Path, claim: Claim, proc: Path = Path("/proc")) -> bool:
    """Does the process of this claim, on this machine, hold it? It must have the term's file open: a number
    alone may belong to somebody else by now."""
    try:
        term = os.stat(folder / str(claim.epoch))
        descriptors = list((proc / str(claim.pid) / "fd").iterdir())
    except OSError:
        return False
    for descriptor in descriptors:
        with contextlib.suppress(OSError):
            if os.path.samestat(os.stat(descriptor), term):
                return True
    return False


def held_here(folder: Path, claim: Claim) -> bool:
    """Does any process of this machine hold this claim? A controller whose head was killed ends its run in order,
    and until then the run is looked after."""
    pids = (int(name) for name in os.listdir("/proc") if name.isdigit())
    return any(held_by_process(folder, dataclasses.replace(claim, pid=pid)) for pid in pids)


# --- the controller's hold on the run ------------------------------------------------------------------------------


LOOK_AFTER = 3.0
log = logging.getLogger("slurm_ft.controller")


def _clock() -> float:
    """Seconds that go on while the machine sleeps."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class LeaseHolder:
    """One term of office: renews the lease while its controller can do its job, and stops when it has lost it.

    A process may be stopped, or its host cut off, and be replaced meanwhile without knowing. So whatever cannot be
    undone (a step that is started or ended, a line in the log) is asked for here first. What remains is a stop between
    that look and the act: readers drop a line that is written then, agents do not obey, and a new step is turned away.

    `lease` is None where nobody can take over (in tests).
    """

    def __init__(self, lease: Lease | None = None, clock: Callable[[], float] = _clock) -> None:
        self._lease, self._clock = lease, clock
        self._looked = self._asked = clock()
        self._looking = False
        self.renewed_at = float("-inf")
        """When the last successful renewal began, by time.monotonic()."""
        self.deposed_by = 0
        """The epoch that has deposed us, or 0."""

    @property
    def epoch(self) -> int:
        return self._lease.epoch if self._lease else 0

    @property
    def claim(self) -> Claim:
        return self._lease.claim if self._lease else Claim(0)

    def may_act(self) -> bool:
        """Do we still hold the lease, as far as can be known?

        While `keep` hangs on a file system that is away, this does not hang beside it: nobody can claim
        anything there meanwhile. Unless this process itself was stopped: then it looks in any case.
        """
        now, before = self._clock(), self._asked
        self._asked = now
        if now - self._looked > LOOK_AFTER and (now - before > LOOK_AFTER or not self._looking):
            self._look()
        return not self.deposed_by

    def observe_epoch(self, epoch: int) -> None:
        """Somebody knows of a head of this epoch."""
        if self._lease is not None and epoch > self.epoch:
            self.deposed_by = max(self.deposed_by, epoch)

    def _look(self) -> None:
        if self._lease is None:
            return
        try:
            self.observe_epoch(self._lease.deposed_by())
            self._looked = self._clock()
        except OSError as error:
            # Nobody else can claim anything in a folder that is away; agents go by whom they hear.
            log.warning("the lease cannot be looked at: %s", error)

    async def keep_renewed(self, able: Callable[[], bool], deposed: Callable[[], None]) -> None:
        """Renew the lease for as long as we hold it and are `able` to do our job; then call `deposed`."""
        import asyncio  # here, for commands that only look who holds the lease begin sooner without it

        while not self.deposed_by:
            self._looking, began, looked = True, time.monotonic(), self._looked
            await asyncio.to_thread(self._look)
            if self._lease is not None and not self.deposed_by and able():
                try:
                    await asyncio.to_thread(self._lease.renew)
                    if self._looked != looked:  # or a higher epoch may have gone unseen
                        self.renewed_at = began
                except OSError as error:
                    log.warning("the lease cannot be renewed: %s", error)
            self._looking = False
            await asyncio.sleep(RENEW)
        deposed()

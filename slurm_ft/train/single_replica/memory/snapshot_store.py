"""Takes the snapshots of a training in step with the other ranks, and restores one after a restart.

A snapshot is *safe* once a meeting (schedule.py) has seen it complete in all ranks, and on a second node if the run
keeps copies. Only then may the one before it be overwritten. So there is always a step that all ranks have.

While copies fail, the last snapshot that is on two nodes stays, and the job log withdraws the promise for a failed
node. A rank that fails during a snapshot then falls back to that snapshot too. If a sample shows that the script has
changed the weights during a snapshot, the snapshot is dropped, and later steps wait for their copies.

With torchft or `--keeper both`, snapshots are spaced by their cost, and `titan` adds a snapshot at each sync step
unless the last is still being copied. After a failure with a fixed interval, a keeper that has plenty of memory holds
one more share of the state until it has written it.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import torch

from slurm_ft import env
from slurm_ft.keeper.client import KeeperClient
from slurm_ft.keeper.memory_format import Parts
from slurm_ft.keeper.protocol import KeeperRefused
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.notices import warn
from slurm_ft.train.recovery import pending_checkpoint
from slurm_ft.train.recovery.candidate import SNAPSHOT, Candidate
from slurm_ft.train.runtime import keeper_request
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.gpu import device as rank_gpu
from slurm_ft.train.single_replica import room
from slurm_ft.train.single_replica.journal import JournaledTraining, current_attempt
from slurm_ft.train.single_replica.memory import contents
from slurm_ft.train.single_replica.memory.contents import Contents, Loading
from slurm_ft.train.single_replica.memory.schedule import (
    SUPERSEDING_CHECKPOINTS,
    MemoryBudget,
    MemoryRequest,
    SnapshotSchedule,
    SnapshotStatus,
    decide_budget,
)
from slurm_ft.train.single_replica.memory.snapshot_slots import SnapshotSlots, record_capacity
from slurm_ft.train.single_replica.memory.snapshots import Snapshot
from slurm_ft.train.single_replica.memory.statement import SnapshotStatement
from slurm_ft.train.single_replica.memory.store import candidate_of
from slurm_ft.train.single_replica.memory.stored import StoredSnapshots
from slurm_ft.train.single_replica.step_state import StepState
from slurm_ft.train.state.codec import UnsupportedValue, encode
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.shards import wait_for_gpu
from slurm_ft.train.state.training_state import TrainingState

UNAGREED_INTERVAL = 32
"""Steps between the snapshots of several ranks that cannot meet, and yet must all choose the same steps."""
COPY_PATIENCE = 1.0
"""Seconds that an extra snapshot waits for the copy of the last one."""
MORE_MEMORY = "request more with --mem, or write checkpoints more often with --save-every"

T = TypeVar("T")
R = TypeVar("R")


class SnapshotPolicy(NamedTuple):
    """How a training takes its snapshots.

    Attributes:
        every: The steps between two snapshots, or None to space them by their cost.
        is_requested: Whether the user has asked for snapshots.
        can_meet: Whether all ranks make the same commits, and have a process group.
    """

    every: int | None = None
    is_requested: bool = False
    can_meet: bool = True


class SnapshotStore:
    """The snapshots of one state in one rank. Until `connect`, it has only those in storage.

    Keeper errors are never raised. A rank that has had one still comes to the next meeting, which ends the snapshots
    in all ranks.
    """

    def __init__(
        self,
        sources: TrainingState,
        policy: SnapshotPolicy,
        training: JournaledTraining | None,
        environ: Mapping[str, str],
        name: str,
        digest: str,
        owner: Hashable,
    ) -> None:
        self._sources = sources
        self._policy = policy
        self._training = training
        self._environ = environ
        self._digest = digest
        self._schedule = SnapshotSchedule(policy.every or (None if policy.can_meet else UNAGREED_INTERVAL))
        self._statement = SnapshotStatement(owner, self._schedule.every)
        self._contents = Contents(sources)
        self._stored = StoredSnapshots(training, environ, name, digest)
        self._small_state: StepState | None = None
        self._slots: SnapshotSlots | None = None
        self._claimed: dict[Candidate, Snapshot] = {}
        self._error = ""

        # Equal in all ranks
        self._is_on = False
        self._is_allocated = False
        self._is_due: bool | None = None  # the result of the meeting for the next commit, if there has been one
        self._is_safe_copied = False  # the safe snapshot is on two nodes

        # This rank's own
        self._last_step: int | None = None  # of the newest snapshot
        self._manifest: Manifest | None = None  # of the last one that this process has started
        self._unconfirmed = ""
        self._paused_at = time.monotonic()
        self._checkpoint_at = -math.inf
        self._checkpoint_steps: set[int] = set()  # since the last snapshot
        self._met_at: tuple[float, int] | None = None  # a time, and the number of commits

    def connect(self, client: KeeperClient | None, entry: str, reasons: list[str]) -> None:
        """Turns the snapshots on, in all ranks. A rank that has no `client` calls `fail` next."""
        self._is_on = True
        gpu = _gpu_of(self._sources)
        if client is not None:
            self._slots = SnapshotSlots(client, entry, self._stored.key, self._digest, gpu, reasons)
        if not self._policy.is_requested:
            pending_checkpoint.written.subscribe(self._note_checkpoint)
        if self._training is not None:
            keeper_request.request_lasting_keeper()
            with self._training.changing() as journal_entry:
                journal_entry.holds_snapshots = True
        self._statement.announce()

    def fail(self, error: str) -> None:
        self._error = error

    @property
    def error(self) -> str:
        return self._error or (self._slots.error if self._slots else "")

    @property
    def is_connected(self) -> bool:
        return self._slots is not None and not self.error

    # After a restart

    def claim(self) -> None:
        """Takes over the snapshots of the previous process. Raises KeeperRefused or OSError."""
        snapshots = self._slots.claim() if self._slots else []
        self._claimed = {candidate_of(SNAPSHOT, snapshot.record): snapshot for snapshot in snapshots}

    def candidates(self, offered: Sequence[Candidate]) -> list[Candidate]:
        """Returns the snapshots of which this rank can get its piece. `offered` are the catalog's."""
        own = list(self._claimed)
        return own + self._stored.candidates(offered, own, self._slots.names if self._slots else [])

    def restore(self, candidate: Candidate) -> str:
        """Loads a snapshot, and returns the source from which this rank has it. Raises InvalidState in all ranks."""
        result: Any
        try:
            own = self._find_own(candidate)
            snapshot, source = (own, SNAPSHOT) if own else self._stored.read(candidate)
            loading = Loading(self._sources, snapshot)
            result = loading.fingerprints
        except InvalidState as error:
            result = error
        if problem := self._reduce(result, contents.first_problem):
            raise problem
        loading.finish()
        self._last_step = candidate.step
        self._invalidate_except(snapshot.record.get("slot"), is_here=own is not None)
        return source

    def _find_own(self, candidate: Candidate) -> Snapshot | None:
        """Returns the candidate's snapshot in this rank's slots, or None.

        Once it has been restored, a snapshot is no longer in `_claimed`, but in the safe slot.
        """
        if candidate in self._claimed:
            return self._claimed[candidate]
        safe = self._slots.read_safe() if self._slots else None
        return safe if safe and candidate_of(SNAPSHOT, safe.record) == candidate else None

    def invalidate(self, spared: Candidate | None = None) -> None:
        """Invalidates the snapshots after a resume from another source, because their steps may be repeated.

        `spared` stays valid. It is a snapshot that all ranks have, and that precedes the resumed state.
        """
        self._last_step = None
        snapshot = self._claimed.get(spared) if spared else None
        self._invalidate_except(snapshot.record["slot"] if snapshot else None)

    def _invalidate_except(self, slot: int | None, is_here: bool = True) -> None:
        self._claimed = {}
        self._is_safe_copied = slot is not None
        if self._slots is not None:
            self._slots.continue_from(slot, is_here)

    # A training step

    def prepare_update(self, step: int) -> None:
        """Holds a meeting that is due before the update, so that no rank is two updates ahead of the safe snapshot."""
        has_started = self._schedule.commits > 0
        if self._is_on and has_started and self._is_due is None and self._schedule.is_meeting_due(step):
            self._meet(step)

    def begin(self) -> None:
        """Waits until the tensors are copied, so that the caller may write them."""
        if self._slots is not None:
            self._slots.wait_copied()

    def commit(self, step: int, is_extra: bool, is_consistent: bool) -> None:
        """Counts an update, and holds a meeting or starts a snapshot if that is due.

        Call it after each update, in all ranks. `is_extra` asks for a snapshot even if none is due.
        """
        if self._is_on and not self._schedule.commits:
            self._start()
            is_extra = is_extra or self._policy.is_requested
        is_unprepared = self._is_due is None and self._schedule.is_meeting_due(step)
        if self._is_on and (is_unprepared or (is_extra and not self._is_due)):
            self._meet(step, is_extra)
        if self._is_on and self._is_due:
            self._schedule.meet_next_step()
            may_wait = is_extra or self._schedule.every is not None
            if (self._is_allocated or self._allocate(may_wait)) and is_consistent:
                self._take(step)
        self._is_due = None
        self._schedule.commits += 1

    def _start(self) -> None:
        """Estimates the size and duration of a snapshot, and turns snapshots off if any rank has an obstacle.

        It runs after the first update, which has created the optimizer's state.
        """
        if self._training is not None and self._policy.can_meet:
            self._contents.start_slicing()
        size = self._contents.list().layout.size
        own = size, self._obstacle(), self._measured_earlier()
        total, largest, obstacle, measured = self._reduce(own, _combine_starts)
        if self._training is not None:
            room.check_soon(self._training, total)
        if obstacle:
            self._turn_off(obstacle, is_news=False)
        self._schedule.estimate(largest, measured)
        self._paused_at = time.monotonic()

    def _obstacle(self) -> str:
        """Returns why this rank must not take memory for snapshots, or ""."""
        gpu = _gpu_of(self._sources)
        if gpu and not self._policy.is_requested and getattr(torch.cuda.get_device_properties(gpu), "is_integrated", 0):
            return "the GPU shares its memory with the host; pass --keeper snapshot to take them anyway"
        if self._training is None or not (run := self._environ.get(env.RUN)):
            return ""
        return _text_of(RunPaths(run).snapshots_off)

    def _measured_earlier(self) -> float | None:
        """Returns a snapshot's duration as recorded in this job, or None. Another job may have another network."""
        measured = self._training.entry.snapshot_seconds if self._training else None
        return float(measured[1]) if measured and measured[0] == current_attempt()[0] else None

    def _meet(self, step: int, is_extra: bool = False) -> None:
        """Combines the statuses of all ranks, confirms the last snapshot, and decides whether `step` gets the next."""
        schedule = self._schedule
        if self._slots is not None and schedule.is_promised(step):
            self._slots.finish()
        elif self._slots is not None and is_extra:
            self._slots.wait_written()
            self._slots.finish(COPY_PATIENCE)
        status = self._reduce(self._status(), SnapshotStatus.of_all)
        if status.running is None:
            self._confirm(status)
        if status.error:
            self._turn_off(status.error, "see keeper.log")
            return
        self._is_due = schedule.decide(step, status) or (is_extra and status.running is None)
        if is_extra and not self._is_due:
            warn("snapshot_skipped", "an extra snapshot was skipped, because the last one was still being copied")
        if status.checkpoints >= SUPERSEDING_CHECKPOINTS and not self._is_due and status.running is None:
            self._drop_superseded_snapshots()
        else:
            self._statement.note_interval(schedule.pause + schedule.duration + status.step_seconds)

    def _status(self) -> SnapshotStatus:
        """Returns this rank's status for a meeting, and restarts the measurement of the step time."""
        slots = self._slots
        if slots is None:
            return SnapshotStatus(error=self.error)
        running = slots.running  # first, because the results are valid only once the thread has ended
        now = time.monotonic()
        commits = self._schedule.commits
        met_at, commits_then = self._met_at or (now, commits)
        self._met_at = now, commits
        return SnapshotStatus(
            running=running,
            unconfirmed="" if self.error or slots.is_torn else self._unconfirmed,
            duration=slots.duration,
            since_snapshot=now - max(self._paused_at, slots.ended_at),
            since_checkpoint=now - self._checkpoint_at,
            checkpoints=len(self._checkpoint_steps),
            step_seconds=(now - met_at) / max(1, commits - commits_then),
            fingerprints=slots.fingerprints,
            error=self.error,
            copy_error=slots.copy_error,
        )

    def _confirm(self, status: SnapshotStatus) -> None:
        """Makes the last snapshot safe if all ranks have completed it, and records its duration.

        Call it once the threads of all ranks have ended. A snapshot on one node never replaces a snapshot on two.
        """
        self._unconfirmed = ""
        if not status.unconfirmed or self._slots is None:
            return
        if status.has_drifted:  # each replica needs whole tensors
            self._contents.stop_slicing()
            self._is_allocated = False
            return
        if not (status.copy_error and self._is_safe_copied):
            self._slots.safe = self._slots.free
            self._is_safe_copied = not status.copy_error
        self._statement.note_snapshot(status.copy_error)
        self._schedule.measure(status)
        fastest = self._schedule.fastest
        is_news = fastest is not None and fastest < (self._measured_earlier() or math.inf) / 2
        if self._training is not None and self._schedule.every is None and is_news:
            with self._training.changing() as entry:
                entry.snapshot_seconds = [current_attempt()[0], fastest]

    def _allocate(self, may_wait: bool) -> bool:
        """Starts to allocate what fits in all ranks. Returns whether the memory is ready."""
        listed = self._contents.list()
        request: MemoryRequest | str = self.error
        record: dict[str, Any] = {}
        try:
            if self._slots is not None and not self.error:
                record = self._capture()
                host = self._environ.get(env.HOST, "")
                head = Parts.of(listed.layout.to_bytes(), record_capacity(len(encode(record))), ring=1).data
                request = MemoryRequest(host, head + listed.layout.bank_bytes, self._slots.room())
        except (OSError, KeeperRefused, UnsupportedValue) as error:
            request = self._error = str(error)
        granted = self._reduce(request, _budget_or_error)
        if isinstance(granted, str):
            self._turn_off(granted, "see keeper.log")
        elif not granted.copies:
            self._turn_off(granted.shortage, MORE_MEMORY)
        elif self._slots is not None:
            self._is_allocated = True
            self._statement.note_allocation(granted.copies, granted.shortage)
            self._slots.copies = granted.copies
            self._slots.allocate(listed.layout, record)
            if may_wait:
                self._slots.finish()
        return self._is_on and may_wait

    def _capture(self) -> dict[str, Any]:
        self._small_state = self._small_state or StepState(self._sources, None)
        return self._small_state.capture_record()

    def _take(self, step: int) -> None:
        if self._slots is None or self.error:
            return
        if self._schedule.every is None:
            wait_for_gpu()  # what the GPU has yet to do of the step is no part of the snapshot's duration
        try:
            self._start_snapshot(self._slots, step)
        except UnsupportedValue as error:
            self._error = str(error)
        if self._schedule.every == 1 and not self._policy.can_meet:
            self._slots.finish()  # then a rank that joins the next step's collectives has this step safe

    def _start_snapshot(self, slots: SnapshotSlots, step: int, small_state: dict[str, Any] | None = None) -> None:
        started = time.monotonic()
        small_state = small_state or self._capture()
        listed = self._contents.list()
        manifest = self._manifest
        if not (manifest and manifest.step == step and slots.is_torn):  # the other ranks have their pieces of that one
            manifest = self._stored.new_manifest(step, listed.layout.size)
            manifest = manifest._replace(is_transient=self._schedule.every is not None)
        slots.take(listed, self._stored.label(manifest) | small_state, spent=time.monotonic() - started)
        self._manifest = manifest
        self._unconfirmed = manifest.name
        self._last_step = step
        self._checkpoint_steps = set()

    def disregard_checkpoints(self) -> None:
        pending_checkpoint.written.unsubscribe(self._note_checkpoint)

    def _note_checkpoint(self, step: int) -> None:
        """Records an ordinary checkpoint, which postpones the next snapshot. Any thread may call it."""
        self._checkpoint_at = time.monotonic()
        self._checkpoint_steps.add(step)

    def _drop_superseded_snapshots(self) -> None:
        self._statement.note_rarer_than_checkpoints()
        if self._slots is not None and not self._slots.is_empty:
            self._slots.release(keep_safe=False)
        self._is_allocated = False
        self._is_safe_copied = False

    def _turn_off(self, why: str, remedy: str = "", is_news: bool = True) -> None:
        """Stops taking snapshots, and frees their memory. Call it in all ranks.

        The safe snapshot stays, because it may be newer than every checkpoint.
        """
        self._is_on = False
        self._statement.note_end(why, remedy)
        if is_news:
            warn("no_snapshots", f"snapshots are off: {why}; {remedy}")
        if self._slots is not None:
            self._slots.release(keep_safe=True)

    def _reduce(self, value: T, combine: Callable[[list[T]], R]) -> R:
        return collectives.replica().reduce(value, combine) if self._policy.can_meet else combine([value])

    # At the end, and before a stop or a move

    def save(self, step: int, small_state: dict[str, Any] | None = None) -> str:
        """Puts the current state into the keeper or, failing that, into storage. Returns why it is in neither, or "".

        It is no collective, because the script may have destroyed its process group. So it leaves the safe snapshot
        alone. It does not wait for the copy to the neighbor.
        """
        try:
            if not keeper_request.is_keeper_short_lived() and self._save_in_keeper(step, small_state):
                return ""
            small_state = small_state or self._capture()
        except UnsupportedValue as error:
            return str(error)
        listed = self._contents.list()
        manifest = self._manifest  # the other ranks may have their pieces of it in memory
        if manifest is None or manifest.step != step:
            manifest = self._stored.new_manifest(step, listed.layout.size)
        if self._stored.write(manifest, listed, self._stored.label(manifest) | small_state):
            return ""
        return "there is no room for it in memory or in storage"

    def _save_in_keeper(self, step: int, small_state: dict[str, Any] | None) -> bool:
        slots = self._slots
        if self._last_step == step and not (self._unconfirmed or self.error):  # it is the safe one
            return True
        if slots is None:
            return False
        if self._last_step != step:
            if not self._is_on or self.error or self._obstacle():
                return False
            if slots.safe is None and self._unconfirmed:  # it is the only one, and may be complete
                slots.safe = slots.free
            self._start_snapshot(slots, step, small_state)
        slots.wait_written()
        if slots.is_torn:
            self._start_snapshot(slots, step, small_state)
            slots.wait_written()
        return not (slots.error or slots.is_torn)

    def wait_for_copy(self) -> str:
        """Waits for the neighbor's copy after `save`. Returns why the state would not outlast this node, or ""."""
        slots = self._slots
        if slots is None or not self._is_on or slots.error:  # it is in storage
            return ""
        slots.finish()
        if slots.copies == 1:
            return "its snapshots stay on its node, because the run lacks --copies 2 or the memory for them"
        error = slots.error or slots.copy_error
        return error and f"its keeper could not copy the snapshot to another node ({error})"

    def close(self, drop: bool) -> None:
        """Stops taking snapshots, once this node's keeper has the running snapshot. `drop` deletes them from memory."""
        pending_checkpoint.written.unsubscribe(self._note_checkpoint)
        self._is_on = False
        self._claimed = {}
        slots = self._slots
        self._slots = None
        if slots is not None:
            if drop:
                slots.release(keep_safe=False)
            slots.close()


def _combine_starts(ranks: list[tuple[int, str, float | None]]) -> tuple[int, int, str, float | None]:
    """Returns the total size, the largest size, any rank's obstacle, and rank 0's measured duration.

    All ranks take that duration, because different durations would have them meet at different steps.
    """
    sizes, obstacles, measurements = zip(*ranks, strict=True)
    return sum(sizes), max(sizes), max(obstacles), measurements[0]


def _budget_or_error(requests: list[MemoryRequest | str]) -> MemoryBudget | str:
    """Returns the budget, or the first error. A rank that cannot ask its keeper sends an error as its request."""
    errors = [each for each in requests if isinstance(each, str)]
    return errors[0] if errors else decide_budget([each for each in requests if not isinstance(each, str)])


def _gpu_of(sources: TrainingState) -> torch.device | None:
    device = sources.device()
    if device.type == "cuda":
        return device
    return rank_gpu() if torch.cuda.is_initialized() else None


def _text_of(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return ""

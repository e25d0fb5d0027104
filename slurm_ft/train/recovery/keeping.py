"""A training state in the keeper's memory: what `keep` returns, and what the adapters and `titan` use."""

from __future__ import annotations

import contextlib
import logging
import sys
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from slurm_ft import env, native
from slurm_ft.errors import UsageError
from slurm_ft.keeper.client import REPLY_TIMEOUT, KeeperClient
from slurm_ft.keeper.protocol import KeeperRefused
from slurm_ft.train.notices import warn
from slurm_ft.train.patches.torchft import before_heal
from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.recovery import room, step_state
from slurm_ft.train.recovery.candidate import JIT, LIVE, NEIGHBOR, NONE, PENDING, SETTLED, SNAPSHOT, Candidate
from slurm_ft.train.recovery.catalog import Catalog
from slurm_ft.train.recovery.jit.store import JitStore
from slurm_ft.train.recovery.journal import Training
from slurm_ft.train.recovery.loop_recovery import LoopRecovery
from slurm_ft.train.recovery.memory import selection
from slurm_ft.train.recovery.memory.live_store import LiveStore
from slurm_ft.train.recovery.memory.moving import MovingState
from slurm_ft.train.recovery.memory.schedule import MAX_BLOCKED, AgreedSchedule, Cost, SnapshotSchedule
from slurm_ft.train.recovery.memory.snapshot_store import SnapshotStore
from slurm_ft.train.recovery.memory.store import StateStore
from slurm_ft.train.recovery.memory.stored import StoredSnapshots
from slurm_ft.train.recovery.opening import require_own_draws
from slurm_ft.train.recovery.resume import Recovery, Store, describe, newest
from slurm_ft.train.recovery.stored_states import StoredStates
from slurm_ft.train.runtime import collectives, ending, protection
from slurm_ft.train.runtime.timeouts import default_timeouts
from slurm_ft.train.state import parallelism
from slurm_ft.train.state.codec import UnsupportedValue
from slurm_ft.train.state.epochs import Epochs
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.rng import GeneratorState
from slurm_ft.train.state.shards import wait_for_gpu
from slurm_ft.train.state.tensor_layout import digest
from slurm_ft.train.state.training_state import TrainingState
from slurm_ft.train.world import phase, seeds

logger = logging.getLogger(__name__)

FAILURES = (OSError, KeeperRefused, UnsupportedValue, InvalidState, native.NativeError)
"""Errors after which training continues without the keeper."""
_in_use: set[str] = set()


class Restored(NamedTuple):
    """The result of `Kept.restore`.

    Attributes:
        source: `live`, `snapshot` (from this node or another), `jit` (a just-in-time checkpoint), or `none` if
            nothing was restored.
        step: The number of completed training steps.
        pending: Whether the state was committed with `pending=True`, so that its sync step is still to be run.
        why: Why no better state was available, or "".
    """

    source: str
    step: int
    pending: bool = False
    why: str = ""


def _key(environ: Mapping[str, str], name: str) -> str:
    return ".".join(filter(None, (f"{environ.get(env.REPLICA, '0')}-{environ.get('RANK', '0')}", name)))


def _entry_name(name: str, training: Training | None) -> str:
    """Each training has its own entries in the keeper, so that none can restore another's."""
    return f"{name}-{training.entry.number}" if training and training.entry.number else name


def require_unused(environ: Mapping[str, str], name: str) -> None:
    if (key := _key(environ, name)) in _in_use:
        raise UsageError(f"this process already keeps a state as {key}", "name each one with keep(name=...)")


class Kept:
    """A training state that survives restarts. Create it with `keep`."""

    def __init__(
        self,
        sources: TrainingState,
        modes: frozenset[str],
        schedule: SnapshotSchedule | AgreedSchedule,
        environ: Mapping[str, str],
        name: str,
        training: Training | None = None,
        jit: JitStore | None = None,
        owner: Hashable = None,
    ) -> None:
        self.owner = owner or ("keep", name)
        """Names this state in the description of the rank's protection."""
        self._sources = sources
        self._key = _key(environ, name)
        self._environ = environ
        self._entry_name = _entry_name(name, training)
        self._schedule = schedule
        self._jit = jit
        self._training = training
        self._digest = digest(sources.signatures())
        self._stored = StoredSnapshots(Catalog(training), sources, self._digest) if training else None
        self._epochs = Epochs(sources.position)
        self._recovery = Recovery(training)
        self._loop: LoopRecovery | None = None
        if training is not None and owner is None:  # an adapter does this part by itself
            self._loop = LoopRecovery(training, self._recovery, sources, jit, self._epochs)
            ending.succeeded.subscribe(self._finish)
        self._in_memory: list[Candidate] = []
        self._restored_from: StateStore | None = None
        self.in_flight: Callable[[], bool] = bool
        """Returns whether an all-reduce is running, whose result would be lost with the process."""
        self._client: KeeperClient | None = None
        self._live: LiveStore | None = None
        self._snapshots: SnapshotStore | None = None
        self._move = MovingState(environ)
        self._reasons: list[str] = []
        self._has_checked_room = jit is not None
        self._must_stay = False  # the final state is not in storage
        self._stated: tuple[int, str] = schedule.longest, ""
        self._watched: ManagerView | None = None
        self.count = 0
        """The number of completed training steps, including those of a checkpoint that the script has loaded."""
        protection.withdraw(("keep", name))  # an earlier state of this name that was never closed
        protection.update(self.owner, live=LIVE in modes, snapshots=SNAPSHOT in modes, snapshot_steps=schedule.longest)
        if modes:
            _in_use.add(self._key)
            self._connect(modes)
            self._drop_predecessor(name)

    def _connect(self, modes: frozenset[str]) -> None:
        path = self._environ[env.KEEPER]
        try:
            self._client = KeeperClient.connect(path, reply_timeout=default_timeouts().get("keeper", REPLY_TIMEOUT))
        except OSError as error:
            self._disable(f"cannot connect to the keeper at {path}: {error.strerror or error}")
            return
        common = (self._sources, self._digest, self._reasons)
        entry = _key(self._environ, self._entry_name)
        if LIVE in modes:
            self._live = LiveStore(self._client, f"{entry}.{LIVE}", *common)
        if SNAPSHOT in modes:
            self._snapshots = SnapshotStore(self._client, f"{entry}.{SNAPSHOT}", *common, self._schedule)
            self._move.open()

    def _drop_predecessor(self, name: str) -> None:
        """Frees the memory of the previous training of this name, which was kept in case its script failed later."""
        training = self._training
        if training is None or self._client is None:
            return
        earlier = [other for other in training.others if other.entry.keeper_name == name]
        with training.changing() as entry:
            entry.keeper_name = name
        for mode in (LIVE, SNAPSHOT) if earlier and training.is_new else ():
            with contextlib.suppress(*FAILURES):
                self._client.drop(f"{_key(self._environ, _entry_name(name, earlier[-1]))}.{mode}")

    @property
    def active(self) -> bool:
        """Whether the keeper holds the state. False without a keeper, and after an error."""
        return self._live is not None or self._snapshots is not None

    def _disable(self, reason: str) -> None:
        """Stops keeping the state. Live tensors stay in the keeper's memory, marked as inconsistent so that no restart
        uses them."""
        logger.warning("slurm-ft: continuing without the keeper: %s", reason)
        self._reasons.append(reason)
        why = f"the keeper is unavailable: {reason}"
        protection.update(self.owner, live=False, snapshots=False, reason=why, remedy="see keeper.log")
        live = self._live
        self._live = None
        self._snapshots = None
        if live is not None:
            with contextlib.suppress(*FAILURES):
                live.begin()

    def watch(self, manager: Any) -> None:
        """Marks the state as inconsistent whenever the torchft Manager `manager` starts to heal this rank."""
        self._watched = ManagerView(manager)
        before_heal(manager, self._begin_heal)

    def _begin_heal(self) -> None:
        """A heal writes from the host and from other streams, so its mark cannot rely on stream order."""
        wait_for_gpu()
        self.begin()
        wait_for_gpu()

    def restore(self, newer_than: int = -1) -> Restored:
        """Restores the newest state that all ranks of this replica have. Call it in every rank.

        It first waits for the previous process to exit, so the memory never has two writers.

        Args:
            newer_than: The step of the checkpoint that the script has loaded. Older states are ignored, and so is one
                of this step, unless it is more complete than the checkpoint.

        Returns:
            What was restored. If the source is `none`, the training state is unchanged.
        """
        recovery = self._recovery
        loop = self._loop
        offered: list[Candidate] = []
        if self._training is not None:
            stored = StoredStates(self._training, self._jit)
            recovery.offer(stored.store)
            offered = stored.offered
        recovery.offer(self.memory_store(offered))
        wins_tie = loop is not None and not loop.is_whole(newer_than)
        recovery.choose(not_before=newer_than if wins_tie else newer_than + 1)
        resumed = self._restore_chosen(newer_than)
        self.continue_at(resumed.step if resumed else max(newer_than, 0))
        if self._training is not None and not self.count:
            require_own_draws(self._training)
        restored = self.report(resumed)
        has_small_state = resumed is not None or bool(loop and self.count and loop.restore_beside(self.count))
        if not has_small_state:
            seeds.restored_nothing(self.count)
        if self.count and not any(isinstance(part, GeneratorState) for part in self._sources.extra.values()):
            seeds.warn_of_own_generators()
        if loop:
            loop.after_restore(has_own_checkpoint=newer_than > 0)
        return restored

    def restore_from_memory(
        self, rivals: Sequence[Candidate], not_before: int = 0, offered: Sequence[Candidate] = ()
    ) -> Candidate | None:
        """Restores the keeper's state and returns it, unless one of `rivals` is better. For slurm-ft's own front ends.

        The caller restores a rival by itself. `offered` is as in `memory_store`.
        """
        recovery = self._recovery
        recovery.offer(self.memory_store(offered))
        chosen = recovery.choose(not_before)
        is_best = chosen is not None and newest([*rivals, chosen]) == chosen
        resumed = recovery.restore() if is_best else None
        self.continue_at(resumed.step if resumed else max([0, *(rival.step for rival in rivals)]))
        return resumed

    def report(self, resumed: Candidate | None) -> Restored:
        """Tells the agent of the state that has been restored, if any. For slurm-ft's own front ends."""
        self._recovery.report()
        source = NONE if resumed is None else SNAPSHOT if resumed.source == NEIGHBOR else resumed.source
        return Restored(source, self.count, bool(resumed and resumed.status == PENDING), "; ".join(self._reasons))

    def _restore_chosen(self, own_step: int) -> Candidate | None:
        """A resubmitted script may have set a new learning rate after loading its checkpoint of `own_step`."""
        before = repr(self._sources.hyperparameters())
        resumed = self._recovery.restore()
        is_resubmitted_tie = resumed is not None and resumed.step == own_step and not self._recovery.is_restart
        if resumed and is_resubmitted_tie and repr(self._sources.hyperparameters()) != before:
            replaced = f"{describe(resumed)} has replaced the optimizer's hyperparameters"
            warn("hyperparameters", f"{replaced}; to change them, set them after restore()")
        return resumed

    def memory_store(self, offered: Sequence[Candidate] = ()) -> Store:
        """Returns the keeper's states that all ranks have. For slurm-ft's front ends, which then call `continue_at`.

        `offered` are the catalog's candidates. If a rank's keeper lacks its part of one, it reads that elsewhere.
        """
        snapshots = [each for each in offered if each.source == SNAPSHOT and not each.misfit]
        return Store(
            lambda: self._common_candidates(snapshots),
            lambda candidate: self._restore_from(candidate, any(each.path == candidate.path for each in snapshots)),
            self._discard,
        )

    def _common_candidates(self, offered: Sequence[Candidate]) -> list[Candidate]:
        if not (self.active or self._reasons or offered):  # no rank of this run keeps anything
            return []
        wait_for_gpu()  # a pending copy to the host would overwrite what is restored
        self._in_memory = self._find_candidates()
        elsewhere = [each for each in offered if each not in self._in_memory]
        own = self._in_memory + (self._stored.candidates(elsewhere) if self._stored else [])
        return selection.in_all_ranks(own, self._environ, self._entry_name)

    def _discard(self, candidate: Candidate, why: str) -> None:
        """A collective if the training has a journal."""
        self.begin()  # live memory is now inconsistent
        if self._snapshots is not None:
            self._snapshots.invalidate()
        if self._training is None:
            warn("snapshot_dropped", f"dropped {describe(candidate)}: {why}")
        else:
            StoredStates(self._training).store.discard(candidate, why)

    def continue_at(self, step: int) -> None:
        """Follows the restore, from any source. For slurm-ft's own front ends."""
        self.count = step
        if self._restored_from is None and (self._in_memory or self._reasons):
            self._reasons[:] = self._reasons or ["the ranks have no newer state in common"]
            logger.info("slurm-ft: no state restored from memory: %s", "; ".join(self._reasons))
        if self._snapshots is not None:
            if self._restored_from is None:
                self._snapshots.invalidate()
            self._snapshots.available = []
        if self._live is not None and self._restored_from is not self._live:
            try:
                self._live.move_to_keeper()
            except FAILURES as error:
                self._disable(str(error))

    def _find_candidates(self) -> list[Candidate]:
        candidates: list[Candidate] = []
        try:
            for store in (self._live, self._snapshots):
                candidates += store.candidates() if store is not None else []
        except FAILURES as error:
            self._disable(str(error))
            return []
        return candidates

    def _restore_from(self, candidate: Candidate, may_be_stored: bool) -> Candidate:
        """Returns the candidate with the source from which this rank has it. A collective if `may_be_stored`."""
        self._sources.discard_gathered()
        record: dict[str, Any] = {}
        error: InvalidState | None = None
        source = JIT
        if candidate in self._in_memory:
            store = self._restored_from = self._live if candidate.source == LIVE else self._snapshots
            assert store is not None
            record = store.restore(candidate)
            source = NEIGHBOR if store.neighbor else candidate.source
        else:
            assert self._stored is not None
            try:
                snapshot = self._stored.read(candidate)
                snapshot.load_into(self._sources)
                record = snapshot.record
            except InvalidState as failure:
                error = failure
        if may_be_stored:
            error = next(filter(None, collectives.replica().gather(error)), None)
        if error:
            raise error
        step_state.load_record(self._sources, record)
        return candidate._replace(source=source)

    @contextlib.contextmanager
    def step(self) -> Iterator[None]:
        """Wraps the code that updates the state, such as `optimizer.step()`, and counts one training step.

        If that code raises, the live state stays inconsistent and is not restored after a restart.
        """
        if parallelism.accumulates(self._sources):  # a resume from here would lack the accumulated gradients
            yield
            self.count += 1
            return
        if self._loop:
            self._loop.before_update()
        self.prepare_update(self.count + 1)
        with self._jit.update(self.count + 1) if self._jit else contextlib.nullcontext():
            self.begin()
            yield
        self.commit(self.count + 1)

    @property
    def epoch(self) -> int:
        """The number of the pass over the data that `batches` is making or will resume, counting from 0."""
        return self._epochs.current()

    def batches(self, loader: Iterable[Any], epoch: int | None = None, skip: int = 0) -> Iterator[Any]:
        """Iterates over one epoch. After `restore`, the first call continues behind the last batch that was trained.

        Args:
            loader: The training data loader.
            epoch: The number of this epoch. Defaults to counting the calls.
            skip: Batches to skip if no position was restored, for a resume from the script's own checkpoint.

        Raises:
            UsageError: `epoch` is not the restored epoch.
        """
        if self._loop:
            self._loop.check_data(loader)
        return self._epochs.batches(loader, epoch, skip)

    def prepare_update(self, step: int) -> None:
        """Precedes the update that completes `step`, in all ranks. For slurm-ft's own front ends.

        If a snapshot is to follow, it waits until the last one is safe in all ranks.
        """
        if isinstance(self._schedule, AgreedSchedule) and self._schedule.due(step):
            self._agree(self._schedule)

    def _agree(self, schedule: AgreedSchedule) -> None:
        """A collective, also for a rank that has lost its keeper."""
        if schedule.has_agreed:
            return
        cost: Cost | None = None
        try:
            cost = self._snapshots.settle() if self._snapshots else None
        except FAILURES as error:
            self._disable(str(error))
        schedule.agree(cost)
        if self._snapshots is not None:
            self._state_protection(schedule, self._snapshots.copy_error)

    def _state_protection(self, schedule: AgreedSchedule, copy_error: str) -> None:
        if self._stated == (schedule.interval, copy_error):
            return
        self._stated = schedule.interval, copy_error
        reason = remedy = ""
        if copy_error:
            reason = f"the snapshots cannot be copied to another node: {copy_error}"
            remedy = "see keeper.log"
        elif schedule.is_slowed:
            reason = f"a snapshot at every step would block training for more than {MAX_BLOCKED:.0%} of the time"
            remedy = "longer steps hide more of it"
        fields = {"snapshot_steps": schedule.interval, "one_copy": bool(copy_error)}
        protection.update(self.owner, **fields, reason=reason, remedy=remedy)

    def begin(self) -> None:
        """Marks the state as being written, until the next `commit`. Repeated calls are harmless."""
        for store in (self._snapshots, self._live):
            if store is not None:
                store.begin()

    def commit(self, step: int, pending: bool = False, snapshot: bool = False) -> None:
        """Marks the state as consistent. Keeper errors are logged and never raised.

        Nothing is committed during an all-reduce, or after a failed transfer has partly overwritten the state.

        Args:
            step: The number of completed training steps.
            pending: Whether the sync step that follows this training step is still to be run.
            snapshot: Take a snapshot even if none is due.
        """
        self.count = step
        if self._loop:
            self._loop.after_update(step)
        torn = self._watched is not None and getattr(self._watched.transport, "torn", False)
        consistent = not torn and not self.in_flight()
        move = self._move.due(step) if consistent and not pending else ""
        is_due = consistent and not pending and self._is_snapshot_due(step, snapshot or bool(move))
        if self.active and consistent:
            self._commit(step, pending, is_due)
        if move:
            self._move.complete(move, step, self._snapshots)

    def _is_snapshot_due(self, step: int, is_forced: bool) -> bool:
        """Call it once per training step. With an agreed schedule it is a collective."""
        schedule = self._schedule
        is_due = is_forced or schedule.due(step)
        if isinstance(schedule, AgreedSchedule):
            if is_due:
                self._agree(schedule)  # unless `prepare_update` has
            schedule.record_commit(time.monotonic(), is_due)
            return is_due
        schedule.record_step(time.monotonic())
        return is_due or (self._snapshots is not None and self._snapshots.snapshots is None)

    def _commit(self, step: int, pending: bool, with_snapshot: bool) -> None:
        snapshots = self._snapshots if with_snapshot else None
        if self._live is None and snapshots is None:
            return
        started = time.monotonic()
        try:
            tensors = self._sources.tensors()
            record = self._label(step, tensors, pending) | {"sources": self._sources.record()}
            if self._live is not None:
                self._live.commit(tensors, record)
            if snapshots is not None:
                snapshots.commit(tensors, record, since=started)
        except FAILURES as error:
            self._disable(str(error))

    def _label(self, step: int, tensors: Mapping[str, torch.Tensor], pending: bool = False) -> dict[str, Any]:
        """Returns the fields of a record that say which state it is."""
        label = {"step": step, "mark": PENDING if pending else SETTLED}
        if self._stored is None or self._training is None:
            return label
        manifest = self._stored.manifest(step, tensors)
        if not self._has_checked_room and self._snapshots is not None:
            self._has_checked_room = True
            room.check_soon(self._training, manifest.size)
        return label | self._stored.label(manifest)

    def keep_final(self, step: int, state: step_state.StepState) -> None:
        """Saves the state at the end of a training, when it is not replicated. For slurm-ft's own front ends.

        Without it, a failure while the script evaluates or saves its result would repeat the end of the training. It
        is no collective, because the script may have destroyed its process group.
        """
        fields = state.record(step)
        if fields is None or self._stored is None:  # the script has changed the weights since
            return
        tensors = self._sources.tensors()
        record = self._label(step, tensors) | fields
        if self._snapshots is not None and self._snapshots.last_step != step:
            with contextlib.suppress(*FAILURES):
                self._snapshots.commit(tensors, record)
                self._snapshots.settle()
        self._must_stay = not self._stored.write(self._stored.manifest(step, tensors), tensors, record)

    def _finish(self) -> None:
        """Runs when a script that has not called `close` succeeds. Its command may go on, and fail later."""
        self._end_training(is_finished=True)

    def _end_training(self, is_finished: bool) -> None:
        loop = self._loop
        self._loop = None
        if loop is not None and self._training is not None:
            ending.succeeded.unsubscribe(self._finish)
            if is_finished:
                loop.finish(self.count, self.keep_final)
            else:
                self._training.release()
            loop.close()
        if self._jit is not None:
            self._jit.close()
            self._jit = None

    def close(self, drop: bool = True) -> None:
        """Stops keeping the state. The tensors stay valid.

        Args:
            drop: Whether the keeper frees its memory. With False, a later process can still restore the state.
        """
        phase.training_has_ended()
        if sys.exc_info()[0] is None:  # in a `finally`, the just-in-time checkpoint is yet to be written
            self._end_training(drop)
        stores = [store for store in (self._live, self._snapshots) if store is not None]
        self._live = self._snapshots = None
        protection.withdraw(self.owner)
        self._move.close()
        for store in stores:
            try:
                store.close()
                if drop and not self._must_stay:
                    store.drop()
            except FAILURES as error:
                logger.info("slurm-ft: %s", error)
        if self._client is not None:
            self._client.close()
            self._client = None
        _in_use.discard(self._key)

"""A training state in the keeper's memory: what `keep` returns, and what the adapters and `titan` use."""

from __future__ import annotations

import contextlib
import functools
import logging
import sys
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from slurm_ft import env, native
from slurm_ft.errors import UsageError
from slurm_ft.keeper.client import REPLY_TIMEOUT, KeeperClient
from slurm_ft.keeper.protocol import KeeperRefused
from slurm_ft.train.notices import warn
from slurm_ft.train.patches.torchft import before_heal
from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.recovery import last_save
from slurm_ft.train.recovery.candidate import LIVE, NEIGHBOR, NONE, PENDING, SETTLED, SNAPSHOT, Candidate, describe
from slurm_ft.train.recovery.keeping import Restored
from slurm_ft.train.recovery.resume import Recovery, Store, newest
from slurm_ft.train.recovery.rollbacks import Rollbacks
from slurm_ft.train.runtime import automatic, managers
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.train.runtime.stopping import ending, updates
from slurm_ft.train.runtime.timeouts import default_timeouts
from slurm_ft.train.single_replica import step_state
from slurm_ft.train.single_replica.jit.store import JitStore
from slurm_ft.train.single_replica.journal import JournaledTraining
from slurm_ft.train.single_replica.loop_recovery import LoopRecovery, StoredStates
from slurm_ft.train.single_replica.loop_rules import LoopRules
from slurm_ft.train.single_replica.memory import selection
from slurm_ft.train.single_replica.memory.live import LiveStore
from slurm_ft.train.single_replica.memory.moving import MovingState
from slurm_ft.train.single_replica.memory.snapshot_store import SnapshotPolicy, SnapshotStore
from slurm_ft.train.single_replica.opening import require_own_draws
from slurm_ft.train.single_replica.script_checkpoints import warn_of_no_record
from slurm_ft.train.single_replica.state import parallelism
from slurm_ft.train.single_replica.state.epochs import Epochs
from slurm_ft.train.state.codec import UnsupportedValue
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.rng import GeneratorState
from slurm_ft.train.state.shards import wait_for_gpu
from slurm_ft.train.state.tensor_layout import digest
from slurm_ft.train.state.training_state import TrainingState
from slurm_ft.train.world import phase, seeds
from slurm_ft.util.debug_log import debug

logger = logging.getLogger(__name__)

FAILURES = (OSError, KeeperRefused, UnsupportedValue, InvalidState, native.NativeError)
"""Errors after which training continues without the keeper."""
_in_use: set[str] = set()


def _key(environ: Mapping[str, str], name: str) -> str:
    return ".".join(filter(None, (f"{environ.get(env.REPLICA, '0')}-{environ.get('RANK', '0')}", name)))


def _entry_name(name: str, training: JournaledTraining | None) -> str:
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
        policy: SnapshotPolicy,
        environ: Mapping[str, str],
        name: str,
        training: JournaledTraining | None = None,
        jit: JitStore | None = None,
        owner: Hashable = None,
    ) -> None:
        self.owner = owner or ("keep", name)
        """Names this state in the description of the rank's protection."""
        self._sources = sources
        self._key = _key(environ, name)
        self._environ = environ
        self._entry_name = _entry_name(name, training)
        self._jit = jit
        self._training = training
        self._digest = digest(sources.signatures())
        if rollbacks := Rollbacks().count():  # the keeper may hold an abandoned state
            self._digest += f"-{rollbacks}"
        self._snapshots = SnapshotStore(sources, policy, training, environ, name, self._digest, self.owner)
        self._epochs = Epochs(sources.position)
        self._recovery = Recovery(training)
        self._loop: LoopRecovery | None = None
        self._rules: LoopRules | None = None
        if training is not None and owner is None:  # an adapter does this part by itself
            self._loop = LoopRecovery(training, self._recovery, sources, jit, self._epochs, SNAPSHOT in modes)
            self._rules = LoopRules(training, sources)
            ending.succeeded.subscribe(self._finish)
        self._expects_restore = owner is None
        self._has_candidates = False
        self._common: list[Candidate] = []  # the keeper's states that all ranks have
        self._restored = NONE  # the kind of state that has been restored from the keeper
        self.in_flight: Callable[[], bool] = bool
        """Returns whether an all-reduce is running, whose result would be lost with the process."""
        self._client: KeeperClient | None = None
        self._live: LiveStore | None = None
        self._move = MovingState(environ)
        self._reasons: list[str] = []
        self._holds_result = False  # the snapshots may be all that there is of the final state
        self._watched: ManagerView | None = None
        self._count = 0
        protection.withdraw(("keep", name))  # an earlier state of this name that was never closed
        protection.update(self.owner, live=LIVE in modes, snapshots=False)
        if modes:
            _in_use.add(self._key)
            self._connect(modes)
            self._drop_predecessor(name)

    def _connect(self, modes: frozenset[str]) -> None:
        path = self._environ[env.KEEPER]
        entry = _key(self._environ, self._entry_name)
        error = ""
        try:
            self._client = KeeperClient.connect(path, reply_timeout=default_timeouts().get("keeper", REPLY_TIMEOUT))
        except OSError as failure:
            error = f"cannot connect to the keeper at {path}: {failure.strerror or failure}"
        if LIVE in modes and self._client is not None:
            self._live = LiveStore(self._client, f"{entry}.{LIVE}", self._sources, self._digest, self._reasons)
        if SNAPSHOT in modes:
            self._snapshots.connect(self._client, f"{entry}.{SNAPSHOT}", self._reasons)
            self._move.open()
        if error:
            self._disable(error)

    def _drop_predecessor(self, name: str) -> None:
        """Frees the live memory of the previous training of this name, in case its script has not closed it."""
        training = self._training
        if training is None or self._client is None:
            return
        earlier = [other for other in training.others if other.entry.keeper_name == name]
        with training.changing() as entry:
            entry.keeper_name = name
        if earlier and training.is_new:
            with contextlib.suppress(*FAILURES):
                self._client.drop(f"{_key(self._environ, _entry_name(name, earlier[-1]))}.{LIVE}")

    @property
    def count(self) -> int:
        """The number of completed training steps, including those of a checkpoint that the script has loaded."""
        if self._rules:
            self._rules.note_count()
        return self._count

    @count.setter
    def count(self, steps: int) -> None:
        self._count = steps
        if steps:
            self._drop_rules()

    @property
    def active(self) -> bool:
        """Whether the keeper holds the state. False without a keeper, and after an error."""
        return self._live is not None or self._snapshots.is_connected

    def _disable(self, reason: str) -> None:
        """Stops keeping the state. Live tensors stay in the keeper's memory, marked as inconsistent so that no restart
        uses them."""
        logger.warning("slurm-ft: continuing without the keeper: %s", reason)
        self._reasons.append(reason)
        why = f"the keeper is unavailable: {reason}"
        protection.update(self.owner, live=False, snapshots=False, reason=why, remedy="see keeper.log")
        live = self._live
        self._live = None
        self._snapshots.fail(reason)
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
        if loop is not None and newer_than == last_save.offered_step:
            loop.require_own_checkpoint(newer_than)
        if loop is not None and newer_than < 0 and last_save.offered_step is None:
            self._disregard_checkpoints()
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
        has_small_state = resumed is not None or (self.count > 0 and self._restore_beside_checkpoint())
        if not has_small_state:
            seeds.restored_nothing(self.count)
        if self.count and not any(isinstance(part, GeneratorState) for part in self._sources.extra.values()):
            seeds.warn_of_own_generators()
        if loop:
            loop.after_restore(has_own_checkpoint=newer_than > 0, has_resumed=resumed is not None)
        return self._rules.after_restore(restored) if self._rules else restored

    def _restore_beside_checkpoint(self) -> bool:
        """Returns whether the script's own checkpoint has got its small state."""
        if self._loop is not None:
            return self._loop.restore_beside(self.count)
        if automatic.enabled() and not managers.has_manager():  # as with a sharded state and `--keeper off`
            warn_of_no_record(self.count)
        return False

    def _disregard_checkpoints(self) -> None:
        """The script shows no sign of loading any, so those that it writes must not take the place of snapshots."""
        self._snapshots.disregard_checkpoints()
        protection.update(self.owner, resumes=False, own_checkpoints=False)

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
        return Store(lambda: self._common_candidates(snapshots), self._restore_from, self._discard)

    def _common_candidates(self, offered: Sequence[Candidate]) -> list[Candidate]:
        if not (self.active or self._reasons or offered):  # no rank of this run keeps anything
            return []
        wait_for_gpu()  # a pending copy to the host would overwrite what is restored
        own = self._claim() + self._snapshots.candidates(offered)
        self._has_candidates = bool(own)
        self._common = selection.in_all_ranks(own, self._environ, self._entry_name)
        debug(f"memory: this rank has {list(map(describe, own))}, {len(self._common)} in all ranks")
        for reason in self._reasons:
            debug(f"memory: {reason}")
        return self._common

    def _discard(self, candidate: Candidate, why: str) -> None:
        """A collective if the training has a journal."""
        self.begin()  # live memory is now inconsistent
        self._snapshots.invalidate()
        if self._training is None:
            warn("snapshot_dropped", f"dropped {describe(candidate)}: {why}")
        else:
            StoredStates(self._training).store.discard(candidate, why)

    def continue_at(self, step: int) -> None:
        """Follows the restore, from any source. For slurm-ft's own front ends."""
        self.count = step
        self._expects_restore = False
        protection.update(self.owner, skips_restore=False)  # it may follow steps that only warm up
        if self._restored == NONE and (self._has_candidates or self._reasons):
            self._reasons[:] = self._reasons or ["the ranks have no newer state in common"]
            logger.info("slurm-ft: no state restored from memory: %s", "; ".join(self._reasons))
        if self._restored == LIVE:  # a failure in the first update needs a snapshot
            earlier = (each for each in self._common if each.source == SNAPSHOT and each.step <= step)
            self._snapshots.invalidate(spared=newest(earlier))
        elif self._restored != SNAPSHOT:
            self._snapshots.invalidate()
        if self._live is not None and self._restored != LIVE:
            try:
                self._live.move_to_keeper()
            except FAILURES as error:
                self._disable(str(error))

    def _claim(self) -> list[Candidate]:
        """Takes over the previous process's memory, and returns its live state."""
        try:
            live = self._live.candidates() if self._live is not None else []
            self._snapshots.claim()
        except FAILURES as error:
            self._disable(str(error))
            return []
        return live

    def _restore_from(self, candidate: Candidate) -> Candidate:
        """Returns the candidate with the source from which this rank has it."""
        self._sources.discard_gathered()
        if candidate.source == LIVE:
            assert self._live is not None
            step_state.load_record(self._sources, self._live.restore(candidate))
            source = LIVE
        else:
            source = self._snapshots.restore(candidate)
        self._restored = candidate.source
        return candidate._replace(source=source)

    @contextlib.contextmanager
    def step(self) -> Iterator[None]:
        """Wraps the code that updates the state, such as `optimizer.step()`, and counts one training step.

        If that code raises, the live state stays inconsistent and is not restored after a restart.
        """
        if parallelism.accumulates(self._sources):  # a resume from here would lack the accumulated gradients
            yield
            self._count += 1
            return
        if self._rules:
            self._rules.require_position()
        if self._loop:
            self._loop.before_update()
        self.prepare_update(self.count + 1)
        with updates.updating():
            with self._jit.update(self.count + 1) if self._jit else contextlib.nullcontext():
                self.begin()
                yield
            self.commit(self.count + 1)

    @property
    def epoch(self) -> int:
        """The number of the pass over the data that `batches` is making or will resume, counting from 0."""
        if self._rules:
            self._rules.note_position()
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
        if self._rules:
            self._rules.note_position()
        if self._loop:
            self._loop.check_data(loader)
        return self._epochs.batches(loader, epoch, skip)

    def prepare_update(self, step: int) -> None:
        """Precedes the update that completes `step`, in all ranks. For slurm-ft's own front ends.

        If a snapshot is promised for that step, it waits until the last one is safe in all ranks.
        """
        self._snapshots.prepare_update(step)

    def begin(self) -> None:
        """Marks the state as being written, until the next `commit`. Repeated calls are harmless."""
        if self._rules:
            self._rules.note_mark()
        self._snapshots.begin()
        if self._live is not None:
            self._live.begin()

    def commit(self, step: int, pending: bool = False, snapshot: bool = False) -> None:
        """Marks the state as consistent. Keeper errors are logged and never raised.

        Nothing is committed during an all-reduce, or after a failed transfer has partly overwritten the state.

        Args:
            step: The number of completed training steps.
            pending: Whether the sync step that follows this training step is still to be run.
            snapshot: Take a snapshot even if none is due.
        """
        if self._rules:
            self._rules.require_position()
        self._drop_rules()
        self._count = step
        if self._expects_restore:
            self._expects_restore = False
            protection.update(self.owner, skips_restore=True)
        if self._loop:
            self._loop.after_update(step)
        torn = self._watched is not None and getattr(self._watched.transport, "torn", False)
        is_in_flight = self.in_flight()  # unlike `torn`, that is equal in all ranks
        if self._live is not None and not (torn or is_in_flight):
            self._commit_live(self._live, step, pending)
        if pending or is_in_flight:
            return
        self._snapshots.commit(step, is_extra=snapshot, is_consistent=not torn)
        if not torn and (request := self._move.due(step)):
            self._move.complete(request, step, functools.partial(self._save_for_pause, step))

    def _drop_rules(self) -> None:
        if self._rules:
            self._rules.close()
        self._rules = None

    def _commit_live(self, live: LiveStore, step: int, pending: bool) -> None:
        try:
            record = {"step": step, "mark": PENDING if pending else SETTLED, "sources": self._sources.record()}
            live.commit(self._sources.tensors(), record)
        except FAILURES as error:
            self._disable(str(error))

    def _save_for_pause(self, step: int, needs_copy: bool) -> str:
        """Returns why the state of `step` would not outlast the pause, or ""."""
        error = self._snapshots.save(step)
        return self._snapshots.wait_for_copy() if needs_copy and not error else error

    def keep_final(self, step: int, state: step_state.StepState) -> None:
        """Saves the state at the end of a training, when it is not replicated. For slurm-ft's own front ends.

        Without it, a failure while the script evaluates or saves its result would repeat the end of the training. It
        is no collective, because the script may have destroyed its process group.
        """
        small_state = state.record(step)
        if small_state is None:  # the script has changed the weights since
            return
        if error := self._snapshots.save(step, small_state):
            raise OSError(error)

    def _finish(self) -> None:
        """Runs when a script that has not called `close` succeeds. Its command may go on, and fail later."""
        self._end_training(is_finished=True)

    def _end_training(self, is_finished: bool) -> None:
        loop = self._loop
        self._loop = None
        if loop is not None and self._training is not None:
            ending.succeeded.unsubscribe(self._finish)
            if is_finished:
                self._holds_result = True  # the final state is complete only once the other ranks have saved it too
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
            drop: Whether the keeper frees its memory. With False, a later process can still restore the state. The
                last snapshot of a finished training stays in either case, until the command ends.
        """
        phase.training_has_ended()
        self._drop_rules()
        if sys.exc_info()[0] is None:  # in a `finally`, the just-in-time checkpoint is yet to be written
            self._end_training(drop)
        live = self._live
        self._live = None
        protection.withdraw(self.owner)
        self._move.close()
        # After an exception, or once this rank has finished, another rank may still fail and need the snapshots.
        is_needed = self._holds_result or self._loop is not None
        self._snapshots.close(drop and not is_needed)
        try:
            if live is not None:
                live.close()
                if drop:
                    live.drop()
        except FAILURES as error:
            logger.info("slurm-ft: %s", error)
        if self._client is not None:
            self._client.close()
            self._client = None
        _in_use.discard(self._key)

"""Keeps a training state in memory that the node's keeper holds, so that it survives a restart of the rank.

    kept = slurm_ft.train.keep(model=model, optimizer=optimizer)
    for step in range(kept.restore().step, steps):
        loss = ...; loss.backward()
        with kept.step():
            optimizer.step()
    kept.close()

Code that writes parameters or optimizer state outside `with kept.step()` must call `begin` before and `commit` after.
Buffers may be written at any time.

A state that DistributedDataParallel replicates needs no keeper: the survivors of a failure write it to disk.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import sys
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeGuard

import torch

from slurm_ft import env, native
from slurm_ft.errors import UsageError
from slurm_ft.keeper.client import REPLY_TIMEOUT, KeeperClient
from slurm_ft.keeper.protocol import KeeperRefused
from slurm_ft.train.patches.registry import warn
from slurm_ft.train.patches.torchft import before_heal
from slurm_ft.train.patches.torchft_internals import ManagerView, fragments
from slurm_ft.train.recovery.candidate import LIVE, NONE, PENDING, SETTLED, SNAPSHOT, Candidate
from slurm_ft.train.recovery.jit.catalog import Catalog
from slurm_ft.train.recovery.jit.store import JitStore
from slurm_ft.train.recovery.journal import Training
from slurm_ft.train.recovery.loop_recovery import LoopRecovery
from slurm_ft.train.recovery.memory import selection
from slurm_ft.train.recovery.memory.handover import Handover
from slurm_ft.train.recovery.memory.live_store import LiveStore
from slurm_ft.train.recovery.memory.snapshot_store import AgreedSchedule, SnapshotSchedule, SnapshotStore
from slurm_ft.train.recovery.opening import open_training
from slurm_ft.train.recovery.resume import Resume
from slurm_ft.train.runtime import attachment, automatic, collectives, managers, protection
from slurm_ft.train.runtime.keeper_request import request_keeper
from slurm_ft.train.runtime.timeouts import default_timeouts
from slurm_ft.train.state import parallelism
from slurm_ft.train.state.codec import UnsupportedValue
from slurm_ft.train.state.epochs import Epochs
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.rng import GeneratorState, as_stateful
from slurm_ft.train.state.shards import wait_for_gpu
from slurm_ft.train.state.tensor_layout import digest
from slurm_ft.train.state.training_state import ManagerPart, SyncPart, TrainingState, in_flight, sync_tensors
from slurm_ft.train.world import phase, seeds

logger = logging.getLogger(__name__)

FAILURES = (OSError, KeeperRefused, UnsupportedValue, InvalidState, native.NativeError)
"""Errors after which training continues without the keeper."""
NO_KEEPER = "no other rank has a copy of a rank's state, and the run has no keeper"
USE_KEEPER = "pass --keeper snapshot"
MORE_CHECKPOINTS = "write checkpoints more often, with --save-every"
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


def keep(
    model: torch.nn.Module | Iterable[torch.nn.Module],
    optimizer: torch.optim.Optimizer | Iterable[torch.optim.Optimizer],
    extra: Mapping[str, Any] | None = None,
    tensors: Callable[[], Mapping[str, torch.Tensor]] = dict,
    manager: Any = None,
    sync: Any = None,
    mode: str | None = None,
    every: int | None = None,
    name: str = "",
    environ: Mapping[str, str] = os.environ,
) -> Kept:
    """Keeps a training state across restarts.

    The state consists of parameters, buffers, optimizer state and hyperparameters, RNG states, and `extra`. Without
    torchft, a state under DistributedDataParallel gets just-in-time checkpoints, and a sharded one gets snapshots in
    the keeper's memory. Any other needs `--keeper`.

    Args:
        model: One or more modules, or a DeepSpeed engine.
        optimizer: One or more optimizers.
        extra: Other state by name, such as schedulers and data loaders: objects with `state_dict` and
            `load_state_dict`, or generators of NumPy or `random`.
        tensors: A function that returns additional tensors by name.
        manager: The torchft Manager, if the script uses one.
        sync: The DiLoCo or LocalSGD, if the script uses one. It is needed to resume between two sync steps.
        mode: `off`, `live`, `snapshot` or `both`. Defaults to the run's `--keeper`.
        every: Training steps between snapshots. By default, a single rank spends about 2% of its time on them, and
            larger replicas take one every 32 steps.
        name: Distinguishes several kept states in one process.
        environ: The rank's environment variables.

    Returns:
        The kept state. Call its `restore` before the first training step.

    Raises:
        UsageError: `mode` is unknown, or `name` is already in use in this process.
    """
    automatic.script_keeps_state = True
    modules = [model] if isinstance(model, torch.nn.Module) else list(model)
    optimizers: list[Any] = list(optimizer) if _is_several(optimizer) else [optimizer]
    parts = {key: as_stateful(part) for key, part in (extra or {}).items()}
    if manager is not None:
        parts["torchft"] = ManagerPart(manager)
    if sync is not None:
        parts["sync"] = SyncPart(sync)
        optimizers += [fragment.outer_optimizer for fragment in fragments(sync)]
        tensors = sync_tensors(sync, tensors)
    chosen = (environ.get(env.KEEPER_MODE) or "off") if mode is None else mode
    modes = env.KEEPER_MODES.get(chosen)
    if modes is None:
        raise UsageError(f"unknown keeper mode {chosen!r}", f"use {', '.join(env.KEEPER_MODES)}")
    if (key := _key(environ, name)) in _in_use:
        raise UsageError(f"this process already keeps a state as {key}", "name each one with keep(name=...)")
    sources = parallelism.find_sources(modules, optimizers, parts, tensors)
    schedule = SnapshotSchedule(every, int(environ.get("WORLD_SIZE", "1")))
    wrappers = None
    if modes and parallelism.uses_deepspeed(sources):  # its parameters are views of flat buffers, which cannot move
        modes = frozenset({SNAPSHOT})
    uses_torchft = manager is not None or sync is not None or managers.has_manager()
    ranks = collectives.replica().size
    is_journaled = mode != "off" and not uses_torchft and automatic.applies(ranks)
    # A single rank has no survivors, but can write its state after an exception, at a stop and at the end.
    writes_alone = ranks == 1 and not modes and "torchft" not in sys.modules
    if is_journaled:
        if parallelism.is_sharded(sources) and not environ.get(env.KEEPER):
            environ = with_keeper(environ)
            modes = frozenset({SNAPSHOT})
            schedule = schedule if every else AgreedSchedule()
        elif LIVE not in modes:
            wrappers = parallelism.replicating_wrappers(sources)
    has_jit = wrappers is not None and (bool(wrappers) or writes_alone)
    why = parallelism.unsupported(sources) if modes and parallelism.uses_deepspeed(sources) else ""
    if why:
        warn("no_snapshots", f"snapshots are off: {why}")
    modes = modes if environ.get(env.KEEPER) and not why else frozenset()
    training = open_training(name, _settings(sources)) if is_journaled and (modes or has_jit) else None
    jit = JitStore(sources, Catalog(training.folder), wrappers or [], strict=True) if training and has_jit else None
    kept = Kept(sources, modes, schedule, environ, name, training, jit)
    if (modes or jit) and not uses_torchft:  # a peer's state has no generators
        seeds.restores_state()
    if why:
        protection.update(kept.owner, reason=f"snapshots are off: {why}", remedy=MORE_CHECKPOINTS)
    elif jit is not None and wrappers:
        watch_jit(jit, kept.owner)
    elif not modes and not uses_torchft:
        protection.update(kept.owner, reason=NO_KEEPER, remedy=USE_KEEPER)
    if sync is not None:
        kept.in_flight = functools.partial(in_flight, sync)
    if manager is not None and kept.active:
        kept.watch(manager)
    return kept


def watch_jit(jit: JitStore, owner: Hashable) -> None:
    """Counts `jit` as protection of `owner`'s state, until it turns itself off."""
    protection.update(owner, jit=True)
    jit.on_off.append(lambda reason: protection.update(owner, jit=False, reason=reason, remedy=USE_KEEPER))


def _settings(sources: TrainingState) -> list[Any]:
    """Returns what tells the trainings of a sweep apart."""
    defaults = [getattr(optimizer, "defaults", {}) for optimizer in sources.optimizers]
    return [digest(sources.signatures()), [(each.get("lr"), each.get("weight_decay")) for each in defaults]]


def _is_several(optimizer: Any) -> TypeGuard[Iterable[Any]]:
    return isinstance(optimizer, Iterable) and not isinstance(optimizer, torch.optim.Optimizer)


def _key(environ: Mapping[str, str], name: str) -> str:
    return ".".join(filter(None, (f"{environ.get(env.REPLICA, '0')}-{environ.get('RANK', '0')}", name)))


def _entry_name(name: str, training: Training | None) -> str:
    """Each training has its own entries in the keeper, so that none can restore another's."""
    return f"{name}-{training.number}" if training and training.number else name


def with_keeper(environ: Mapping[str, str]) -> Mapping[str, str]:
    """Has the run start its keepers. Returns `environ` with this node's keeper, if all ranks got one. A collective."""
    path = request_keeper()
    if all(collectives.replica().gather(path)):
        return {**environ, env.KEEPER: path}
    warn("no_snapshots", "the training state is sharded and there is no keeper: a restart uses the last checkpoint")
    return environ


class Kept:
    """A training state that survives restarts. Create it with `keep`."""

    def __init__(
        self,
        sources: TrainingState,
        modes: frozenset[str],
        schedule: SnapshotSchedule,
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
        self._epochs = Epochs(sources.position)
        self._resume = Resume(training)
        self._recovery: LoopRecovery | None = None
        if training is not None and owner is None:  # an adapter does this part by itself
            self._recovery = LoopRecovery(training, self._resume, sources, jit, self._epochs)
            attachment.on_success.append(self._finish)
        self.is_from_neighbor = False
        """Whether the restored snapshot has come from another node."""
        self.in_flight: Callable[[], bool] = bool
        """Returns whether an all-reduce is running, whose result would be lost with the process."""
        self._client: KeeperClient | None = None
        self._live: LiveStore | None = None
        self._snapshots: SnapshotStore | None = None
        self._handover = Handover(environ)
        self._reasons: list[str] = []
        self._watched: ManagerView | None = None
        self.count = 0
        """The number of completed training steps, including those of a checkpoint that the script has loaded."""
        protection.withdraw(("keep", name))  # an earlier state of this name that was never closed
        protection.update(self.owner, live=LIVE in modes, snapshots=SNAPSHOT in modes, snapshot_steps=schedule.longest)
        if modes:
            _in_use.add(self._key)
            self._connect(modes, schedule)
            self._drop_predecessor(name)

    def _connect(self, modes: frozenset[str], schedule: SnapshotSchedule) -> None:
        path = self._environ[env.KEEPER]
        try:
            self._client = KeeperClient.connect(path, reply_timeout=default_timeouts().get("keeper", REPLY_TIMEOUT))
        except OSError as error:
            self._disable(f"cannot connect to the keeper at {path}: {error.strerror or error}")
            return
        common = (self._sources, digest(self._sources.signatures()), self._reasons)
        entry = _key(self._environ, self._entry_name)
        if LIVE in modes:
            self._live = LiveStore(self._client, f"{entry}.{LIVE}", *common)
        if SNAPSHOT in modes:
            self._snapshots = SnapshotStore(self._client, f"{entry}.{SNAPSHOT}", *common, schedule)
            self._handover.open()

    def _drop_predecessor(self, name: str) -> None:
        """Frees the memory of the previous training of this name, which was kept in case its script failed later."""
        training = self._training
        if training is None or self._client is None:
            return
        earlier = [other for other in training.others if other.notes.get("keeper_name") == name]
        training.note(keeper_name=name)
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
            newer_than: Ignore states up to this training step, such as the step of a checkpoint on disk.

        Returns:
            What was restored. If the source is `none`, the training state is unchanged.
        """
        recovery = self._recovery
        on_disk = recovery.candidates() if recovery else []
        on_disk = list(filter(None, [self._resume.choose(on_disk, not_before=newer_than + 1)]))
        resumed = self.restore_from_memory(on_disk, not_before=newer_than + 1)
        if resumed is None and recovery and on_disk:
            resumed = on_disk[0]
            recovery.restore(resumed)
        if recovery:
            recovery.resumed = resumed
        self.count = resumed.step if resumed else max(newer_than, 0)
        has_small_state = resumed is not None or bool(recovery and self.count and recovery.restore_beside(self.count))
        if not has_small_state:
            seeds.restored_nothing(self.count)
        if self.count and not any(isinstance(part, GeneratorState) for part in self._sources.extra.values()):
            seeds.warn_of_own_generators()
        if recovery:
            recovery.after_restore(has_own_checkpoint=newer_than > 0)
        return self.report(resumed) if resumed else Restored(NONE, self.count, why="; ".join(self._reasons))

    def report(self, resumed: Candidate) -> Restored:
        """Tells the agent of a state that has been restored. For slurm-ft's own front ends."""
        self._resume.report(resumed, self.is_from_neighbor)
        return Restored(resumed.source, resumed.step, resumed.status == PENDING, "; ".join(self._reasons))

    def restore_from_memory(self, rivals: Sequence[Candidate], not_before: int = 0) -> Candidate | None:
        """Restores the keeper's state and returns it, unless one of `rivals` is better. For slurm-ft's own front ends.

        Args:
            rivals: The states on disk, which the caller restores by itself.
            not_before: The lowest training step to accept.
        """
        self.count = max([0, *(rival.step for rival in rivals)])
        if not self.active and not self._reasons:  # no rank of this run keeps anything
            return None
        wait_for_gpu()  # a pending copy to the host would overwrite what is restored
        own = self._find_candidates()
        common = selection.in_all_ranks(own, self._environ, self._entry_name)
        chosen = self._resume.choose([*rivals, *common], not_before)
        if chosen in common:
            assert chosen is not None
            self._restore_from(chosen)
        else:
            chosen = None
            if own and not self._reasons:
                self._reasons.append("the ranks have no newer state in common")
            logger.info("slurm-ft: no state restored from memory: %s", "; ".join(self._reasons))
        if self._snapshots is not None:
            if chosen is None:
                self._snapshots.invalidate()
            self._snapshots.available = []
        if self._live is not None and not (chosen and chosen.source == LIVE):
            try:
                self._live.move_to_keeper()
            except FAILURES as error:
                self._disable(str(error))
        return chosen

    def _find_candidates(self) -> list[Candidate]:
        candidates: list[Candidate] = []
        try:
            for store in (self._live, self._snapshots):
                candidates += store.candidates() if store is not None else []
        except FAILURES as error:
            self._disable(str(error))
            return []
        return candidates

    def _restore_from(self, candidate: Candidate) -> None:
        store = self._live if candidate.source == LIVE else self._snapshots
        assert store is not None
        self._resume.begin(candidate)
        self._sources.load_record(store.restore(candidate)["sources"])
        self.is_from_neighbor = bool(store.neighbor)
        self.count = candidate.step

    @contextlib.contextmanager
    def step(self) -> Iterator[None]:
        """Wraps the code that updates the state, such as `optimizer.step()`, and counts one training step.

        If that code raises, the live state stays inconsistent and is not restored after a restart.
        """
        if parallelism.accumulates(self._sources):  # a resume from here would lack the accumulated gradients
            yield
            self.count += 1
            return
        if self._recovery:
            self._recovery.before_update()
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
        if self._recovery:
            self._recovery.check_data(loader)
        return self._epochs.batches(loader, epoch, skip)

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
        if self._recovery:
            self._recovery.after_update(step)
        torn = self._watched is not None and getattr(self._watched.transport, "torn", False)
        consistent = not torn and not self.in_flight()
        move = self._handover.due(step) if consistent and not pending else ""
        if self.active and consistent:
            self._commit(step, pending, snapshot or bool(move))
        if isinstance(self._schedule, AgreedSchedule):
            self._schedule.agree(step)
        if move:
            self._handover.complete(move, step, self._snapshots)

    def _commit(self, step: int, pending: bool, snapshot: bool) -> None:
        due = self._snapshots is not None and not pending and (self._snapshots.due(step) or snapshot)
        stores = [store for store in (self._live, self._snapshots if due else None) if store is not None]
        if not stores:
            return
        try:
            tensors = self._sources.tensors()
            record = {"step": step, "mark": PENDING if pending else SETTLED, "sources": self._sources.record()}
            for store in stores:
                store.commit(tensors, record)
        except FAILURES as error:
            self._disable(str(error))

    def _finish(self) -> None:
        """Runs when a script that has not called `close` succeeds. Its command may go on, and fail later."""
        self._end_training(is_finished=True)

    def _end_training(self, is_finished: bool) -> None:
        recovery = self._recovery
        self._recovery = None
        if recovery is not None and self._training is not None:
            attachment.on_success.remove(self._finish)
            if is_finished:
                recovery.finish(self.count)
            else:
                self._training.release()
            recovery.close()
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
        self._handover.close()
        for store in stores:
            try:
                store.close()
                if drop:
                    store.drop()
            except FAILURES as error:
                logger.info("slurm-ft: %s", error)
        if self._client is not None:
            self._client.close()
            self._client = None
        _in_use.discard(self._key)

"""One call of `Trainer.train` or `fit`: reports progress, answers checkpoint requests, and resumes.

A failure may interrupt what follows an update: callbacks, logging, evaluation, a checkpoint, the end of an epoch. So a
resumed loop *replays* the last training step without its update. Where the state was taken, the rank's RNG states and
counters are loaded once more, and the framework itself does the rest of that step.
"""

from __future__ import annotations

import contextlib
import os
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from slurm_ft import env
from slurm_ft.train import automatic, progress
from slurm_ft.train.kept import collectives, parallelism
from slurm_ft.train.kept.api import Kept, with_keeper
from slurm_ft.train.kept.jit.catalog import MAX_RESUMES, Catalog, JitCheckpoint, open_catalog
from slurm_ft.train.kept.jit.rank_state import Items, RankState
from slurm_ft.train.kept.jit.store import JitStore
from slurm_ft.train.kept.selection import NONE, SNAPSHOT
from slurm_ft.train.kept.snapshot_store import AgreedSchedule
from slurm_ft.train.kept.sources import Sources
from slurm_ft.train.patches.registry import PATCHES, warn
from slurm_ft.train.patches.versions import untested_warning
from slurm_ft.train.pending_checkpoint import absolute, describe
from slurm_ft.train.resume import last_save
from slurm_ft.train.saver import Saver, local_saver

UPDATED, CALLBACKS_DONE, STEP_DONE = range(3)
"""The stages of a training step at which its state can be taken."""
REMEMBERED_CHECKPOINTS = 20

_failed: list[Session] = []
"""The session that raised. It stays ready to write its state, unless the script recovers and trains again."""
_old_snapshots: list[str] = []
"""The names of finished trainings whose snapshots the keeper holds until the next training needs the memory."""


class Checkpoint(NamedTuple):
    step: int
    path: str


class Part(NamedTuple):
    """Makes two functions a stateful object."""

    state_dict: Callable[[], Any]
    load_state_dict: Callable[[Any], Any]


def turn_off(adapter: str, why: str) -> None:
    warn(f"{adapter}_off", f"{why}, so the adapter is off: {PATCHES[adapter].without}")


def is_supported(adapter: str, version: str) -> bool:
    if problem := untested_warning(PATCHES[adapter].package, version):
        turn_off(adapter, problem)
    return not problem


def has_replicated_optimizer(framework: str, optimizers: Iterable[Any]) -> bool:
    kind = getattr(sys.modules.get("slurm_ft.train.replicated"), "ReplicatedOptimizer", ())
    if not any(isinstance(getattr(optimizer, "optimizer", optimizer), kind) for optimizer in optimizers):
        return False
    warn(
        "replicated_in_framework",
        f"ReplicatedOptimizer does not work in {framework}: a restarted replica counts its steps from 0 and trains a "
        "different model. Use a plain optimizer and --replicas 1, with which a failure loses no update; see "
        "docs/frameworks.md",
    )
    return True


def open_session(adapter: str, name: str, world_size: int) -> Session | None:
    """Returns None if the adapter must leave this training alone. A collective."""
    while _failed:
        _failed.pop().close()
    saver = local_saver()
    if saver is None or not automatic.enabled():
        return None
    if not automatic.applies(world_size) or collectives.world_size() != world_size:
        turn_off(
            adapter, f"the replica has {automatic.replica_size} ranks but the training uses {world_size} processes"
        )
        return None
    if any(collectives.gather(saver.used_by_script or automatic.script_keeps_state)):
        return None
    catalog = open_catalog(name)
    return Session(catalog, saver) if catalog else None


class Session:
    def __init__(self, catalog: Catalog, saver: Saver) -> None:
        self.catalog, self._saver = catalog, saver
        self.jit: JitStore | None = None
        self._kept: Kept | None = None
        self._jit_checkpoint: JitCheckpoint | None = None
        self._replay: tuple[RankState, Items, int] | None = None
        self._saved: Checkpoint | None = None
        self._answering = False
        self._phase = "train"

    # Resuming

    def newest_checkpoint(self, is_complete: Callable[[str], bool]) -> Checkpoint | None:
        """Returns the newest complete checkpoint that this training has written in this run."""
        known = [Checkpoint(*entry) for entry in self.catalog.notes.get("checkpoints", ())]
        if not known and self.catalog.is_only and (inherited := last_save(os.environ[env.RUN])):
            known = [Checkpoint(inherited.step, inherited.path)]  # from the run that this one continues
        return next((each for each in reversed(known) if each.path and is_complete(each.path)), None)

    def choose(self, find: Callable[[], Checkpoint | None], always: bool = False) -> Checkpoint | None:
        """Returns the checkpoint that the framework is to load: `find()`, unless a just-in-time one is as new.

        With `always`, the framework loads it in any case, and the just-in-time checkpoint is applied on top.
        """

        def decide() -> tuple[Checkpoint | None, JitCheckpoint | None]:
            ordinary = find()
            jit = self.catalog.choose(ordinary.step if ordinary else 0)
            if ordinary and ordinary.step and not jit:
                print(f"slurm-ft: resuming from {ordinary.path}", file=sys.stderr)
            return None if jit and not always else ordinary, jit

        ordinary, self._jit_checkpoint = collectives.from_first_rank(decide)
        return ordinary

    def start(self, sources: Sources, step: int, unsupported: str = "") -> None:
        """Starts protecting the state, and restores it if one newer than the framework's `step` exists."""
        self._saver.register()
        if why := max(collectives.gather(unsupported or parallelism.unsupported(sources))):
            warn("jit_state", f"{why}, so a restart uses the last ordinary checkpoint")
        elif (wrappers := parallelism.replicating_wrappers(sources)) is not None:
            self.jit = JitStore(sources, self.catalog, wrappers, strict=False)
        checkpoint, stage = self._jit_checkpoint, None
        if checkpoint and not self.jit:
            self.catalog.reject(checkpoint, "the training state is no longer replicated")
        if not why and self._restore_snapshot(sources, checkpoint.step if checkpoint else step - 1):
            stage = STEP_DONE
        elif checkpoint and self.jit:
            self.jit.restore(checkpoint)
            stage = checkpoint.stage
        elif step:
            progress.report_phase("healed", source="disk", step=step)
        if stage is not None:
            state = RankState(sources)
            self._replay = state, state.capture(), stage
        self.set_phase("train" if stage is None else "restore")

    def _restore_snapshot(self, sources: Sources, newer_than: int) -> bool:
        needed = not self.jit or len(sources.optimizers) > 1  # between two optimizers' steps, no survivor is consistent
        if not needed and collectives.world_size() > 1:
            return False
        environ = os.environ if not needed or os.environ.get(env.KEEPER) else with_keeper(os.environ)
        if not environ.get(env.KEEPER):
            return False
        while _old_snapshots:
            Kept(Sources([], []), frozenset({SNAPSHOT}), AgreedSchedule(), environ, _old_snapshots.pop()).close()
        self._kept = Kept(sources, frozenset({SNAPSHOT}), AgreedSchedule(), environ, self.catalog.folder.name)
        resumes = self.catalog.notes.get("snapshot_resumes", 0)
        if resumes >= MAX_RESUMES:
            warn("snapshot_dropped", f"dropped the snapshot: training failed {resumes} times after resuming from it")
        restored = self._kept.restore(sys.maxsize if resumes >= MAX_RESUMES else newer_than).source != NONE
        self.catalog.note(snapshot_resumes=resumes + 1 if restored else 0)
        return restored

    @property
    def replaying(self) -> bool:
        return self._replay is not None

    # A training step

    def begin_update(self) -> None:
        if self.replaying:
            return
        self._wait_for_snapshot()
        if self.jit:
            self.jit.begin()
        if self.catalog.notes.get("snapshot_resumes"):
            self.catalog.note(snapshot_resumes=0)

    def reach(self, step: int, stage: int, exchange: bool = False) -> None:
        """Marks the state as consistent, or ends the replay.

        `exchange` is for stages next to hooks that may change a rank's own state. It must be equal in all ranks.
        """
        if self._replay is not None:
            state, items, last_stage = self._replay
            if stage >= last_stage:
                state.load(items)
                self._replay = None
                self.set_phase("train")
            return
        if self.jit:
            self.jit.commit(step, stage)
            if exchange:
                self.jit.exchange_again()
        if self._kept and stage == STEP_DONE:
            self._kept.commit(step)

    def begin_hooks(self) -> None:
        if self.jit:
            self.jit.begin_hooks()

    def _wait_for_snapshot(self) -> None:
        if self._kept:
            self._kept.begin()

    def set_phase(self, phase: str) -> None:
        self._wait_for_snapshot()  # an evaluation may swap the weights
        self._phase = phase
        progress.report_phase(phase)

    @contextlib.contextmanager
    def phase(self, phase: str) -> Iterator[None]:
        previous = self._phase
        self.set_phase(phase)
        try:
            yield
        finally:
            self.set_phase(previous)

    # The framework's checkpoints

    def saved(self, step: int, path: str) -> None:
        """Records that this rank has written its part of a checkpoint from which training can resume."""
        self._saved = Checkpoint(step, absolute(path))
        others = [entry for entry in self.catalog.notes.get("checkpoints", ()) if entry[1] != self._saved.path]
        self.catalog.note(checkpoints=[*others[-REMEMBERED_CHECKPOINTS:], self._saved])
        if collectives.rank() == 0:
            self.catalog.delete_before(step)
        if not self._answering and not self._saver.used_by_script:
            self._saver.begin(step).finish(self._saved.path)

    def save_if_requested(self, step: int, write: Callable[[], None]) -> bool:
        """Follows each training step in all ranks. Returns whether it has written a checkpoint.

        `write` must end in a call of `saved`. For a replicated state, it must finish its collectives before it raises.
        """
        if self._saver.used_by_script or not self._saver.due(step):
            return False
        error, exists = "", self.is_saved(step)
        if exists:
            self._saver.protect()  # the framework manages this one, and it may be the best model
        else:
            self._answering = True
            try:
                write()
            except Exception as failure:  # a full disk must not stop training
                if not self.jit:  # the other ranks may be anywhere in a sharded write
                    raise
                traceback.print_exc()
                error = describe(failure)
            finally:
                self._answering = False
            if error := max(collectives.gather(error)):
                self._saved = None
        self._saver.answer(step, self._saved.path if self._saved else "", not error, error)
        return not exists and not error

    def is_saved(self, step: int) -> bool:
        return self._saved is not None and self._saved.step == step

    # The end

    def finish(self, step: int, write: bool) -> None:
        """Ends the training loop. With `write`, saves the state, because the script has yet to save its result."""
        if write and self.jit:
            with self.phase("checkpoint"), contextlib.suppress(Exception):  # training has succeeded regardless
                self.jit.write(lambda: None, stop=False)
        self.catalog.note(finished=step)
        self.close()
        self.set_phase("finished")

    def fail(self) -> None:
        """Follows an exception. If the script does not handle it, the bootstrap starts the checkpoint."""
        if self not in _failed:
            _failed.append(self)
            if self.jit:
                self.jit.pin()

    def close(self) -> None:
        if self.jit:
            self.jit.close()
        if self._kept:
            self._kept.close(drop=False)
            _old_snapshots.append(self.catalog.folder.name)
        self.jit = self._kept = None

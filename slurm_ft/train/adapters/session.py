"""One call of `Trainer.train` or `fit`: reports progress, answers checkpoint requests, and resumes.

A failure may interrupt what follows an update: callbacks, logging, evaluation, a checkpoint, the end of an epoch. So a
resumed loop *replays* the last training step without its update. Where the state was taken, the rank's RNG states and
counters are loaded once more, and the framework itself does the rest of that step.

Only that needs the framework's private hooks. If they are missing, or the loop does not call them, the session falls
back to the framework's own checkpoints. No version number takes part in this decision.
"""

from __future__ import annotations

import contextlib
import datetime
import itertools
import math
import os
import sys
import traceback
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, NamedTuple

import torch.distributed as dist

from slurm_ft import env
from slurm_ft.train.kept import MORE_CHECKPOINTS, NO_KEEPER, USE_KEEPER, Kept, watch_jit, with_keeper
from slurm_ft.train.patches.registry import PATCHES, warn
from slurm_ft.train.patches.versions import describe_supported
from slurm_ft.train.recovery.jit.catalog import MAX_RESUMES, Catalog, JitCheckpoint, open_catalog
from slurm_ft.train.recovery.jit.store import JitStore
from slurm_ft.train.recovery.memory.selection import NONE, SNAPSHOT
from slurm_ft.train.recovery.memory.snapshot_store import AgreedSchedule
from slurm_ft.train.recovery.pending_checkpoint import absolute, describe
from slurm_ft.train.recovery.resume import last_save
from slurm_ft.train.recovery.saver import Saver, local_saver, replica_store
from slurm_ft.train.runtime import automatic, collectives, progress, protection
from slurm_ft.train.state import parallelism
from slurm_ft.train.state.rank_state import Items, RankState
from slurm_ft.train.state.training_state import TrainingState
from slurm_ft.train.world import seeds
from slurm_ft.train.world.phase import training_has_ended

UPDATED, CALLBACKS_DONE, STEP_DONE = range(3)
"""The stages of a training step at which its state can be taken."""
OWNER = "adapter"
"""Names the current training in the description of the rank's protection."""
REMEMBERED_CHECKPOINTS = 20
ARRIVAL_TIMEOUT = datetime.timedelta(days=1)
"""How long a rank waits for the others to begin a training. Hang detection ends a run that is stuck."""

_store_groups = itertools.count()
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


def turn_off(adapter: str, why: str, remedy: str) -> None:
    protection.update(OWNER, reason=why, remedy=remedy)
    warn(f"{adapter}_off", f"{why}, so the adapter is off: {PATCHES[adapter].without}; {remedy}")


def has_replicated_optimizer(framework: str, optimizers: Iterable[Any]) -> bool:
    kind = getattr(sys.modules.get("slurm_ft.train.replicas.optimizer.replicated"), "ReplicatedOptimizer", ())
    if not any(isinstance(getattr(optimizer, "optimizer", optimizer), kind) for optimizer in optimizers):
        return False
    warn(
        "replicated_in_framework",
        f"ReplicatedOptimizer does not work in {framework}: a restarted replica counts its steps from 0 and trains a "
        "different model. Use a plain optimizer and --replicas 1, with which a failure loses no update; see "
        "docs/trainer.md",
    )
    return True


def before_process_group(world_size: int) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which a session can be opened although the framework has yet to create its process group."""
    needs_store = world_size > 1 and automatic.applies(world_size) and not dist.is_initialized()
    store = replica_store() if needs_store else None
    if store is None:
        return collectives.through(None)
    store.set_timeout(ARRIVAL_TIMEOUT)
    own_keys = dist.PrefixStore(f"slurm_ft/session/{os.environ.get(env.ATTEMPT)}/{next(_store_groups)}", store)
    return collectives.through(collectives.StoreGroup(own_keys, int(os.environ["RANK"]), world_size))


def open_session(adapter: str, name: str, world_size: int) -> Session | None:
    """Returns None if the adapter must leave this training alone. A collective."""
    while _failed:
        _failed.pop().close()
    protection.withdraw(OWNER)
    saver = local_saver()
    if saver is None or not automatic.enabled():
        return None
    if not automatic.applies(world_size) or collectives.replica().size != world_size:
        why = f"the replica has {automatic.replica_size} ranks but the training uses {world_size} processes"
        turn_off(adapter, why, "let slurm-ft start all processes, with --ranks-per-node")
        return None
    if any(collectives.replica().gather(saver.used_by_script or automatic.script_keeps_state)):
        return None
    catalog = open_catalog(name)
    if catalog:
        seeds.restores_state()
    return Session(adapter, catalog, saver) if catalog else None


class Session:
    def __init__(self, adapter: str, catalog: Catalog, saver: Saver) -> None:
        self.catalog = catalog
        self._saver = saver
        self._package = PATCHES[adapter].package
        self.hooked = True
        """Whether the framework's private hooks are in use."""
        self.jit: JitStore | None = None
        self._kept: Kept | None = None
        self._jit_checkpoint: JitCheckpoint | None = None
        self._replay: tuple[RankState, Items, int] | None = None
        self._saved: Checkpoint | None = None
        self.answering = False
        """Whether the checkpoint that is being written exists only because of a request."""
        self._write_error = ""
        self._phase = "train"
        self._logged_loss: float | None = None
        self._loss_was_finite = True
        self._protection: dict[str, Any] = {"resumes": True}
        self.total_steps: int | None = None

    # The private hooks

    def check_hooks(self, problem: str, remedy: str = "") -> bool:
        """Falls back to the framework's checkpoints if any rank has a problem. Returns `hooked`. A collective.

        Raises if the state that is being resumed needs the hooks. The next attempt then does without them.
        """
        if not self.hooked:
            return False
        problem = problem or self.catalog.notes.get("hook_problem", "")
        problem, remedy = max(collectives.replica().gather((problem, remedy if problem else "")))
        if not problem:
            return True
        self.hooked = False
        was_resuming = self.replaying or self._jit_checkpoint is not None
        self.close()
        remedy = remedy or f"install a tested version of {self._package} ({describe_supported(self._package)})"
        self._use_checkpoints(problem, remedy)
        if was_resuming:
            collectives.replica().broadcast(lambda: self.catalog.note(hook_problem=problem))
            raise RuntimeError(f"cannot resume exactly: {problem}; the next attempt uses the last ordinary checkpoint")
        return False

    def check_calls(self, expected: Iterable[str], called: Collection[str]) -> None:
        """Like `check_hooks`, for hooks that the loop must have called by now."""
        if self.jit or self._kept:
            missing = next((hook for hook in expected if hook not in called), "")
            self.check_hooks(missing and f"the training loop of {self._package} does not use {missing} as expected")

    def _use_checkpoints(self, reason: str, remedy: str) -> None:
        self._describe(reason=reason, remedy=remedy)
        cost = "a restart uses the last ordinary checkpoint and repeats the steps since then"
        warn("jit_state", f"{reason}, so {cost}; {remedy}")

    def _describe(self, **fields: Any) -> None:
        """Updates the rank's protection. The fields are repeated, because `close` withdraws them."""
        self._protection.update(fields)
        protection.update(OWNER, **self._protection)

    def describe_checkpoints(self, are_written: bool, interval: str = "") -> None:
        """Notes whether the framework writes checkpoints by itself from which it can resume, and how often."""
        self._describe(own_checkpoints=are_written, own_interval=interval if are_written else "")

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
            jit = self.catalog.choose(ordinary.step if ordinary else 0) if self.hooked else None
            if ordinary and ordinary.step and not jit:
                print(f"slurm-ft: resuming from {ordinary.path}", file=sys.stderr)
            return None if jit and not always else ordinary, jit

        ordinary, self._jit_checkpoint = collectives.replica().broadcast(decide)
        return ordinary

    def start_without_hooks(self, step: int) -> None:
        """Starts a training that has only the framework's checkpoints. `step` is the one that it has loaded."""
        self._saver.register()
        if step:
            progress.report_phase("healed", source="disk", step=step)
        self.set_phase("train")

    def start(self, sources: TrainingState, step: int, unsupported: str = "") -> None:
        """Starts protecting the state, and restores it if one newer than the framework's `step` exists."""
        self._saver.register()
        if why := max(collectives.replica().gather(unsupported or parallelism.unsupported(sources))):
            self._use_checkpoints(why, MORE_CHECKPOINTS)
        elif (wrappers := parallelism.replicating_wrappers(sources)) is not None:
            self.jit = JitStore(sources, self.catalog, wrappers, strict=False)
        checkpoint = self._jit_checkpoint
        stage = None
        self._jit_checkpoint = None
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
        if self.jit and len(sources.optimizers) > 1:
            reason = "between the steps of two optimizers, no just-in-time checkpoint can be written"
            protection.update(OWNER, reason=reason, remedy="use one optimizer")
        elif self.jit:
            watch_jit(self.jit, OWNER)
        elif not why and not self._kept:
            protection.update(OWNER, reason=NO_KEEPER, remedy=USE_KEEPER)
        self.set_phase("train" if stage is None else "restore")

    def _restore_snapshot(self, sources: TrainingState, newer_than: int) -> bool:
        needed = not self.jit or len(sources.optimizers) > 1  # between two optimizers' steps, no survivor is consistent
        if not needed and collectives.replica().size > 1:
            return False
        environ = os.environ if not needed or os.environ.get(env.KEEPER) else with_keeper(os.environ)
        if not environ.get(env.KEEPER):
            return False
        while _old_snapshots:
            Kept(TrainingState([], []), frozenset({SNAPSHOT}), AgreedSchedule(), environ, _old_snapshots.pop()).close()
        name = self.catalog.folder.name
        self._kept = Kept(sources, frozenset({SNAPSHOT}), AgreedSchedule(), environ, name, owner=OWNER)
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

    def report(
        self, step: int | None, logged_loss: float | None, own_loss: float | None = None, tokens: int | None = None
    ) -> None:
        """Reports progress with the loss that the framework has logged, if there is a new one.

        `own_loss` is this rank's loss of the step. It takes precedence while it is not finite, because logs can hide
        that, and a diverged state must not be saved. It also replaces a logged loss that is not finite: that may be a
        mean over earlier steps, and would show a healthy training as diverged until the next one is logged.
        """
        loss = logged_loss
        if logged_loss is not None:
            self._logged_loss = logged_loss
        if own_loss is not None:
            is_finite = math.isfinite(own_loss)
            log_is_finite = self._logged_loss is None or math.isfinite(self._logged_loss)
            if not (is_finite and log_is_finite):
                loss = own_loss
            elif not self._loss_was_finite:
                loss = own_loss if self._logged_loss is None else self._logged_loss
            self._loss_was_finite = is_finite
        progress.report(step, loss, tokens, total_steps=self.total_steps)

    def _wait_for_snapshot(self) -> None:
        if self._kept:
            self._kept.begin()

    def set_phase(self, phase: str) -> None:
        self._wait_for_snapshot()  # an evaluation may swap the weights
        self._phase = phase
        progress.report_phase(phase)

    def change_phase(self, phase: str) -> None:
        """Like `set_phase`, for callbacks that run at every step."""
        if phase != self._phase and not self.replaying and self._phase != "finished":
            self.set_phase(phase)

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
        if collectives.replica().rank == 0:
            self.catalog.delete_before(step)
        if not self.answering and not self._saver.used_by_script:
            self._saver.begin(step).finish(self._saved.path)

    def is_requested(self, step: int) -> bool:
        """Follows each training step in all ranks. Returns whether a checkpoint is due, until `answer` is called."""
        return not self._saver.used_by_script and self._saver.due(step)

    def begin_answer(self, exists: bool) -> None:
        """`exists` says that the framework has a checkpoint of this step, or writes one, regardless of the request."""
        self.answering = not exists
        if exists:
            self._saver.protect()  # the framework manages this one, and it may be the best model

    @contextlib.contextmanager
    def surviving_write_errors(self) -> Iterator[None]:
        """Wraps the writing of a requested checkpoint, which must finish its collectives before it raises."""
        try:
            yield
        except Exception as failure:  # a full disk must not stop training
            if not self.jit:  # the other ranks may be anywhere in a sharded write
                raise
            traceback.print_exc()
            self._write_error = describe(failure)

    def write_error(self) -> str:
        """Returns why any rank has failed to write the requested checkpoint, or "". A collective."""
        error = max(collectives.replica().gather(self._write_error))
        self._write_error = ""
        return error

    def answer(self, step: int, error: str = "") -> None:
        """Ends a request. Without an error, it follows `saved`."""
        self.answering = False
        if error:
            self._saved = None
        self._saver.answer(step, self._saved.path if self._saved else "", not error, error)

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
        training_has_ended()
        if self.jit:
            self.jit.close()
        if self._kept:
            self._kept.close(drop=False)
            _old_snapshots.append(self.catalog.folder.name)
        self.jit = self._kept = None
        protection.withdraw(OWNER)

"""Protects one call of `Trainer.train` or `fit`: reports progress, answers checkpoint requests, and resumes.

A failure may interrupt what follows an update: callbacks, logging, evaluation, a checkpoint, the end of an epoch. So a
resumed loop *replays* the last training step without its update. Where the state was taken, it is loaded once more
(replay.py), and the framework itself does the rest of that step.

Only that needs the framework's private hooks. If they are missing, or the loop does not call them, the protector falls
back to the framework's own checkpoints. No version number takes part in this decision.

All methods run in the training thread, and all ranks call them in the same order.

The hooks are checked twice: before training, that they exist with the expected parameters, and in the first two steps,
that the loop calls them.

The replay also adds the small state that a framework's checkpoint lacks. For Lightning, that is the RNG states, the
order of the data and the last step of `ReduceLROnPlateau`. For Trainer, it is the state of the callbacks, and the
position in the data with `ignore_data_skip`. There is no replay with another number of ranks, with Lightning's
`dataloader_iter`, or from a checkpoint at an epoch's end if the script has an `on_save_checkpoint` hook.
"""

from __future__ import annotations

import contextlib
import math
import os
import time
import traceback
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, NamedTuple, NoReturn

import torch.distributed as dist

from slurm_ft import env
from slurm_ft.train.notices import warn
from slurm_ft.train.patches.registry import PATCHES
from slurm_ft.train.patches.versions import describe_supported
from slurm_ft.train.recovery import pending_checkpoint
from slurm_ft.train.recovery.candidate import DISK, JIT, SNAPSHOT, Candidate
from slurm_ft.train.recovery.pending_checkpoint import describe
from slurm_ft.train.recovery.resume import Recovery
from slurm_ft.train.recovery.saver import Saver, local_saver
from slurm_ft.train.runtime import automatic, managers, progress, refusal
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.communication.rendezvous import replica_store
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.runtime.stopping import sigterm
from slurm_ft.train.single_replica import room
from slurm_ft.train.single_replica.adapters import script_attributes
from slurm_ft.train.single_replica.adapters.replay import Checksums, Replay, first_name
from slurm_ft.train.single_replica.adapters.restoring import FrameworkCheckpoints, Trained, check_frozen
from slurm_ft.train.single_replica.catalog import Catalog
from slurm_ft.train.single_replica.disk import CheckpointRecord
from slurm_ft.train.single_replica.jit.store import JitStore
from slurm_ft.train.single_replica.journal import JournaledTraining
from slurm_ft.train.single_replica.keep import MORE_CHECKPOINTS, NO_KEEPER, USE_KEEPER, watch_jit, with_keeper
from slurm_ft.train.single_replica.keeping import Kept
from slurm_ft.train.single_replica.loop_recovery import StoredStates, saving_final_state
from slurm_ft.train.single_replica.memory.snapshot_store import SnapshotPolicy
from slurm_ft.train.single_replica.opening import Given, open_training, require_own_draws
from slurm_ft.train.single_replica.state import parallelism
from slurm_ft.train.single_replica.step_state import StepState
from slurm_ft.train.state.shards import local
from slurm_ft.train.state.training_state import TrainingState
from slurm_ft.train.world import seeds
from slurm_ft.train.world.phase import training_has_ended
from slurm_ft.util.debug_log import debug
from slurm_ft.util.files import absolute

UPDATED, CALLBACKS_DONE, STEP_DONE = range(3)
"""The stages of a training step at which its state can be taken."""
OWNER = "adapter"
"""Names the current training in the description of the rank's protection."""
CHEAP_WRITE_BYTES = 2 << 30
"""A final state of this size is kept even if the framework has saved it: the next training may overwrite that."""
CHANGE_LATER = f"change it at the end of the step, or {MORE_CHECKPOINTS}"

_failed: list[Protector] = []
"""The protector that raised. It stays ready to write its state until the script recovers."""


class Loop(NamedTuple):
    """What a replay needs of a framework's training loop.

    Attributes:
        tracks_optimizers: Returns whether the state has the optimizers and schedulers that are in use.
        ends_epoch: Returns whether the step that has just ended is the last of its epoch, or None if that is unknown.
        reload: Loads the framework's checkpoint at a path once more, with or without the optimizers.
        loaded_entries: Gets what the script's hooks read of a checkpoint.
    """

    tracks_optimizers: Callable[[], bool]
    ends_epoch: Callable[[], bool | None]
    reload: Callable[[str, bool], None]
    loaded_entries: Checksums


class Framework(NamedTuple):
    """What a protector needs to know of one training of a framework."""

    adapter: str
    world_size: int
    describe: Callable[[], Given]
    is_complete: Callable[[str], bool]
    """Checks the checkpoint at a path."""
    trained: Trained


class StatefulFunctions(NamedTuple):
    """Makes two functions a stateful object."""

    state_dict: Callable[[], Any]
    load_state_dict: Callable[[Any], Any]


class _Token:
    """Shows by its finalizer when an exception is freed. Built-in exceptions take no weak references."""

    def __reduce__(self) -> tuple[Any, ...]:
        return object, ()  # whoever unpickles the exception may lack slurm-ft


def _close_failed(protector: Protector) -> None:
    if protector in _failed:
        _failed.remove(protector)
        protector.close()


def _close_when_freed(protector: Protector, error: BaseException) -> None:
    token = vars(error).setdefault("slurm_ft_token", _Token())
    weakref.finalize(token, _close_failed, protector).atexit = False


def _is_from_collective(error: BaseException) -> bool:
    return isinstance(error, dist.DistError) or "gloo" in str(error)  # gloo raises a plain RuntimeError


def _end_attempt(problem: str) -> NoReturn:
    collectives.replica().barrier()  # the first rank that exits ends the others
    raise RuntimeError(f"cannot resume exactly: {problem}; the next attempt uses the last ordinary checkpoint")


def turn_off(adapter: str, why: str, remedy: str) -> None:
    protection.update(OWNER, reason=why, remedy=remedy)
    warn(f"{adapter}_off", f"{why}, so the adapter is off: {PATCHES[adapter].without}; {remedy}")


def has_replicated_optimizer(framework: str, optimizers: Iterable[Any]) -> bool:
    unwrapped = [each for optimizer in optimizers for each in (optimizer, getattr(optimizer, "optimizer", None))]
    if not any(each is replicated for each in unwrapped for replicated in managers.replicated_optimizers):
        return False
    cause = f"ReplicatedOptimizer does not work in {framework}, where a restarted replica counts its steps from 0"
    hint = "use a plain optimizer and --replicas 1, with which a failure loses no update; see `slurm-ft docs trainer`"
    if RankInfo.from_environ().replicas > 1:  # a single replica has no peer to disagree with
        refusal.refuse_new_run("replicated_in_framework", cause, hint)
    warn("replicated_in_framework", f"{cause}; {hint}")
    return True


def before_process_group(world_size: int) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which a protector can be opened before the framework has created its process group."""
    needs_store = world_size > 1 and automatic.applies(world_size) and not dist.is_initialized()
    store = replica_store() if needs_store else None
    if store is None:
        return collectives.through(None)
    group = collectives.ReplicaGroup(lambda: store, int(os.environ["RANK"]), world_size, collectives.LONG_WAIT)
    return collectives.through(group)


def open_protector(framework: Framework) -> Protector | None:
    """Returns None if the adapter must leave this training alone. A collective."""
    for failed in list(_failed):
        _close_failed(failed)
    protection.withdraw(OWNER)
    saver = local_saver()
    if saver is None or not automatic.enabled():
        return None
    group = collectives.replica()
    if not automatic.applies(framework.world_size) or group.size != framework.world_size:
        why = f"the replica has {automatic.replica_size} ranks but the training uses {framework.world_size} processes"
        turn_off(framework.adapter, why, "let slurm-ft start all processes, with --ranks-per-node")
        return None
    if group.any(saver.used_by_script or automatic.script_keeps_state):
        return None
    training = open_training(framework.describe)
    seeds.restores_state()
    return Protector(framework, training, saver)


class Protector:
    def __init__(self, framework: Framework, training: JournaledTraining, saver: Saver) -> None:
        self.training = training
        self._saver = saver
        self._package = PATCHES[framework.adapter].package
        self._recovery = Recovery(training)
        self._ordinary = FrameworkCheckpoints(training, framework.is_complete, framework.trained)
        self._stored = StoredStates(training)
        self.checkpoints = self._ordinary.checkpoints
        self.hooked = True
        """Whether the framework's private hooks are in use."""
        self.jit: JitStore | None = None
        self._kept: Kept | None = None
        self._step_state: StepState | None = None
        self._state_bytes = 0
        self._resumes_own_state = False  # from a just-in-time checkpoint or a snapshot
        self._has_started = False
        self._has_checked_passes = False
        self._loop: Loop | None = None
        self._replay: Replay | None = None
        self._replays_mid_epoch = False
        self._overwritten = ""  # a restored tensor that the hooks at the start of training have changed
        self._loaded_path = ""  # the checkpoint that the replayed step is about to write again
        self._saved: Candidate | None = None
        self._flushed: Future[None] | None = None  # of that checkpoint's files
        self._write_began: float | None = None  # on the monotonic clock
        self.answering = False
        """Whether the checkpoint that is being written exists only because of a request."""
        self._write_error = ""
        self._phase = "train"
        self._may_have_new_copies = True  # in the script's callbacks, since they were last inspected
        self._logged_loss: float | None = None
        self._loss_was_finite = True
        self._protection: dict[str, Any] = {"resumes": True}
        self.lacking: list[str] = []
        """What training has changed and the loaded checkpoint does not have. Add to it before `verify`."""
        self.total_steps: int | None = None
        self._continues = training.entry.interrupted
        sigterm.watch()
        if training.is_resubmitted:  # the user may have removed its cause
            with training.changing() as entry:
                entry.hook_problem = ""
                entry.state_problem = ""

    # The private hooks

    def check_hooks(self, problem: str, remedy: str = "") -> bool:
        """Falls back to the framework's checkpoints if any rank has a problem. Returns `hooked`. A collective.

        Raises if the state that is being resumed needs the hooks. The next attempt then does without them.
        """
        if not self.hooked:
            return False
        if not problem:
            problem, remedy = self.training.entry.hook_problem, MORE_CHECKPOINTS
        problem, remedy = max(collectives.replica().gather((problem, remedy if problem else "")))
        if not problem:
            return True
        self.hooked = False
        was_resuming = self.replaying or (self._resumes_own_state and not self._has_started)
        self.close()
        remedy = remedy or f"install a tested version of {self._package} ({describe_supported(self._package)})"
        self._use_checkpoints(problem, remedy)
        if was_resuming:
            self._require_harmless_start()
            with self.training.changing() as entry:
                entry.hook_problem = problem
            _end_attempt(problem)
        return False

    def check_calls(self, expected: Iterable[str], called: Collection[str]) -> None:
        """Like `check_hooks`, for hooks that the loop must have called by now."""
        if self._step_state:
            missing = next((hook for hook in expected if hook not in called), "")
            self.check_hooks(missing and f"the training loop of {self._package} does not use {missing} as expected")

    def _give_up_own_states(self, problem: str) -> None:
        """Ends just-in-time checkpoints and snapshots, also for later attempts. Ordinary ones keep their replay."""
        with self.training.changing() as entry:
            entry.state_problem = problem
        self._close_stores()
        self._use_checkpoints(problem, CHANGE_LATER)

    def _use_checkpoints(self, reason: str, remedy: str) -> None:
        self._describe(reason=reason, remedy=remedy)
        cost = "a restart uses the last ordinary checkpoint and repeats the steps since then"
        warn("jit_state", f"{reason}, so {cost}; {remedy}")

    def _describe(self, **fields: Any) -> None:
        """Updates the rank's protection. The fields are repeated, because `close` withdraws them."""
        self._protection.update(fields)
        protection.update(OWNER, **self._protection)

    def describe_checkpoints(self, are_written: bool, folder: str, interval: str = "") -> None:
        """Notes whether the framework writes checkpoints by itself from which it can resume, where, and how often."""
        self._describe(own_checkpoints=are_written, folder=folder, own_interval=interval if are_written else "")

    # Resuming

    def choose(self, find_requested: Callable[[], Candidate | None], always: bool = False) -> Candidate | None:
        """Returns the checkpoint that the framework is to load. `find_requested` returns the script's choice.

        With `always`, the framework loads one in any case, and a just-in-time checkpoint is applied on top.
        """
        recovery = self._recovery
        recovery.is_requested = self._ordinary.request(find_requested)
        self._continues |= recovery.is_requested and self.training.is_in_next_job
        recovery.offer(self._ordinary.store)
        if self.hooked and not self.training.entry.state_problem:
            recovery.offer(self._stored.store)
        chosen = recovery.choose()
        if chosen is None:
            require_own_draws(self.training)
        are_gone = chosen is None and self.training.entry.checkpoints and self.training.is_writer
        if are_gone and self.training.entry.lacks_checkpoints and self.training.is_restarted:
            refusal.refuse(
                "its newest checkpoints could not be recorded in the run folder, and a new start would delete them",
                "make room there, have the script resume from the newest one, and submit again",
            )
        if are_gone:
            warn("checkpoints_gone", "training starts from the beginning, because its checkpoints no longer exist")
        self._resumes_own_state = chosen is not None and chosen.source != DISK
        return None if self._resumes_own_state and not always else self._ordinary.best

    def compare(self, describe_conditions: Callable[[], Mapping[str, str]]) -> None:
        """Takes what identifies the data and the settings. It must precede `verify`."""
        self._recovery.compare(collectives.replica().broadcast(describe_conditions))

    def start_without_hooks(self, step: int) -> None:
        """Starts a training that has only the framework's checkpoints. `step` is the one that it has loaded."""
        if self._has_started:  # the hooks were given up since
            return
        self._has_started = True
        self._saver.register()
        self._load(step)
        self.set_phase("train")

    def start(
        self, sources: TrainingState, loop: Loop, step: int, unsupported: str = "", can_replay: bool = False
    ) -> None:
        """Starts protecting the state, and restores it if one newer than the framework's `step` exists.

        With `can_replay`, the framework's checkpoints get the ranks' small state although the state is `unsupported`.
        """
        self._has_started = True
        self._saver.register()
        self._loop = loop
        why = collectives.replica().first_error(unsupported or parallelism.unsupported(sources))
        if why:
            self._use_checkpoints(why, MORE_CHECKPOINTS)
            self._step_state = StepState(sources, None) if can_replay else None
        elif why := self.training.entry.state_problem:
            self._use_checkpoints(why, CHANGE_LATER)
            self._step_state = StepState(sources, None)
        else:
            self._create_stores(sources)
        stage = self._restore(sources, step)
        if stage is not None:
            self._replay = Replay(sources, stage, loop.loaded_entries)
            self._replays_mid_epoch = loop.ends_epoch() is False
        if self.jit and len(sources.optimizers) > 1:
            reason = "between the steps of two optimizers, no just-in-time checkpoint can be written"
            protection.update(OWNER, reason=reason, remedy="use one optimizer")
        elif self.jit:
            # With several ranks, --keeper adds no snapshots here.
            watch_jit(self.jit, OWNER, USE_KEEPER if self._kept else MORE_CHECKPOINTS)
        elif not why and not (self._kept and self._kept.active):
            protection.update(OWNER, reason=NO_KEEPER, remedy=USE_KEEPER)
        self.set_phase("train" if stage is None else "restore")

    def _create_stores(self, sources: TrainingState) -> None:
        wrappers = parallelism.replicating_wrappers(sources)
        if wrappers is not None:
            self.jit = JitStore(sources, Catalog(self.training), wrappers, strict=False)
        self._step_state = StepState(sources, self.jit)
        own_bytes = 3 * sum(local(tensor).nbytes for tensor in sources.initial_tensors().values())  # as with Adam
        self._state_bytes = own_bytes if self.jit else sum(collectives.replica().gather(own_bytes))
        # Between two optimizers' steps, no survivor is consistent.
        needs_snapshots = self.jit is None or len(sources.optimizers) > 1
        debug(f"stores: jit={self.jit is not None}, {needs_snapshots=}, keeper={bool(os.environ.get(env.KEEPER))}")
        if not needs_snapshots and collectives.replica().size > 1:
            return
        needs_keeper = needs_snapshots and not os.environ.get(env.KEEPER)
        environ = with_keeper(os.environ) if needs_keeper else os.environ
        modes = frozenset({SNAPSHOT} if environ.get(env.KEEPER) else ())  # without a keeper, it still has the files
        policy = SnapshotPolicy(every=1, is_requested=True) if os.environ.get(env.KEEPER) else SnapshotPolicy()
        self._kept = Kept(sources, modes, policy, environ, OWNER, self.training, owner=OWNER)

    def _load(self, step: int) -> Candidate | None:
        """Restores the chosen state, or verifies the one that has put the framework at `step`."""
        self._ordinary.loaded_step = step
        resumed = self._recovery.restore()
        if resumed is None or resumed.source == DISK:  # the framework may have loaded one by itself, or ignored ours
            self._recovery.resumed = Candidate(DISK, step, path=resumed.path if resumed else "") if step else None
        return self._recovery.resumed

    def _restore(self, sources: TrainingState, step: int) -> int | None:
        """Returns the stage from which the restored step must be replayed, or None if there is no replay."""
        recovery = self._recovery
        self._stored.jit = self.jit
        if self._kept:  # only now can each rank ask its own keeper
            recovery.offer(self._kept.memory_store(self._stored.offered))
            recovery.choose(not_before=step)
        chosen = recovery.chosen
        if self._resumes_own_state and (chosen is None or chosen.source == DISK):
            raise RuntimeError("the snapshot was given up after the framework had started; the next attempt skips it")
        self._resumes_own_state = chosen is not None and chosen.source != DISK
        check_frozen(self.training, sources, chosen)
        resumed = self._load(step)
        if self._kept:
            self._kept.continue_at(resumed.step if resumed else 0)
        if resumed is None or chosen is None:
            return None
        if self._resumes_own_state:
            return STEP_DONE if chosen.source == SNAPSHOT else chosen.stage
        return self._restore_small_state(resumed)

    def _restore_small_state(self, checkpoint: Candidate) -> int | None:
        """Returns its stage, or None if the framework must resume as it would alone."""
        record = self._ordinary.record
        step_state = self._step_state
        group = collectives.replica()
        if not (record and record.small_state and step_state):
            return None
        if record.ranks != group.size or record.conditions != self._recovery.conditions:
            return None
        if self._recovery.is_given_up(checkpoint):
            warn("replay_dropped", f"resuming from {checkpoint.path} without its record, with which training failed")
            return None
        own = record.small_state[group.rank]
        if not group.all(step_state.fits(own)):
            return None
        step_state.restore(own)
        self._loaded_path = checkpoint.path
        return int(own["stage"])

    def verify(self, loaded_path: str | None) -> None:
        """Follows the start and `compare`, before any update. `loaded_path` is what the framework has loaded."""
        if not self._resumes_own_state:
            self._ordinary.note_origin(loaded_path)
        if self.resumes_from_checkpoint and self._ordinary.trains_other_parameters():
            self.lacking.append("the optimizer's parameters that are not part of the model")
        if self._continues:
            self.training.note_continuation(self._recovery.step)
        self._recovery.verify()
        if self.training.is_writer:  # the stores know better after the first step, if there are any
            room.publish_size(self._ordinary.estimate_size())
        self._recovery.report([*self.lacking, *(f"the tensors in {name}" for name in self.training.entry.unsaved)])
        self.set_phase(self._phase)

    @property
    def resumes_from_checkpoint(self) -> bool:
        """Whether the state comes from the framework's checkpoint. It is known after the start."""
        resumed = self._recovery.resumed
        return resumed is not None and resumed.source == DISK

    # The replay

    @property
    def replaying(self) -> bool:
        return self._replay is not None

    @property
    def restores_stop(self) -> bool:
        """Whether a request to stop still holds if the resumed state has one. The frameworks themselves forget it.

        An early stop cannot be told from a pause before the time limit. So it holds after a failure, but not after a
        SIGTERM, whose handler may have made it, nor if the script asks to resume in its next job.
        """
        return not self._continues and self._recovery.step > self.training.entry.continued_at

    def repeats_pause(self, step: int) -> bool:
        """Returns whether hooks run again that an earlier job has ended with. Only an evaluation may then stop."""
        return step == self.training.entry.paused_at and step == self._recovery.step

    def end_start_hooks(self) -> None:
        """Follows the hooks that begin a training, which may initialize the restored weights. A collective."""
        if self._replay is None:
            return
        changed = first_name(self._replay.mark())
        if changed and self.training.submission.force_resume:
            self._replay.accept_changes()
            warn("start_hook", f"a hook at the start of training has changed {changed}, as --force-resume allows")
        else:
            self._overwritten = changed

    def _require_harmless_start(self) -> None:
        """Precedes a fallback. The framework's own resume does not load last."""
        if self._overwritten:
            refusal.refuse(
                f"a hook at the start of training has overwritten the restored weights, in {self._overwritten}",
                "the saved state is unchanged. Let the hook change weights only if global_step is 0, and submit again",
            )

    def begin_replayed_step(self) -> None:
        """Follows the hooks that begin an epoch. Within an epoch, the interrupted step has not run them."""
        if self._replay is not None and self._was_read_at_failure() and self._replays_mid_epoch:
            self._replay.mark()

    def _was_read_at_failure(self) -> bool:
        """Returns whether the large part of the resumed state may be from within the next step."""
        chosen = self._recovery.chosen
        return chosen is not None and chosen.source == JIT and chosen.step != self.training.entry.finished

    def _end_replay(self, replay: Replay) -> None:
        outcome = replay.end(self._reload)
        if name := first_name(outcome.remaining):
            self.check_hooks(f"a hook changes {name}, which cannot be loaded again after it", MORE_CHECKPOINTS)
        if self._was_read_at_failure() and (name := first_name(outcome.advancing)):
            problem = f"a training step changes {name} outside of its update"
            self._require_harmless_start()
            self._give_up_own_states(problem)
            _end_attempt(problem)
        if (name := first_name(outcome.undone)) and self.training.is_writer:
            progress.send("note", text=f"the state was loaded again, because the replay had changed {name}")
        self._replay = None
        self.set_phase("train")

    def _reload(self, with_optimizers: bool) -> None:
        if self._resumes_own_state:
            self._recovery.reload()
            return
        assert self._loop is not None
        try:
            self._loop.reload(self._loaded_path, with_optimizers)
        except Exception as error:  # the framework does not expect this within its loop
            self.check_hooks(f"the checkpoint cannot be loaded again ({describe(error)})", MORE_CHECKPOINTS)
        else:
            self.check_hooks("")

    # A training step

    def begin_update(self) -> None:
        if self.replaying:
            return
        self._check_passes()
        if self._kept:
            self._kept.prepare_update(self._kept.count + 1)
        self._wait_for_snapshot()
        if self.jit:
            self.jit.begin()
        self._loaded_path = ""

    def _check_passes(self) -> None:
        """Checks once whether weights change between two steps, as a momentum encoder's do. `jit` has its own check."""
        if self._has_checked_passes or self.jit or not (self._kept and self._step_state):
            return
        has_changed = self._step_state.has_weights_changed()
        if has_changed is None:  # in the first step, or the first of an epoch
            return
        self._has_checked_passes = True
        if collectives.replica().any(has_changed):  # a snapshot is copied meanwhile
            self._give_up_own_states("a training step changes the model before its update")

    @property
    def needs_each_stage(self) -> bool:
        return self.replaying or (self.jit is not None and self.jit.exchanges_each_commit)

    def run_harmless(self, step: int, hooks: Iterable[Callable[[], None]]) -> None:
        """Runs hooks that follow an update and cannot change a tensor, save, or wait for another rank.

        Unless `needs_each_stage`, the state is then captured only at the end of the step. Ranks may differ in that.
        """
        try:
            for hook in hooks:
                hook()
        except BaseException:  # a progress bar that cannot be written must not cost the update
            self.reach(step, UPDATED)
            raise

    def reach(self, step: int, stage: int, exchange: bool = False) -> None:
        """Marks the state as consistent, or ends the replay.

        `exchange` is for stages next to hooks that may change a rank's own state. It must be equal in all ranks.
        """
        if self._loop and not self._loop.tracks_optimizers():
            self.check_hooks("the script has replaced an optimizer or a scheduler", MORE_CHECKPOINTS)
        if self._replay is not None:
            if stage < self._replay.stage:
                return
            self._end_replay(self._replay)
            self._choose_sample()
        else:
            self._choose_sample()
            self._commit(step, stage, exchange)
        if self._step_state:
            self._step_state.mark(step, stage)

    def _choose_sample(self) -> None:
        """A replay repeats the hooks that end an epoch, so it must not start from weights that they have changed."""
        if self._step_state and self._loop:
            self._step_state.choose_sample(of_all=bool(self._loop.ends_epoch()))

    def _commit(self, step: int, stage: int, exchange: bool) -> None:
        self._note_sigterm()
        if self.jit:
            self.jit.commit(step, stage)
            if exchange:
                self.jit.exchange_again()
        if self._kept and stage == STEP_DONE:
            self._kept.commit(step)
        resumed = self._recovery.resumed
        if resumed is None or step > resumed.step:
            self.training.note_update()
            self._note_interruption(sigterm.received)

    def _note_sigterm(self) -> None:
        """Precedes each write of a state that the script's own SIGTERM handler may have marked as the last."""
        if sigterm.received:
            self._note_interruption(True)

    def _note_interruption(self, is_interrupted: bool) -> None:
        if is_interrupted != self.training.entry.interrupted:
            with self.training.changing() as entry:
                entry.interrupted = is_interrupted

    def inspect_callbacks(self, stateless: Callable[[], Iterable[Any]], model: Any) -> None:
        """Follows each step. Notes what a resume will lack, after the first step and after each evaluation or save."""
        if not (self._may_have_new_copies and self.training.is_writer):
            return
        self._may_have_new_copies = False
        with self.training.changing() as entry:
            entry.unsaved = sorted({*entry.unsaved, *script_attributes.copies_of_weights(stateless(), model)})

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
        self._may_have_new_copies |= phase != self._phase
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

    def is_loaded(self, path: str) -> bool:
        """Returns True, once, if the replayed step is about to write the checkpoint that it was resumed from.

        The caller then skips the write. It would gain nothing, and a failure during it would tear the only state.
        """
        if not self._loaded_path or absolute(path) != self._loaded_path:
            return False
        self._loaded_path = ""
        return True

    def before_save(self, step: int, path: str) -> None:
        self._note_sigterm()
        self.checkpoints.begin(step, absolute(path))
        self._write_began = time.monotonic()

    def saved(self, step: int, path: str, can_replay: bool = True) -> None:
        """Records that this rank has written its part of a checkpoint from which training can resume. A collective.

        Without `can_replay`, the checkpoint has state that is newer than the step's end, and that we cannot set back.
        """
        saved = self._saved = Candidate(DISK, step, path=absolute(path))
        group = collectives.replica()
        fingerprint = self._ordinary.fingerprint()
        ranks = group.collect(self._step_state.pack(step) if self._step_state else None)
        has_trained_weights = group.broadcast(lambda: all(ranks))
        small_state = list(filter(None, ranks)) if has_trained_weights and can_replay else None
        record = (
            CheckpointRecord(step, group.size, fingerprint, small_state, self._recovery.conditions)
            if fingerprint
            else None
        )
        self.checkpoints.add(step, saved.path, record, has_trained_weights)
        self._flushed = pending_checkpoint.flush_briefly(saved.path)
        is_durable = group.all(pending_checkpoint.is_flushed(self._flushed))
        if is_durable and group.rank == 0:
            Catalog(self.training).delete_before(step)
        if not self.answering and not self._saver.used_by_script:
            pending = self._saver.begin(step, began=self._write_began)
            pending.flushed = self._flushed
            pending.finish(saved.path)
        self._write_began = None

    def needs(self, paths: Sequence[str | None]) -> None:
        """Names the checkpoints that the script loads at the end, such as the best model."""
        with self.training.changing() as entry:
            entry.needs = [absolute(path) for path in paths if path]
        files = entry.needs if self._recovery.resumed and self.training.is_writer else []
        for path in (path for path in files if "://" not in path and not os.path.exists(path)):
            cause = "the script may have cleared its directory when it was restarted"
            warn("best_missing", f"the best checkpoint, {path}, no longer exists: {cause}")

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
        error = collectives.replica().first_error(self._write_error)
        self._write_error = ""
        return error

    def answer(self, step: int, error: str = "") -> None:
        """Ends a request. Without an error, it follows `saved`."""
        self.answering = False
        if error:
            self._saved = None
        self._saver.answer(step, self._saved.path if self._saved else "", not error, error, flushed=self._flushed)

    def is_saved(self, step: int) -> bool:
        return self._saved is not None and self._saved.step == step

    # The end

    def finish(self, step: int, is_saved: bool, is_early: bool) -> None:
        """Ends the training loop, and saves the state, because the script has yet to save its result.

        `is_saved` says that training can resume from a checkpoint of this step, and `is_early` that the script has
        told the loop to stop.
        """
        self._note_sigterm()
        if is_early and self.repeats_pause(step):
            why = f"a callback stops this training at step {step} again"
            warn("stops_again", f"{why}, so nothing is trained; to go on, relax its condition or use a new --run-dir")
        elif is_early and self.is_saved(step) and step > self._recovery.step:
            self.training.allow_another_job()
        needs_own_copy = not is_saved or self._state_bytes <= CHEAP_WRITE_BYTES
        if needs_own_copy:
            with self.phase("checkpoint"), saving_final_state():
                if self.jit:
                    self.jit.write(lambda: None, stop=False)
                elif self._kept and self._step_state:
                    self._kept.keep_final(step, self._step_state)
        if not sigterm.received:
            self.training.finish(step)
            Catalog(self.training).delete_earlier_results()
        self.close(drop_snapshots=not needs_own_copy)
        training_has_ended()
        self.set_phase("finished")

    def run(self, loop: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Runs the framework's loop. After an exception, the state stays ready for a just-in-time checkpoint.

        A script that has handled the exception may need the memory for its next model. So the protector closes when
        the exception is freed. But a rank that has lost a peer is needed as a survivor.
        """
        try:
            return loop(*args, **kwargs)
        except BaseException as error:
            if self not in _failed:
                _failed.append(self)
                if self.jit:
                    self.jit.pin()
                if not _is_from_collective(error):
                    _close_when_freed(self, error)
            raise

    def close(self, drop_snapshots: bool = False) -> None:
        training_has_ended()
        self._close_stores(drop_snapshots)
        self._step_state = None
        self._loop = None

    def _close_stores(self, drop_snapshots: bool = False) -> None:
        if self.jit:
            self.jit.close()
        if self._kept:
            self._kept.close(drop=drop_snapshots)
        self.jit = None
        self._kept = None
        protection.withdraw(OWNER)

"""The adapter for transformers' Trainer and its subclasses, such as TRL's.

It needs only public callbacks and arguments. trainer_replay.py adds what needs the private loop.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from transformers import TrainerCallback

from slurm_ft.train.adapters import checkpoint_files as files
from slurm_ft.train.adapters import session as sessions
from slurm_ft.train.adapters.session import Checkpoint, Session
from slurm_ft.train.adapters.trainer_replay import TrainerReplay
from slurm_ft.train.patches import trainer as patches
from slurm_ft.train.patches.registry import warn


def install(module: Any) -> None:
    """`module` is transformers.trainer."""
    patches.wrap_train(module, functools.partial(_train, module))


def _train(module: Any, trainer: Any, requested: Any, train: Callable[[Any], Any]) -> Any:
    if sessions.has_replicated_optimizer("Trainer", [trainer.optimizer]):
        return train(requested)
    session = sessions.open_session("trainer", os.path.abspath(trainer.args.output_dir), trainer.args.world_size)
    if session is None:
        return train(requested)
    patches.accept_indexed_cpu()
    adapter = TrainerAdapter(module, trainer, session)
    adapter.replay.check_hooks()
    find = functools.partial(_find_checkpoint, session, trainer.args.output_dir, requested)
    checkpoint = session.choose(find, always=patches.loads_own_state(trainer))
    try:
        with adapter.attached(checkpoint):
            return train(checkpoint and (checkpoint.path or requested))
    except BaseException:
        session.fail()
        raise


def _find_checkpoint(session: Session, output_dir: str, requested: Any) -> Checkpoint | None:
    """Returns the newer of the run's checkpoint and the one that the script asks for. An empty path means that the
    script's argument is passed on, so that Trainer reports what is wrong with it."""
    folders = files.trainer_checkpoints(output_dir)
    torn = list(itertools.takewhile(lambda folder: files.trainer_step(folder) is None, folders))
    last = next(iter(folders[len(torn) :]), None)
    if session.catalog.is_new and not (requested and last):
        torn = []  # they belong to another run, and the script must not silently start over without them
    for folder in torn:
        files.set_torn_aside(folder)
    path = requested
    if requested is True or (requested and Path(requested).resolve() in map(Path.resolve, torn)):
        path = last
        requested = not torn
    step = files.trainer_step(path) if path else None
    asked = Checkpoint(step, str(path)) if step is not None else Checkpoint(0, "") if requested else None
    own = session.newest_checkpoint(lambda path: files.trainer_step(path) is not None)
    return max(filter(None, (asked, own)), key=lambda checkpoint: checkpoint.step, default=None)


class TrainerAdapter(TrainerCallback):  # type: ignore[misc]
    """Reports progress and answers checkpoint requests.

    While the hooks dispatch an event, they call `end_step`, `end_save` and `finish` themselves, in order with the other
    callbacks and with the commits of the state.
    """

    def __init__(self, module: Any, trainer: Any, session: Session) -> None:
        self._trainer = trainer
        self.session = session
        self.replay = TrainerReplay(module, trainer, self)
        self._cleanup = contextlib.ExitStack()
        self._resumed_from: Checkpoint | None = None
        self._last_step = 0
        self._unreported: tuple[int, float | None] | None = None  # a step and its own loss, until Trainer logs it
        self._has_request = False
        self._only_model = trainer.args.save_only_model
        self._is_finished = False

    def attached(self, checkpoint: Checkpoint | None) -> contextlib.ExitStack:
        """Returns the context of a training that loads `checkpoint`."""
        trainer = self._trainer
        self._resumed_from = checkpoint
        trainer.add_callback(self)
        self._cleanup.callback(trainer.pop_callback, self)
        self._cleanup.callback(setattr, trainer.args, "save_only_model", self._only_model)
        if self.session.hooked:
            self._cleanup.enter_context(self.replay.hooks.attached())
        return self._cleanup

    # Trainer's callbacks

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        session = self.session
        if not self.replay.hooks.event:
            self.replay.start(None)
        if not session.hooked:
            session.start_without_hooks(state.global_step)
        session.total_steps = state.max_steps
        self._describe_checkpoints(args, state)
        self._last_step = state.global_step + session.replaying
        if self._resumed_from and self._last_step < self._resumed_from.step:
            warn("not_resumed", f"{type(self._trainer).__name__} ignores the checkpoint {self._resumed_from.path}")
        if not session.replaying and 0 < state.max_steps <= state.global_step:  # Trainer would make one more update
            self._cleanup.enter_context(patches.without_batches(self._trainer))
            control.should_training_stop = True

    def _describe_checkpoints(self, args: Any, state: Any) -> None:
        interval = ""
        if args.save_strategy == "steps":
            interval = f"{state.save_steps} steps"
        elif args.save_strategy == "epoch":
            interval = "epoch"
        self.session.describe_checkpoints(args.save_strategy != "no" and not self._only_model, interval)

    def on_step_begin(self, *args: Any, **kwargs: Any) -> None:
        self.session.change_phase("train")

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if 0 < state.max_steps <= state.global_step and control.should_training_stop:  # despite `without_batches`
            self._trainer.model.zero_grad(set_to_none=True)
        self.replay.begin_update()

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if not self.replay.hooks.event:
            self.replay.end_unhooked_step()
            self.end_step(control)

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **kwargs: Any) -> None:
        loss = (logs or {}).get("loss")
        if isinstance(loss, (int, float)):
            self._report(loss)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._announce_phase(control)

    def on_prediction_step(self, *args: Any, **kwargs: Any) -> None:
        self.session.change_phase("eval")

    def on_evaluate(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        may_save = control.should_save or args.save_strategy == "best"
        self.session.change_phase("checkpoint" if may_save else "train")

    def on_save(self, *args: Any, **kwargs: Any) -> None:
        if self.replay.hooks.event != "on_save":
            self.end_save()

    def on_train_end(self, *args: Any, **kwargs: Any) -> None:
        self.finish()

    # The parts of a training step

    def end_step(self, control: Any, own_loss: float | None = None) -> None:
        """Follows the `on_step_end` callbacks, and precedes the step's logging, evaluation and checkpoint."""
        step = self._trainer.state.global_step
        if step > self._last_step:
            self._report(None)
            self._last_step = step
            self._unreported = step, own_loss
            if not control.should_log:
                self._report(None)
            if self.session.is_requested(step):
                self._request_checkpoint(control)
        self._announce_phase(control)

    def _report(self, logged_loss: float | None) -> None:
        step, own_loss = self._unreported or (None, None)
        self._unreported = None
        if step is not None or logged_loss is not None:
            self.session.report(step, logged_loss, own_loss, self._trainer.state.num_input_tokens_seen or None)

    def _request_checkpoint(self, control: Any) -> None:
        """With save_strategy="best", an evaluation may cancel the checkpoint. The next step then asks again."""
        args = self._trainer.args
        may_be_best = control.should_evaluate and args.save_strategy == "best"
        self.session.begin_answer(exists=control.should_save or may_be_best)
        self._has_request = True
        control.should_save = True
        args.save_only_model = False  # training must be able to resume from it

    def _announce_phase(self, control: Any) -> None:
        if control.should_evaluate:
            self.session.change_phase("eval")
        elif control.should_save:
            self.session.change_phase("checkpoint")

    def end_save(self) -> bool:
        """Follows the writing of a checkpoint. Returns whether it has succeeded."""
        args = self._trainer.args
        session = self.session
        step = self._trainer.state.global_step
        error = session.write_error() if self._has_request else ""
        session.change_phase("train")
        if not error and not args.save_only_model:
            session.saved(step, os.path.join(args.output_dir, f"checkpoint-{step}"))
        if self._has_request:
            self._has_request = False
            args.save_only_model = self._only_model
            session.answer(step, error)
        return not error

    def finish(self) -> None:
        """With the hooks, precedes `load_best_model_at_end` and the other `on_train_end` callbacks."""
        if self._is_finished:
            return
        self._is_finished = True
        self._report(None)
        state = self._trainer.state
        resumable = self.session.is_saved(state.global_step) and state.global_step >= state.max_steps
        self.session.finish(state.global_step, write=not resumable)

"""The adapter for transformers' Trainer and its subclasses, such as TRL's.

It needs only public callbacks and arguments. trainer_replay.py adds what needs the private loop.

A `save_only_model` checkpoint is never resumed. If it would overwrite a complete checkpoint, Trainer is made to write a
complete checkpoint instead.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from transformers import TrainerCallback
from transformers.trainer_callback import ExportableState

from slurm_ft.train.notices import warn
from slurm_ft.train.recovery.candidate import DISK, Candidate
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.single_replica.adapters import checkpoint_files as files
from slurm_ft.train.single_replica.adapters import protector as protectors
from slurm_ft.train.single_replica.adapters import resume_marker
from slurm_ft.train.single_replica.adapters.protector import Framework, Protector
from slurm_ft.train.single_replica.adapters.trainer_replay import TrainerReplay, reset_callbacks, synchronized_reference
from slurm_ft.train.single_replica.opening import Given, hyperparameters
from slurm_ft.train.single_replica.patches import trainer as patches

LENGTH = ("max_steps", "num_train_epochs")
SETTINGS = (
    "per_device_train_batch_size", "gradient_accumulation_steps", "learning_rate", "lr_scheduler_type", "warmup_steps",
    "warmup_ratio", "optim", "weight_decay", "adam_beta1", "adam_beta2", "adam_epsilon", "max_grad_norm",
    "label_smoothing_factor",
)  # fmt: skip
"""The TrainingArguments with which a restart would train another model."""


def install(module: Any) -> None:
    """`module` is transformers.trainer."""
    patches.wrap_train(module, functools.partial(_train, module))


def _train(module: Any, trainer: Any, requested: Any, train: Callable[[Any], Any]) -> Any:
    if protectors.has_replicated_optimizer("Trainer", [trainer.optimizer]):
        return train(requested)
    protector = protectors.open_protector(_framework(trainer))
    if protector is None:
        return train(requested)
    patches.accept_indexed_cpu()
    patches.remove_sigterm_handler()
    with _in_first_directory(protector, trainer.args):
        return _train_protected(TrainerAdapter(module, trainer, protector), trainer, requested, train)


def _train_protected(adapter: TrainerAdapter, trainer: Any, requested: Any, train: Callable[[Any], Any]) -> Any:
    protector = adapter.protector
    adapter.replay.check_hooks()
    protector.compare(functools.partial(_conditions, protector, trainer))
    find = functools.partial(_find_requested, protector, trainer.args.output_dir, requested)
    checkpoint = protector.choose(find, always=patches.loads_own_state(trainer))
    path = checkpoint and (checkpoint.path or requested)
    with adapter.attached(checkpoint, path):
        return protector.run(train, path)


def _arguments(args: Any, names: tuple[str, ...]) -> dict[str, str]:
    values = {name: vars(args)[name] for name in names if name in vars(args)}
    return {name: str(getattr(value, "value", value)) for name, value in values.items()}  # some are enums


def _framework(trainer: Any) -> Framework:
    args = trainer.args
    return Framework(
        adapter="trainer",
        world_size=args.world_size,
        describe=functools.partial(_describe, trainer),
        is_complete=lambda path: files.trainer_step(path) is not None,
        trained=lambda: (trainer.model, [trainer.optimizer]),
    )


def _describe(trainer: Any) -> Given:
    args = trainer.args
    directory = os.path.abspath(args.output_dir)
    settings = hyperparameters(vars(args)) | _arguments(args, (*SETTINGS, *LENGTH))
    settings["the trainer"] = type(trainer).__name__
    return Given(
        directory, [trainer.model], settings, dataset=trainer.train_dataset, seed=args.seed, directories=[directory]
    )


def _conditions(protector: Protector, trainer: Any) -> dict[str, str]:
    return _arguments(trainer.args, (*SETTINGS, *LENGTH)) | protector.training.identity.data


@contextlib.contextmanager
def _in_first_directory(protector: Protector, args: Any) -> Iterator[None]:
    """Keeps the checkpoints together. Afterwards, `save_model()` writes where the script expects its result."""
    own = args.output_dir
    moved = files.keep_first_directories(protector.training, {resume_marker.ROLE: str(own)})
    vars(args).update(moved)
    try:
        yield
    finally:
        if moved:
            args.output_dir = own


def _find_requested(protector: Protector, output_dir: str, requested: Any) -> Candidate | None:
    """Returns the checkpoint that the script asks for. An empty path means that the script's argument is passed on, so
    that Trainer reports what is wrong with it. Also moves this training's torn checkpoints aside."""
    placeholders = resume_marker.remove(output_dir)
    folders = files.trainer_checkpoints(output_dir)
    incomplete = itertools.takewhile(lambda folder: files.written_step(folder) is None, folders)
    # Any other folder may be an exported model, or the checkpoint that another run is writing.
    torn = [folder for folder in incomplete if protector.checkpoints.has(os.path.abspath(folder))]
    last = next((folder for folder in folders if folder not in torn), None)
    for folder in torn:
        files.set_torn_aside(folder)
    removed = [folder.resolve() for folder in (*torn, *placeholders)]
    path = requested
    if requested is True or (requested and Path(requested).resolve() in removed):
        path = last
        requested = not removed
    step = files.written_step(path) if path else None
    if step is None:
        return Candidate(DISK, 0) if requested else None
    # The weights of another training may be where the user wants this one to start.
    if not files.has_optimizer(path) and protector.checkpoints.has(os.path.abspath(path)):
        files.warn_of_partial(path, "the optimizer")
        return None
    return Candidate(DISK, step, path=str(path))


class TrainerAdapter(TrainerCallback):  # type: ignore[misc]
    """Reports progress and answers checkpoint requests.

    While the hooks dispatch an event, they call `end_step`, `end_save` and `finish` themselves, in order with the other
    callbacks and with the commits of the state.
    """

    def __init__(self, module: Any, trainer: Any, protector: Protector) -> None:
        self._trainer = trainer
        self.protector = protector
        self.replay = TrainerReplay(module, trainer, self)
        self._cleanup = contextlib.ExitStack()
        self._resumed_from: Candidate | None = None
        self._loaded_path: str | None = None
        self._is_verified = False
        self._last_step = 0
        self._unreported: tuple[int, float | None] | None = None  # a step and its own loss, until Trainer logs it
        self._has_request = False
        self._only_model = trainer.args.save_only_model
        self._is_finished = False

    def attached(self, checkpoint: Candidate | None, path: Any) -> contextlib.ExitStack:
        """Returns the context of a training that loads `checkpoint`. `path` is the argument that Trainer gets."""
        trainer = self._trainer
        self._resumed_from = checkpoint
        self._loaded_path = str(path) if isinstance(path, (str, os.PathLike)) else None
        trainer.add_callback(self)
        self._cleanup.callback(trainer.pop_callback, self)
        self._cleanup.callback(setattr, trainer.args, "save_only_model", self._only_model)
        training = self.protector.training
        if training.entry.is_over and any(other.entry.number > training.entry.number for other in training.others):
            # Its last checkpoint is written again, and the rotation would delete those of a later training.
            self._cleanup.callback(setattr, trainer.args, "save_total_limit", trainer.args.save_total_limit)
            trainer.args.save_total_limit = None
        self._cleanup.enter_context(patches.around_checkpoints(trainer, self._saving))
        if self.protector.hooked:
            self._cleanup.enter_context(self.replay.hooks.attached())
        return self._cleanup

    # Trainer's callbacks

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        protector = self.protector
        if not self.replay.hooks.event:
            self.replay.start(None)
        if not protector.hooked:
            protector.start_without_hooks(state.global_step)
        self.verify()
        protector.total_steps = state.max_steps
        self._describe_checkpoints(args, state)
        self._last_step = state.global_step + protector.replaying
        if self._resumed_from and self._last_step < self._resumed_from.step:
            warn("not_resumed", f"{type(self._trainer).__name__} ignores the checkpoint {self._resumed_from.path}")
        if not protector.replaying and 0 < state.max_steps <= state.global_step:  # Trainer would make one more update
            self._cleanup.enter_context(patches.without_batches(self._trainer))
            control.should_training_stop = True

    def verify(self) -> None:
        if not self._is_verified:
            self._is_verified = True
            if self.protector.resumes_from_checkpoint:
                self.protector.lacking.extend(self._lacking())
            self.protector.verify(self._loaded_path)

    def _lacking(self) -> Iterator[str]:
        """Names what training has changed, and the loaded checkpoint does not restore."""
        trainer = self._trainer
        args = trainer.args
        if self._loaded_path and not files.has_optimizer(self._loaded_path):
            yield "the optimizer"
        if synchronized_reference(trainer) is not None and trainer.state.global_step >= args.ref_model_sync_steps:
            yield "the reference model"
        if self.protector.replaying:
            return
        if args.ignore_data_skip and trainer.state.epoch % 1:
            yield "the position in the data"
        if not args.restore_callback_states_from_checkpoint:
            yield from (f"the state of {name}" for name in reset_callbacks(trainer))

    def _describe_checkpoints(self, args: Any, state: Any) -> None:
        interval = ""
        if args.save_strategy == "steps":
            interval = f"{state.save_steps} steps"
        elif args.save_strategy == "epoch":
            interval = "epoch"
        are_written = args.save_strategy != "no" and not self._only_model
        self.protector.describe_checkpoints(are_written, str(args.output_dir), interval)

    def on_step_begin(self, *args: Any, **kwargs: Any) -> None:
        self.protector.change_phase("train")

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
        self.protector.change_phase("eval")

    def on_evaluate(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        may_save = control.should_save or args.save_strategy == "best"
        if may_save and self._trainer.is_in_train:
            self._announce_checkpoint()
        else:
            self.protector.change_phase("train")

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
            self.protector.inspect_callbacks(self._stateless_callbacks, self._trainer.model)
            self._unreported = step, own_loss
            if not control.should_log:
                self._report(None)
            if self.protector.is_requested(step):
                self._request_checkpoint(control)
        self._announce_phase(control)

    def _stateless_callbacks(self) -> list[Any]:
        callbacks = self._trainer.callback_handler.callbacks
        return [callback for callback in callbacks if not isinstance(callback, ExportableState)]

    def _report(self, logged_loss: float | None) -> None:
        step, own_loss = self._unreported or (None, None)
        self._unreported = None
        if step is not None or logged_loss is not None:
            self.protector.report(step, logged_loss, own_loss, self._trainer.state.num_input_tokens_seen or None)

    def _request_checkpoint(self, control: Any) -> None:
        """With save_strategy="best", an evaluation may cancel the checkpoint. The next step then asks again."""
        args = self._trainer.args
        may_be_best = control.should_evaluate and args.save_strategy == "best"
        self.protector.begin_answer(exists=control.should_save or may_be_best)
        self._has_request = True
        control.should_save = True
        args.save_only_model = False  # training must be able to resume from it

    def _announce_phase(self, control: Any) -> None:
        if control.should_evaluate:
            self.protector.change_phase("eval")
        elif control.should_save:
            self._announce_checkpoint()

    def _announce_checkpoint(self) -> None:
        self.protector.change_phase("checkpoint")
        self.protector.before_save(self._trainer.state.global_step, self.checkpoint_path())

    def checkpoint_path(self) -> str:
        return os.path.join(self._trainer.args.output_dir, f"checkpoint-{self._trainer.state.global_step}")

    @contextlib.contextmanager
    def _saving(self) -> Iterator[None]:
        """Wraps the writing of a checkpoint."""
        args = self._trainer.args
        limit = args.save_total_limit
        if args.save_only_model:
            # New weights alone would spoil a complete checkpoint in the same folder.
            is_complete = functools.partial(files.has_optimizer, self.checkpoint_path())
            args.save_only_model = not collectives.replica().broadcast(is_complete)
        if self._rotates():
            args.save_total_limit = None
        try:
            yield
        finally:
            args.save_total_limit = limit

    def _rotates(self) -> bool:
        """Returns whether this rank deletes old checkpoints in place of Trainer, which treats all of them alike."""
        args = self._trainer.args
        has_limit = (args.save_total_limit or 0) > 0
        if not (has_limit and args.should_save):
            return False
        folders = files.trainer_checkpoints(args.output_dir)
        return self._has_request or self._only_model or any(map(files.is_requested, folders))

    def _rotate(self) -> None:
        args = self._trainer.args
        newest = self.protector.checkpoints.newest(lambda path: files.trainer_step(path) is not None)
        resume_point = newest.path if newest else None
        with contextlib.suppress(FileNotFoundError):  # with save_on_each_node, another rank may be deleting them too
            files.rotate(
                args.output_dir, args.save_total_limit, self._trainer.state.best_model_checkpoint, resume_point
            )

    def end_save(self) -> bool:
        """Follows the writing of a checkpoint. Returns whether it has succeeded."""
        args = self._trainer.args
        protector = self.protector
        step = self._trainer.state.global_step
        error = protector.write_error() if self._has_request else ""
        protector.change_phase("train")
        rotates = self._rotates()
        if args.should_save:
            files.set_requested(Path(self.checkpoint_path()), protector.answering)
        if not error and not args.save_only_model:
            protector.saved(step, self.checkpoint_path())
        if not error and rotates:
            self._rotate()
        args.save_only_model = self._only_model
        if args.load_best_model_at_end:
            protector.needs([self._trainer.state.best_model_checkpoint])
        if self._has_request:
            self._has_request = False
            protector.answer(step, error)
        return not error

    def finish(self) -> None:
        """With the hooks, precedes `load_best_model_at_end` and the other `on_train_end` callbacks."""
        if self._is_finished:
            return
        self._is_finished = True
        self._report(None)
        state = self._trainer.state
        is_saved = self.protector.is_saved(state.global_step) and state.global_step >= state.max_steps
        is_early = self._trainer.control.should_training_stop and state.global_step < state.max_steps
        self.protector.finish(state.global_step, is_saved, is_early)

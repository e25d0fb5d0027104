"""The adapter for transformers' Trainer and its subclasses, such as TRL's."""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
import transformers
from transformers.trainer_callback import ExportableState, TrainerCallback

from slurm_ft.train import progress
from slurm_ft.train.adapters import checkpoint_files as files
from slurm_ft.train.adapters import session as sessions
from slurm_ft.train.adapters.session import STEP_DONE, UPDATED, Checkpoint, Part, Session
from slurm_ft.train.kept import parallelism
from slurm_ft.train.kept.data_position import DataPosition
from slurm_ft.train.patches import data_loader, deepspeed
from slurm_ft.train.patches import trainer as patches
from slurm_ft.train.patches.registry import warn
from slurm_ft.train.shards import State

PROGRESS = (
    "epoch", "global_step", "num_input_tokens_seen", "total_flos", "best_metric", "best_global_step",
    "best_model_checkpoint",
)  # fmt: skip
"""The fields of TrainerState that training changes. The others follow the script's arguments."""


def install(module: Any) -> None:
    """`module` is transformers.trainer."""
    patches.wrap_train(module, functools.partial(_train, module))


def _train(module: Any, trainer: Any, requested: Any, train: Callable[[Any], Any]) -> Any:
    session = _open_session(module, trainer)
    if session is None:
        return train(requested)
    find = functools.partial(_find_checkpoint, session, trainer.args.output_dir, requested)
    checkpoint = session.choose(find, always=patches.loads_own_state(trainer))
    adapter = TrainerAdapter(trainer, session)
    trainer.add_callback(adapter)
    try:
        with patches.attached(module, trainer, adapter):
            return train(checkpoint and (checkpoint.path or requested))
    except BaseException:
        session.fail()
        raise
    finally:
        trainer.pop_callback(adapter)


def _open_session(module: Any, trainer: Any) -> Session | None:
    if sessions.has_replicated_optimizer("Trainer", [trainer.optimizer]):
        return None
    if not sessions.is_supported("trainer", transformers.__version__):
        return None
    if patches.has_own_loop(module, trainer):
        sessions.turn_off("trainer", f"{type(trainer).__name__} has its own training loop")
        return None
    return sessions.open_session("trainer", os.path.abspath(trainer.args.output_dir), trainer.args.world_size)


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
        path, requested = last, not torn
    step = files.trainer_step(path) if path else None
    asked = Checkpoint(step, str(path)) if step is not None else Checkpoint(0, "") if requested else None
    own = session.newest_checkpoint(lambda path: files.trainer_step(path) is not None)
    return max(filter(None, (asked, own)), key=lambda checkpoint: checkpoint.step, default=None)


class TrainerAdapter(TrainerCallback):  # type: ignore[misc]
    """Receives Trainer's public callbacks, and the calls of patches/trainer.py where those do not suffice."""

    def __init__(self, trainer: Any, session: Session) -> None:
        self._trainer, self.session = trainer, session
        self._position = DataPosition()
        self._loss: Any = 0.0
        self._logged = 0
        self._epoch_step = 0
        self._polled = 0
        self._updates_in_backward = False
        self.logged_values: State = {}
        """The gradient norm and learning rate of the last update, which its replay logs."""

    # State

    def start(self) -> None:
        """Precedes the `on_train_begin` callbacks, which expect a resumed state."""
        trainer = self._trainer
        parts: dict[str, Any] = {"trainer": Part(self._counters, self._load_counters)}
        self._updates_in_backward = deepspeed.is_engine(trainer.model_wrapped)
        parts |= {"scheduler": trainer.lr_scheduler, "running": patches.RunningValues(trainer)}
        for callback in trainer.callback_handler.callbacks:
            if isinstance(callback, ExportableState):
                name = type(callback).__name__
                parts[f"{name}.{sum(key.startswith(name) for key in parts)}"] = _callback_part(callback)
        model = trainer.model_wrapped if self._updates_in_backward else trainer.model
        reference = trainer.ref_model if getattr(trainer.args, "sync_ref_model", False) else None  # TRL's
        sources = parallelism.find_sources([m for m in (model, reference) if m is not None], [trainer.optimizer], parts)
        sources.frozen = _base_weights(trainer.model)
        sources.framework = Part(lambda: trainer.state.log_history[: self._logged], self._load_history)
        self._position = sources.position
        self.session.start(sources, trainer.state.global_step, _unsupported(trainer))
        self._polled = trainer.state.global_step
        if self.session.replaying:
            trainer.state.global_step -= 1
            if patches.loads_own_state(trainer):
                warn("own_state", f"state that {type(trainer).__name__} adds to checkpoints is that of the last one")

    def _counters(self) -> State:
        trainer = self._trainer
        return {
            "state": {name: getattr(trainer.state, name) for name in PROGRESS},
            "flags": {name: value for name, value in vars(trainer.control).items() if name != "should_training_stop"},
            "stopped_early": trainer.control.should_training_stop
            and trainer.state.global_step < trainer.state.max_steps,
            "step": (self._epoch_step, self.logged_values),
        }

    def _load_counters(self, saved: State) -> None:
        state, control = self._trainer.state, self._trainer.control
        vars(state).update(saved["state"])
        vars(control).update(saved["flags"])
        control.should_training_stop = saved["stopped_early"] or state.global_step >= state.max_steps
        self._epoch_step, self.logged_values = saved["step"]

    def _load_history(self, history: list[State]) -> None:
        self._trainer.state.log_history = history

    # The loop

    def run_epoch(self, epoch: int, loader: Any, skipped: int, run: Callable[[Any, int], None]) -> None:
        """Calls `run(loader, batches_to_skip)`, unless this epoch is already over."""
        trainer, position = self._trainer, self._position
        accumulated = trainer.args.gradient_accumulation_steps
        if self.session.replaying and epoch < position.epoch:
            return
        if self.session.replaying:
            skipped = (self._epoch_step - 1) * accumulated
            trainer.control.should_training_stop = trainer.control.should_epoch_stop = False
        elif trainer.state.global_step >= trainer.state.max_steps:  # Trainer would make one more update
            trainer.control.should_training_stop = True
            return
        position.epoch, self._epoch_step = epoch, skipped // accumulated
        run(patches.EpochLoader(loader, functools.partial(self._batches, skipped)), skipped)

    def _batches(self, skipped: int, loader: Any) -> Iterator[Any]:
        position = self._position
        if not self.session.replaying:
            position.start_epoch([loader], skipped)
            return position.track(iter(loader))
        micro_batches = position.restored["fetched"] - skipped
        batches = position.track(position.rewind([loader], loader.__iter__))
        return itertools.chain([next(batches)] * max(1, micro_batches), batches)  # the replay does not use them

    def forward_backward(self, compute: Callable[[], torch.Tensor]) -> torch.Tensor:
        if self.session.replaying:
            return torch.zeros((), device=self._trainer.args.device)
        if self._updates_in_backward and self._trainer.accelerator.sync_gradients:
            self.session.begin_update()
        loss = compute()
        self._loss = self._loss + loss.detach()
        return loss

    def on_pre_optimizer_step(self, *args: Any, **kwargs: Any) -> None:
        self.session.begin_update()

    def end_step(self, callbacks: Callable[[], None]) -> None:
        """Wraps the `on_step_end` callbacks, which may change weights or wait in a collective."""
        state, session = self._trainer.state, self.session
        step, replayed = state.global_step, session.replaying
        self._epoch_step, self._logged = self._epoch_step + 1, len(state.log_history)
        session.reach(step, UPDATED)
        if not session.replaying:
            session.begin_hooks()
            callbacks()
        session.reach(step, STEP_DONE)
        if not replayed:
            progress.report(step, float(self._loss), state.num_input_tokens_seen or None)
        self._loss = 0.0

    def after_evaluation(self) -> None:
        """Follows the logging, evaluation and checkpoint of a training step or an epoch."""
        trainer, step = self._trainer, self._trainer.state.global_step
        is_new, self._polled = step > self._polled, step
        if is_new and self.session.save_if_requested(step, functools.partial(patches.save_checkpoint, trainer)):
            trainer.control = trainer.callback_handler.on_save(trainer.args, trainer.state, trainer.control)

    @contextlib.contextmanager
    def saving(self) -> Iterator[None]:
        args, step = self._trainer.args, self._trainer.state.global_step
        with self.session.phase("checkpoint"):
            yield
        if not args.save_only_model:
            self.session.saved(step, os.path.join(args.output_dir, f"checkpoint-{step}"))

    def finish(self) -> None:
        """Precedes `load_best_model_at_end` and the `on_train_end` callbacks."""
        state = self._trainer.state
        resumable = self.session.is_saved(state.global_step) and state.global_step >= state.max_steps
        self.session.finish(state.global_step, write=not resumable)


def _base_weights(model: Any) -> set[int]:
    """Returns the IDs of the weights that PEFT has frozen, except embeddings, which may have new random rows."""
    if not getattr(model, "peft_config", None):
        return set()
    vocabularies = {(module.num_embeddings,) for module in model.modules() if isinstance(module, torch.nn.Embedding)}
    frozen = (p for name, p in model.named_parameters() if not p.requires_grad and "lora_" not in name)
    return {id(p) for p in frozen if tuple(getattr(p, "ds_shape", p.shape))[:1] not in vocabularies}


def _callback_part(callback: Any) -> Part:
    return Part(lambda: callback.state().get("attributes", {}), vars(callback).update)


def _unsupported(trainer: Any) -> str:
    """Returns why only Trainer's own checkpoints can resume this training, or ""."""
    if trainer.args.auto_find_batch_size:
        return "auto_find_batch_size restarts the training loop"
    if trainer.args.ignore_data_skip and not data_loader.is_indexed(trainer.callback_handler.train_dataloader):
        return "ignore_data_skip forbids reading the data stream again"
    return ""

"""Just-in-time checkpoints, snapshots and the exact data position for Trainer. They need its private loop."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import torch
from transformers import trainer_callback, trainer_utils

from slurm_ft.train.notices import warn
from slurm_ft.train.patches import data_loader, deepspeed
from slurm_ft.train.recovery.pending_checkpoint import describe
from slurm_ft.train.single_replica.adapters import trainer_log
from slurm_ft.train.single_replica.adapters.protector import STEP_DONE, UPDATED, Loop, Protector, StatefulFunctions
from slurm_ft.train.single_replica.patches import trainer as patches
from slurm_ft.train.single_replica.state import parallelism
from slurm_ft.train.state import readback
from slurm_ft.train.state.data_position import DataPosition
from slurm_ft.train.state.shards import State
from slurm_ft.train.state.training_state import TrainingState

PROGRESS = (
    "epoch", "global_step", "num_input_tokens_seen", "total_flos", "best_metric", "best_global_step",
    "best_model_checkpoint",
)  # fmt: skip
"""The fields of TrainerState that training changes. The others follow the script's arguments."""


class TrainerReplay:
    """Receives the calls of patches/trainer.py. Public callbacks start all of its checks, because those are collectives
    that a rank must not miss if its loop bypasses a hook."""

    def __init__(self, module: Any, trainer: Any, adapter: Any) -> None:
        self._module = module
        self._trainer = trainer
        self.adapter = adapter
        self.protector: Protector = adapter.protector
        self.hooks = patches.Hooks(module, trainer, self)
        self._position = DataPosition()
        self._loss: Any = 0.0
        self._loss_on_host: readback.Readback[float] | None = None
        self._logged = 0
        self._log = trainer_log.PackedLog()
        self._epoch_step = 0
        self._updates = 0
        self._loaded_best: str | None = None
        self._updates_in_backward = False
        self._replayed: tuple[int, float] | None = None  # the step and the epoch at which the replay must arrive
        self.logged_values: State = {}
        """The gradient norm and learning rate of the last update, which its replay logs."""

    def check_hooks(self) -> None:
        """Precedes the choice of a checkpoint."""
        trainer = self._trainer
        if patches.has_own_loop(self._module, trainer):
            problem = f"{type(trainer).__name__} has its own training loop"
            self.protector.check_hooks(problem, "use Trainer's loop, or write checkpoints more often with --save-every")
        else:
            handler = getattr(trainer, "callback_handler", None)
            self.protector.check_hooks(patches.missing_hook(self._module, type(handler)))

    # State

    def start(self, running: patches.RunningValues | None) -> bool:
        """Precedes the `on_train_begin` callbacks, which expect a resumed state. Returns whether the hooks are in use.

        `running` is None if the hooks have not found the loop.
        """
        trainer = self._trainer
        protector = self.protector
        if running is None or not protector.hooked:
            return protector.check_hooks("the training loop of transformers does not begin as expected")
        try:
            sources = self._find_sources(running)
            unsupported = _unsupported(trainer)
        except (AttributeError, TypeError) as error:
            return protector.check_hooks(f"the state of Trainer is not where it was expected ({describe(error)})")
        if not protector.check_hooks(""):
            return False
        self._position = sources.position
        self._loaded_best = trainer.state.best_model_checkpoint
        has_length = trainer_utils.has_length(trainer.callback_handler.train_dataloader)
        first = trainer.optimizer, trainer.lr_scheduler
        loop = Loop(
            tracks_optimizers=lambda: (trainer.optimizer, trainer.lr_scheduler) == first,
            ends_epoch=lambda: trainer.state.epoch % 1 == 0 if has_length else None,
            reload=functools.partial(patches.reload, self._module, trainer),
            loaded_entries={},
        )
        protector.start(sources, loop, trainer.state.global_step, unsupported)
        self.adapter.verify()
        if protector.replaying:
            self._replayed = trainer.state.global_step, trainer.state.epoch
            trainer.state.global_step -= 1
            if patches.loads_own_state(trainer):
                warn("own_state", f"state that {type(trainer).__name__} adds to checkpoints is that of the last one")
        return True

    def _find_sources(self, running: patches.RunningValues) -> TrainingState:
        trainer = self._trainer
        parts: dict[str, Any] = {"trainer": StatefulFunctions(self._counters, self._load_counters)}
        self._updates_in_backward = deepspeed.is_engine(trainer.model_wrapped)
        parts |= {"scheduler": trainer.lr_scheduler, "running": running}
        for callback in trainer.callback_handler.callbacks:
            if isinstance(callback, trainer_callback.ExportableState):
                name = type(callback).__name__
                parts[f"{name}.{sum(key.startswith(name) for key in parts)}"] = _callback_part(callback)
        model = trainer.model_wrapped if self._updates_in_backward else trainer.model
        reference = synchronized_reference(trainer)
        sources = parallelism.find_sources([m for m in (model, reference) if m is not None], [trainer.optimizer], parts)
        sources.frozen = _base_weights(trainer.model)
        sources.framework = StatefulFunctions(
            lambda: self._log.pack(trainer.state.log_history, self._logged), self._load_history
        )
        return sources

    def _counters(self) -> State:
        trainer = self._trainer
        return {
            "state": {name: value for name, value in vars(trainer.state).items() if name in PROGRESS},
            "flags": {name: value for name, value in vars(trainer.control).items() if name != "should_training_stop"},
            "stopped_early": trainer.control.should_training_stop
            and trainer.state.global_step < trainer.state.max_steps,
            "step": (self._epoch_step, self.logged_values),
            "logged": self._logged,
        }

    def _load_counters(self, saved: State) -> None:
        state = self._trainer.state
        control = self._trainer.control
        vars(state).update(saved["state"])
        vars(control).update(saved["flags"])
        stopped_early = saved["stopped_early"] and self.protector.restores_stop
        if saved["stopped_early"] and not stopped_early:  # a pause may have set both flags
            control.should_epoch_stop = False
        control.should_training_stop = stopped_early or state.global_step >= state.max_steps
        self._epoch_step, self.logged_values = saved["step"]
        # An ordinary checkpoint also has the entries that the replay logs again.
        self._logged = saved.get("logged", len(state.log_history))
        del state.log_history[self._logged :]

    def _load_history(self, saved: Any) -> None:
        self._trainer.state.log_history = trainer_log.unpack(saved)

    # The loop

    def replayed_position(self) -> tuple[int, int]:
        """Returns the epoch of the step to replay, and the number of batches before it in that epoch."""
        return self._position.epoch, (self._epoch_step - 1) * self._trainer.args.gradient_accumulation_steps

    def batches(self, loader: Any, epoch: int, skipped: int) -> Iterator[Any]:
        """Returns the batches of an epoch. Outside a replay, `loader` omits the first `skipped` ones by itself."""
        position = self._position
        position.epoch = epoch
        self._epoch_step = skipped // self._trainer.args.gradient_accumulation_steps
        if not self.protector.replaying:
            position.start_epoch([loader], skipped)
            return position.track(iter(loader))
        self.protector.begin_replayed_step()
        micro_batches = position.restored["fetched"] - skipped
        batches = position.track(position.rewind([loader], loader.__iter__))
        return itertools.chain([next(batches)] * max(1, micro_batches), batches)  # the replay does not use them

    def skips_checkpoint(self) -> bool:
        """Returns whether the checkpoint that is due exists already. If so, does the rest of what saving it does."""
        if not self.protector.is_loaded(self.adapter.checkpoint_path()):
            return False
        self._trainer.state.best_model_checkpoint = self._loaded_best
        return True

    def forward_backward(self, compute: Callable[[], Any]) -> Any:
        if self.protector.replaying:
            return torch.zeros((), device=self._trainer.args.device)
        if self._updates_in_backward and self._trainer.accelerator.sync_gradients:
            with deepspeed.before_step(self._trainer.model_wrapped, self.protector.begin_update):
                loss = compute()
        else:
            loss = compute()
        if isinstance(loss, torch.Tensor):
            self._loss = self._loss + loss.detach()
            self._loss_on_host = readback.number(self._loss)  # reading it after the update would wait for that
        return loss

    def begin_update(self) -> None:
        """Checks the hooks before the first two updates. After an update, a dead rank would block its commit."""
        self._updates += 1
        if self._updates == 1:
            self.protector.check_calls(patches.BEFORE_UPDATE, self.hooks.called)
        elif self._updates == 2:
            self.protector.check_calls([patches.STEP_END], self.hooks.called)
        self.protector.begin_update()

    def end_unhooked_step(self) -> None:
        if not self._updates or self.protector.replaying:
            self.protector.check_calls([*patches.BEFORE_UPDATE, patches.STEP_END], self.hooks.called)

    def end_step(self, callbacks: Callable[[], None]) -> None:
        """Wraps the `on_step_end` callbacks, which may change weights or wait in a collective."""
        state = self._trainer.state
        protector = self.protector
        if not self._updates:
            protector.check_calls(patches.BEFORE_UPDATE, self.hooks.called)
        if protector.replaying:
            has_arrived = (state.global_step, state.epoch) == self._replayed
            protector.check_hooks(
                "" if has_arrived else "the training loop of transformers resumes at another position"
            )
        step = state.global_step
        self._epoch_step += 1
        self._logged = len(state.log_history)
        if protector.needs_each_stage or not self._are_callbacks_harmless():
            protector.reach(step, UPDATED)
            if not protector.replaying:
                protector.begin_hooks()
                callbacks()
        else:
            protector.run_harmless(step, [callbacks])
        protector.reach(step, STEP_DONE)
        self.adapter.end_step(self._trainer.control, self._loss_on_host.result() if self._loss_on_host else 0.0)
        self._loss_on_host = None
        self._loss = 0.0

    def _are_callbacks_harmless(self) -> bool:
        """Returns whether `on_step_end` only sets Trainer's flags and shows progress."""
        handler = self._trainer.callback_handler
        hooks = [callback.on_step_end for callback in (handler, *handler.callbacks) if callback is not self.adapter]
        return all(getattr(hook, "__module__", "") == trainer_callback.__name__ for hook in hooks)


def synchronized_reference(trainer: Any) -> Any:
    """Returns TRL's reference model if training changes it, or None. Trainer's checkpoints omit it."""
    return getattr(trainer, "ref_model", None) if getattr(trainer.args, "sync_ref_model", False) else None


def reset_callbacks(trainer: Any) -> Iterator[str]:
    """Names the callbacks whose state differs from that in the loaded checkpoint."""
    for callback in trainer.callback_handler.callbacks:
        name = type(callback).__name__
        saved = trainer.state.stateful_callbacks.get(name)
        is_saved = isinstance(callback, trainer_callback.ExportableState) and isinstance(saved, dict)
        if is_saved and saved.get("attributes") != callback.state().get("attributes"):
            yield name


def _base_weights(model: Any) -> set[int]:
    """Returns the IDs of the weights that PEFT has frozen, except embeddings, which may have new random rows."""
    if not getattr(model, "peft_config", None):
        return set()
    vocabularies = {(module.num_embeddings,) for module in model.modules() if isinstance(module, torch.nn.Embedding)}
    frozen = (p for name, p in model.named_parameters() if not p.requires_grad and "lora_" not in name)
    return {id(p) for p in frozen if tuple(getattr(p, "ds_shape", p.shape))[:1] not in vocabularies}


def _callback_part(callback: Any) -> StatefulFunctions:
    return StatefulFunctions(lambda: callback.state().get("attributes", {}), vars(callback).update)


def _unsupported(trainer: Any) -> str:
    """Returns why only Trainer's own checkpoints can resume this training, or ""."""
    if trainer.args.auto_find_batch_size:
        return "auto_find_batch_size restarts the training loop"
    if trainer.args.ignore_data_skip and not data_loader.is_indexed(trainer.callback_handler.train_dataloader):
        return "ignore_data_skip forbids reading the data stream again"
    return ""

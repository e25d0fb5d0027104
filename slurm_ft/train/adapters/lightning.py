"""The adapter for Lightning's Trainer, as `lightning.pytorch` or `pytorch_lightning`.

Its replay runs the forward and backward pass of one batch, because the hooks that follow expect outputs and metrics.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from slurm_ft.train import progress
from slurm_ft.train.adapters import checkpoint_files as files
from slurm_ft.train.adapters import session as sessions
from slurm_ft.train.adapters.session import CALLBACKS_DONE, STEP_DONE, UPDATED, Checkpoint, Part, Session
from slurm_ft.train.kept import collectives, data_position, parallelism
from slurm_ft.train.patches import deepspeed
from slurm_ft.train.patches import lightning as patches
from slurm_ft.train.shards import State, module_buffers


def install(pl: Any) -> None:
    patches.wrap_fit(
        pl,
        supported=lambda: sessions.is_supported("lightning", pl.__version__),
        check_optimizers=functools.partial(sessions.has_replicated_optimizer, "Lightning"),
        create=functools.partial(LightningAdapter, pl),
    )


class LightningAdapter:
    """Receives the calls of patches/lightning.py."""

    session: Session

    def __init__(self, pl: Any, trainer: Any) -> None:
        self._pl, self._trainer = pl, trainer
        self.position = data_position.DataPosition()
        self._directories = [(each, each.dirpath) for each in trainer.checkpoint_callbacks if hasattr(each, "dirpath")]
        self._loop = patches.FitLoop(trainer)
        self._before_batch: State = {}
        self._step = 0
        self._skip_data = False

    # Resuming

    def open(self) -> bool:
        """Follows the creation of the process group. Returns whether this training is protected."""
        trainer, callbacks = self._trainer, self._pl.callbacks
        tuners = callbacks.LearningRateFinder, callbacks.BatchSizeFinder
        if trainer.fast_dev_run or any(isinstance(callback, tuners) for callback in trainer.callbacks):
            return False
        directories = [str(given or each.dirpath).split("version_")[0] for each, given in self._directories]
        session = sessions.open_session("lightning", repr((trainer.default_root_dir, directories)), trainer.world_size)
        if session is None:
            return False
        self.session = session
        # A logger gives each attempt a new directory, in which ModelCheckpoint would forget the best model.
        defaulted = [callback for callback, given in self._directories if given is None]
        for callback, directory in zip(defaulted, session.catalog.notes.get("directories", ()), strict=False):
            callback.dirpath = directory
        session.catalog.note(directories=[str(callback.dirpath) for callback in defaulted])
        return True

    def choose(self, requested: Any) -> Checkpoint | None:
        """Returns the checkpoint that Lightning is to load. The script's own choice has step 0."""

        def find() -> Checkpoint | None:
            own = self.session.newest_checkpoint(files.is_lightning_checkpoint)
            torn = requested and os.path.exists(requested) and not files.is_lightning_checkpoint(requested)
            if torn and self.session.catalog.notes.get("started"):
                files.set_torn_aside(Path(requested))
                return own
            return own or (Checkpoint(0, str(requested)) if requested else None)

        checkpoint = self.session.choose(find)
        self._skip_data = bool(checkpoint and checkpoint.step)
        return checkpoint

    def start(self) -> None:
        """Precedes the sanity check and the `on_train_start` hooks."""
        trainer, session = self._trainer, self.session
        module = trainer.lightning_module
        self._averaging = [each for each in trainer.callbacks if patches.averaged_model(self._pl, each) is not None]
        averages = [patches.averaged_model(self._pl, callback).module for callback in self._averaging]
        model = trainer.model if deepspeed.is_engine(trainer.model) else module
        self._sources = parallelism.find_sources([model, *averages], trainer.optimizers, self._parts())
        self._sources.framework = Part(self._hook_state, self._load_hook_state)
        self._sources.calls_script = bool(self._checkpoint_hooks("on_save_checkpoint"))
        self._sources.position = self.position
        hooks = any(self._overrides(owner, "on_train_batch_end") for owner in (module, *trainer.callbacks))
        self._exchange = any(collectives.gather(bool(hooks or averages)))
        session.start(self._sources, trainer.global_step, self._unsupported())
        session.catalog.note(started=True)
        if session.replaying:
            self._loop.restart_epoch(self._before_batch)
        self._step = trainer.global_step

    def _overrides(self, owner: Any, hook: str) -> bool:
        """Returns whether the script or a third party implements this hook."""
        return not getattr(getattr(owner, hook), "__module__", "").startswith(f"{self._pl.__name__}.")

    def _unsupported(self) -> str:
        trainer, callbacks = self._trainer, self._pl.callbacks
        for kind in (callbacks.StochasticWeightAveraging, callbacks.BaseFinetuning, callbacks.ModelPruning):
            if any(isinstance(callback, kind) for callback in trainer.callbacks):
                return f"{kind.__name__} changes the model or optimizer between epochs"
        return "training_step reads its own batches" if patches.reads_own_batches(trainer.lightning_module) else ""

    def _parts(self) -> dict[str, Any]:
        trainer = self._trainer
        parts: dict[str, Any] = {"totals": patches.EpochTotals(trainer)}
        parts |= {"loop": Part(lambda: (self._before_batch, self._loop.state_dict()), self._load_loop)}
        parts |= {f"scheduler.{n}": config.scheduler for n, config in enumerate(trainer.lr_scheduler_configs)}
        owners = {callback.state_key: callback for callback in trainer.callbacks}
        owners |= {"precision": trainer.precision_plugin, "datamodule": trainer.datamodule}
        for name, owner in owners.items():
            if owner is not None:
                parts[name] = Part(owner.state_dict, functools.partial(_load_unless_empty, owner))
        for index, callback in enumerate(self._averaging):
            count = patches.averaged_model(self._pl, callback).n_averaged
            parts[f"averaged.{index}"] = Part(count.item, count.fill_)
        return parts

    def _load_loop(self, state: tuple[State, State]) -> None:
        self._before_batch = state[0]
        self._loop.load_state_dict(state[1])

    def _checkpoint_hooks(self, name: str) -> list[Callable[[State], None]]:
        trainer, module = self._trainer, self._trainer.lightning_module
        callbacks = [callback for callback in trainer.callbacks if self._overrides(callback, name)]
        hooks: list[Any] = [functools.partial(getattr(callback, name), trainer, module) for callback in callbacks]
        return hooks + ([getattr(module, name)] if self._overrides(module, name) else [])

    def _standard_entries(self) -> State:
        """Returns what hooks expect in a checkpoint, without a collective."""
        trainer, module = self._trainer, self._trainer.lightning_module
        parameters = {name: parameter.detach() for name, parameter in module.named_parameters(remove_duplicate=False)}
        return {
            "state_dict": parameters | module_buffers(module),
            "optimizer_states": [{} for _ in trainer.optimizers],
            "hyper_parameters": dict(module.hparams),
        }

    def _hook_state(self) -> State:
        """Returns what the script's `on_save_checkpoint` hooks add to a checkpoint, and the monitored metrics."""
        trainer, standard = self._trainer, self._standard_entries()
        checkpoint = standard | {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "pytorch-lightning_version": self._pl.__version__,
            "loops": {"fit_loop": self._loop.state_dict()},
            "lr_schedulers": [config.scheduler.state_dict() for config in trainer.lr_scheduler_configs],
            "callbacks": {},
            "callback_metrics": dict(self._loop.metrics),
        }
        for hook in self._checkpoint_hooks("on_save_checkpoint"):
            hook(checkpoint)
        return {key: value for key, value in checkpoint.items() if key not in standard}

    def _load_hook_state(self, state: State) -> None:
        self._loop.metrics.update(state.pop("callback_metrics", {}))
        checkpoint = self._standard_entries() | state
        for hook in self._checkpoint_hooks("on_load_checkpoint"):
            hook(checkpoint)

    # The loop

    def begin_batch(self) -> None:
        loop, position = self._loop, self.position
        if position.restored:
            loop.load_state_dict(self._before_batch)
            with loop.repositioning() as (start, ahead):
                position.rewind(loop.loaders, start, ahead)
        elif self._skip_data and not data_position.is_stateful(loop.loaders):  # Lightning would repeat the epoch's data
            with loop.repositioning() as (start, _), self.session.phase("restore"):
                position.start_epoch(loop.loaders, loop.batches_done)
                data_position.skip(loop.loaders, start, loop.batches_done)
        self._skip_data = False
        self._before_batch = loop.state_dict()

    def end_batch(self, outputs: Any, hooks: patches.BatchEndHooks) -> None:
        """Runs the `on_train_batch_end` hooks, except those that had finished before the failure."""
        session, trainer = self.session, self._trainer
        replayed = session.replaying
        if trainer.global_step == self._step and not replayed:  # gradients are being accumulated
            for hook in hooks:
                hook()
            return
        session.reach(trainer.global_step, UPDATED, self._exchange)
        if not session.replaying:
            session.begin_hooks()
            hooks.callbacks()
        session.reach(trainer.global_step, CALLBACKS_DONE, self._exchange)
        if not session.replaying:
            hooks.checkpoints()
            session.begin_hooks()
            hooks.module()
        session.reach(trainer.global_step, STEP_DONE)
        self._step = trainer.global_step
        if not replayed:
            progress.report(self._step, self._loss(outputs))
            session.save_if_requested(self._step, self._save)

    def _loss(self, outputs: Any) -> float | None:
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else None
        if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
            return None
        return float(loss.detach()) * int(self._trainer.accumulate_grad_batches)  # Lightning has divided it

    @contextlib.contextmanager
    def swapping(self, callback: Any) -> Iterator[None]:
        """Wraps the exchange of trained and averaged weights before and after a validation."""
        jit, modules, index = self.session.jit, self._sources.modules, 1 + self._averaging.index(callback)
        with jit.rearranging() if jit else contextlib.nullcontext():
            yield
            modules[0], modules[index] = modules[index], modules[0]

    def _save(self) -> None:
        trainer = self._trainer
        directory = getattr(trainer.checkpoint_callback, "dirpath", None) or trainer.default_root_dir
        path = collectives.from_first_rank(lambda: os.path.join(directory, f"slurm-ft-step={trainer.global_step}.ckpt"))
        trainer.save_checkpoint(path, weights_only=False)

    def finish(self) -> None:
        """Precedes the `on_train_end` hooks, which Lightning skips if it resumes from a final checkpoint."""
        trainer = self._trainer
        hooks = any(self._overrides(owner, "on_train_end") for owner in (trainer.lightning_module, *trainer.callbacks))
        resumable = self.session.is_saved(trainer.global_step) and not (hooks or self._averaging or trainer.should_stop)
        self.session.finish(trainer.global_step, write=not all(collectives.gather(resumable)))


def _load_unless_empty(owner: Any, state: State) -> None:
    if state:
        owner.load_state_dict(state)

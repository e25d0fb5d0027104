"""The adapter for Lightning's Trainer, as `lightning.pytorch` or `pytorch_lightning`.

It needs only public callbacks, methods and arguments. lightning_replay.py adds what needs the private loops.

A `save_weights_only` checkpoint is never resumed. If it would overwrite the newest complete checkpoint, that file first
moves to `slurm-ft-replaced.ckpt`.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import signal
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from slurm_ft.train.recovery.candidate import DISK, Candidate
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.single_replica.adapters import checkpoint_files as files
from slurm_ft.train.single_replica.adapters import lightning_outputs
from slurm_ft.train.single_replica.adapters import protector as protectors
from slurm_ft.train.single_replica.adapters.lightning_changes import PRUNING, SWA
from slurm_ft.train.single_replica.adapters.lightning_replay import LightningReplay
from slurm_ft.train.single_replica.adapters.protector import Framework, Protector
from slurm_ft.train.single_replica.journal import JournalEntry
from slurm_ft.train.single_replica.opening import Given, choices, hyperparameters
from slurm_ft.train.single_replica.patches import lightning as patches
from slurm_ft.train.state import data_position, datasets
from slurm_ft.train.state.rng import random_states
from slurm_ft.train.state.shards import State
from slurm_ft.util.debug_log import debug

LENGTH = ("max_steps", "max_epochs")
SETTINGS = ("gradient_clip_val", "limit_train_batches")
OPTIMIZER_SETTINGS = ("lr", "betas", "eps", "momentum", "weight_decay")
LOSS_NAMES = ("train_loss", "train/loss", "training_loss", "loss/train", "loss")
"""Names under which scripts log their training loss. Lightning has no name of its own for it."""
POSITION = "slurm_ft_position"
"""The entry of a checkpoint that holds its epoch, and the number of batches that were trained in that epoch."""
IS_RANDOM = "slurm_ft_is_random"
"""The entry that says whether the training steps draw random numbers."""
RESCUED = "slurm-ft-replaced.ckpt"
"""The newest complete checkpoint, if the script has written one with less to its path."""


def install(pl: Any) -> None:
    check_optimizers = functools.partial(protectors.has_replicated_optimizer, "Lightning")
    patches.wrap_fit(pl, check_optimizers, functools.partial(_fit, pl))
    lightning_outputs.install(pl)


def _fit(pl: Any, trainer: Any, module: Any, loader: Any, requested: Any, fit: Callable[[Any], Any]) -> Any:
    tuners = tuple(getattr(pl.callbacks, name, ()) for name in ("LearningRateFinder", "BatchSizeFinder"))
    if trainer.fast_dev_run or any(isinstance(callback, tuners) for callback in trainer.callbacks):
        return fit(requested)
    # `fit` takes its checkpoint as an argument, so the ranks must agree on one before it connects them.
    with protectors.before_process_group(trainer.world_size):
        protector = protectors.open_protector(_framework(trainer, module, loader))
        if protector is not None:
            lightning_outputs.keep_directories(protector.training, trainer)
            protector.check_hooks(patches.missing_hook(pl, trainer))
            checkpoint = protector.choose(functools.partial(_find_requested, protector, requested))
    if protector is None:
        return fit(requested)
    _allow_own_config(pl, trainer, protector.training.entry)
    adapter = type("SlurmFtCallback", (LightningAdapter, pl.Callback), {})(pl, trainer, protector, requested)
    with adapter.attached(checkpoint):
        return fit(checkpoint and checkpoint.path)


def _allow_own_config(pl: Any, trainer: Any, entry: JournalEntry) -> None:
    """LightningCLI refuses to start if it finds a config file. If an earlier attempt got past that, it has saved it."""
    saves_config = getattr(getattr(pl, "cli", None), "SaveConfigCallback", ())
    for callback in trainer.callbacks:
        if isinstance(callback, saves_config) and entry.directories is not None:
            callback.overwrite = True


def _framework(trainer: Any, module: Any, loader: Any) -> Framework:
    return Framework(
        adapter="lightning",
        world_size=trainer.world_size,
        describe=functools.partial(_describe, trainer, module, loader),
        is_complete=files.is_lightning_checkpoint,
        trained=lambda: (trainer.lightning_module, list(trainer.optimizers)),
    )


def _describe(trainer: Any, module: Any, loader: Any) -> Given:
    """`loader` is the argument of `fit`. Any other exists only once training starts, as the optimizer does."""
    settings = {name: str(getattr(trainer, name, None)) for name in (*LENGTH, *SETTINGS)}
    if trainer.max_epochs is None:  # `fit` has yet to choose the default
        del settings["max_epochs"]
    declared = getattr(module, "hparams_initial", {})
    settings |= hyperparameters(declared, "hparams.") | choices(declared, "hparams.")
    if isinstance(loader, torch.utils.data.DataLoader):
        settings["batch_size"] = str(loader.batch_size)
    return Given(
        lightning_outputs.name(trainer),
        [module],
        settings,
        attributes=hyperparameters(vars(module), "self."),
        dataset=loader.dataset if isinstance(loader, torch.utils.data.DataLoader) else None,
        directories=lightning_outputs.chosen_directories(trainer),
    )


def _checkpoint_directory(trainer: Any) -> str:
    return str(getattr(trainer.checkpoint_callback, "dirpath", None) or trainer.default_root_dir)


def _writes_full_checkpoints(callback: Any) -> bool:
    saves = getattr(callback, "save_top_k", 0) != 0 or getattr(callback, "save_last", False)
    return bool(saves) and not getattr(callback, "save_weights_only", False)


def _total_steps(trainer: Any) -> int:
    """Returns 0 if the end is unknown. Before the first batch, this would make Lightning set up the data loader."""
    if not trainer.lightning_module.automatic_optimization:  # `global_step` counts the steps of each optimizer
        return max(0, int(trainer.max_steps))
    estimate = trainer.estimated_stepping_batches
    return max(0, int(estimate)) if math.isfinite(estimate) else 0


def _find_requested(protector: Protector, requested: Any) -> Candidate | None:
    """Returns the checkpoint that the script asks for. Its step is unknown, and counts as 0."""
    is_own = requested and os.path.exists(requested) and protector.checkpoints.has(os.path.abspath(requested))
    if is_own and not files.is_written(requested):
        files.set_torn_aside(Path(requested))
        return None
    if is_own and not files.is_lightning_checkpoint(requested):
        files.warn_of_partial(requested, "the optimizer or the pruning masks")
        return None
    return Candidate(DISK, 0, path=str(requested)) if requested else None


class LightningAdapter:
    """Reports progress and answers checkpoint requests. `_fit` makes it a Callback of the script's Lightning.

    The hooks call `begin`, `end_step` and `finish` earlier or later than a callback can, in order with their commits.
    """

    def __init__(self, pl: Any, trainer: Any, protector: Protector, requested: Any) -> None:
        self._pl = pl
        self._requested = str(requested or "")  # the script's own `ckpt_path`
        self._trainer = trainer
        self.protector = protector
        self.replay = LightningReplay(pl, trainer, self)
        self.step = 0
        """The last training step that has ended."""
        self.must_skip_data = False
        """Whether Lightning is about to read an epoch from its start, although it has resumed within that epoch."""
        self._defaulted = lightning_outputs.without_directory(trainer)
        self._position = (0, 0)
        self._is_random = False
        self._first_rng: State = {}  # before the epoch's first batch, until a step has drawn a random number
        self._rewritten: set[str] = set()
        self._sigterm: Any = None
        self._loaded_path: str | None = None
        self._has_begun = False
        self._is_training = False
        self._is_finished = False

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the Trainer is not part of this training."""
        return self._pl.Callback, ()

    @contextlib.contextmanager
    def attached(self, checkpoint: Candidate | None) -> Iterator[None]:
        """Wraps a training that loads `checkpoint`."""
        trainer = self._trainer
        # A logger gives each attempt a new directory, in which ModelCheckpoint would forget the best model.
        directories = self.protector.training.entry.directories or ()
        for callback, directory in zip(self._defaulted, directories, strict=False):
            callback.dirpath = directory
        with contextlib.ExitStack() as stack:
            stack.enter_context(patches.observing_saves(self._pl, trainer, self))
            stack.enter_context(patches.ignoring_files(self._pl, self._is_rewritten))
            if checkpoint and checkpoint.step:
                self.must_skip_data = True
                stack.enter_context(patches.trusting(trainer, checkpoint.path, self.replay.watch))
                stack.enter_context(patches.before_batches(self._pl, self._skip_data))
            if self.protector.hooked:
                stack.enter_context(self.replay.hooks.attached())
            trainer.callbacks = [*trainer.callbacks, self]
            try:
                yield
            finally:
                trainer.callbacks = [callback for callback in trainer.callbacks if callback is not self]

    # Lightning's callbacks

    def setup(self, *args: Any, **kwargs: Any) -> None:
        """Follows the `setup` of LightningCLI's callback, and tells `_allow_own_config` so."""
        with self.protector.training.changing() as entry:
            entry.directories = entry.directories or []

    def on_fit_start(self, trainer: Any, *args: Any, **kwargs: Any) -> None:
        self._sigterm = signal.getsignal(signal.SIGTERM)
        with self.protector.training.changing() as entry:
            entry.directories = [str(callback.dirpath) for callback in self._defaulted]
        lightning_outputs.continue_logs(self.protector.training, trainer)
        # Follow ModelCheckpoint, even if Lightning has sorted the callbacks again.
        trainer.callbacks = [*(callback for callback in trainer.callbacks if callback is not self), self]

    def on_sanity_check_start(self, *args: Any, **kwargs: Any) -> None:
        self._restore_sigterm()

    def on_train_start(self, trainer: Any, *args: Any, **kwargs: Any) -> None:
        self._is_training = True
        self.replay.check_start()
        if not self._has_begun:
            self.replay.changes.restore()
            self.protector.start_without_hooks(trainer.global_step)
            self.begin()
        self.protector.compare(self._conditions)
        # A checkpoint that was written without slurm-ft is only where the user has started this training.
        if self.protector.resumes_from_checkpoint and self._position != (0, 0):
            self.protector.lacking.extend(self._lacking())
        self.protector.verify(self._loaded_path)

    def on_train_epoch_start(self, *args: Any, **kwargs: Any) -> None:
        self.replay.has_step_in_epoch = False
        self._first_rng = {}

    def on_before_optimizer_step(self, *args: Any, **kwargs: Any) -> None:
        self.replay.check_update()

    def on_train_batch_start(
        self, trainer: Any, module: Any, batch: Any, batch_idx: int, *args: Any, **kwargs: Any
    ) -> None:
        self._position = trainer.current_epoch, batch_idx + 1
        if not (self._is_random or self._first_rng or self.protector.replaying):
            self._first_rng = random_states()

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, *args: Any, **kwargs: Any) -> None:
        if self.replay.hooks.is_ending_batch:
            return
        if trainer.global_step > self.step or self.protector.replaying:
            self.replay.check_step()
        self.end_step(outputs)

    def on_validation_start(self, *args: Any, **kwargs: Any) -> None:
        self._first_rng = {}  # starting any data loader draws a number
        self.protector.change_phase("eval")

    def on_validation_end(self, *args: Any, **kwargs: Any) -> None:
        self.protector.change_phase("train")

    def on_save_checkpoint(self, trainer: Any, module: Any, checkpoint: State) -> None:
        epoch, batches = self._position
        checkpoint[POSITION] = epoch, patches.fetched_batches(trainer) or batches
        self._note_random_numbers()
        checkpoint[IS_RANDOM] = self._is_random
        self.replay.changes.save(checkpoint, self.protector.answering)

    def on_load_checkpoint(self, trainer: Any, module: Any, checkpoint: State) -> None:
        self._is_random = checkpoint.get(IS_RANDOM, True)
        self.replay.changes.load(checkpoint)
        if self.must_skip_data:
            self._position = checkpoint.get(POSITION, self._position)
            patches.complete_last_batch(self._pl, checkpoint)

    def on_train_end(self, *args: Any, **kwargs: Any) -> None:
        self.finish()

    # The parts of a training

    def begin(self) -> None:
        """Follows the start of the protector."""
        self._has_begun = True
        self._loaded_path = str(self._trainer.ckpt_path or "") or None
        # Lightning must spare the file that the script has passed, but not one that only slurm-ft has chosen.
        if os.path.exists(self._requested):
            patches.set_resumed_path(self._trainer, self._requested)
        elif self._loaded_path and self.protector.checkpoints.has(os.path.abspath(self._loaded_path)):
            patches.set_resumed_path(self._trainer, None)
        patches.remember_last_save(self._trainer)
        self.step = self._trainer.global_step
        self._rewritten = self.protector.checkpoints.begun_since(self.step)
        are_written = any(map(_writes_full_checkpoints, self._trainer.checkpoint_callbacks))
        can_resume = are_written and not self.replay.changes.callbacks(PRUNING)
        self.protector.describe_checkpoints(can_resume, _checkpoint_directory(self._trainer))
        self._restore_sigterm()

    def _lacking(self) -> Iterator[str]:
        """Names what training has changed, and the loaded checkpoint does not restore."""
        trainer = self._trainer
        yield from self.replay.changes.lacking()
        if self.protector.replaying:
            return
        if self._is_random:
            yield "the RNG states"
        if _shuffles(trainer.train_dataloader):
            yield "the order of the data"
        if self.is_in_saved_epoch:
            has_begun = (trainer.current_epoch >= swa.swa_start for swa in self.replay.changes.callbacks(SWA))
            if any(has_begun):  # Lightning skips the hook in which SWA builds it
                yield "the schedule of SWA"
        elif any(config.reduce_on_plateau for config in trainer.lr_scheduler_configs):  # it steps after the save
            yield "the last step of ReduceLROnPlateau"

    def _note_random_numbers(self) -> None:
        if self._first_rng and self._first_rng != random_states():
            self._is_random = True
            self._first_rng = {}

    def _conditions(self) -> dict[str, str]:
        """Returns what a restart must not change. The data loaders exist only when training starts."""
        trainer = self._trainer
        conditions = {name: str(getattr(trainer, name, None)) for name in (*LENGTH, *SETTINGS)}
        for optimizer in trainer.optimizers[:1]:
            defaults = getattr(optimizer, "defaults", {})
            conditions |= {name: str(defaults[name]) for name in OPTIMIZER_SETTINGS if name in defaults}
        conditions |= hyperparameters(getattr(trainer.lightning_module, "hparams_initial", {}), "hparams.")
        loader = trainer.train_dataloader
        if hasattr(loader, "dataset") and not trainer.reload_dataloaders_every_n_epochs:
            # By now the sanity check may have filled a cache, or a checkpoint may have restored one.
            conditions |= datasets.describe(loader.dataset, with_attributes=False)
            conditions["batch_size"] = str(getattr(loader, "batch_size", None))
        return conditions

    def _is_rewritten(self, path: str) -> bool:
        """An earlier attempt has written this file in a step that is repeated. It is replaced, and gets no `-v1`."""
        return os.path.abspath(path) in self._rewritten

    def saves_whole_model(self) -> bool:
        return self.protector.answering or not self.replay.changes.pruned()

    def rescue(self, path: str) -> None:
        """Precedes a write from which training cannot resume. Moves the resume point if it is at `path`."""
        checkpoints = self.protector.checkpoints
        group = collectives.replica()
        rescued = os.path.abspath(Path(path).with_name(RESCUED))

        def move() -> tuple[int, Any] | None:
            newest = checkpoints.newest(files.is_lightning_checkpoint)
            if not (newest and newest.path == os.path.abspath(path) and os.path.isfile(path)):
                return None
            try:
                os.replace(path, rescued)
            except OSError as error:  # the script's write may still succeed
                debug(f"the resume point {path} will be overwritten: {error!r}")
                return None
            return newest.step, checkpoints.record(newest.path)

        if moved := group.broadcast(move):
            checkpoints.add(moved[0], rescued, moved[1])

    def before_save(self, path: str) -> bool:
        """Returns whether the file must be written."""
        self._rewritten.discard(os.path.abspath(path))
        self.protector.before_save(self._trainer.global_step, path)
        return not self.protector.is_loaded(path)

    def _restore_sigterm(self) -> None:
        """Lightning's handler starts a collective, and then exits with code 0 as if training had finished."""
        is_lightnings = type(signal.getsignal(signal.SIGTERM)).__module__.startswith(f"{self._pl.__name__}.")
        if is_lightnings and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, self._sigterm or signal.SIG_DFL)

    @property
    def is_in_saved_epoch(self) -> bool:
        """False once Lightning has moved on to the next epoch. With a stream, its count of batches goes on."""
        return self._position == (0, 0) or self._position[0] == self._trainer.current_epoch

    @property
    def saved_batches(self) -> int:
        """How many batches of its epoch the loaded checkpoint has trained. Valid until the next batch starts."""
        return self._position[1]

    def _skip_data(self, loader: Any) -> None:
        """Reads past the batches that the checkpoint has trained, unless the hooks have skipped them."""
        trainer = self._trainer
        if not (self.must_skip_data and self._is_training and trainer.training):
            return
        self.must_skip_data = False
        epoch, batches = self._position
        if epoch == trainer.current_epoch and not data_position.is_stateful(loader.flattened):
            with self.protector.phase("restore"):
                data_position.skip(loader.flattened, functools.partial(iter, loader), batches)

    def end_step(self, outputs: Any) -> None:
        """Follows a batch. Ignores one that only accumulates gradients, and the replay of a step."""
        protector = self.protector
        self._note_random_numbers()
        if self._trainer.global_step <= self.step:
            return
        self.step = self._trainer.global_step
        protector.inspect_callbacks(self._stateless_callbacks, self._trainer.lightning_module)
        if protector.total_steps is None:
            protector.total_steps = _total_steps(self._trainer)
        own_loss = self._own_loss(outputs)
        logged_loss = self._logged_loss()
        protector.report(self.step, own_loss if logged_loss is None else logged_loss, own_loss)
        if protector.is_requested(self.step):
            protector.begin_answer(exists=protector.is_saved(self.step))
            if protector.answering:
                with protector.surviving_write_errors():
                    self._save()
            protector.answer(self.step, protector.write_error())

    def _stateless_callbacks(self) -> list[Any]:
        def is_stateless(callback: Any) -> bool:
            hooks = ("state_dict", "on_save_checkpoint")
            return all(getattr(type(callback), hook) is getattr(self._pl.Callback, hook) for hook in hooks)

        return list(filter(is_stateless, self._trainer.callbacks))

    def _logged_loss(self) -> float | None:
        metrics = self._trainer.callback_metrics
        return next((_number(metrics[name]) for name in LOSS_NAMES if name in metrics), None)

    def _own_loss(self, outputs: Any) -> float | None:
        loss = _number(outputs.get("loss")) if isinstance(outputs, Mapping) else None
        return None if loss is None else loss * int(self._trainer.accumulate_grad_batches)  # Lightning has divided it

    def _save(self) -> None:
        trainer = self._trainer
        directory = _checkpoint_directory(trainer)
        path = collectives.replica().broadcast(
            lambda: os.path.join(directory, f"slurm-ft-step={trainer.global_step}.ckpt")
        )
        trainer.save_checkpoint(path, weights_only=False)

    def finish(self) -> None:
        """With the hooks, precedes the other `on_train_end` hooks."""
        if self._is_finished:
            return
        self._is_finished = True
        trainer = self._trainer
        is_saved = self.protector.is_saved(trainer.global_step)
        resumable = is_saved and not (self.replay.has_end_hooks() or trainer.should_stop)
        monitoring = [callback for callback in trainer.checkpoint_callbacks if getattr(callback, "monitor", None)]
        self.protector.needs([getattr(callback, "best_model_path", None) for callback in monitoring])
        self.protector.finish(trainer.global_step, collectives.replica().all(resumable), is_early=trainer.should_stop)


def _shuffles(loaders: Any) -> bool:
    """Returns whether the order of the data depends on RNG states. DistributedSampler's follows from the epoch."""
    if isinstance(loaders, Mapping):
        loaders = list(loaders.values())
    if isinstance(loaders, (list, tuple)):
        return any(map(_shuffles, loaders))
    data = torch.utils.data
    sampler = getattr(getattr(loaders, "batch_sampler", None), "sampler", None)
    return isinstance(sampler, (data.RandomSampler, data.SubsetRandomSampler, data.WeightedRandomSampler))


def _number(value: Any) -> float | None:
    return float(value.detach()) if isinstance(value, torch.Tensor) and value.numel() == 1 else None

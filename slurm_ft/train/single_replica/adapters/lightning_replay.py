"""Just-in-time checkpoints, snapshots and the exact data position for Lightning. They need its private loops.

The replay runs the forward and backward pass of one batch, because the hooks that follow expect outputs and metrics.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

from slurm_ft.train.patches import deepspeed
from slurm_ft.train.recovery.pending_checkpoint import describe
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.single_replica.adapters.lightning_changes import SWA, ChangingState, EpochChanges
from slurm_ft.train.single_replica.adapters.protector import (
    CALLBACKS_DONE,
    STEP_DONE,
    UPDATED,
    Loop,
    Protector,
    StatefulFunctions,
)
from slurm_ft.train.single_replica.adapters.replay import Checksums, WatchedCheckpoint
from slurm_ft.train.single_replica.adapters.script_attributes import Counters
from slurm_ft.train.single_replica.patches import lightning as patches
from slurm_ft.train.single_replica.state import parallelism
from slurm_ft.train.single_replica.state.rank_state import LARGE, RankState
from slurm_ft.train.state import data_position
from slurm_ft.train.state.rng import load_random_states, random_states
from slurm_ft.train.state.shards import State, module_buffers

TUNERS = ("LearningRateFinder", "BatchSizeFinder")


class LightningReplay:
    """Receives the calls of patches/lightning.py. Public callbacks start the checks of the loop, because those are
    collectives that a rank must not miss if its loop bypasses a hook."""

    def __init__(self, pl: Any, trainer: Any, adapter: Any) -> None:
        self._pl = pl
        self._trainer = trainer
        self.adapter = adapter
        self.protector: Protector = adapter.protector
        self.hooks = patches.Hooks(pl, trainer, self)
        self.changes = EpochChanges(pl, trainer)
        self.has_step_in_epoch = False
        self.position = data_position.DataPosition()
        self.averaging: list[Any] = []
        """The WeightAveraging callbacks."""
        self._before_batch: State = {}
        self._step = 0
        self._first_step = 0
        self._checks = 0
        self._stops_at_start = False  # as when `max_time`, which spans all jobs, is used up
        self._rng_before_loaders: State = {}
        self._epoch_of_loaders: int | None = None  # in which they were created
        self._counters = Counters(())
        self._loaded_entries: Checksums = {}
        self._has_set_up_data = False
        self._has_unreplayable_state = False

    def start(self) -> bool:
        """Precedes the sanity check and the `on_train_start` hooks. Returns whether the hooks are in use."""
        trainer = self._trainer
        protector = self.protector
        self._stops_at_start = trainer.should_stop
        try:
            self._find_sources()
        except (AttributeError, TypeError) as error:
            return protector.check_hooks(f"the state of Lightning is not where it was expected ({describe(error)})")
        if not protector.check_hooks(""):
            return False
        owners = trainer.lightning_module, *trainer.callbacks
        has_hooks = any(self._overrides(owner, "on_train_batch_end") for owner in owners)
        self._exchange = any(collectives.replica().gather(bool(has_hooks or self.averaging)))
        self.changes.restore()
        unsupported = self._unsupported()
        can_replay = not (unsupported or parallelism.unsupported(self._sources))
        loop = Loop(
            tracks_optimizers=self._track_optimizers,
            ends_epoch=lambda: trainer.is_last_batch,
            reload=functools.partial(patches.reload, trainer),
            loaded_entries=self._loaded_entries,
        )
        protector.start(self._sources, loop, trainer.global_step, unsupported or self.changes.describe(), can_replay)
        self.adapter.begin()
        has_large_state = any(name.startswith(LARGE) for name in RankState(self._sources).capture())
        self._has_unreplayable_state = self._sources.calls_script or has_large_state
        self._first_step = trainer.global_step
        if protector.replaying:
            self._loop.restart_epoch(self._before_batch)
        elif self.adapter.must_skip_data:
            self.changes.complete_averaging()
        self._step = trainer.global_step
        return True

    def _find_sources(self) -> None:
        trainer = self._trainer
        module = trainer.lightning_module
        self._loop = patches.FitLoop(trainer)
        owners = module, *trainer.callbacks
        self._counters = Counters([owner for owner in owners if self._overrides(owner, "on_save_checkpoint")])
        self._loop.state_dict()  # fails now, and not during training, if the loop's counters have changed
        self.averaging = [each for each in trainer.callbacks if patches.averaged_model(self._pl, each) is not None]
        averages = [patches.averaged_model(self._pl, callback).module for callback in self.averaging]
        model = trainer.model if deepspeed.is_engine(trainer.model) else module
        self._sources = parallelism.find_sources([model, *averages], trainer.optimizers, self._parts())
        if self.changes.describe():
            self._sources = ChangingState(self._sources)
        self._sources.framework = StatefulFunctions(self._hook_state, self._load_hook_state)
        self._sources.calls_script = bool(self._checkpoint_hooks("on_save_checkpoint"))
        self._sources.position = self.position
        self._tracked = list(trainer.optimizers), self._schedulers()

    def _schedulers(self) -> dict[str, Any]:
        return {f"scheduler.{n}": config.scheduler for n, config in enumerate(self._trainer.lr_scheduler_configs)}

    def _track_optimizers(self) -> bool:
        """Follows a replacement if a restart can load its state into the optimizers and schedulers that it builds."""
        optimizers = list(self._trainer.optimizers)
        known_optimizers, known_schedulers = self._tracked
        schedulers = known_schedulers if self.changes.callbacks(SWA) else self._schedulers()  # SWA restores its own
        if (optimizers, schedulers) == (known_optimizers, known_schedulers):
            return True
        if _layout(optimizers, schedulers) != _layout(self._sources.optimizers, known_schedulers):
            return False
        self._tracked = optimizers, schedulers
        self._sources.optimizers = optimizers
        self._sources.extra.update(schedulers)
        return True

    def _overrides(self, owner: Any, hook: str) -> bool:
        """Returns whether the script or a third party implements this hook."""
        module = getattr(getattr(owner, hook), "__module__", "")
        return owner is not self.adapter and not module.startswith(f"{self._pl.__name__}.")

    def _unsupported(self) -> str:
        """Returns why no step of this training can be replayed, or ""."""
        if tuner := next(filter(self.changes.callbacks, TUNERS), ""):
            return f"{tuner} changes the model or optimizer between epochs"
        reads_own_batches = patches.reads_own_batches(self._trainer.lightning_module)
        return "training_step reads its own batches" if reads_own_batches else ""

    def _parts(self) -> dict[str, Any]:
        trainer = self._trainer
        parts: dict[str, Any] = {"totals": patches.EpochTotals(trainer)}
        parts |= {"loop": StatefulFunctions(self._loop_state, self._load_loop)}
        parts["loaders"] = StatefulFunctions(lambda: self._rng_before_loaders, self._load_rng_before_loaders)
        parts |= self._schedulers()
        # SWA's state has a whole model, and changes only when an epoch starts. Lightning's checkpoint restores it.
        omitted = [self.adapter, *self.changes.callbacks(SWA)]
        owners = {callback.state_key: callback for callback in trainer.callbacks if callback not in omitted}
        owners |= {"precision": trainer.precision_plugin, "datamodule": trainer.datamodule}
        for name, owner in owners.items():
            if owner is not None:
                parts[name] = StatefulFunctions(owner.state_dict, functools.partial(_load_unless_empty, owner))
        for index, callback in enumerate(self.averaging):
            count = patches.averaged_model(self._pl, callback).n_averaged
            parts[f"averaged.{index}"] = StatefulFunctions(count.item, count.fill_)
        return parts

    def _load_rng_before_loaders(self, state: State) -> None:
        self._rng_before_loaders = state

    def _loop_state(self) -> tuple[State, ...]:
        script = {"counters": self._counters.state_dict(), "epoch_of_loaders": self._epoch_of_loaders}
        return self._before_batch, self._loop.state_dict(), script

    def _load_loop(self, state: tuple[State, ...]) -> None:
        for script in state[2:]:  # earlier releases have not stored it
            self._counters.load_state_dict(script["counters"])
            self._epoch_of_loaders = script["epoch_of_loaders"]
        before, after = state[:2]
        if not self.protector.restores_stop:
            before = before and before | {"should_stop": False}
            after = after | {"should_stop": self._stops_at_start}
        self._before_batch = before
        self._loop.load_state_dict(after)

    def _checkpoint_hooks(self, name: str) -> list[Callable[[State], None]]:
        trainer = self._trainer
        module = self._trainer.lightning_module
        callbacks = [callback for callback in trainer.callbacks if self._overrides(callback, name)]
        hooks: list[Any] = [functools.partial(getattr(callback, name), trainer, module) for callback in callbacks]
        return hooks + ([getattr(module, name)] if self._overrides(module, name) else [])

    def _standard_entries(self) -> State:
        """Returns what hooks expect in a checkpoint, without a collective."""
        trainer = self._trainer
        module = self._trainer.lightning_module
        parameters = {name: parameter.detach() for name, parameter in module.named_parameters(remove_duplicate=False)}
        return {
            "state_dict": parameters | module_buffers(module),
            "optimizer_states": [{} for _ in trainer.optimizers],
            "hyper_parameters": dict(module.hparams),
        }

    def _hook_state(self) -> State:
        """Returns what the script's `on_save_checkpoint` hooks add to a checkpoint, and the monitored metrics."""
        trainer = self._trainer
        standard = self._standard_entries()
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

    def watch(self, checkpoint: State) -> State:
        """Returns the checkpoint that the script's hooks are to load."""
        has_hooks = self.protector.hooked and bool(self._checkpoint_hooks("on_save_checkpoint"))
        return WatchedCheckpoint(checkpoint, self._loaded_entries) if has_hooks else checkpoint

    def _load_hook_state(self, state: State) -> None:
        metrics = state.pop("callback_metrics", {})
        if not self.protector.replaying:  # or an entry that only copies a metric would pass for state
            self._loop.metrics.update(metrics)
        checkpoint = self.watch(self._standard_entries() | state)
        for hook in self._checkpoint_hooks("on_load_checkpoint"):
            hook(checkpoint)

    # The loop

    def can_replay_from_here(self) -> bool:
        """Returns whether the last step can be replayed on top of a checkpoint that is written now.

        What `on_save_checkpoint` hooks add is not captured at each step, and neither is large state. After the step's
        hooks, such as at the end of the epoch, it may have advanced, and the replay would advance it again.
        """
        has_changed_since = bool(self.changes.describe()) and not self.has_step_in_epoch
        return self.hooks.is_ending_batch or not (self._has_unreplayable_state or has_changed_since)

    def set_up_data(self, creates_loaders: Callable[[], bool]) -> None:
        """Gives `train_dataloader()` the RNG states and the epoch that it had before the restart.

        It may split the data, or choose it by the epoch. Lightning counts the epochs until a reload from there too.
        """
        current = random_states()
        if self.protector.replaying and self._rng_before_loaders:
            load_random_states(self._rng_before_loaders)
            epoch = self._trainer.current_epoch if self._epoch_of_loaders is None else self._epoch_of_loaders
            with self._loop.in_epoch(epoch):
                creates_loaders()
            load_random_states(current)
        elif creates_loaders():
            self._epoch_of_loaders = self._trainer.current_epoch
            self._rng_before_loaders = current
        # By the next call, Lightning 2.4 has reset the counters, and an unfinished epoch would look finished.
        if self.adapter.must_skip_data and not self.protector.replaying and not self._has_set_up_data:
            self._loop.leave_finished_epoch()
        self._has_set_up_data = True

    def begin_batch(self) -> None:
        loop = self._loop
        position = self.position
        is_first_after_resume = self.adapter.must_skip_data and self.adapter.is_in_saved_epoch
        self.adapter.must_skip_data = False
        if position.restored:
            self.protector.begin_replayed_step()
            loop.load_state_dict(self._before_batch)
            with loop.repositioning(loop.batches_done) as (start, ahead):
                position.rewind(loop.loaders, start, ahead)
        elif is_first_after_resume and not data_position.is_stateful(loop.loaders):
            # Lightning would repeat the epoch's data.
            reads_own_batches = patches.reads_own_batches(self._trainer.lightning_module)
            batches = self.adapter.saved_batches if reads_own_batches else loop.batches_done
            with loop.repositioning(batches) as (start, _), self.protector.phase("restore"):
                position.start_epoch(loop.loaders, batches)
                data_position.skip(loop.loaders, start, batches)
        self._before_batch = loop.state_dict()

    def check_start(self) -> None:
        if patches.RUN_STAGE not in self.hooks.called:
            self.protector.check_hooks(f"the training loop of lightning does not use {patches.RUN_STAGE} as expected")

    def check_update(self) -> None:
        """Checks the hooks before the updates of the first two steps. After one, a dead rank would block its commit."""
        if self.protector.replaying:
            self.protector.check_hooks("the training loop of lightning repeats the last update")
        elif self._checks == 0:
            self._checks = 1
            self.protector.check_calls(patches.BEFORE_UPDATE, self.hooks.called)
        elif self._checks == 1 and self.adapter.step > self._first_step:
            self._checks = 2
            self.protector.check_calls(patches.AFTER_UPDATE, self.hooks.called)

    def check_step(self) -> None:
        """Follows a training step, whose update `check_update` should have seen."""
        if self._checks == 0:
            self.protector.check_hooks("the training loop of lightning does not call on_before_optimizer_step")

    def end_batch(self, outputs: Any, hooks: patches.BatchEndHooks) -> None:
        """Runs the `on_train_batch_end` hooks, except those that had finished before the failure."""
        protector = self.protector
        trainer = self._trainer
        replayed = protector.replaying
        if trainer.global_step == self._step and not replayed:  # gradients are being accumulated
            for hook in hooks:
                hook()
            return
        self.has_step_in_epoch = True
        if replayed:
            protector.check_calls(patches.BEFORE_UPDATE, self.hooks.called)
            self.changes.end_replay()
        else:
            self.check_step()
        if self._exchange or protector.needs_each_stage or not self._are_hooks_harmless():
            self._run_in_stages(hooks)
        else:
            protector.run_harmless(trainer.global_step, hooks)
        protector.reach(trainer.global_step, STEP_DONE)
        self._step = trainer.global_step
        self.adapter.end_step(outputs)

    def _are_hooks_harmless(self) -> bool:
        """Returns whether the `on_train_batch_end` hooks of this step only show progress."""
        trainer = self._trainer
        owners = (owner for owner in (trainer.lightning_module, *trainer.callbacks) if owner is not self.adapter)
        return all(patches.only_shows_progress(self._pl, owner, trainer.global_step) for owner in owners)

    def _run_in_stages(self, hooks: patches.BatchEndHooks) -> None:
        protector = self.protector
        trainer = self._trainer
        protector.reach(trainer.global_step, UPDATED, self._exchange)
        if not protector.replaying:
            protector.begin_hooks()
            hooks.callbacks()
        protector.reach(trainer.global_step, CALLBACKS_DONE, self._exchange)
        if not protector.replaying:
            hooks.checkpoints()
            protector.begin_hooks()
            hooks.module()

    @contextlib.contextmanager
    def swapping(self, callback: Any) -> Iterator[None]:
        """Wraps the exchange of trained and averaged weights before and after a validation."""
        jit = self.protector.jit
        modules = self._sources.modules
        index = 1 + self.averaging.index(callback)
        with jit.rearranging() if jit else contextlib.nullcontext():
            yield
            modules[0], modules[index] = modules[index], modules[0]

    def has_end_hooks(self) -> bool:
        """Returns whether the end of training changes the state in ways that a resume from a final checkpoint skips."""
        owners = self._trainer.lightning_module, *self._trainer.callbacks
        return bool(self.averaging) or any(self._overrides(owner, "on_train_end") for owner in owners)


def _layout(optimizers: list[Any], schedulers: dict[str, Any]) -> tuple[list[type], list[list[int]]]:
    classes = [type(each) for each in (*optimizers, *schedulers.values())]
    return classes, [list(map(id, group["params"])) for each in optimizers for group in each.param_groups]


def _load_unless_empty(owner: Any, state: State) -> None:
    if state:
        owner.load_state_dict(state)

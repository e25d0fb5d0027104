"""Connects the private loops of Lightning's Trainer to adapters/lightning_replay.py.

Classes and modules are patched for the duration of `fit`, not objects, because scripts copy and pickle those.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import operator
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import torch

from slurm_ft.train.notices import warn
from slurm_ft.train.patches import deepspeed, object_collectives
from slurm_ft.train.patches.wrapping import assign, collecting_errors, mismatch, parameters_of, require, wrap, wrapped
from slurm_ft.util import private

State = dict[str, Any]

RUN_STAGE = "Trainer._run_stage"
ADVANCE = "_TrainingEpochLoop.advance"
FETCHER_ITER = "_PrefetchDataFetcher.__iter__"
FETCHER_NEXT = "_PrefetchDataFetcher.__next__"
CALLBACK_HOOKS = "_call_callback_hooks"
MODULE_HOOKS = "_call_lightning_module_hook"
OPTIMIZER_STEP = "Strategy.optimizer_step"
UPDATE = "_call_lightning_module_hook for on_before_optimizer_step"
BATCH_END = "_call_lightning_module_hook for on_train_batch_end"
BEFORE_UPDATE = (ADVANCE, FETCHER_ITER, FETCHER_NEXT, CALLBACK_HOOKS, MODULE_HOOKS, OPTIMIZER_STEP)
"""What the loop must have called when it is about to update the weights."""
AFTER_UPDATE = (UPDATE, BATCH_END)

ATTRIBUTES = (
    "_logger_connector._callback_metrics",
    "_logger_connector.update_train_step_metrics",
    "fit_loop._combined_loader",
    "fit_loop._data_fetcher",
    "fit_loop._restarting",
    "fit_loop.epoch_progress.current.started",
    "fit_loop.epoch_loop._results",
    "fit_loop.epoch_loop.automatic_optimization",
    "fit_loop.epoch_loop.batch_progress.current.ready",
    "fit_loop.epoch_loop.manual_optimization",
    "fit_loop.epoch_loop.val_loop",
)
"""The private attributes of a Trainer that this module uses."""
PASSIVE_AT_BATCH_END = (
    "callbacks.callback",
    "callbacks.progress.rich_progress",
    "callbacks.progress.tqdm_progress",
    "core.hooks",
)
"""The modules of Lightning whose `on_train_batch_end` is empty, or draws a progress bar."""


class BatchEndHooks(NamedTuple):
    """The `on_train_batch_end` hooks, in the order in which Lightning calls them."""

    callbacks: Callable[[], None]
    checkpoints: Callable[[], None]
    module: Callable[[], None]


def wrap_fit(pl: Any, check_optimizers: Callable[[Any], Any], fit: Callable[..., Any]) -> None:
    """Routes Trainer.fit through `fit(trainer, model, loader, ckpt_path, original)`. The last takes the checkpoint."""
    running: list[Any] = []

    @wrap("lightning", pl.Trainer, "fit")
    def _(original: Any, trainer: Any, *args: Any, **kwargs: Any) -> Any:
        if running:  # a callback may fit another model, such as a linear probe
            return original(trainer, *args, **kwargs)
        names = list(parameters_of(original))[1:]
        index = names.index("ckpt_path") if "ckpt_path" in names else len(args)
        is_positional = index < len(args)

        def run(checkpoint: Any) -> Any:
            if is_positional:
                return original(trainer, *args[:index], checkpoint, *args[index + 1 :], **kwargs)
            return original(trainer, *args, **kwargs | {"ckpt_path": checkpoint})

        running.append(trainer)
        try:
            model = args[0] if args else kwargs.get("model")
            loader = args[1] if len(args) > 1 else kwargs.get("train_dataloaders")
            return fit(trainer, model, loader, args[index] if is_positional else kwargs.get("ckpt_path"), run)
        finally:
            running.clear()

    @wrap("lightning", pl.strategies.Strategy, "setup_optimizers")
    def setup_optimizers(original: Any, strategy: Any, *args: Any, **kwargs: Any) -> None:
        original(strategy, *args, **kwargs)
        check_optimizers(strategy.optimizers)


def routed(target: Any, name: str, wrapper: Any, owner: Any = None) -> contextlib.AbstractContextManager[None]:
    """Routes the calls of `name` whose first argument is `target` through `wrapper(bound_original, ...)`."""

    def route(original: Any, first: Any, *args: Any, **kwargs: Any) -> Any:
        bound = functools.partial(original, first)
        return wrapper(bound, *args, **kwargs) if first is target else bound(*args, **kwargs)

    return wrapped("lightning", owner or type(target), name, route)


def observing_saves(pl: Any, trainer: Any, adapter: Any) -> contextlib.AbstractContextManager[None]:
    """Tells the protector of each checkpoint. No callback receives the path, so this wraps the public method."""
    protector = adapter.protector

    def save(original: Any, filepath: Any, *args: Any, **kwargs: Any) -> None:
        # Ranks may name different files, such as in directories with the time. Rank 0's is the one that is written.
        with object_collectives.signed():
            path = trainer.strategy.broadcast(str(filepath))
        weights_only = args[0] if args else kwargs.get("weights_only")
        is_resume_point = not weights_only and adapter.saves_whole_model()
        if not is_resume_point:
            adapter.rescue(path)
        with (
            protector.phase("checkpoint"),
            collecting_errors("lightning", pl.strategies.Strategy, "save_checkpoint") as errors,
        ):
            if adapter.before_save(path):
                original(filepath, *args, **kwargs)
        has_failed = trainer.strategy.reduce_boolean_decision(bool(errors), all=False)
        if errors:  # raised only now, behind the collectives in which the other ranks wait
            raise errors[0]
        if is_resume_point and not has_failed:
            if trainer.is_global_zero:
                private.forbid_foreign_writes(Path(path))  # so that `trusting` applies to it
            protector.saved(trainer.global_step, path, adapter.replay.can_replay_from_here())

    return routed(trainer, "save_checkpoint", save)


def ignoring_files(pl: Any, is_ignored: Callable[[str], bool]) -> contextlib.AbstractContextManager[None]:
    """Makes ModelCheckpoint reuse the names of these files. `is_ignored` must be equal in all ranks."""

    def file_exists(original: Any, callback: Any, filepath: Any, *args: Any, **kwargs: Any) -> Any:
        exists = original(callback, filepath, *args, **kwargs)  # a collective
        return exists and not is_ignored(str(filepath))

    owner = pl.callbacks.ModelCheckpoint
    return (
        wrapped("lightning", owner, "file_exists", file_exists)
        if hasattr(owner, "file_exists")
        else contextlib.nullcontext()
    )


def set_resumed_path(trainer: Any, path: str | None) -> None:
    """Sets the checkpoint that training counts as having resumed from, which ModelCheckpoint never deletes."""
    connector = getattr(trainer, "_checkpoint_connector", None)
    if hasattr(connector, "_ckpt_path"):
        assign(connector, "_ckpt_path", path)


def reload(trainer: Any, path: str, with_optimizers: bool) -> None:
    """Loads a checkpoint within the loop, whose own state stays."""
    connector = trainer._checkpoint_connector
    remembered = connector._ckpt_path
    connector._restore_modules_and_callbacks(path)
    if with_optimizers and trainer.strategy.lightning_restore_optimizer:
        for optimizer in trainer.optimizers:
            optimizer.state.clear()  # or the device would hold it twice
        connector.restore_optimizers()
    connector._loaded_checkpoint = {}
    connector._ckpt_path = remembered


def remember_last_save(trainer: Any) -> None:
    """ModelCheckpoint's state omits that it has saved, so it would write last.ckpt once more when training ends."""
    for callback in trainer.checkpoint_callbacks:
        if getattr(callback, "_last_checkpoint_saved", None) == "" and getattr(callback, "last_model_path", ""):
            assign(callback, "_last_checkpoint_saved", callback.last_model_path)


def trusting(trainer: Any, path: str, watch: Callable[[State], State]) -> contextlib.AbstractContextManager[None]:
    """Lets Lightning unpickle any object in the checkpoint at `path`, which this run has written, and applies `watch`.

    If another user could have changed it since, Lightning's own rule stays: by default, tensors and plain data only.
    """

    def load(original: Any, checkpoint_path: Any, *args: Any, **kwargs: Any) -> Any:
        if str(checkpoint_path) == path and "weights_only" in kwargs:
            try:
                private.check(Path(path))
                kwargs["weights_only"] = False
            except private.NotPrivate as error:
                warn("untrusted_checkpoint", f"{error}, so it may not load; if you trust it, run `chmod go-w` on it")
        checkpoint = original(checkpoint_path, *args, **kwargs)
        return watch(checkpoint) if str(checkpoint_path) == path else checkpoint

    return routed(trainer.strategy, "load_checkpoint", load)


def before_batches(pl: Any, callback: Callable[[Any], None]) -> contextlib.AbstractContextManager[None]:
    """Calls `callback(combined_loader)` before each batch is read, if Lightning has that public class."""

    def next_batch(original: Any, loader: Any) -> Any:
        callback(loader)
        return original(loader)

    combined = getattr(pl.utilities, "CombinedLoader", None)
    return (
        wrapped("lightning", combined, "__next__", next_batch)
        if hasattr(combined, "__next__")
        else contextlib.nullcontext()
    )


def complete_last_batch(pl: Any, checkpoint: State) -> None:
    """Counts the batch in whose `on_train_batch_end` a checkpoint was written, if Lightning would train it again."""
    epoch_loop = getattr(pl.loops, "_TrainingEpochLoop", None)
    if epoch_loop is None or hasattr(epoch_loop, "restarted_on_train_batch_end"):
        return
    progress = checkpoint.get("loops", {}).get("fit_loop", {}).get("epoch_loop.batch_progress", {})
    for tracker in (progress.get("total", {}), progress.get("current", {})):
        if tracker.get("completed", 0) + 1 == tracker.get("processed"):
            tracker["completed"] += 1


def missing_hook(pl: Any, trainer: Any) -> str:
    """Returns which of the hooks that a replay needs is missing or has changed, or ""."""
    try:
        operator.attrgetter(*ATTRIBUTES)(trainer)
        call = _call_module(pl)
        fetcher = _fetcher_class(pl)
    except (AttributeError, ImportError) as error:
        return f"Lightning's loop has changed ({error})"
    epoch_loop = type(trainer.fit_loop.epoch_loop)
    return (
        mismatch(pl.Trainer, "_run_stage")
        or mismatch(pl.Trainer, "_run_sanity_check", more=True)
        or mismatch(call, CALLBACK_HOOKS, "trainer", "hook_name", "monitoring_callbacks")
        or mismatch(call, MODULE_HOOKS, "trainer", "hook_name")
        or mismatch(pl.strategies.Strategy, "optimizer_step", "optimizer", "closure")
        or mismatch(pl.strategies.Strategy, "backward", "closure_loss", more=True)
        or mismatch(epoch_loop, "advance", more=True)
        or mismatch(epoch_loop, "update_lr_schedulers", more=True)
        or mismatch(fetcher, "__iter__")
        or mismatch(fetcher, "__next__")
    )


def _call_module(pl: Any) -> Any:
    return importlib.import_module(f"{pl.__name__}.trainer.call")


def _fetcher_class(pl: Any) -> Any:
    return pl.loops.fetchers._PrefetchDataFetcher


def _is_tracked(trainer: Any, fetcher: Any) -> bool:
    return fetcher is trainer.fit_loop._data_fetcher and not hasattr(fetcher, "slurm_ft_repositioning")


def averaged_model(pl: Any, callback: Any) -> Any:
    """Returns the AveragedModel of a WeightAveraging callback, or None."""
    is_averaging = isinstance(callback, getattr(pl.callbacks, "WeightAveraging", ()))
    if not is_averaging:
        return None
    require(callback, "_swap_models")
    return callback._average_model


def has_reset_weights(pruning: Any, epoch: int) -> bool:
    """Returns whether a ModelPruning callback has returned the weights to their initial values before `epoch`."""
    resets = getattr(pruning, "_use_lottery_ticket_hypothesis", False)
    return any(map(resets, range(epoch))) if callable(resets) else bool(resets)


def only_shows_progress(pl: Any, owner: Any, step: int) -> bool:
    """Returns True if the `on_train_batch_end` of a callback or module is known to do no more than that at `step`."""
    author = str(getattr(owner.on_train_batch_end, "__module__", "")).removeprefix(f"{pl.__name__}.")
    if type(owner) is not pl.callbacks.ModelCheckpoint or author != "callbacks.model_checkpoint":
        return author in PASSIVE_AT_BATCH_END
    every = getattr(owner, "_every_n_train_steps", 1)
    saves_by_step = every >= 1 and step % every == 0
    saves_by_time = getattr(owner, "_train_time_interval", True) is not None  # it then broadcasts at each step
    return not (saves_by_step or saves_by_time)


def reads_own_batches(module: Any) -> bool:
    return "dataloader_iter" in parameters_of(module.training_step)


def fetched_batches(trainer: Any) -> int | None:
    """Returns how many batches of this epoch a `training_step` has read by itself, or None if that is unknown."""
    fetcher = getattr(trainer.fit_loop, "_data_fetcher", None)
    return getattr(fetcher, "fetched", None) if reads_own_batches(trainer.lightning_module) else None


class FitLoop:
    """The counters and the data fetcher of a Trainer's fit loop."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._loop = trainer.fit_loop

    @property
    def loaders(self) -> list[Any]:
        return list(self._loop._combined_loader.flattened)

    @property
    def metrics(self) -> Any:
        """`callback_metrics`, without the collective that its property may start."""
        return self._trainer._logger_connector._callback_metrics

    @property
    def batches_done(self) -> int:
        return int(self._loop.epoch_loop.batch_progress.current.ready)

    def state_dict(self) -> State:
        """Omits the data loaders' state, unlike the loop's own method."""
        state = {"epoch_progress": self._loop.epoch_progress.state_dict(), "should_stop": self._trainer.should_stop}
        return dict(self._loop.epoch_loop.state_dict(state, "epoch_loop."))

    def load_state_dict(self, state: State) -> None:
        """Loads the counters without Lightning's restart logic, which skips hooks and validations."""
        loop = self._loop
        epoch = self._loop.epoch_loop
        loop.load_state_dict(state)
        self._trainer.should_stop = state["should_stop"]
        for inner in (loop, epoch, epoch.val_loop, epoch.automatic_optimization, epoch.manual_optimization):
            inner._restarting = False
            if hasattr(inner, "on_iteration_done"):  # it clears the further flags of the versions that have it
                inner.on_iteration_done()

    @contextlib.contextmanager
    def in_epoch(self, epoch: int) -> Iterator[None]:
        """Within the context, `current_epoch` has this value."""
        progress = self._loop.epoch_progress.current
        current = progress.completed
        progress.completed = epoch
        try:
            yield
        finally:
            progress.completed = current

    def leave_finished_epoch(self) -> None:
        """With `max_steps`, Lightning would follow a checkpoint from the end of an epoch with an empty epoch."""
        progress = self._loop.epoch_progress.current
        epoch = self._loop.epoch_loop
        if progress.ready == progress.processed:
            for inner in (self._loop, epoch, epoch.val_loop):
                inner._restarting = False

    def restart_epoch(self, state: State) -> None:
        """Makes the loop enter the epoch of `state` again, including its `on_train_epoch_start` hooks."""
        self.load_state_dict(state)
        for tracker in (self._loop.epoch_progress.total, self._loop.epoch_progress.current):
            tracker.ready -= 1
            tracker.started -= 1

    @contextlib.contextmanager
    def repositioning(self, batches: int) -> Iterator[tuple[Callable[[], Iterator[Any]], int]]:
        """Yields a function that restarts the fetcher without telling the adapter, and how far it reads ahead.

        The caller takes it behind that many `batches`.
        """
        fetcher = self._loop._data_fetcher
        yields_iterators = reads_own_batches(self._trainer.lightning_module)
        ahead = fetcher.prefetch_batches if fetcher.length is None and not yields_iterators else 0

        def start() -> Any:
            return next(iter(fetcher)) if yields_iterators else iter(fetcher)

        fetcher.slurm_ft_repositioning = True
        yield start, ahead
        del fetcher.slurm_ft_repositioning
        fetcher.fetched = batches + ahead


class EpochTotals:
    """The running sums of the values that training logs with `on_epoch`, which a scheduler may monitor."""

    def __init__(self, trainer: Any) -> None:
        self._results = trainer.fit_loop.epoch_loop._results
        self._pending: State = {}  # a metric exists only once the replay has logged it

    def state_dict(self) -> State:
        metrics = {key: metric for key, metric in self._results.items() if metric.is_tensor and metric.meta.on_epoch}
        return self._pending | {key: metric.metric_state for key, metric in metrics.items()}

    def load_state_dict(self, state: State) -> None:
        self._pending = {} if self._results else state
        for key in state.keys() & self._results.keys():
            for name, value in state[key].items():
                setattr(self._results[key], name, value)


class Hooks:
    """After the protector has given up the hooks, they pass each call on unchanged."""

    def __init__(self, pl: Any, trainer: Any, replay: Any) -> None:
        self._pl = pl
        self._trainer = trainer
        self._replay = replay
        self._protector = replay.protector
        self._batch_end_callbacks: Callable[..., None] | None = None
        self.called: set[str] = set()
        """The hooks that the loop has called as expected."""
        self.is_ending_batch = False
        """Whether these hooks, rather than Lightning, are calling the `on_train_batch_end` hooks."""

    @contextlib.contextmanager
    def attached(self) -> Iterator[None]:
        with (
            wrapped("lightning", _fetcher_class(self._pl), "__iter__", self._start_epoch),
            routed(self._trainer, "_run_stage", self._run_stage),
        ):
            yield

    def _start_epoch(self, original: Any, fetcher: Any) -> Any:
        """`estimated_stepping_batches` starts the first epoch's iterator long before the loop."""
        if _is_tracked(self._trainer, fetcher) and hasattr(fetcher, "prefetch_batches"):
            self.called.add(FETCHER_ITER)
            self._replay.position.start_epoch(fetcher.combined_loader.flattened)
        return original(fetcher)

    def _run_stage(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        epoch_loop = trainer.fit_loop.epoch_loop
        call = _call_module(self._pl)
        self.called.add(RUN_STAGE)
        if not self._replay.start():
            return original(*args, **kwargs)
        patches = [
            routed(trainer, CALLBACK_HOOKS, self._callback_hook, call),
            routed(trainer, MODULE_HOOKS, self._module_hook, call),
            routed(trainer, "_run_sanity_check", self._unless_replaying),
            routed(trainer.strategy, "optimizer_step", self._optimizer_step),
            routed(trainer.strategy, "backward", self._backward),
            routed(epoch_loop, "advance", self._advance),
            routed(epoch_loop, "update_lr_schedulers", self._unless_replaying),
            wrapped("lightning", _fetcher_class(self._pl), "__next__", self._fetch),
        ]
        if hasattr(trainer.fit_loop, "setup_data"):
            patches.append(routed(trainer.fit_loop, "setup_data", self._setup_data))
        # A replay enters its epoch again, but the checkpoint has the layers and groups that were added then.
        for callback in self._replay.changes.callbacks("BaseFinetuning"):
            patches.append(routed(callback, "on_train_epoch_start", self._unless_replaying))
        if self._replay.averaging:
            patches.append(wrapped("lightning", self._pl.callbacks.WeightAveraging, "_swap_models", self._swap))
        with contextlib.ExitStack() as stack:
            for patch in patches:
                stack.enter_context(patch)
            # An exception must reach the protector before Lightning's teardown moves the model.
            return self._protector.run(original, *args, **kwargs)

    def _setup_data(self, original: Any, *args: Any, **kwargs: Any) -> None:
        """The loop calls this before each epoch. It calls `train_dataloader()` the first time, and for a reload."""
        loop = self._trainer.fit_loop

        def creates_loaders() -> bool:
            before = loop._combined_loader
            original(*args, **kwargs)
            return loop._combined_loader is not before

        self._replay.set_up_data(creates_loaders)

    def _callback_hook(self, original: Any, hook_name: str, *args: Any, **kwargs: Any) -> None:
        if hook_name == "on_train_batch_start":
            self.called.add(CALLBACK_HOOKS)
        elif hook_name == "on_validation_start":
            self._protector.change_phase("eval")  # it waits for a snapshot, before any callback swaps the weights
        elif hook_name == "on_train_end":
            self._replay.adapter.finish()
        module_hook_follows = self._protector.hooked and MODULE_HOOKS in self.called
        if hook_name == "on_train_batch_end" and module_hook_follows:
            self._batch_end_callbacks = functools.partial(original, hook_name, *args, **kwargs)
        elif hook_name == "on_train_epoch_end" and not kwargs.get("monitoring_callbacks"):
            self._without_repeated_pause(original, hook_name, *args, **kwargs)
        else:
            original(hook_name, *args, **kwargs)

    def _without_repeated_pause(self, hook: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        was_stopping = self._trainer.should_stop
        result = hook(*args, **kwargs)
        if self._protector.repeats_pause(self._trainer.global_step):
            self._trainer.should_stop = was_stopping
        return result

    def _module_hook(self, original: Any, hook_name: str, *args: Any, **kwargs: Any) -> Any:
        call = functools.partial(original, hook_name, *args, **kwargs)
        if hook_name in ("on_train_batch_end", "on_train_epoch_end"):
            call = functools.partial(self._without_repeated_pause, call)
        if hook_name == "on_train_batch_start":
            self.called.add(MODULE_HOOKS)
        if hook_name == "on_train_batch_end" and self._batch_end_callbacks:
            return self._end_batch(self._batch_end_callbacks, call, args[0] if args else kwargs.get("outputs"))
        if self._protector.replaying and hook_name == "optimizer_step":
            return self._optimizer_step(None, *args[2:])
        if self._protector.replaying and hook_name == "on_before_zero_grad":  # scripts update moving averages there
            return None
        result = call()
        if hook_name == "on_train_start":  # it follows those of the callbacks
            self._protector.end_start_hooks()
        if hook_name == "on_before_optimizer_step":  # the forward and backward pass run inside optimizer.step()
            self.called.add(UPDATE)
            self._protector.begin_update()
        return result

    def _end_batch(self, callbacks: Callable[..., None], module: Callable[[], None], outputs: Any) -> None:
        others = functools.partial(callbacks, monitoring_callbacks=False)
        checkpoints = functools.partial(callbacks, monitoring_callbacks=True)
        self.called.add(BATCH_END)
        self._batch_end_callbacks = None
        self.is_ending_batch = True
        try:
            self._replay.end_batch(outputs, BatchEndHooks(others, checkpoints, module))
        finally:
            self.is_ending_batch = False

    def _optimizer_step(self, original: Any, optimizer: Any, closure: Any, *args: Any, **kwargs: Any) -> Any:
        self.called.add(OPTIMIZER_STEP)
        if not self._protector.replaying:
            return original(optimizer, closure, *args, **kwargs)
        with torch.set_grad_enabled(not deepspeed.is_engine(self._trainer.model)):
            result = closure()
        optimizer.zero_grad()
        return result

    def _backward(self, original: Any, closure_loss: Any, *args: Any, **kwargs: Any) -> Any:
        """DeepSpeed would add the gradients of the replay to those of the next step."""
        skip = self._protector.replaying and deepspeed.is_engine(self._trainer.model)
        return closure_loss if skip else original(closure_loss, *args, **kwargs)

    def _unless_replaying(self, original: Any, *args: Any, **kwargs: Any) -> None:
        if not self._protector.replaying:
            original(*args, **kwargs)

    def _advance(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        self.called.add(ADVANCE)
        if self._batch_end_callbacks:  # the loop has not called the module's hook
            self._batch_end_callbacks()
            self._batch_end_callbacks = None
        if self._protector.hooked:
            self._replay.begin_batch()
        if not self._protector.replaying:
            return original(*args, **kwargs)
        # The replay's metrics come from the updated weights, so they are not the metrics of that step.
        with routed(self._trainer._logger_connector, "update_train_step_metrics", lambda _: None):
            return original(*args, **kwargs)

    def _fetch(self, original: Any, fetcher: Any) -> Any:
        if _is_tracked(self._trainer, fetcher):
            self.called.add(FETCHER_NEXT)
            return self._replay.position.fetch(functools.partial(original, fetcher))
        return original(fetcher)

    def _swap(self, original: Any, callback: Any, *args: Any, **kwargs: Any) -> None:
        with self._replay.swapping(callback) if callback in self._trainer.callbacks else contextlib.nullcontext():
            original(callback, *args, **kwargs)

"""Connects the private loops of Lightning's Trainer to adapters/lightning.py.

Classes and modules are patched for the duration of `fit`, not objects, because scripts copy and pickle those.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import inspect
import os
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch

from slurm_ft.train.patches import deepspeed
from slurm_ft.train.patches.wrapping import collecting_errors, wrap, wrapped

State = dict[str, Any]


class BatchEndHooks(NamedTuple):
    """The `on_train_batch_end` hooks, in the order in which Lightning calls them."""

    callbacks: Callable[[], None]
    checkpoints: Callable[[], None]
    module: Callable[[], None]


def wrap_fit(
    pl: Any, supported: Callable[[], bool], check_optimizers: Callable[[Any], Any], create: Callable[[Any], Any]
) -> None:
    """Attaches the adapter `create(trainer)`, if its `open()` agrees, once `fit` has set up its process group."""
    running: list[Any] = []

    @wrap(pl.strategies.Strategy, "setup_optimizers")
    def setup_optimizers(original: Any, strategy: Any, *args: Any, **kwargs: Any) -> None:
        original(strategy, *args, **kwargs)
        check_optimizers(strategy.optimizers)

    @wrap(pl.Trainer, "fit")
    def fit(original: Any, trainer: Any, *args: Any, **kwargs: Any) -> Any:
        if running or not supported():  # a callback may fit another model, such as a linear probe
            return original(trainer, *args, **kwargs)

        adapter = create(trainer)
        _allow_existing_config(pl, trainer)

        def start_epoch(original: Any, fetcher: Any) -> Any:
            """`estimated_stepping_batches` starts the first epoch's iterator long before the loop."""
            if _is_tracked(trainer, fetcher):
                adapter.position.start_epoch(fetcher.combined_loader.flattened)
            return original(fetcher)

        def restore(original: Any, connector: Any, path: Any = None, weights_only: Any = None) -> None:
            if connector.trainer is trainer and adapter.open():
                checkpoint = adapter.choose(path)
                path = checkpoint and checkpoint.path
                weights_only = False if checkpoint and checkpoint.step else weights_only  # this run wrote it
                _Hooks(pl, trainer, adapter).attach(stack)
            original(connector, path, weights_only)

        with contextlib.ExitStack() as stack:
            running.append(trainer)
            stack.callback(running.clear)
            stack.enter_context(wrapped(_fetcher_class(pl), "__iter__", start_epoch))
            stack.enter_context(wrapped(type(trainer._checkpoint_connector), "_restore_modules_and_callbacks", restore))
            return original(trainer, *args, **kwargs)


def _fetcher_class(pl: Any) -> Any:
    return pl.loops.fetchers._PrefetchDataFetcher


def _is_tracked(trainer: Any, fetcher: Any) -> bool:
    return fetcher is trainer.fit_loop._data_fetcher and not hasattr(fetcher, "slurm_ft_repositioning")


def _allow_existing_config(pl: Any, trainer: Any) -> None:
    """LightningCLI refuses to start if it finds the config file that an earlier attempt has saved."""
    saves_config = getattr(getattr(pl, "cli", None), "SaveConfigCallback", ())
    for callback in trainer.callbacks:
        if isinstance(callback, saves_config) and os.environ.get("SLURM_FT_ATTEMPT", "1") != "1":
            callback.overwrite = True


def averaged_model(pl: Any, callback: Any) -> Any:
    """Returns the AveragedModel of a WeightAveraging callback, or None."""
    return callback._average_model if isinstance(callback, pl.callbacks.WeightAveraging) else None


def reads_own_batches(module: Any) -> bool:
    return "dataloader_iter" in inspect.signature(module.training_step).parameters


class FitLoop:
    """The counters and the data fetcher of a Trainer's fit loop."""

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._loop = trainer, trainer.fit_loop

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
        loop, epoch = self._loop, self._loop.epoch_loop
        loop.load_state_dict(state)
        self._trainer.should_stop = state["should_stop"]
        for inner in (loop, epoch, epoch.val_loop, epoch.automatic_optimization, epoch.manual_optimization):
            inner.on_iteration_done()

    def restart_epoch(self, state: State) -> None:
        """Makes the loop enter the epoch of `state` again, including its `on_train_epoch_start` hooks."""
        self.load_state_dict(state)
        for tracker in (self._loop.epoch_progress.total, self._loop.epoch_progress.current):
            tracker.ready -= 1
            tracker.started -= 1

    @contextlib.contextmanager
    def repositioning(self) -> Iterator[tuple[Callable[[], Iterator[Any]], int]]:
        """Yields a function that restarts the fetcher without telling the adapter, and how far it reads ahead."""
        fetcher = self._loop._data_fetcher
        ahead = fetcher.prefetch_batches if fetcher.length is None else 0
        fetcher.slurm_ft_repositioning = True
        yield functools.partial(iter, fetcher), ahead
        del fetcher.slurm_ft_repositioning
        fetcher.fetched = self.batches_done + ahead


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


class _Hooks:
    def __init__(self, pl: Any, trainer: Any, adapter: Any) -> None:
        self._pl, self._trainer, self._adapter, self._session = pl, trainer, adapter, adapter.session
        self._call = importlib.import_module(f"{pl.__name__}.trainer.call")
        self._call_callbacks = self._call._call_callback_hooks
        self._sigterm = signal.getsignal(signal.SIGTERM)

    def attach(self, stack: contextlib.ExitStack) -> None:
        stack.enter_context(self._patch(self._trainer, "_run_stage", self._run_stage))

    def _patch(
        self, target: Any, name: str, wrapper: Any, owner: Any = None
    ) -> contextlib.AbstractContextManager[None]:
        """Routes the calls of `name` whose first argument is `target` through `wrapper(bound_original, ...)`."""

        def route(original: Any, first: Any, *args: Any, **kwargs: Any) -> Any:
            bound = functools.partial(original, first)
            return wrapper(bound, *args, **kwargs) if first is target else bound(*args, **kwargs)

        return wrapped(owner or type(target), name, route)

    def _run_stage(self, original: Any) -> Any:
        trainer, epoch_loop = self._trainer, self._trainer.fit_loop.epoch_loop
        if threading.current_thread() is threading.main_thread():
            # Lightning's handler starts a collective, and then exits with code 0 as if training had finished.
            signal.signal(signal.SIGTERM, self._sigterm or signal.SIG_DFL)
        self._adapter.start()
        with contextlib.ExitStack() as stack:
            for patch in (
                self._patch(trainer, "_call_callback_hooks", self._callback_hook, self._call),
                self._patch(trainer, "_call_lightning_module_hook", self._module_hook, self._call),
                self._patch(trainer, "_run_sanity_check", self._unless_replaying),
                self._patch(trainer, "save_checkpoint", self._save_checkpoint),
                self._patch(trainer.strategy, "optimizer_step", self._optimizer_step),
                self._patch(trainer.strategy, "backward", self._backward),
                self._patch(epoch_loop, "advance", self._advance),
                self._patch(epoch_loop, "update_lr_schedulers", self._unless_replaying),
                self._patch(epoch_loop.val_loop, "run", self._validate),
                wrapped(_fetcher_class(self._pl), "__next__", self._fetch),
                wrapped(self._pl.callbacks.WeightAveraging, "_swap_models", self._swap),
            ):
                stack.enter_context(patch)
            try:
                return original()
            except BaseException:
                self._session.fail()  # before Lightning's teardown moves the model
                raise

    def _callback_hook(self, original: Any, name: str, *args: Any, **kwargs: Any) -> None:
        if name == "on_train_end":
            self._adapter.finish()
        if name != "on_train_batch_end":  # called together with the module's hook
            original(name, *args, **kwargs)

    def _module_hook(self, original: Any, name: str, *args: Any, **kwargs: Any) -> Any:
        call = functools.partial(original, name, *args, **kwargs)
        if name == "on_train_batch_end":
            callbacks, checkpoints = (
                functools.partial(self._call_callbacks, self._trainer, name, *args, monitoring_callbacks=monitoring)
                for monitoring in (False, True)
            )
            return self._adapter.end_batch(args[0], BatchEndHooks(callbacks, checkpoints, call))
        if self._session.replaying and name == "optimizer_step":
            return self._optimizer_step(None, *args[2:])
        if self._session.replaying and name == "on_before_zero_grad":  # scripts update moving averages there
            return None
        result = call()
        if name == "on_before_optimizer_step":  # the forward and backward pass run inside optimizer.step()
            self._session.begin_update()
        return result

    def _optimizer_step(self, original: Any, optimizer: Any, closure: Any, *args: Any, **kwargs: Any) -> Any:
        if not self._session.replaying:
            return original(optimizer, closure, *args, **kwargs)
        with torch.set_grad_enabled(not deepspeed.is_engine(self._trainer.model)):
            result = closure()
        optimizer.zero_grad()
        return result

    def _backward(self, original: Any, loss: Any, *args: Any, **kwargs: Any) -> Any:
        """DeepSpeed would add the gradients of the replay to those of the next step."""
        skip = self._session.replaying and deepspeed.is_engine(self._trainer.model)
        return loss if skip else original(loss, *args, **kwargs)

    def _unless_replaying(self, original: Any, *args: Any, **kwargs: Any) -> None:
        if not self._session.replaying:
            original(*args, **kwargs)

    def _advance(self, original: Any, fetcher: Any) -> None:
        self._adapter.begin_batch()
        if not self._session.replaying:
            original(fetcher)
            return
        # The replay's metrics come from the updated weights, so they are not the metrics of that step.
        with self._patch(self._trainer._logger_connector, "update_train_step_metrics", lambda _: None):
            original(fetcher)

    def _validate(self, original: Any) -> Any:
        with self._session.phase("eval"):
            return original()

    def _save_checkpoint(
        self, original: Any, filepath: Any, weights_only: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        with (
            self._session.phase("checkpoint"),
            collecting_errors(self._pl.strategies.Strategy, "save_checkpoint") as errors,
        ):
            original(filepath, weights_only, *args, **kwargs)
        if errors:  # raised only now, behind the barrier at which the other ranks wait
            raise errors[0]
        if not weights_only:
            self._session.saved(self._trainer.global_step, str(filepath))

    def _fetch(self, original: Any, fetcher: Any) -> Any:
        if _is_tracked(self._trainer, fetcher):
            return self._adapter.position.fetch(functools.partial(original, fetcher))
        return original(fetcher)

    def _swap(self, original: Any, callback: Any, module: Any) -> None:
        with self._adapter.swapping(callback) if callback in self._trainer.callbacks else contextlib.nullcontext():
            original(callback, module)

"""Connects the private loop of transformers' Trainer to adapters/trainer_replay.py.

Up to transformers 5.2 that loop is one function, and later versions split it. In both, the function that calls
`on_train_begin` holds the position at which training starts in local variables, which is where a replay sets it.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Collection, Iterator
from types import FrameType, ModuleType
from typing import Any

import torch

from slurm_ft.train.patches.wrapping import collecting_errors, mismatch, wrap, wrapped

LOSS_TOTALS = ("_tr_loss", "_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step", "current_flos")
GRPO_ENTROPY = ("entropy_coef", "_last_world_entropy")
LOOP_VARIABLES = ("train_dataloader", "epochs_trained", "steps_trained_in_current_epoch", "resume_from_checkpoint")
LOGGED_VALUES = ("_clip_grad_norm", "_get_grad_norm", "_get_learning_rate")
"""Methods whose results only the log needs. A version may lack any of them."""

CALL_EVENT = "CallbackHandler.call_event"
TRAINING_STEP = "Trainer.training_step"
ITERATION = "the training data loader"
UPDATE = "on_pre_optimizer_step"
STEP_END = "CallbackHandler.call_event for on_step_end"
BEFORE_UPDATE = (CALL_EVENT, ITERATION, TRAINING_STEP, UPDATE)
"""What the loop must have called when it is about to update the weights."""


class LocalVariables:
    """The variables of a function that is further up the calling thread's stack."""

    def __init__(self, frame: FrameType) -> None:
        self._frame = frame
        self.names = {*frame.f_code.co_varnames, *frame.f_code.co_cellvars}

    def get(self, name: str) -> Any:
        return self._frame.f_locals[name]

    def set(self, **values: Any) -> None:
        variables = self._frame.f_locals
        for name, value in values.items():
            variables[name] = value
        if sys.version_info < (3, 13):  # f_locals is a copy there; see PEP 667
            ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self._frame), ctypes.c_int(0))


def find_caller(module: ModuleType, names: Collection[str]) -> LocalVariables | None:
    """Returns the variables of the innermost running function of `module` that has set all of `names`."""
    for frame, _ in traceback.walk_stack(None):
        if frame.f_globals is vars(module) and all(name in frame.f_locals for name in names):
            return LocalVariables(frame)
    return None


def wrap_train(module: Any, train: Callable[[Any, Any, Callable[[Any], Any]], Any]) -> None:
    """Routes Trainer.train through `train(trainer, resume_from_checkpoint, original)`."""

    @wrap("trainer", module.Trainer, "train")
    def _(original: Any, trainer: Any, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        def run(checkpoint: Any) -> Any:
            if args:
                return original(trainer, checkpoint, *args, **kwargs)
            return original(trainer, resume_from_checkpoint=checkpoint, **kwargs)

        trial = args[0] if args else kwargs.get("trial")  # a hyperparameter search manages its own checkpoints
        return train(trainer, resume_from_checkpoint, run) if trial is None else run(resume_from_checkpoint)


def remove_sigterm_handler() -> None:
    """Removes the handler of `enable_jit_checkpoint`, whose job the run does with a checkpoint request.

    Each rank would save after a timer of its own, possibly within a step, and `train` would return as if it had ended.
    """
    while threading.current_thread() is threading.main_thread():
        manager = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
        if type(manager).__module__ != "transformers.trainer_jit_checkpoint":
            return
        signal.signal(signal.SIGTERM, getattr(manager, "_original_sigterm_handler", None) or signal.SIG_DFL)


@functools.cache
def accept_indexed_cpu() -> None:
    """With several CPU ranks, some versions load the optimizer onto `cpu:0`, a location that torch.load rejects."""

    def restore(storage: Any, location: str) -> Any:
        return storage if location.startswith("cpu:") else None

    torch.serialization.register_package(1000, lambda _: None, restore)


def without_batches(trainer: Any) -> contextlib.AbstractContextManager[None]:
    """Within the context, the loop finds its data exhausted."""

    def no_batches(original: Any, epoch_iterator: Any, *args: Any, **kwargs: Any) -> Any:
        return original(iter(()), *args, **kwargs)

    if mismatch(type(trainer), "get_batch_samples", "epoch_iterator", more=True):
        return contextlib.nullcontext()
    return wrapped("trainer", trainer, "get_batch_samples", no_batches)


def around_checkpoints(
    trainer: Any, context: Callable[[], contextlib.AbstractContextManager[None]]
) -> contextlib.AbstractContextManager[None]:
    """Makes Trainer write each checkpoint, and delete the old ones, within `context()`."""

    def save(original: Any, *args: Any, **kwargs: Any) -> Any:
        with context():
            return original(*args, **kwargs)

    if not hasattr(trainer, "_save_checkpoint"):
        return contextlib.nullcontext()
    return wrapped("trainer", trainer, "_save_checkpoint", save)


def reload(module: Any, trainer: Any, path: str, with_optimizers: bool) -> None:
    """Loads a checkpoint within the loop, whose own state stays."""
    if trainer.is_deepspeed_enabled:
        module.deepspeed_load_checkpoint(trainer.model_wrapped, path, load_module_strict=False)
    else:
        trainer._load_from_checkpoint(path, trainer.model_wrapped if trainer.is_fsdp_enabled else None)
    if with_optimizers and not trainer.is_deepspeed_enabled:
        trainer.optimizer.state.clear()  # or the device would hold it twice
        trainer._load_optimizer_and_scheduler(path)


def has_own_loop(module: Any, trainer: Any) -> bool:
    """Returns whether a subclass or another package has replaced the loop, instead of calling the original."""
    for name in ("_inner_training_loop", "_run_epoch"):
        method = getattr(trainer, name, None)
        calls_original = name in getattr(getattr(method, "__code__", None), "co_names", ())
        if method and getattr(method, "__module__", "") != module.__name__ and not calls_original:
            return True
    return False


def missing_hook(module: Any, handler_class: Any) -> str:
    """Returns which of the hooks that a replay needs is missing or has changed, or ""."""
    trainer_class = module.Trainer
    if hasattr(trainer_class, "get_resumed_dataloader"):
        skip = mismatch(trainer_class, "get_resumed_dataloader", "dataloader", "num_batches")
    else:
        skip = mismatch(module, "skip_first_batches", "dataloader", "num_batches")
    return (
        mismatch(handler_class, "call_event", "event", "args", "state", "control")
        or mismatch(trainer_class, "training_step", more=True)
        or skip
    )


def loads_own_state(trainer: Any) -> bool:
    """Returns whether a subclass reads state from checkpoints that the adapter does not know."""
    methods = (getattr(trainer, name, None) for name in ("_load_from_checkpoint", "_load_optimizer_and_scheduler"))
    modules = (getattr(method, "__module__", "") for method in methods if method)
    return not all(module.startswith(("transformers.", "trl.")) for module in modules)


class RunningValues:
    """The sums from which Trainer computes the loss that it logs, and GRPO's adaptive entropy coefficient."""

    def __init__(self, trainer: Any, loop: LocalVariables) -> None:
        self._values = vars(trainer)
        self._loop = loop

    def state_dict(self) -> dict[str, Any]:
        state = {name: self._values[name] for name in (*LOSS_TOTALS, *GRPO_ENTROPY) if name in self._values}
        if "tr_loss" in self._loop.names:
            state["_tr_loss"] = self._loop.get("tr_loss")
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        values = dict(state)
        if "tr_loss" in self._loop.names and "_tr_loss" in values:
            self._loop.set(tr_loss=values.pop("_tr_loss"))
        self._values.update(values)


class EpochLoader:
    """Stands in for the loop's data loader. Iterating over it returns `batches(loader, skipped)`."""

    def __init__(self, loader: Any, batches: Callable[[Any, int], Iterator[Any]], skipped: int = 0) -> None:
        self.loader = loader
        self._batches = batches
        self._skipped = skipped

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Code that copies a loader by its type must make the same copy of this one."""
        return type(self.loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.loader, name)

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> Iterator[Any]:
        return self._batches(self.loader, self._skipped)


def _skip(*args: Any, **kwargs: Any) -> None:
    pass


class Hooks:
    """Patches one Trainer object, so that the overrides of its class are wrapped too."""

    def __init__(self, module: Any, trainer: Any, replay: Any) -> None:
        self._module = module
        self._trainer = trainer
        self._replay = replay
        self._protector = replay.protector
        self._during_replay = contextlib.ExitStack()
        self._loop: LocalVariables | None = None
        self._epoch = 0
        self.called: set[str] = set()
        """The hooks that the loop has called as expected."""
        self.event = ""
        """The callback event that is being dispatched."""

    @contextlib.contextmanager
    def attached(self) -> Iterator[None]:
        trainer = self._trainer
        overridable = hasattr(self._module.Trainer, "get_resumed_dataloader")
        skip = (trainer, "get_resumed_dataloader") if overridable else (self._module, "skip_first_batches")
        required: tuple[tuple[Any, str, Any], ...] = (
            (trainer.callback_handler, "call_event", self._call_event),
            (*skip, self._skip_first_batches),
            (trainer, "training_step", self._training_step),
        )
        optional: tuple[tuple[Any, str, Any], ...] = (
            *((trainer, name, self._logged_value) for name in LOGGED_VALUES),
            (trainer.accelerator, "clip_grad_norm_", self._logged_value),
            (trainer, "_save_checkpoint", self._save_checkpoint),
            (trainer, "_load_best_model", self._load_best_model),
        )
        with self._during_replay, contextlib.ExitStack() as stack:
            for owner, name, wrapper in (*required, *(hook for hook in optional if hasattr(*hook[:2]))):
                stack.enter_context(wrapped("trainer", owner, name, wrapper))
            try:
                yield
            finally:
                self._loop = None

    def _call_event(
        self, original: Any, event: str, args: Any, state: Any, control: Any, *more: Any, **kwargs: Any
    ) -> Any:
        trainer = self._trainer

        def dispatch(control: Any) -> Any:
            outer = self.event
            self.event = event
            try:
                return original(event, args, state, control, *more, **kwargs)
            finally:
                self.event = outer

        def callbacks() -> None:
            trainer.control = dispatch(trainer.control)

        if event == "on_train_begin":
            self._begin(callbacks)
            return trainer.control
        if event == "on_step_end":
            self.called.add(STEP_END)
            self._during_replay.close()
            self._replay.end_step(callbacks)
            return trainer.control
        if event == "on_save" and not self._replay.adapter.end_save():
            return control
        if event == "on_train_end":
            self._replay.adapter.finish()
        if event == "on_pre_optimizer_step":
            self.called.add(UPDATE)
        # `on_step_end` may depend on the events that begin its epoch and its step.
        if self._protector.replaying and event not in ("on_epoch_begin", "on_step_begin"):
            return control
        if event in ("on_log", "on_save", "on_epoch_end") and self._protector.repeats_pause(state.global_step):
            stops = control.should_training_stop, control.should_epoch_stop
            control = dispatch(control)
            control.should_training_stop, control.should_epoch_stop = stops
            return control
        return dispatch(control)

    def _begin(self, callbacks: Callable[[], None]) -> None:
        trainer = self._trainer
        self.called = {CALL_EVENT}
        loop = self._loop = find_caller(self._module, LOOP_VARIABLES)
        is_started = self._replay.start(loop and RunningValues(trainer, loop))
        trainer.control.should_training_stop = False
        callbacks()
        if loop is None or not is_started:
            return
        self._protector.end_start_hooks()
        loop.set(train_dataloader=EpochLoader(loop.get("train_dataloader"), self._batches))
        if self._protector.replaying:
            self._begin_replay(loop)
        self._epoch = loop.get("epochs_trained")

    def _begin_replay(self, loop: LocalVariables) -> None:
        trainer = self._trainer
        stack = self._during_replay
        epoch, batches = self._replay.replayed_position()
        # The loop skips batches only if it has a checkpoint. It finds no RNG states to load in this folder.
        folder = str(self._protector.training.folder)
        loop.set(epochs_trained=epoch, steps_trained_in_current_epoch=batches, resume_from_checkpoint=folder)
        trainer.control.should_training_stop = False
        for name in ("ignore_data_skip", "eval_on_start"):
            stack.callback(setattr, trainer.args, name, getattr(trainer.args, name, False))
            setattr(trainer.args, name, False)
        for owner in (trainer.optimizer, trainer.lr_scheduler):
            stack.enter_context(wrapped("trainer", owner, "step", _skip))

    def _skip_first_batches(
        self, original: Any, dataloader: Any, num_batches: int = 0, *args: Any, **kwargs: Any
    ) -> Any:
        if type(dataloader) is not EpochLoader:
            return original(dataloader, num_batches, *args, **kwargs)
        loader = dataloader.loader
        if not self._protector.replaying:
            loader = original(loader, num_batches, *args, **kwargs)
        return EpochLoader(loader, self._batches, num_batches)

    def _batches(self, loader: Any, skipped: int) -> Iterator[Any]:
        self.called.add(ITERATION)
        if self._loop and "steps_skipped" in self._loop.names:
            # This loop counts from the first batch that it has not skipped, and would miss the epoch's last update.
            self._loop.set(step=skipped - 1, steps_skipped=0)
        self._epoch += 1
        batches: Iterator[Any] = self._replay.batches(loader, self._epoch - 1, skipped)
        return batches

    def _training_step(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        loss = self._replay.forward_backward(lambda: original(*args, **kwargs))
        if isinstance(loss, torch.Tensor):
            self.called.add(TRAINING_STEP)
        return loss

    def _logged_value(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        values = self._replay.logged_values
        if self._protector.replaying:
            return values.get(original.__name__)
        value = original(*args, **kwargs)
        values[original.__name__] = value.to_local() if hasattr(value, "to_local") else value
        return value

    def _save_checkpoint(self, original: Any, *args: Any, **kwargs: Any) -> None:
        """Lets training continue if a requested checkpoint cannot be written."""
        trainer = self._trainer
        if self._replay.skips_checkpoint():
            return
        if not self._protector.answering or not hasattr(trainer, "_save_optimizer_and_scheduler"):
            original(*args, **kwargs)
            return

        def save_optimizer(original: Any, *args: Any, **kwargs: Any) -> None:
            if errors:  # raised only now, behind the barrier at which the other ranks wait
                raise errors[0]
            original(*args, **kwargs)

        with (
            self._protector.surviving_write_errors(),
            collecting_errors("trainer", trainer, "save_model") as errors,
            wrapped("trainer", trainer, "_save_optimizer_and_scheduler", save_optimizer),
        ):
            original(*args, **kwargs)
            if errors:
                raise errors[0]

    def _load_best_model(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        if self._trainer.is_in_train and not self.event:
            self._replay.adapter.finish()
        return original(*args, **kwargs)

"""Connects the private loop of transformers' Trainer to adapters/trainer.py."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from slurm_ft.train.patches.wrapping import collecting_errors, wrap, wrapped

LOSS_TOTALS = ("_tr_loss", "_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step", "current_flos")
GRPO_ENTROPY = ("entropy_coef", "_last_world_entropy")


def wrap_train(module: Any, train: Callable[[Any, Any, Callable[[Any], Any]], Any]) -> None:
    """Routes Trainer.train through `train(trainer, resume_from_checkpoint, original)`."""

    @wrap(module.Trainer, "train")
    def _(original: Any, trainer: Any, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        def run(checkpoint: Any) -> Any:
            return original(trainer, checkpoint, *args, **kwargs)

        trial = args[0] if args else kwargs.get("trial")  # a hyperparameter search manages its own checkpoints
        return train(trainer, resume_from_checkpoint, run) if trial is None else run(resume_from_checkpoint)


def has_own_loop(module: Any, trainer: Any) -> bool:
    """Returns whether a subclass or another package has replaced the loop, instead of calling the original."""
    for name in ("_inner_training_loop", "_run_epoch"):
        method = getattr(trainer, name)
        calls_original = name in getattr(getattr(method, "__code__", None), "co_names", ())
        if getattr(method, "__module__", "") != module.__name__ and not calls_original:
            return True
    return False


def save_checkpoint(trainer: Any) -> None:
    """Writes a checkpoint from which training can resume, even if the script saves only models."""

    def save_optimizer(original: Any, *args: Any, **kwargs: Any) -> None:
        if errors:  # raised only now, behind the barrier at which the other ranks wait
            raise errors[0]
        original(*args, **kwargs)

    args = trainer.args
    only_model, args.save_only_model = args.save_only_model, False
    try:
        with (
            collecting_errors(trainer, "save_model") as errors,
            wrapped(trainer, "_save_optimizer_and_scheduler", save_optimizer),
        ):
            trainer._save_checkpoint(trainer.model_wrapped, None)
    finally:
        args.save_only_model = only_model


def loads_own_state(trainer: Any) -> bool:
    """Returns whether a subclass reads state from checkpoints that the adapter does not know."""
    methods = trainer._load_from_checkpoint, trainer._load_optimizer_and_scheduler
    return not all(getattr(method, "__module__", "").startswith(("transformers.", "trl.")) for method in methods)


class RunningValues:
    """The sums from which Trainer computes the loss that it logs, and GRPO's adaptive entropy coefficient."""

    def __init__(self, trainer: Any) -> None:
        self._values = vars(trainer)

    def state_dict(self) -> dict[str, Any]:
        return {name: self._values[name] for name in (*LOSS_TOTALS, *GRPO_ENTROPY) if name in self._values}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._values.update(state)


class EpochLoader:
    """Stands in for the training data loader during one epoch. Iterating over it returns `batches(loader)`."""

    def __init__(self, loader: Any, batches: Callable[[Any], Iterator[Any]]) -> None:
        self.loader, self._batches = loader, batches

    def __getattr__(self, name: str) -> Any:
        return getattr(self.loader, name)

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> Iterator[Any]:
        return self._batches(self.loader)


@contextlib.contextmanager
def attached(module: Any, trainer: Any, adapter: Any) -> Iterator[None]:
    """Patches one Trainer object, so that the overrides of its class are wrapped too."""
    hooks = _Hooks(trainer, adapter)
    overridable = hasattr(trainer, "get_resumed_dataloader")  # as in transformers 5.27
    skip = (trainer, "get_resumed_dataloader") if overridable else (module, "skip_first_batches")
    with hooks.during_replay, contextlib.ExitStack() as stack:
        for owner, name, wrapper in (
            (trainer.callback_handler, "call_event", hooks.call_event),
            (*skip, hooks.skip_first_batches),
            (trainer, "_run_epoch", hooks.run_epoch),
            (trainer, "training_step", hooks.training_step),
            (trainer, "_get_grad_norm", hooks.logged_value),
            (trainer, "_get_learning_rate", hooks.logged_value),
            (trainer, "_maybe_log_save_evaluate", hooks.log_save_evaluate),
            (trainer, "_evaluate", hooks.evaluate),
            (trainer, "_save_checkpoint", hooks.save_checkpoint),
            (trainer, "_finalize_training", hooks.finalize),
        ):
            stack.enter_context(wrapped(owner, name, wrapper))
        yield


def _skip(*args: Any, **kwargs: Any) -> None:
    pass


class _Hooks:
    def __init__(self, trainer: Any, adapter: Any) -> None:
        self._trainer, self._adapter, self._session = trainer, adapter, adapter.session
        self.during_replay = contextlib.ExitStack()

    def call_event(self, original: Any, event: str, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        if event == "on_train_begin":
            self._adapter.start()
            trainer.control.should_training_stop = False
        elif event == "on_step_end":

            def callbacks() -> None:
                trainer.control = original(event, args, state, trainer.control, **kwargs)

            self.during_replay.close()
            self._adapter.end_step(callbacks)
            return trainer.control
        elif self._session.replaying and event != "on_step_begin":  # `on_step_end` may depend on that one
            return control
        return original(event, args, state, control, **kwargs)

    def run_epoch(self, original: Any, **arguments: Any) -> None:
        epoch = arguments["epoch"]

        def run(loader: Any, skipped: int) -> None:
            if self._session.replaying:
                self._begin_replay()
                arguments.update(
                    epochs_trained=epoch, resume_from_checkpoint="", steps_trained_in_current_epoch=skipped
                )
            original(**arguments | {"train_dataloader": loader})

        skipped = arguments["steps_trained_in_current_epoch"] if epoch == arguments["epochs_trained"] else 0
        self._adapter.run_epoch(epoch, arguments["train_dataloader"], skipped, run)

    def _begin_replay(self) -> None:
        trainer, stack = self._trainer, self.during_replay
        handler = trainer.callback_handler
        type(handler).call_event(handler, "on_epoch_begin", trainer.args, trainer.state, trainer.control)
        stack.callback(setattr, trainer.args, "ignore_data_skip", trainer.args.ignore_data_skip)
        trainer.args.ignore_data_skip = False
        for owner, name in (
            (trainer, "_load_rng_state"),
            (trainer, "_clip_grad_norm"),
            (trainer.optimizer, "step"),
            (trainer.lr_scheduler, "step"),
        ):
            stack.enter_context(wrapped(owner, name, _skip))

    def skip_first_batches(self, original: Any, loader: Any, batches: int) -> Any:
        if not isinstance(loader, EpochLoader):
            return original(loader, batches)
        if not self._session.replaying:
            loader.loader = original(loader.loader, batches)
        return loader

    def training_step(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        return self._adapter.forward_backward(lambda: original(*args, **kwargs))

    def logged_value(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        values = self._adapter.logged_values
        if self._session.replaying:
            return values.get(original.__name__)
        value = original(*args, **kwargs)
        values[original.__name__] = value.to_local() if hasattr(value, "to_local") else value
        return value

    def log_save_evaluate(self, original: Any, *args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        self._adapter.after_evaluation()

    def evaluate(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        if self._session.replaying:  # eval_on_start
            return {}
        with self._session.phase("eval"):
            return original(*args, **kwargs)

    def save_checkpoint(self, original: Any, *args: Any, **kwargs: Any) -> None:
        with self._adapter.saving():
            original(*args, **kwargs)

    def finalize(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        self._adapter.finish()
        return original(*args, **kwargs)

"""torchtitan's Trainer and its engine, with the hooks that a replica needs."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from torchtitan.components.optim.optim import GradientClipper
from torchtitan.trainer import Trainer as StockTrainer
from torchtitan.training_engine import ForwardBackwardResult, TrainingEngine

from slurm_ft.train.patches import titan
from slurm_ft.train.patches.titan.v0_5.checkpoint import checkpointed
from slurm_ft.train.patches.wrapping import require

DATA_MESH = "dp"
"""The name of the mesh whose ranks read different data."""

# At the import, so that the check before the queue finds a version that would bypass our overrides.
require(TrainingEngine, "forward_backward", "initialize")
require(StockTrainer, "engine_cls", "microbatch_generator", "train_step")


class Engine(TrainingEngine):  # type: ignore[misc]
    """Takes its step from the trainer. A heal can change it during the optimizer step, and the stock engine would
    then overwrite it with its own count."""

    def __init__(self, trainer: Trainer, config: Any, **arguments: Any) -> None:
        self.trainer = trainer
        self.step_running = False
        super().__init__(config, **arguments)

    @property
    def num_completed_steps(self) -> int:
        return self.trainer.step - self.step_running

    @num_completed_steps.setter
    def num_completed_steps(self, _: int) -> None:
        self.step_running = False

    def initialize(self, *, extra_states: dict[str, Any], **arguments: Any) -> None:
        section = self.config.checkpointer
        self.config.checkpointer = section if section.enable else None
        super().initialize(extra_states=extra_states | checkpointed(self.trainer)["extra_states"], **arguments)
        self.config.checkpointer = section


class Clipper(GradientClipper):  # type: ignore[misc]
    """Takes the place of the stock clipper, for `around_clipping`."""

    @dataclass(kw_only=True, slots=True)
    class Config(GradientClipper.Config):  # type: ignore[misc]
        pass

    wrapper: Callable[..., Any] | None = None

    def clip_grad_norm_(self, *args: Any, **kwargs: Any) -> Any:
        original = super().clip_grad_norm_
        return self.wrapper(original, *args, **kwargs) if self.wrapper else original(*args, **kwargs)


class Trainer(StockTrainer):  # type: ignore[misc]
    """Counts the training steps itself, in `step`. The caller increments it before each `train_step`."""

    @dataclass(kw_only=True, slots=True)
    class Config(StockTrainer.Config):  # type: ignore[misc]
        pass

    def __init__(self, config: Config) -> None:
        self.step = 0
        super().__init__(config)

    def engine_cls(self, config: Config, **arguments: Any) -> Engine:
        self.engine = Engine(self, config, **arguments)
        self.on_process_group()
        return self.engine

    def on_process_group(self) -> None:
        """Called when the replica's process group exists, before the model is built."""

    def train_step(self, data_iterator: Any) -> None:
        metrics = self.metrics_processor
        if metrics.step_last_log is not None:  # torchtitan divides by the steps since then, and steps can repeat
            metrics.step_last_log = min(metrics.step_last_log, self.step - 1)
        self.engine.step_running = True
        try:
            super().train_step(data_iterator)
        finally:
            self.engine.step_running = False

    def state_dict(self) -> dict[str, Any]:
        return {**self.engine.state_dict(), "step": self.step}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        running = self.engine.step_running
        self.engine.load_state_dict(state_dict)
        self.step = state_dict["step"]
        self.engine.step_running = running


def pass_result(trainer: Trainer, loss: Any, results: list[Any], has_metrics: bool) -> Any:
    """Stands in for a call of forward_backward() that has this loss, and the work of the calls with `results`.

    `has_metrics` says whether the further metrics of their losses add up to those of the step.
    """
    trainer.engine.loss = loss
    loss_metrics = [group for result in results for group in result.loss_metrics] if has_metrics else []
    return titan.upstream.joined_result(loss, loss_metrics, results)


def joined_result(loss: Any, loss_metrics: list[Any], results: list[Any]) -> Any:
    """Returns a result of forward_backward() that stands for the work of all `results`."""
    return ForwardBackwardResult(loss, loss_metrics, num_flops=sum(result.num_flops for result in results))


@contextlib.contextmanager
def around_clipping(trainer: Trainer, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Routes the stock clipping through `wrapper(original, ...)`. A config's own may keep a state, and is left out."""
    clipper = trainer.engine.optim.gradient_clipper
    if not isinstance(clipper, Clipper):
        yield
        return
    clipper.wrapper = wrapper
    try:
        yield
    finally:
        clipper.wrapper = None


def replayed_steps(config: Any) -> float:
    """Returns how many steps torchtitan's `sdc_replayer` checks after a start or a load."""
    section = config.sdc_replayer
    if section is None:
        return 0
    return math.inf if section.num_steps == -1 else int(section.num_steps)


@contextlib.contextmanager
def replaying(trainer: Trainer, is_on: bool) -> Iterator[None]:
    """Makes the replayer check the next call of forward_backward(), or skip it, whatever its own schedule."""
    replayer = trainer.engine.sdc_replayer
    replayer.reset_schedule()  # it checks the first call after this
    trainer.engine.sdc_replayer = replayer if is_on else None
    try:
        yield
    finally:
        trainer.engine.sdc_replayer = replayer


def expert_counts(modules: Iterable[Any]) -> list[Any]:
    """Returns the counters from which the optimizer step updates the expert biases of these modules."""
    counts = []
    for module in modules:
        if getattr(module, "load_balance_coeff", None) is not None:
            counts.append(module.router.tokens_per_expert_E)
        if hasattr(module, "required_bias_histogram_EB"):
            counts.append(module.required_bias_histogram_EB)
    return counts

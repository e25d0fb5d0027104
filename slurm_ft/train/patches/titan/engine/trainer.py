"""torchtitan's Trainer with the attributes, hooks and step counter of 0.3."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

from torchtitan.components.optim.optim import GradientClipper
from torchtitan.experiments.torchft.diloco import fragment_llm
from torchtitan.trainer import Trainer as StockTrainer
from torchtitan.training_engine import TrainingEngine

from slurm_ft.train.patches.titan.engine.checkpoint import checkpointed
from slurm_ft.train.patches.titan.engine.release import release
from slurm_ft.train.patches.titan.fields import component_class
from slurm_ft.train.patches.wrapping import assign, require

DATA_MESH = "dp"
ALL_PASSES_AT_ONCE = True
TOKEN_COUNTS = ("global_loss_token_counts", "global_routing_token_counts")

# At the import, so that the check before the queue finds a version that would bypass our overrides.
require(TrainingEngine, "forward_backward", "initialize")
require(StockTrainer, "engine_cls", "microbatch_generator", "train_step")


class _Engine(TrainingEngine):  # type: ignore[misc]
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

    def forward_backward(self, **batch: Any) -> Any:
        return self.trainer.forward_backward_step(**batch)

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


def _of_engine(name: str) -> Any:
    return property(lambda self: getattr(self.engine, name), lambda self, value: assign(self.engine, name, value))


class Trainer(StockTrainer):  # type: ignore[misc]
    """The caller increments `step` before each `train_step`."""

    @dataclass(kw_only=True, slots=True)
    class Config(StockTrainer.Config):  # type: ignore[misc]
        @property
        def checkpoint(self) -> Any:
            return self.checkpointer

        @property
        def model_spec(self) -> Any:
            model = component_class(self.model)
            return SimpleNamespace(
                model=self.model,
                name=model.__name__,
                state_dict_adapter=model.state_dict_adapter_cls,
                fragment_fn=getattr(model, "_fragment", fragment_llm),
            )

    checkpointer = _of_engine("checkpointer")
    device = _of_engine("device")
    model_config = _of_engine("model_config")
    model_parts = _of_engine("model_parts")
    ntokens_seen = _of_engine("ntokens_seen")
    parallel_dims = _of_engine("parallelism_context")
    pp_has_last_stage = _of_engine("pp_has_last_stage")
    pp_schedule = _of_engine("pp_schedule")
    gc_handler = SimpleNamespace(run=lambda step: None)  # the engine collects garbage itself

    def __init__(self, config: Config) -> None:
        self.step = 0
        super().__init__(config)
        optim = self.engine.optim
        self.optimizers = optim.optimizers
        self.lr_schedulers = optim.lr_schedulers
        self.num_pipeline_parallel_microbatches = self.num_pp_microbatches

    def engine_cls(self, config: Config, **arguments: Any) -> _Engine:
        self.engine = _Engine(self, config, **arguments)
        self.init_distributed()
        return self.engine

    def init_distributed(self) -> Any:
        """Called when the replica's process group exists, before the model is built."""
        return self.parallel_dims

    def batch_generator(self, loader: Any) -> Any:
        return self.microbatch_generator(loader)

    def forward_backward_step(self, **batch: Any) -> Any:
        """Runs all accumulation steps of a training step."""
        return TrainingEngine.forward_backward(self.engine, **batch)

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
    trainer.engine.loss = loss
    loss_metrics = [group for result in results for group in result.loss_metrics] if has_metrics else []
    return release.joined_result(loss, loss_metrics, results)


@contextlib.contextmanager
def around_clipping(trainer: Trainer, wrapper: Callable[..., Any]) -> Iterator[None]:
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
    section = config.sdc_replayer
    if section is None:
        return 0
    return math.inf if section.num_steps == -1 else int(section.num_steps)


@contextlib.contextmanager
def replaying(trainer: Trainer, is_on: bool) -> Iterator[None]:
    replayer = trainer.engine.sdc_replayer
    replayer.reset_schedule()  # it checks the first call after this
    trainer.engine.sdc_replayer = replayer if is_on else None
    try:
        yield
    finally:
        trainer.engine.sdc_replayer = replayer


def expert_counts(modules: Iterable[Any]) -> list[Any]:
    counts = []
    for module in modules:
        if getattr(module, "load_balance_coeff", None) is not None:
            counts.append(module.router.tokens_per_expert_E)
        if hasattr(module, "required_bias_histogram_EB"):
            counts.append(module.required_bias_histogram_EB)
    return counts

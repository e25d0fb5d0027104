"""torchtitan 0.4's Trainer with the attributes, hooks and step counter of 0.3."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

from torchtitan.components.optim.optim import GradientClipper
from torchtitan.experiments.torchft.diloco import fragment_llm
from torchtitan.trainer import Trainer as StockTrainer
from torchtitan.training_engine import ForwardBackwardResult, TrainingEngine

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.titan.fields import component_class
from slurm_ft.train.patches.wrapping import assign, replace, require

DATA_MESH = "dp"
ALL_PASSES_AT_ONCE = True
TOKEN_COUNTS = ("global_loss_token_counts", "global_routing_token_counts")


class _Engine(TrainingEngine):  # type: ignore[misc]
    """Takes its step from the trainer. A heal can change it during the optimizer step, and the stock engine would
    then overwrite it with its own count."""

    def __init__(self, trainer: Trainer, config: Any, **arguments: Any) -> None:
        self.trainer = trainer
        self.step_running = False
        with applying("titan_interface"):
            require(super(), "_initialize_checkpointer", "forward_backward")
        super().__init__(config, **arguments)

    @property
    def num_completed_steps(self) -> int:
        return self.trainer.step - self.step_running

    @num_completed_steps.setter
    def num_completed_steps(self, _: int) -> None:
        self.step_running = False

    def forward_backward(self, **batch: Any) -> Any:
        return self.trainer.forward_backward_step(**batch)

    def _initialize_checkpointer(self, *, sd_adapter: Any, **_: Any) -> None:
        if self.config.checkpointer.enable:
            self.checkpointer = self.config.checkpointer.build(
                dataloader=self.trainer.dataloader,
                model_parts=self.model_parts,
                optimizers=self.optim.optimizers,
                lr_schedulers=self.optim.lr_schedulers,
                states={"train_state": self.trainer},
                sd_adapter=sd_adapter,
                base_folder=self.output_dir,
            )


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
        with applying("titan_interface"):
            replace("titan_interface", optim, "zero_grad", lambda **_: None)  # see train_step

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
        # Before the passes, as in 0.3, where split_step.py can suppress it.
        self.optimizers.zero_grad(set_to_none=not self.config.training.cuda_graph_per_microbatch_group)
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


def pass_result(trainer: Trainer, loss: Any) -> Any:
    trainer.engine.loss = loss
    return ForwardBackwardResult(loss, [])


def has_stock_clipping(trainer: Trainer) -> bool:
    return type(trainer.engine.optim.gradient_clipper) is GradientClipper


def expert_counts(modules: Iterable[Any]) -> list[Any]:
    counts = []
    for module in modules:
        if getattr(module, "load_balance_coeff", None) is not None:
            counts.append(module.router.tokens_per_expert_E)
        if hasattr(module, "required_bias_histogram_EB"):
            counts.append(module.required_bias_histogram_EB)
    return counts

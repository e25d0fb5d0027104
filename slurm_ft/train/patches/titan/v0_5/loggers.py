"""Hooks into torchtitan's MetricsProcessor."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from torchtitan.observability import metrics

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import wrap


class OwnLoggers(metrics.MetricsProcessor):  # type: ignore[misc]
    """A mixin for a MetricsProcessor that creates two of its loggers itself.

    It does so in `open_tensorboard` and `open_wandb`. The latter may return None.
    """

    def __init__(self, config: Any, *, dump_folder: str, **arguments: Any) -> None:
        loggers = [self._substitute(given, config, dump_folder) for given in config.loggers]
        super().__init__(dataclasses.replace(config, loggers=loggers), dump_folder=dump_folder, **arguments)
        self.config = config
        self.loggers: list[Any] = [logger for logger in self.loggers if logger is not None]

    def _substitute(self, given: Any, config: Any, dump_folder: str) -> Any:
        """Returns what builds the logger of the config `given`. Only those of TensorBoard and W&B are replaced."""

        def build(*, log_dir: str, config_dict: Any, tag: str | None) -> Any:
            def start(folder: str) -> Any:
                return given.build(log_dir=folder, config_dict=config_dict, tag=tag)

            if type(given) is metrics.TensorBoardLogger.Config:
                return self.open_tensorboard(config, dump_folder, tag)
            if type(given) is metrics.WandBLogger.Config:
                return self.open_wandb(config, dump_folder, start)
            return start(log_dir)

        return SimpleNamespace(metrics_rank_only=given.metrics_rank_only, build=build)


@applying("loss_reporting")
def wrap_metrics_log(processor: Any, wrapper: Callable[..., None]) -> None:
    """Routes the logging of a training step through `wrapper(original, step, loss, ..., extra_metrics=...)`."""

    @wrap("loss_reporting", processor, "log_async")
    def log_at_once(original: Any, *args: Any, **kwargs: Any) -> None:
        wrapper(original, *args, **kwargs)
        processor.flush()  # the wrapper has waited for the loss anyway, and this rank may not live to the next step

"""TensorBoard and W&B logging that continues across restarts."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch.utils.tensorboard import SummaryWriter

from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.util.io_thread import IOThread

logger = logging.getLogger(__name__)

RETRY_DELAY = 60.0
"""Seconds without TensorBoard after an error. Each try creates a file, which counts against a quota too."""
CLOSE_TIMEOUT = 60.0


class Metrics(upstream.OwnLoggers, upstream.metrics.MetricsProcessor):  # type: ignore[misc]
    """Writes the metrics of all attempts to one directory.

    torchtitan creates a directory per start, which TensorBoard shows as separate runs.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(upstream.metrics.MetricsProcessor.Config):  # type: ignore[misc]
        pass

    def open_tensorboard(self, config: Config, dump_folder: str, tag: str | None) -> TensorBoard:
        return TensorBoard(_log_folder(config, dump_folder), tag)

    def open_wandb(self, config: Config, dump_folder: str, start: Callable[[str], Any]) -> Any:
        try:
            return start(str(_log_folder(config, dump_folder)))
        except Exception as failure:  # training continues without W&B
            logger.error("cannot start the W&B logger: %s", failure)
            return None


def _log_folder(config: Metrics.Config, dump_folder: str) -> Path:
    info = RankInfo.from_environ()
    folder = Path(dump_folder, config.save_tb_folder)
    if info.fault_tolerant:
        folder /= f"replica_{info.replica}"
    if config.save_for_all_ranks:
        folder /= f"rank_{dist.get_rank()}"
    return folder


class TensorBoard:
    """A TensorBoard logger in which a repeated training step replaces its old values, even those of an earlier attempt.

    It writes in a thread. All replicas log at the same step, so a file system error or stall would stop them all.
    """

    def __init__(self, folder: Path, tag: str | None) -> None:
        self._folder = folder
        self._prefix = f"{tag}/" if tag else ""
        self._writer: SummaryWriter | None = None
        self._last_step = -math.inf
        self._logged_names = set[str]()
        self._failed_at = -math.inf
        self._thread = IOThread("slurm-ft tensorboard")

    def log(self, metrics: dict[str, Any], step: int) -> None:
        self._thread.post(partial(self._write, dict(metrics), step), self._on_error)

    def close(self) -> None:
        self._thread.post(self._close_file, self._on_error)
        self._thread.drain(CLOSE_TIMEOUT)

    def _on_error(self, error: OSError) -> None:
        logger.warning("TensorBoard gets no metrics for %d s: %s", RETRY_DELAY, error)
        self._writer = None  # it would raise this error forever
        self._failed_at = time.monotonic()

    def _write(self, metrics: dict[str, Any], step: int) -> None:
        if time.monotonic() < self._failed_at + RETRY_DELAY:
            return
        repeated = self._is_repeated(metrics, step)
        if repeated:
            self._close_file()
        if self._writer is None:
            self._writer = SummaryWriter(str(self._folder), purge_step=step, flush_secs=1)
        if repeated or step != self._last_step:
            self._logged_names.clear()
        self._logged_names.update(metrics)
        self._last_step = step
        for name, value in metrics.items():
            self._writer.add_scalar(self._prefix + name, value, step)

    def _is_repeated(self, metrics: dict[str, Any], step: int) -> bool:
        """Returns whether the training has gone back. A step may log more than once, but then under other names."""
        if step == self._last_step:
            return not self._logged_names.isdisjoint(metrics)
        return step < self._last_step

    def _close_file(self) -> None:
        if self._writer is not None:
            self._writer.close()
            self._writer = None

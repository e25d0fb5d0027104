"""What a `titan` replica logs and reports about its training: the loss, a checksum, and the batches."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Any

import slurm_ft.train.patches.torchtitan_compat  # noqa: F401 - must precede torchtitan

# ruff: isort: split
import torch
from torchtitan.distributed import utils as dist_utils

from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.runtime.progress import send
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.start import LateStart

logger = logging.getLogger(f"{__package__}.trainer")  # the logs show one name for the whole training loop


class Reports:
    """Logs and reports for one rank.

    Attributes:
        last_loss: The replica's loss in the current training step, if torchtitan has logged it.
    """

    def __init__(self, trainer: TitanReplica, late_start: LateStart) -> None:
        self._trainer = trainer
        self._late_start = late_start
        self.last_loss: float | None = None
        self._logged_quorum = -1  # of the last `log_checksum`
        self._counted_quorum: int | None = None  # of the last `report_batches`

    @property
    def has_new_quorum(self) -> bool:
        """Whether another quorum has committed since `report_batches`."""
        return self._counted_quorum != self._logged_quorum

    def begin_step(self) -> None:
        self.last_loss = None

    def log_metrics(
        self, log: Callable[..., None], step: int, global_avg_loss: float, *args: Any, **kwargs: Any
    ) -> None:
        """Wraps torchtitan's `log`: keeps the loss for the next report, and logs only what belongs in the curves."""
        trainer = self._trainer
        loss = float(global_avg_loss)
        engine = trainer.engine
        parallelism = engine.parallelism_context
        if parallelism.pp_enabled:  # rank 0 reports for the replica, and only the last stage has the loss
            own = torch.tensor(loss * engine.pp_has_last_stage, device=engine.device)
            loss = float(dist_utils.dist_sum(own, parallelism.get_mesh("pp")))
        if trainer.heal_count() > trainer.heals_seen:
            logger.info("healed from a peer at step %d", step)
            return  # this loss belongs to the weights that the heal replaced
        self.last_loss = loss
        extra = kwargs["extra_metrics"]
        extra["lr"] = next(value for name, value in extra.items() if name.startswith("lr/"))
        if not self._late_start.is_pending:  # a late replica's step count is provisional, and would restart the curves
            log(step, global_avg_loss, *args, **kwargs)

    def log_checksum(self) -> None:
        """Logs the sum of the weights at the first commit of each quorum, so that replicas can be compared."""
        trainer = self._trainer
        if ManagerView(trainer.manager).quorum_id == self._logged_quorum:
            return
        self._logged_quorum = ManagerView(trainer.manager).quorum_id
        states = trainer.state.weights()
        total = sum(float(tensor.double().sum()) for state in states for tensor in state.values())
        rate = trainer.engine.optim.lr_schedulers.schedulers[0].get_last_lr()[0]
        text = "quorum %d: step %d committed, learning rate %.6g, sum of weights %.9f"
        logger.info(text, self._logged_quorum, trainer.step, rate, total)

    def report_batches(self, data_ended: bool) -> None:
        """Corrects the count of observe/work.py, which assumes that each member of a quorum trains whole intervals."""
        trainer = self._trainer
        self._counted_quorum = self._logged_quorum
        loader = trainer.dataloader
        trained, skipped, taken_over = (math.ceil(total / trainer.batches_per_step) for total in loader.totals())
        send(
            "batches",
            trained=trained,
            skipped=skipped,
            taken_over=taken_over,
            tokens=loader.tokens.total(),
            planned_tokens=loader.tokens.total() if data_ended else loader.planned_tokens(trainer.step),
            step_tokens=trainer.step_tokens,
        )

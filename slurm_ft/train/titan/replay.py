"""Runs torchtitan's check for silent data corruption (`sdc_replayer`) in a replica.

The replayer runs a step's passes again, and compares their loss, gradients and buffers. In plain torchtitan a mismatch
ends the job. Here it costs a try of the step, and counts against the node like a non-finite gradient.

The replayer's own schedule counts its calls. `titan` may call it several times in a step, or for a step that is
discarded, so this module counts the steps.

After three mismatches in a row, the replica fails with torchtitan's error. If it has several nodes, all are named and
none is replaced.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from typing import Any

from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.replicas.nonfinite import report_nonfinite
from slurm_ft.train.state.shards import parameters_of
from slurm_ft.train.titan.replica import TitanReplica

logger = logging.getLogger(__name__)

MAX_MISMATCHES = 3
"""After this many in a row, the ranks raise torchtitan's error. The node is broken, or a kernel nondeterministic."""


class Replay:
    """Schedules the checks. All ranks of the replica call each method together, and get the same results.

    Attributes:
        steps: How many steps are checked after a start or a load. 0 if the config has no replayer.
        has_mismatch: Whether a check has failed since `begin`.
    """

    def __init__(self, trainer: TitanReplica) -> None:
        self._trainer = trainer
        self.steps = upstream.replayed_steps(trainer.config)
        self.has_mismatch = False
        self._is_due = False
        self._has_checked = False
        self._mismatches = 0  # in a row

    def begin(self, is_possible: bool) -> None:
        """Begins a try of a step. A check that is due but not possible waits for a later step."""
        trainer = self._trainer
        is_discarded = trainer.manager is not None and trainer.manager.warming_up
        self._is_due = is_possible and not is_discarded and trainer.steps_to_replay > 0
        self._has_checked = False
        self.has_mismatch = False

    @contextlib.contextmanager
    def checking(self) -> Iterator[None]:
        """Surrounds passes. A mismatch ends them without an exception, and leaves the gradients undefined."""
        if not self.steps:
            yield
            return
        fresh_gradients = self._setting_gradients_aside() if self._is_due else contextlib.nullcontext()
        try:
            with upstream.replaying(self._trainer, self._is_due), fresh_gradients:
                yield
        except upstream.ReplayMismatch as mismatch:
            self._on_mismatch(mismatch)
        self._has_checked = self._is_due

    def conclude(self) -> None:
        """Counts a step whose gradient is applied."""
        if self._has_checked:
            self._trainer.steps_to_replay -= 1
            self._mismatches = 0

    @contextlib.contextmanager
    def _setting_gradients_aside(self) -> Iterator[None]:
        """Removes the gradients during the block, and adds them back after it.

        The replayer zeroes the gradients, which with `--constant-batch` may hold earlier micro-batches.
        """
        parameters = parameters_of(self._trainer.engine.optim.optimizers)
        earlier = {parameter: parameter.grad for parameter in parameters if parameter.grad is not None}
        for parameter in earlier:
            parameter.grad = None
        yield
        for parameter, gradient in earlier.items():
            parameter.grad = gradient if parameter.grad is None else gradient.add_(parameter.grad)

    def _on_mismatch(self, mismatch: Any) -> None:
        trainer = self._trainer
        self.has_mismatch = True
        self._mismatches += 1
        text = "step %d is rejected: in its replay, rank %d got another %s"
        logger.warning(text, trainer.step, mismatch.rank, mismatch.signature_mismatch)
        # All ranks report it. A wrong value spreads through the collectives, so the first rank need not be its origin.
        report_nonfinite(trainer.step, is_mismatch=True)
        if self._mismatches >= MAX_MISMATCHES:
            logger.error("the mismatches continue: if all replicas have them, a kernel is not deterministic")
            raise mismatch

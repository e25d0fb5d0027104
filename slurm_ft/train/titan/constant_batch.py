"""`titan --constant-batch`: a training step whose result does not depend on which replicas compute it.

The members of a quorum divide the micro-batches of the global batch (replicas/batch_division.py), and repeat the roll
call until each is in exactly one finite gradient.

Unless the config sets its size, the global batch is one micro-batch per data-parallel rank of the first job. Replicas
beyond the number of micro-batches have no work. A failed step is repeated on the same data. Randomness is seeded by
`debug.seed`, the step and the micro-batch, and the loss is the mean over all unmasked tokens of the global batch.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, cast

import torch

from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.replicas import batch_division
from slurm_ft.train.replicas.collectives import gather_rows, sum_across
from slurm_ft.train.runtime.progress import report_exact_data
from slurm_ft.train.state.rng import seed_all
from slurm_ft.train.titan.data import MicroBatchLoader
from slurm_ft.train.titan.local_step import LocalStep
from slurm_ft.train.titan.per_step import PerStep, Totals
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.sync import SyncManager


class ConstantBatchStep(PerStep):
    """A replica's weight in the average is its number of unmasked tokens, in units of a full micro-batch."""

    def __init__(
        self, trainer: TitanReplica, manager: SyncManager, local: LocalStep, invalidate: Callable[[], None]
    ) -> None:
        super().__init__(trainer, manager, local, invalidate)
        self._data = cast(MicroBatchLoader, trainer.dataloader)
        self._seed = torch.initial_seed()  # torchtitan derives it from debug.seed and the pipeline stage
        self._full_tokens = self._data.batch_tokens * self._data.batches_each
        self._held: set[int] = set()  # exactly the micro-batches that are in this replica's gradient
        report_exact_data()

    def _warm_up(self, batches: Iterator[Any]) -> None:
        self._compute_share(batches, {min(self._data.share, default=0)})

    def _shares(self) -> dict[int, set[int]]:
        """Returns the micro-batches with which each computing member begins."""
        data = self._data
        workers = self._workers()
        usual = [
            batch_division.RollCallAnswer(batch_division.Ability.ABLE, frozenset(data.usual_share(replica)))
            for replica in workers
        ]
        return dict(zip(workers, batch_division.assign(usual, data.micro_batches) or (), strict=True))

    def _begin_share(self) -> set[int]:
        """Returns the micro-batches with which this replica begins."""
        replica = self._trainer.info.replica
        share = self._shares().get(replica, set())
        self._data.share = share.union(self._data.usual_share(replica))
        self._held = set()
        return share

    def _common_passes(self) -> int:
        sizes = {len(share) for share in self._shares().values()}
        return sizes.pop() if len(sizes) == 1 else 0

    def _compute_usual_share(self, batches: Iterator[Any]) -> None:
        for number in sorted(self._begin_share()):
            self._compute_micro_batch(batches, number)

    def _weigh_on_device(self) -> None:
        total_weight = sum_across(self._manager, self._weight.reshape(1).clone())[0]
        self._averager.scale((self._manager.num_participants() / total_weight).float())

    def _compute(self, batches: Iterator[Any]) -> Totals | None:
        data = self._data
        share: set[int] | None = self._begin_share()
        rejections = 0
        while share is not None:
            if not self._held <= share:
                self._drop()
            self._compute_share(batches, share - self._held)
            data.share |= share
            finite = self._check()
            totals = self._roll_call(finite, self._held_flags())
            is_complete = totals is not None and all(holders == 1 for holders in totals.extra)
            if totals is None or is_complete:
                return totals
            rejections += bool(totals.nonfinite)
            if rejections >= batch_division.MAX_REJECTIONS:
                self._drop()
                return totals._replace(weight=0.0)
            share = self._reassign()
        return None

    def _compute_share(self, batches: Iterator[Any], share: set[int]) -> None:
        for number in sorted(share):
            # The work that it takes over must not make this replica look like a straggler.
            is_taken_over = len(self._held) >= self._data.micro_batches // self._trainer.replicas
            with self._manager.waiting() if is_taken_over else contextlib.nullcontext():
                self._compute_micro_batch(batches, number)

    def _compute_micro_batch(self, batches: Iterator[Any], number: int) -> None:
        self._data.select(number)
        self._local.compute(batches, 1, partial(self._prepare, number))
        self._held.add(number)

    def _prepare(self, number: int, batch: dict[str, Any]) -> None:
        """Seeds a pass, and makes it divide its loss by a constant. The real token count is known only at the end."""
        seed_all(self._seed, "compute", self._trainer.step, number, device=self._trainer.device)
        tokens = batch[upstream.TOKEN_COUNTS[0]].reshape(-1)[0]
        self._weight = self._weight + tokens.double() / self._full_tokens
        for name in upstream.TOKEN_COUNTS:
            batch[name] = batch[name].clamp(min=1) * self._full_tokens // tokens.clamp(min=1)

    def _held_flags(self) -> list[float]:
        return [number in self._held for number in range(self._data.micro_batches)]

    def _drop(self) -> None:
        super()._drop()
        self._held = set()

    def _reassign(self) -> set[int] | None:
        """Returns this replica's share once the missing micro-batches are divided, or None if the step has failed."""
        count = self._data.micro_batches
        is_suspect = self._nonfinite_step == self._trainer.step
        own = batch_division.RollCallAnswer(
            batch_division.Ability.LAST_RESORT if is_suspect else batch_division.Ability.ABLE, frozenset(self._held)
        )
        rows = gather_rows(self._manager, own.row(count), self._trainer.device)
        if self._failed():
            return None
        shares = batch_division.assign([batch_division.RollCallAnswer.from_row(row) for row in rows], count)
        return shares[int(self._manager.last_quorum.replica_rank)] if shares else None

    def _conclude(self, totals: Totals) -> None:
        local = self._local
        step = self._trainer.step
        if not totals.weight:
            report_exact_data(skipped_step=step)
            local.count_nonfinite(blame=False)
            return
        super()._conclude(totals)  # blames this node if the same data gave a finite gradient on a retry
        local.loss.fill_(totals.loss / totals.weight)
        seed_all(self._seed, "update", step, device=self._trainer.device)

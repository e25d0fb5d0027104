"""`titan --constant-batch`: a training step whose result does not depend on which replicas compute it.

The members of a quorum divide the micro-batches of the global batch (replicas/batch_division.py). A step without
overlap then runs in rounds, until each micro-batch is in exactly one finite gradient:

1. Each member computes the micro-batches of its share that are not in its gradient yet.
2. It drops its whole gradient if that is not finite.
3. A tally (replicas/step_protocol.py) counts the members that hold each micro-batch.
4. Unless all counts are 1, the members divide the missing micro-batches.

Unless the config sets its size, the global batch is one micro-batch per data-parallel rank of all `--replicas` with
which the training began, present or not. Replicas beyond the number of micro-batches have no work. A failed step is
repeated on the same data. Randomness is seeded by `debug.seed`, the step and the micro-batch, and the loss is the mean
over all unmasked tokens of the global batch.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator
from functools import partial
from typing import Any, cast

import torch

from slurm_ft.train.replicas.batch_division import MAX_REJECTIONS, Ability, MemberStatus, assign
from slurm_ft.train.replicas.collectives import sum_across
from slurm_ft.train.replicas.step_protocol import StepProtocol, Tally, divide_batch
from slurm_ft.train.runtime.progress import report_exact_data
from slurm_ft.train.runtime.shared_runs import warn_of_idle_jobs
from slurm_ft.train.state.rng import seed_all
from slurm_ft.train.titan.data import MicroBatchLoader
from slurm_ft.train.titan.local_step import LocalStep
from slurm_ft.train.titan.replica import TitanReplica
from slurm_ft.train.titan.sync import SyncManager
from slurm_ft.train.titan.workload import OwnGradient, Workload

Share = set[int]
"""The numbers of some micro-batches of the global batch."""
MORE_MICRO_BATCHES = "set the config's global batch, and lower --batch-size"


class ConstantBatch(Workload):
    """The members of the quorum compute the whole global batch.

    A replica's weight in the average is its number of unmasked tokens, in units of a full micro-batch.
    """

    def __init__(
        self,
        trainer: TitanReplica,
        manager: SyncManager,
        local: LocalStep,
        protocol: StepProtocol,
        gradient: OwnGradient,
    ) -> None:
        super().__init__(trainer, manager, local, protocol, gradient)
        self._data = cast(MicroBatchLoader, trainer.dataloader)
        self._seed = torch.initial_seed()  # torchtitan derives it from debug.seed and the pipeline stage
        self._full_tokens = self._data.batch_tokens * self._data.batches_each
        manager.has_constant_batch = True
        report_exact_data()
        warn_of_idle_jobs(self._data.micro_batches, MORE_MICRO_BATCHES)

    def warm_up(self, batches: Iterator[Any]) -> None:
        first = min(self._data.share, default=0)
        self._compute_missing(batches, share={first}, held=set())

    def common_passes(self) -> int:
        sizes = {len(share) for share in self._first_shares().values()}
        return sizes.pop() if len(sizes) == 1 else 0

    def run_passes(self, batches: Iterator[Any]) -> None:
        for number in sorted(self._take_first_share()):
            self._compute_micro_batch(batches, number)

    def correction_on_device(self) -> torch.Tensor | None:
        own_weight = cast(torch.Tensor, self._gradient.weight)  # each member has run a pass
        total_weight = sum_across(self._manager, own_weight.reshape(1).clone())[0]
        return (self._manager.num_participants() / total_weight).float()

    def compute(self, batches: Iterator[Any]) -> Tally | None:
        """Runs the rounds. Returns the last tally, or None if the step has failed."""
        share: Share | None = self._take_first_share()
        held: Share = set()  # exactly the micro-batches that are in this replica's gradient
        rejections = 0
        while share is not None:
            self._compute_share(batches, share, held)
            is_finite = self._gradient.check()
            held = share if is_finite else set()
            tally = self._tally_in_all_ranks(is_finite, [number in held for number in range(self._data.micro_batches)])
            if tally is None:
                return None
            _, _, *holders = map(sum, zip(*tally.details, strict=True))
            if all(count == 1 for count in holders):
                return tally
            if any(tally.nonfinite):
                rejections += 1
            if rejections >= MAX_REJECTIONS:  # the data is bad, so the step commits without an update
                self._gradient.drop()
                return dataclasses.replace(tally, weights=[])
            share = self._next_share(held, rejections)
        return None

    def conclude(self, tally: Tally) -> None:
        step = self._trainer.step
        if not tally.weight:
            report_exact_data(skipped_step=step)
            self._local.count_nonfinite(blame=False)
            return
        self._gradient.update_streak()  # blames this node if the same data gave a finite gradient on a retry
        self._log_mean_loss(tally)
        seed_all(self._seed, "update", step, device=self._trainer.engine.device)

    # -- dividing the micro-batches

    def _first_shares(self) -> dict[int, Share]:
        """Returns the share with which each computing member begins, by replica."""
        workers = self.members.workers()
        usual = [MemberStatus(Ability.ABLE, frozenset(self._data.usual_share(replica))) for replica in workers]
        shares = assign(usual, self._data.micro_batches)
        assert shares is not None  # all of them are able
        return dict(zip(workers, shares, strict=True))

    def _take_first_share(self) -> Share:
        """Returns the share with which this replica begins, and tells the loader to expect it."""
        replica = self._trainer.info.replica
        share = self._first_shares().get(replica, set())
        self._data.expect(share.union(self._data.usual_share(replica)))
        return share

    def _next_share(self, held: Share, rejections: int) -> Share | None:
        """Divides the missing micro-batches. Returns this replica's new share, or None if the step has failed."""
        trainer = self._trainer
        ability = Ability.LAST_RESORT if self._gradient.was_nonfinite else Ability.ABLE
        own = MemberStatus(ability, frozenset(held))
        count = self._data.micro_batches
        division = divide_batch(self._manager, trainer.group, trainer.engine.device, own, count, rejections)
        return division.share if division else None

    # -- computing them

    def _compute_share(self, batches: Iterator[Any], share: Share, held: Share) -> None:
        """Turns the gradient of the micro-batches in `held` into that of `share`."""
        if not held <= share:  # a part of a gradient cannot be taken back
            self._gradient.drop()
            held = set()
        self._compute_missing(batches, share, held)
        self._data.expect(self._data.share | share)

    def _compute_missing(self, batches: Iterator[Any], share: Share, held: Share) -> None:
        usual_count = self._data.micro_batches // self._trainer.replicas
        for computed, number in enumerate(sorted(share - held), start=len(held)):
            # The work that it takes over must not make this replica look like a straggler.
            is_taken_over = computed >= usual_count
            with self._manager.waiting() if is_taken_over else contextlib.nullcontext():
                self._compute_micro_batch(batches, number)

    def _compute_micro_batch(self, batches: Iterator[Any], number: int) -> None:
        self._data.select(number)
        self._local.compute(batches, 1, partial(self._prepare, number))

    def _prepare(self, number: int, batch: dict[str, Any]) -> None:
        """Seeds a pass, and makes it divide its loss by a constant. The real token count is known only at the end."""
        seed_all(self._seed, "compute", self._trainer.step, number, device=self._trainer.engine.device)
        tokens = batch["global_loss_token_counts"].reshape(-1)[0]
        self._gradient.weight = self._gradient.weight + tokens.double() / self._full_tokens
        for name in ("global_loss_token_counts", "global_routing_token_counts"):
            batch[name] = batch[name].clamp(min=1) * self._full_tokens // tokens.clamp(min=1)

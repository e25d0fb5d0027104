"""What `titan` replicas exchange in a sync step: gradients or weights, buffers, and data positions.

Persistent buffers are averaged at each sync step. In per-step mode the MoE expert bias follows the tokens of all
replicas, as in plain torchtitan. Without `--constant-batch`, replicas have equal weight in an average, even if masked
labels leave them different numbers of tokens.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from slurm_ft.train.recovery.saver import local_saver
from slurm_ft.train.replicas import manager as ft
from slurm_ft.train.replicas.exchange import Exchange
from slurm_ft.train.runtime.progress import report
from slurm_ft.train.state.shards import local, module_buffers
from slurm_ft.train.titan.backlog import Outlook
from slurm_ft.train.titan.data import CommittedLoader
from slurm_ft.train.titan.save_agreement import Agreement, SaveProposal, agree


class Contribution(NamedTuple):
    """What a rank tells the same rank of the other replicas in a sync step."""

    replica: int
    outlook: Outlook
    proposal: SaveProposal
    position: bytes

    def encode(self) -> bytes:
        return b"\n".join([json.dumps([self.replica, *self.outlook]).encode(), self.proposal.encode(), self.position])

    @staticmethod
    def decode(message: bytes) -> Contribution:
        numbers, proposal, position = message.split(b"\n", 2)
        replica, *outlook = json.loads(numbers)
        return Contribution(replica, Outlook(*outlook), SaveProposal.decode(proposal), position)


class SyncManager(ft.Manager):
    """A Manager whose commits also cover the model's buffers and the data positions. Call `attach` before training."""

    checks_gradients = False  # the trainer does
    compares_batches = False

    replica = 0
    """This replica's number."""

    data_ended = False
    """Whether the last commit has completed the pass over a finite dataset."""

    agreement = Agreement()
    """What the replicas of the last commit have agreed on a requested checkpoint."""

    _is_prepared = False  # whether this sync step has attached its contribution to the exchange

    def attach(
        self,
        parts: Sequence[torch.nn.Module],
        loader: CommittedLoader,
        device: torch.device,
        contribution: Callable[[], Contribution],
        training_step: Callable[[], int],
    ) -> None:
        self._parts = parts
        self._data_loader = loader
        self.exchange = Exchange(self, device)
        self._contribution = contribution
        self._training_step = training_step
        self.register_state_dict_fn("data", loader.load_state_dict, loader.state_dict)

    def on_healed(self) -> None:
        super().on_healed()
        report(self._training_step())  # attributes the next commit to the donor's training step

    @property
    def saving(self) -> bool:
        saver = local_saver()
        return bool(saver and saver.requested)

    def prepare_exchange(self) -> None:
        """Attaches this rank's contribution and buffers to the next exchange, once in each sync step.

        All ranks call it together, after launching the passes.
        """
        if self._is_prepared:
            return
        self._is_prepared = True
        buffers = [local(buffer) for part in self._parts for buffer in module_buffers(part).values()]
        real_buffers = [torch.view_as_real(buffer) if buffer.is_complex() else buffer for buffer in buffers]
        self.exchange.attach(self._contribution().encode(), real_buffers)

    def should_commit(self, *args: Any, **kwargs: Any) -> bool:
        """Exchanges buffers, data positions and checkpoint requests, votes, and returns whether the step commits.

        The exchange precedes the vote, so that its failure prevents the commit. Its results apply only after a commit.
        """
        exchange = self.exchange
        self.prepare_exchange()
        self._is_prepared = False
        if exchange.has_attachment:  # otherwise the tally has carried it
            exchange.run()
        if not super().should_commit(*args, **kwargs):
            return False
        exchange.assign_buffers()
        contributions = map(Contribution.decode, filter(None, exchange.messages))
        members = {member.replica: member for member in sorted(contributions, key=lambda member: member.replica)}
        self.agreement = agree({replica: member.proposal for replica, member in members.items()})
        self._data_loader.commit({replica: member.position for replica, member in members.items()})
        self.data_ended = self._data_loader.plan({replica: member.outlook for replica, member in members.items()})
        return True

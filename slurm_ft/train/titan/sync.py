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
from slurm_ft.train.runtime.progress import report
from slurm_ft.train.state.shards import local, module_buffers
from slurm_ft.train.titan.backlog import Outlook
from slurm_ft.train.titan.data import CommittedLoader
from slurm_ft.train.titan.exchange import Exchange
from slurm_ft.train.titan.save_agreement import Agreement, SaveProposal, agree


class Contribution(NamedTuple):
    """What a rank tells the same rank of the other replicas in a sync step."""

    outlook: Outlook
    proposal: SaveProposal
    position: bytes

    def encode(self) -> bytes:
        return b"\n".join([json.dumps(self.outlook).encode(), self.proposal.encode(), self.position])

    @staticmethod
    def decode(message: bytes) -> Contribution:
        outlook, proposal, position = message.split(b"\n", 2)
        return Contribution(Outlook(*json.loads(outlook)), SaveProposal.decode(proposal), position)


class SyncManager(ft.Manager):
    """A Manager whose commits also cover the model's buffers and the data positions. Call `attach` before training."""

    checks_gradients = False  # the trainer does
    compares_batches = False

    replica = 0
    replicas = 1
    """This replica's number, and the number of replicas, including absent replicas."""

    data_ended = False
    """Whether the last commit has completed the pass over a finite dataset."""

    agreement = Agreement()
    """What the replicas of the last commit have agreed on a requested checkpoint."""

    _exchange: Exchange | None = None
    _committed_quorum: int | None = None  # the quorum of the last vote, if it has committed
    _slot_bytes = 0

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
        self._device = device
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

    @property
    def heals_a_member(self) -> bool:
        quorum = self.last_quorum
        return bool(quorum.max_world_size < quorum.replica_world_size)

    @property
    def is_steady(self) -> bool:
        """Whether the members of the current quorum have committed the last sync step together.

        All of them agree on that, because a restart or a failed vote in any of them changes the quorum ID.
        """
        if self._committed_quorum is None:
            return False
        return self.last_quorum.quorum_id == self._committed_quorum and not self.heals_a_member

    def prepare_exchange(self) -> Exchange:
        """Returns the exchange that precedes the next vote. All ranks call it together, after launching the passes."""
        if self._exchange is None:
            buffers = [local(buffer) for part in self._parts for buffer in module_buffers(part).values()]
            self._exchange = Exchange(
                self,
                [torch.view_as_real(buffer) if buffer.is_complex() else buffer for buffer in buffers],
                self._contribution().encode(),
                replica=self.replica,
                replicas=self.replicas,
                slot_bytes=self._slot_bytes if self.is_steady else 0,
                device=self._device,
            )
        return self._exchange

    def should_commit(self, *args: Any, **kwargs: Any) -> bool:
        """Exchanges buffers, data positions and checkpoint requests, votes, and returns whether the step commits.

        The exchange precedes the vote, so that its failure prevents the commit. Its results apply only after a commit.
        """
        exchange = self.prepare_exchange()
        self._exchange = None
        self._committed_quorum = None
        if not exchange.has_run:
            exchange.run()
        if not super().should_commit(*args, **kwargs):
            return False
        self._committed_quorum = self.last_quorum.quorum_id
        self._slot_bytes = exchange.next_slot_bytes()
        exchange.assign_buffers()
        members = {replica: Contribution.decode(message) for replica, message in exchange.messages.items()}
        self.agreement = agree({replica: member.proposal for replica, member in members.items()})
        self._data_loader.commit({replica: member.position for replica, member in members.items()})
        self.data_ended = self._data_loader.plan({replica: member.outlook for replica, member in members.items()})
        return True

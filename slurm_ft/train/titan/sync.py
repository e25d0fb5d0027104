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
from slurm_ft.train.replicas.collectives import gather_bytes, has_failed, sum_across, unflatten_into
from slurm_ft.train.runtime.progress import report
from slurm_ft.train.state.shards import local, module_buffers
from slurm_ft.train.titan.backlog import Outlook
from slurm_ft.train.titan.data import ReplicaLoader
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

    def attach(
        self,
        parts: Sequence[torch.nn.Module],
        loader: ReplicaLoader,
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

    def should_commit(self, *args: Any, **kwargs: Any) -> bool:
        """Exchanges buffers, data positions and checkpoint requests, votes, and returns whether the step commits.

        The exchange precedes the vote, so that its failure prevents the commit. Its results apply only after a commit.
        """
        buffers = [local(buffer) for part in self._parts for buffer in module_buffers(part).values()]
        buffers = [torch.view_as_real(buffer) if buffer.is_complex() else buffer for buffer in buffers]
        total = _flatten([*buffers, torch.ones(1)], self._device) if buffers else None
        if total is not None:  # its last element counts the replicas that have trained
            if not self.contributes:
                total.zero_()
            sum_across(self, total)
        messages = self._gather(self._contribution().encode())
        if not super().should_commit(*args, **kwargs):
            return False
        if total is not None and total[-1]:
            unflatten_into(total[:-1] / total[-1], buffers)
        members = {replica: Contribution.decode(message) for replica, message in messages.items()}
        self.agreement = agree({replica: member.proposal for replica, member in members.items()})
        self._data_loader.commit({replica: member.position for replica, member in members.items()})
        self.data_ended = self._data_loader.plan({replica: member.outlook for replica, member in members.items()})
        return True

    def _gather(self, message: bytes) -> dict[int, bytes]:
        """Returns the message of each replica in the quorum, or nothing if the sync step has already failed."""
        lengths = torch.zeros(self.replicas, dtype=torch.int64, device=self._device)
        lengths[self.replica] = len(message)
        sizes = sum_across(self, lengths).tolist()
        self.fail_step_if_peer_aborted()  # before garbage is taken for sizes
        if has_failed(self):
            return {}
        parts = gather_bytes(self, message, self.replica, sizes, self._device)
        return {replica: part for replica, part in enumerate(parts) if part}


def _flatten(tensors: Sequence[torch.Tensor], device: torch.device) -> torch.Tensor:
    """Concatenates the tensors in float64, so that the average of equal values is exact."""
    return torch.cat([tensor.detach().reshape(-1).to(device, torch.float64) for tensor in tensors])

"""Gives a DiLoCo sync step the result of torchft's with fewer transfers, and no more GPU memory at its peak.

torchft uploads the shared weights twice: for the pseudo-gradients, and again for the outer step. Here the first upload
stays on the GPU, in the room that torchft's copy of the local weights takes later.

torchft also reduces each parameter by itself, or copies them all into buckets. Here the pseudo-gradients are computed
directly into buckets.

A fragment still reduces each parameter by itself with `fragment_sync_delay` or `should_quantize`, or if its parameters
are frozen, empty, not contiguous, or on several devices.
"""

from __future__ import annotations

import torch

from slurm_ft.train.patches.torchft_internals import FragmentView
from slurm_ft.train.replicas.collectives import BUCKET_BYTES, buckets, unflatten
from slurm_ft.train.state.shards import local_shard
from slurm_ft.train.state.tensor_bytes import is_plain


class FragmentSync:
    """Replaces three parts of a fragment's sync step. They run in the order in which they are defined."""

    def __init__(self, fragment: FragmentView) -> None:
        self._fragment = fragment
        self._buckets: list[torch.Tensor] = []
        self._uploaded: dict[str, torch.Tensor] = {}

    def _weights(self) -> dict[str, torch.Tensor]:
        """Returns the local shards, with the largest last."""
        weights = [(name, local_shard(parameter)) for name, parameter in self._fragment.module.named_parameters()]
        return dict(sorted(weights, key=lambda item: item[1].nbytes))

    def applies(self) -> bool:
        """Returns whether the fragment can use this class. Equal ranks of all replicas agree on that."""
        fragment = self._fragment
        weights = self._weights().values()
        needs_the_room = fragment.delay or fragment.quantizes  # for activations, or for the quantized copies
        # Nobody clears the gradient of a frozen parameter, so its bucket would never be freed.
        is_trained = all(parameter.requires_grad for parameter in fragment.module.parameters())
        are_flat = all(is_plain(weight) and weight.is_contiguous() and weight.numel() for weight in weights)
        return not needs_the_room and is_trained and are_flat and len({weight.device for weight in weights}) == 1

    def compute_gradients(self) -> None:
        fragment = self._fragment
        fragment.gradients.clear()  # those of a failed try
        names, weights = zip(*self._weights().items(), strict=True)
        # The allocator and the timeout of a collective must cope with the largest shard anyway.
        for bucket in buckets(weights, max(BUCKET_BYTES, weights[-1].nbytes)):
            members = [weights[index] for index in bucket]
            self._buckets.append(members[0].new_empty(sum(member.numel() for member in members)))
            for index, gradient in zip(bucket, unflatten(self._buckets[-1], members), strict=True):
                name = names[index]
                self._uploaded[name] = fragment.original_parameters[name].to(gradient.device)
                fragment.gradients[name] = torch.sub(self._uploaded[name], weights[index], out=gradient)
        # The exchange needs room for one more shard, so the largest is uploaded again.
        self._uploaded[names[-1]] = fragment.original_parameters[names[-1]]

    def start_averages(self) -> None:
        while self._buckets:
            self._fragment.pending_work.append(self._fragment.manager.allreduce(self._buckets.pop()))

    def exchange_weights(self) -> bool:
        """Sets the local weights aside, and gives the model the shared ones. Returns False outside a sync step."""
        if not self._uploaded:
            return False
        for name, weight in self._weights().items():
            self._fragment.local_parameters[name] = weight.clone()
            weight.copy_(self._uploaded.pop(name))
        return True

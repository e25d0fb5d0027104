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


def _fits_in_bucket(weight: torch.Tensor) -> bool:
    return bool(is_plain(weight) and weight.is_contiguous() and weight.numel() > 0)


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
        if fragment.delay or fragment.quantizes:  # the room is needed for activations, or for the quantized copies
            return False
        # Nobody clears the gradient of a frozen parameter, so its bucket would never be freed.
        if not all(parameter.requires_grad for parameter in fragment.module.parameters()):
            return False
        weights = self._weights().values()
        devices = {weight.device for weight in weights}
        return len(devices) == 1 and all(_fits_in_bucket(weight) for weight in weights)

    def compute_gradients(self) -> None:
        """Uploads the shared weights, and computes the pseudo-gradients directly into buckets."""
        fragment = self._fragment
        fragment.gradients.clear()  # those of a failed try
        names, weights = zip(*self._weights().items(), strict=True)
        # The allocator and the timeout of a collective must cope with the largest shard anyway.
        bucket_bytes = max(BUCKET_BYTES, weights[-1].nbytes)
        for bucket in buckets(weights, bucket_bytes):
            members = [weights[index] for index in bucket]
            elements = sum(member.numel() for member in members)
            self._buckets.append(members[0].new_empty(elements))
            for index, gradient in zip(bucket, unflatten(self._buckets[-1], members), strict=True):
                name = names[index]
                self._uploaded[name] = fragment.original_parameters[name].to(gradient.device)
                fragment.gradients[name] = torch.sub(self._uploaded[name], weights[index], out=gradient)
        # The exchange needs room for one more shard, so the largest is uploaded again.
        self._uploaded[names[-1]] = fragment.original_parameters[names[-1]]

    def start_averages(self) -> None:
        """Starts the all-reduce of each bucket."""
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

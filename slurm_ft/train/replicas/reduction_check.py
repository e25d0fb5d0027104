"""Verifies that no member of an NCCL or RCCL group has aborted during its all-reduces.

An aborted kernel skips its waits and copies, but still signals each step to its peers. If their GPUs are connected
directly, as within a node, their all-reduce then completes with garbage and without an error. The news of the abort
(abort_relay.py) may come only after they have voted. gloo raises an error instead.

So each member that has finished its all-reduces without an abort adds a token to one more all-reduce. That may itself
end in garbage, but has the right sum only if all members have taken part.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist


def check_reductions(group: Any, quorum: Any, device: torch.device) -> None:
    """Raises an exception unless the all-reduces so far are valid. This is a collective across replicas.

    It uses torchft's process group `group` directly, because the Manager would zero the token of a healing replica.
    """
    _raise_if_errored(group)  # waits for the device
    token = quorum.max_step + 1  # differs from the last step's token, which may still be in a buffer
    total = torch.tensor([token], dtype=torch.int64, device=device)
    group.allreduce([total], dist.AllreduceOptions()).wait()
    if total.item() != token * quorum.replica_world_size:
        _raise_if_errored(group)
        raise RuntimeError("aborted by a peer")


def _raise_if_errored(group: Any) -> None:
    error = group.errored()
    if error is not None:
        raise error

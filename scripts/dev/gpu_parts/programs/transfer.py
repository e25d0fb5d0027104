"""Moves a model's weights and AdamW moments between the GPU memory of two processes, as a heal does.

transfer.py SIZE TRANSPORT...
"""

from __future__ import annotations

import os
import sys
import time
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
import torchft
from gpu_parts.programs import llama, records
from gpu_parts.programs.records import DEVICE, IS_GPU, RANK
from gpu_parts.sizes import SIZES
from torchft.checkpointing import HTTPTransport
from torchft.checkpointing.pg_transport import PGTransport

from slurm_ft.train.ft import PeerTransport

TIMEOUT = timedelta(seconds=120)
REPETITIONS = {"slurm-ft": 3, "torchft-pg": 3, "torchft-http": 1}
"""The last one takes many times as long as the others."""
State = dict[str, torch.Tensor]


def open_transport(name: str, state: State) -> Any:
    if name == "slurm-ft":
        return PeerTransport(TIMEOUT, host="127.0.0.1", key=b"k" * 32, into=lambda: state)
    if name == "torchft-http":
        return HTTPTransport(TIMEOUT, num_chunks=0)
    group = torchft.ProcessGroupNCCL(TIMEOUT) if IS_GPU else torchft.ProcessGroupGloo(TIMEOUT)
    group.configure(f"127.0.0.1:{os.environ['MASTER_PORT']}/transfer", str(RANK), RANK, 2)
    return PGTransport(group, TIMEOUT, DEVICE, state_dict=lambda: state)


def transfer(transport: Any, state: State, step: int) -> float:
    """Returns the seconds until rank 1 has the state of rank 0 in its own tensors."""
    address = [transport.metadata()]
    dist.broadcast_object_list(address)
    records.wait_for_gpu()
    dist.barrier()
    began = time.perf_counter()
    if RANK == 0:
        transport.send_checkpoint([1], step, state, TIMEOUT)
    else:
        for name, tensor in transport.recv_checkpoint(0, address[0], step, TIMEOUT).items():
            state[name].copy_(tensor)  # does nothing for tensors that were received in place
    records.wait_for_gpu()
    dist.barrier()
    seconds = time.perf_counter() - began
    transport.disallow_checkpoint()
    return seconds


def content(like: torch.Tensor, seed: int) -> torch.Tensor:
    return torch.randn(like.shape, device=DEVICE, generator=torch.Generator(DEVICE).manual_seed(seed))


def main() -> None:
    size, *names = sys.argv[1:]
    os.environ["NCCL_HOSTID"] = f"node{RANK}"
    dist.init_process_group("gloo")
    weights = llama.build(SIZES[size], "meta").state_dict()
    state = {
        f"{part}.{name}": torch.empty_like(tensor, device=DEVICE)
        for part in ("weight", "exp_avg", "exp_avg_sq")
        for name, tensor in weights.items()
    }
    tensors = list(state.values())
    for name in names:
        transport = open_transport(name, state)
        seconds = []
        is_equal = True
        for step in range(1, REPETITIONS[name] + 1):
            for seed, tensor in enumerate(tensors):
                tensor.copy_(content(tensor, seed) if RANK == 0 else 0)
            seconds.append(transfer(transport, state, step))
            is_equal &= all(torch.equal(tensor, content(tensor, seed)) for seed, tensor in enumerate(tensors))
        size_in_bytes = sum(tensor.nbytes for tensor in tensors)
        records.record("transfer", name=name, bytes=size_in_bytes, seconds=seconds, is_equal=is_equal)


if __name__ == "__main__":
    main()

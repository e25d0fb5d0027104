"""The model, the data, the kills and the measurements that all scripts of the check share.

A script's only argument is a `Task` in JSON. Its results are lines in the rank's log.
"""

from __future__ import annotations

import hashlib
import json
import os
import signal
import sys
import time
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn

RECORD_PREFIX = "training check: "
BATCH_SIZE = 4
LAYERS = 4
BUFFER_SHAPE = 1024, 512
"""2 MiB, which is more than DDP ranks exchange at each step."""
SKETCH_BLOCKS = 32


class Task(NamedTuple):
    """What to train, and where to fail.

    Attributes:
        wrapper: The name of the check's part.
        is_protected: Whether slurm-ft protects the training, and faults strike it.
        uses_gpu: Whether it trains on GPUs.
        width: The size of the model's square layers.
        steps: The number of updates.
        timed_steps: The number of first steps in which the device is kept busy.
        busy_seconds: For how long it is busy in each of them.
        spin_rate: The cycles per second of the kernel that keeps it busy, or 0 to wait on the host.
        kills: For each attempt, the step and the pass, `forward` or `backward`, in which the last rank is killed.
        abort_step: The step whose all-reduce between the replicas is aborted, or 0.
        shares_node: Whether the replicas divide the GPUs of one node.
    """

    wrapper: str
    is_protected: bool
    uses_gpu: bool
    width: int
    steps: int
    timed_steps: int
    busy_seconds: float
    spin_rate: int
    kills: list[tuple[int, str]]
    abort_step: int
    shares_node: bool


def record(kind: str, **fields: Any) -> None:
    """Writes a whole line at once, so that the output of other threads cannot split it."""
    line = json.dumps({"kind": kind, "time": time.time(), **fields})
    sys.stdout.write(f"\n{RECORD_PREFIX}{line}\n")
    sys.stdout.flush()


def _number(variable: str, default: int = 0) -> int:
    return int(os.environ.get(variable, default))


class Workload:
    """Joins the process group, and selects the rank's device. The script sets `step` before each forward pass."""

    def __init__(self) -> None:
        self.task = Task(**json.loads(sys.argv[1]))
        self.step = 0
        self.attempt = _number("SLURM_FT_ATTEMPT", 1)
        self.replica = _number("SLURM_FT_REPLICA")
        self.rank = _number("RANK")
        self.ranks = _number("WORLD_SIZE", 1)
        is_last_replica = self.replica == (1 if self.task.wrapper == "replicas" and self.task.is_protected else 0)
        self._is_last_rank = is_last_replica and self.rank == self.ranks - 1
        self.device = torch.device("cpu")
        if self.task.uses_gpu:
            first = self.replica * self.ranks if self.task.shares_node else 0
            self.device = torch.device("cuda", first + _number("LOCAL_RANK"))
            torch.cuda.set_device(self.device)
        torch.set_num_threads(1)
        # From torch 2.15 on, a group without `device_id` is bound to the GPU LOCAL_RANK.
        has_other_gpu = self.task.uses_gpu and self.device.index != _number("LOCAL_RANK")
        backend = "nccl" if self.task.uses_gpu else "gloo"
        dist.init_process_group(backend, device_id=self.device if has_other_gpu else None)

    def model(self, dropout: float = 0.1) -> Model:
        """All ranks get the same weights, and then their own random numbers."""
        torch.manual_seed(0)
        model = Model(self, dropout)
        torch.manual_seed(1 + self.rank)
        return model

    def batch(self, number: int) -> torch.Tensor:
        return torch.randn(BATCH_SIZE, self.task.width, generator=torch.Generator().manual_seed(number))

    def in_pass(self, name: str) -> None:
        """Stands in for the kernels of a large model: the GPU falls behind the host, as it does in a real training."""
        task = self.task
        if self.attempt == 1 and self.step <= task.timed_steps and task.spin_rate:
            torch.cuda._sleep(round(task.spin_rate * task.busy_seconds / 2))
        elif self.attempt == 1 and self.step <= task.timed_steps:
            time.sleep(task.busy_seconds / 2)
        self.kill_if_due(name)

    def kill_if_due(self, name: str) -> None:
        due = [tuple(kill) for kill in self.task.kills[self.attempt - 1 : self.attempt]]
        if not self._is_last_rank or due != [(self.step, name)]:
            return
        if self.task.uses_gpu:
            torch.cuda.current_stream(self.device).synchronize()
        time.sleep(self.task.busy_seconds)  # the other ranks finish the last update, and then wait for this one
        record("kill", step=self.step)
        os.kill(os.getpid(), signal.SIGKILL)

    def updated(self, model: nn.Module) -> None:
        """Follows each update."""
        task = self.task
        if self._is_last_rank:
            record("update", step=self.step)
        if self.step == task.timed_steps and task.is_protected:
            from slurm_ft.util.capacity import available_memory

            gpu = torch.cuda.mem_get_info(self.device)[0] if task.uses_gpu else None
            record("memory", host=available_memory(), gpu=gpu)
        if self.step >= task.steps - 1:
            record("weights", step=self.step, **_describe_weights(model))

    def finish(self) -> None:
        dist.barrier()
        dist.destroy_process_group()
        if not self.task.is_protected:  # without slurm-ft's patch, freeing a DDP model on gloo can deadlock
            os._exit(0)


def _describe_weights(model: nn.Module) -> dict[str, Any]:
    """Returns digests of this rank's weights and buffers, and the sums of blocks of weights, which show how far off."""
    weights = [_on_host(tensor) for tensor in model.parameters()]
    buffers = [_on_host(tensor) for tensor in model.buffers()]
    return {
        "digest": _digest(weights),
        "buffers": _digest(buffers),
        "sketch": [block.double().sum().item() for tensor in weights for block in tensor.tensor_split(SKETCH_BLOCKS)],
    }


def _on_host(tensor: torch.Tensor) -> torch.Tensor:
    shard = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    return shard.detach().cpu().flatten()


def _digest(tensors: list[torch.Tensor]) -> str:
    return hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in tensors)).hexdigest()


class Model(nn.Module):  # type: ignore[misc]
    """Learns to predict the sine of its input. Under DDP it also has a large buffer that each forward pass changes."""

    def __init__(self, workload: Workload, dropout: float) -> None:
        super().__init__()
        width = workload.task.width
        self._in_pass = workload.in_pass
        self.layers = nn.ModuleList(nn.Linear(width, width) for _ in range(LAYERS))
        self.dropout = nn.Dropout(dropout)
        self.register_buffer("queue", torch.ones(BUFFER_SHAPE) if workload.task.wrapper == "ddp" else None)

    def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
        hidden = self.layers[0](inputs)
        hidden.register_hook(lambda _: self._in_pass("backward"))
        self._in_pass("")
        # The host waits for the GPU here, so a snapshot begins while FSDP has pointed the parameters at other memory.
        if not hidden.isfinite().all():
            raise FloatingPointError("the activations are not finite")
        if self.queue is not None:
            hidden = hidden * self.queue.mul_(0.75).add_(0.125)[-1, -1].clone()
        for layer in self.layers[1:]:
            hidden = layer(self.dropout(hidden.tanh()))
        return {"loss": (hidden - inputs.sin()).square().mean()}


def adamw(model: nn.Module) -> torch.optim.Optimizer:
    """With the default `eps`, rounding errors in tiny gradients would grow to the size of an update."""
    return torch.optim.AdamW(model.parameters(), lr=1e-4, eps=1e-6)

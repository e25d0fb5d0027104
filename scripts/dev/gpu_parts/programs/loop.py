"""One training loop, in plain PyTorch, with plain torchft, or with slurm-ft. It trains until it is stopped."""

from __future__ import annotations

import argparse
import itertools
import os
import time
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from gpu_parts.programs import llama, records
from gpu_parts.programs.records import DEVICE, IS_GPU, record
from gpu_parts.sizes import SIZES
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel

STEPS = 10**6
PACE = 0.05
"""Seconds before each step of the tiny model, which would otherwise take the CPU that a restart needs."""
JUDGED_EVERY = 3
"""The other steps let the host run ahead of the GPU, so that they hide no race."""


class Training:
    """What all loops have in common."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.size = SIZES[options.size]
        self.rows = options.batch or self.size.batch
        self.is_exact = options.size == "tiny"
        self.bare = llama.build(self.size, "cpu").double() if self.is_exact else llama.build(self.size, DEVICE)
        self.model = self._wrap(self.bare.to(DEVICE))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=llama.LEARNING_RATE, fused=True)
        self.data = llama.examples(self.size)
        self._data_on_device = self.data.to(DEVICE)
        self._stopwatch = None
        if options.timed:
            self._stopwatch = records.Stopwatch(options.timed, is_rehearsal=options.size == "small")
        records.wait_for_gpu()
        record("built")

    def _wrap(self, model: llama.Llama) -> torch.nn.Module:
        if self.options.way.startswith("torchft"):
            return model
        if self.options.parallelism == "ddp":
            return DistributedDataParallel(model)
        mesh = init_device_mesh(DEVICE.type, (dist.get_world_size(),))
        policy = MixedPrecisionPolicy() if self.is_exact else MixedPrecisionPolicy(torch.bfloat16, torch.float32)
        for module in (*model.blocks, model):
            fully_shard(module, mesh=mesh, mp_policy=policy)
        return model

    def begin_step(self) -> None:
        if self._stopwatch:
            self._stopwatch.begin_step()
        else:
            records.make_ordered_mistake()
        if self.is_exact:
            time.sleep(PACE)

    def batch(self, step: int, rank: int, ranks: int) -> torch.Tensor:
        return llama.batch(self._data_on_device, step * ranks + rank, self.rows)

    def backward(self, tokens: torch.Tensor) -> None:
        uses_autocast = IS_GPU and self.options.parallelism == "ddp" and not self.is_exact
        with torch.autocast(DEVICE.type, torch.bfloat16, enabled=uses_autocast):
            loss = self.model(tokens)
        loss.backward()

    def clip(self) -> None:
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), llama.MAX_NORM)

    def end_step(self, completed: int) -> None:
        if self._stopwatch:
            return
        if not self.is_exact:
            records.wait_for_gpu()
        is_judged = self.is_exact and completed % JUDGED_EVERY == 0
        record("step", step=completed, fingerprint=llama.fingerprint(self.model) if is_judged else None)

    def state(self) -> dict[str, Any]:
        return {"model": self.bare.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load(self, state: dict[str, Any]) -> None:
        self.bare.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])


def train_plain(training: Training) -> None:
    checkpoint = records.FOLDER / "checkpoint.pt"
    first = 0
    if checkpoint.exists():
        training.load(torch.load(checkpoint, mmap=True, map_location="cpu"))
        first = training.options.save_at
    for step in itertools.count(first):
        training.begin_step()
        training.backward(training.batch(step, dist.get_rank(), dist.get_world_size()))
        training.clip()
        training.optimizer.step()
        training.optimizer.zero_grad()
        if step + 1 == training.options.save_at and dist.get_rank() == 0:
            torch.save(training.state(), checkpoint)
        training.end_step(step + 1)


def in_place_transport(training: Training, group: Any) -> Any:
    """Returns torchft's fastest transport. It moves a tensor through host memory unless the receiver already has it."""
    from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
    from torchft.checkpointing.pg_transport import PGTransport

    get_optimizer_state_dict(training.bare, training.optimizer)  # allocates the moments
    return PGTransport(group, timedelta(seconds=60), DEVICE, lambda: {"user": {"default": training.state()}})


def train_with_torchft(training: Training) -> None:
    import torchft

    group = torchft.ProcessGroupNCCL() if IS_GPU else torchft.ProcessGroupGloo()
    transport = in_place_transport(training, group) if training.options.way == "torchft-pg" else None
    manager = torchft.Manager(
        group,
        training.load,
        training.state,
        min_replica_size=1,
        replica_id=f"replica_{records.REPLICA}",
        hostname="localhost",
        checkpoint_transport=transport,
        init_sync=False,
    )
    training.model = torchft.DistributedDataParallel(manager, training.bare)
    optimizer = torchft.Optimizer(manager, training.optimizer)
    while True:
        training.begin_step()
        before = manager.current_step()
        optimizer.zero_grad()
        training.backward(training.batch(before, records.REPLICA, int(os.environ["NUM_REPLICA_GROUPS"])))
        training.clip()
        optimizer.step()
        if manager.current_step() > before:
            training.end_step(manager.current_step())


def train_replicated(training: Training) -> None:
    from slurm_ft.train import ReplicatedOptimizer, global_rank, global_world_size

    optimizer = ReplicatedOptimizer(training.model, training.optimizer, restores_data=True)
    for step in optimizer.steps(STEPS):
        training.begin_step()
        training.backward(training.batch(step, global_rank(), global_world_size()))
        optimizer.average_gradients()
        training.clip()
        if optimizer.step():
            training.end_step(optimizer.current_step())
        optimizer.zero_grad()


def train_with_loader(training: Training) -> None:
    from slurm_ft.train import GlobalBatchLoader, ReplicatedOptimizer

    optimizer = ReplicatedOptimizer(training.model, training.optimizer)
    global_batch = training.options.global_batch
    loader = GlobalBatchLoader(training.data, training.rows, optimizer, global_batch_size=global_batch, shuffle=False)
    for _ in optimizer.steps(STEPS):
        training.begin_step()
        for tokens in loader:
            training.backward(tokens.to(DEVICE))
        training.clip()
        if optimizer.step():
            training.end_step(optimizer.current_step())


def train_kept(training: Training) -> None:
    from slurm_ft.train import keep, report

    kept = keep(training.model, training.optimizer, name="main")
    kept.restore()
    record("restored", step=kept.count)
    for step in itertools.count(kept.count):
        training.begin_step()
        training.backward(training.batch(step, dist.get_rank(), dist.get_world_size()))
        training.clip()
        with kept.step():
            training.optimizer.step()
        training.optimizer.zero_grad()
        report(step=kept.count)
        training.end_step(kept.count)


WAYS = {
    "plain": train_plain,
    "torchft-http": train_with_torchft,
    "torchft-pg": train_with_torchft,
    "replicated": train_replicated,
    "loader": train_with_loader,
    "keep": train_kept,
}


def join_group() -> None:
    backend = "nccl" if IS_GPU else "gloo"
    if IS_GPU:
        torch.cuda.set_device(DEVICE)
    if "SLURM_FT_ATTEMPT" in os.environ:
        dist.init_process_group(backend)
        return
    # NCCL refuses two ranks on one GPU, unless it takes them for different nodes.
    os.environ["NCCL_HOSTID"] = f"node{records.REPLICA}.{records.RANK}"
    # torchrun's store still has the keys of the last attempt.
    shared = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    store = dist.PrefixStore(os.environ["TORCHELASTIC_RESTART_COUNT"], shared)
    dist.init_process_group(backend, store=store, rank=records.RANK, world_size=int(os.environ["WORLD_SIZE"]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("way", choices=WAYS)
    parser.add_argument("parallelism", choices=["ddp", "fsdp"])
    parser.add_argument("size", choices=SIZES)
    parser.add_argument("--batch", type=int, help="sequences per rank, instead of the size's")
    parser.add_argument("--global-batch", type=int, help="for `loader`")
    parser.add_argument("--timed", type=int, help="time this many steps, instead of recording each")
    parser.add_argument("--save-at", type=int, help="for `plain`: save after this step, and resume from there")
    options = parser.parse_args()
    records.wait_for_turn()
    join_group()
    WAYS[options.way](Training(options))


if __name__ == "__main__":
    main()

"""The training program of the recovery benchmark. Every method uses the same model, data and steps.

    python trainer.py torchft|static --out FILE --size SIZE --algorithm ddp|diloco --steps N ...

`torchft` runs one replica with torchft's classes, or with slurm-ft's if --ours is given. `static` runs one rank of a
plain torch.distributed job, which exits when a peer dies and resumes from its checkpoint after a restart.

Both append JSON lines to one log, with `t` (CLOCK_MONOTONIC in seconds), `pid`, `replica`, `step` and `what`. `what` is
`born` for the start of the process, `step` for a computed step, `commit` for a step that all replicas agreed on (ddp)
or averaged (diloco), `met` once the replica has its state and is in a quorum (torchft with ddp), or `restored` when it
resumes from the keeper after that step.

The model is a stack of linear layers, and each batch is a function of (seed, replica, step). `--pace` pads each step
with sleep to simulate GPU work. Imports are at the top level so that the zygote preloads them.
"""

from __future__ import annotations

import time

STARTED = time.monotonic()

import argparse  # noqa: E402
import contextlib  # noqa: E402
import importlib  # noqa: E402
import json  # noqa: E402
import os  # noqa: E402
from collections.abc import Callable  # noqa: E402
from datetime import timedelta  # noqa: E402
from pathlib import Path  # noqa: E402
from typing import Any  # noqa: E402

import torch  # noqa: E402
import torch._dynamo  # noqa: E402
import torch.distributed as dist  # noqa: E402
import torchft  # noqa: E402
from torch import nn  # noqa: E402
from torchft.checkpointing import HTTPTransport  # noqa: E402
from torchft.local_sgd import DiLoCo  # noqa: E402

SIZES = {"tiny": (128, 4), "small": (512, 8), "full": (2048, 12)}
"""Width and number of layers: 66 thousand, 2.1 million and 50 million parameters."""
SEED = 1234
BATCH = 4
START = "BENCH_START"
"""The variable in which a baseline's runner passes the replica's attempt number, from 1."""
TIMEOUT = timedelta(seconds=60)
GROUP_TIMEOUT = timedelta(seconds=20)


def process_start_time() -> float:
    """Returns when the kernel started this process, on the monotonic clock, with a resolution of 10 ms."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    boot_offset = time.clock_gettime(time.CLOCK_BOOTTIME) - time.monotonic()
    return int(fields[19]) / os.sysconf("SC_CLK_TCK") - boot_offset


class Log:
    def __init__(self, path: str, replica: int) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        self._replica = replica

    def __call__(self, what: str, step: int = 0, at: float | None = None) -> None:
        t = time.monotonic() if at is None else at
        line = {"t": t, "pid": os.getpid(), "replica": self._replica, "what": what, "step": step}
        os.write(self._file, (json.dumps(line) + "\n").encode())


class Model(nn.Module):  # type: ignore[misc]
    """Linear layers, uninitialized until `start`. A process that restores its state skips the initialization."""

    def __init__(self, size: str) -> None:
        super().__init__()
        width, layers = SIZES[size]
        self._bound = width**-0.5
        self.layers = nn.ModuleList(nn.utils.skip_init(nn.Linear, width, width, bias=False) for _ in range(layers))

    def start(self) -> None:
        """Initializes the weights identically in every replica."""
        torch.manual_seed(SEED)
        with torch.no_grad():
            for parameter in self.parameters():
                parameter.uniform_(-self._bound, self._bound)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for layer in self.layers:
            x = x + torch.tanh(layer(x))
        return x


class Work:
    """Model, optimizer and the training of one step."""

    def __init__(self, options: argparse.Namespace, replica: int) -> None:
        torch.set_num_threads(1)
        self._options = options
        self._replica = replica
        self._width = SIZES[options.size][0]
        self.model = Model(options.size)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4, fused=True)
        self._due = time.monotonic()

    def backward(self, step: int) -> None:
        rng = torch.Generator().manual_seed(SEED + 1000 * step + self._replica)
        x = torch.randn(BATCH, self._width, generator=rng)
        nn.functional.mse_loss(self.model(x), x.roll(1, 1)).backward()

    def pace(self) -> None:
        """Sleeps until the step has taken its minimum time."""
        time.sleep(max(self._due + self._options.pace - time.monotonic(), 0.0))
        self._due = time.monotonic()

    def gradients(self) -> list[torch.Tensor]:
        return [p.grad for p in self.model.parameters() if p.grad is not None]


# --- torchft: replicas fail independently ---


def make_manager(options: argparse.Namespace, replica: int, work: Work, step: dict[str, int]) -> torchft.Manager:
    def state() -> dict[str, Any]:
        return {"model": work.model.state_dict(), "optimizer": work.optimizer.state_dict(), "step": dict(step)}

    def load(sent: dict[str, Any]) -> None:
        work.model.load_state_dict(sent["model"])
        work.optimizer.load_state_dict(sent["optimizer"])
        step.update(sent["step"])

    settings: dict[str, Any] = {
        "pg": torchft.ProcessGroupGloo(timeout=GROUP_TIMEOUT),
        "min_replica_size": 1,
        "use_async_quorum": False,
        "init_sync": False,
        "replica_id": f"replica_{replica}",
        "state_dict": state,
        "load_state_dict": load,
        "timeout": TIMEOUT,
        "quorum_timeout": TIMEOUT,
        "hostname": "127.0.0.1",
        "rank": 0,
        "world_size": 1,
    }
    if options.ours:
        from slurm_ft.train import ft

        manager = ft.Manager(checkpoint_transport=ft.PeerTransport(TIMEOUT, host="127.0.0.1"), **settings)
        manager.receive_in_place()
        return manager
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    transport = HTTPTransport(timeout=TIMEOUT, num_chunks=0)
    transport.address = lambda: f"http://127.0.0.1:{transport._server.socket.getsockname()[1]}/checkpoint/"
    manager = torchft.Manager(checkpoint_transport=transport, store_addr="127.0.0.1", store_port=store.port, **settings)
    manager._kept_store = store
    return manager


class Counter:
    """Wraps the step counter so that the keeper can store it."""

    def __init__(self, step: dict[str, int]) -> None:
        self._step = step

    def state_dict(self) -> dict[str, int]:
        return dict(self._step)

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._step.update(state)


def set_up_keeper(work: Work, manager: torchft.Manager, step: dict[str, int], sync: Any = None) -> tuple[Any, bool]:
    """Returns a context manager for optimizer steps, which is a no-op without a keeper, and whether the state of an
    earlier process was restored."""
    if not os.environ.get("SLURM_FT_KEEPER"):
        return contextlib.nullcontext, False
    keep = importlib.import_module("slurm_ft.train").keep
    kept = keep(work.model, work.optimizer, extra={"step": Counter(step)}, manager=manager, sync=sync)
    return kept.step, kept.restore().source != "none"


def run_torchft(options: argparse.Namespace, log: Log, replica: int) -> None:
    work = Work(options, replica)
    step = {"step": 0}
    manager = make_manager(options, replica, work, step)
    log("joined")
    train = train_ddp if options.algorithm == "ddp" else train_diloco
    train(options, log, work, manager, step)
    log("end", step["step"])
    manager.shutdown(wait=False)


def train_ddp(options: Any, log: Log, work: Work, manager: torchft.Manager, step: dict[str, int]) -> None:
    """Every step is averaged and voted on."""
    kept_step, restored = set_up_keeper(work, manager, step)
    if restored:
        log("restored", step["step"])
    fresh = True
    while step["step"] < options.steps:
        manager.start_quorum()
        log("met", step["step"])
        if fresh and step["step"] == 0:  # no state from the keeper or a peer
            work.model.start()
        fresh = False
        number = step["step"] + 1
        work.optimizer.zero_grad()
        work.backward(number)
        work.pace()
        flat = torch.cat([gradient.view(-1) for gradient in work.gradients()])
        manager.allreduce(flat).wait()
        log("step", number)
        if not manager.should_commit():
            continue
        offset = 0
        for gradient in work.gradients():
            gradient.copy_(flat[offset : offset + gradient.numel()].view_as(gradient))
            offset += gradient.numel()
        with kept_step():
            work.optimizer.step()
            step["step"] = number
        log("commit", number)


def train_diloco(options: Any, log: Log, work: Work, manager: torchft.Manager, step: dict[str, int]) -> None:
    """Trains locally, and averages and votes every `sync` steps."""
    work.model.start()
    outer = torch.optim.SGD(work.model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    inner = work.optimizer
    diloco = importlib.import_module("slurm_ft.train.local_sgd").DiLoCo if options.ours else DiLoCo
    with diloco(manager, [work.model], inner, outer, options.sync, pin_memory=False) as context:
        kept_step, restored = set_up_keeper(work, manager, step, context)
        step["step"] = manager.current_step() * options.sync + context._local_step
        if restored:
            log("restored", step["step"])
        if int(os.environ.get(START, "1")) > 1:
            # Give the baselines what slurm_ft.train.local_sgd does: a restarted replica heals after one step, instead
            # of training a whole interval that is then discarded.
            context._local_step = options.sync - 1
        while step["step"] < options.steps:
            before = manager.current_step()
            number = step["step"] + 1
            inner.zero_grad()
            work.backward(number)
            work.pace()
            log("step", number)
            with kept_step():
                inner.step()
            # A replica that healed in `step` continues at its peers' position in the data.
            step["step"] = manager.current_step() * options.sync + context._local_step
            if manager.current_step() > before:
                log("commit", step["step"])


# --- static: all ranks restart together ---


def run_static(options: argparse.Namespace, log: Log) -> None:
    dist.init_process_group("gloo", timeout=GROUP_TIMEOUT)
    rank = dist.get_rank()
    ranks = dist.get_world_size()
    log("joined")
    work = Work(options, rank)
    diloco = options.algorithm == "diloco"
    outer = torch.optim.SGD(work.model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    step = 0
    file = Path(options.checkpoint)
    if file.exists():
        checkpoint = torch.load(file, weights_only=True)
        work.model.load_state_dict(checkpoint["model"])
        work.optimizer.load_state_dict(checkpoint["optimizer"])
        outer.load_state_dict(checkpoint["outer"])
        step = checkpoint["step"]
        del checkpoint
    else:
        work.model.start()
    log("healed", step)
    anchor = [parameter.detach().clone() for parameter in work.model.parameters()] if diloco else []
    while step < options.steps:
        step += 1
        work.optimizer.zero_grad()
        work.backward(step)
        work.pace()
        if not diloco:
            average(work.gradients(), ranks)
        log("step", step)
        work.optimizer.step()
        if diloco and step % options.sync:
            continue
        if diloco:
            with torch.no_grad():
                for parameter, old in zip(work.model.parameters(), anchor, strict=True):
                    parameter.grad = old - parameter
                    parameter.copy_(old)
            average(work.gradients(), ranks)
            outer.step()
            anchor = [parameter.detach().clone() for parameter in work.model.parameters()]
        log("commit", step)
        if rank == 0 and step % options.sync == 0:
            save(file, {"model": work.model, "optimizer": work.optimizer, "outer": outer}, step)
    log("end", step)
    dist.destroy_process_group()


def average(tensors: list[torch.Tensor], ranks: int) -> None:
    flat = torch.cat([tensor.view(-1) for tensor in tensors])
    dist.all_reduce(flat)
    flat /= ranks
    offset = 0
    for tensor in tensors:
        tensor.copy_(flat[offset : offset + tensor.numel()].view_as(tensor))
        offset += tensor.numel()


def save(file: Path, parts: dict[str, Any], step: int) -> None:
    fresh = file.with_suffix(".new")
    torch.save({"step": step, **{name: part.state_dict() for name, part in parts.items()}}, fresh)
    fresh.replace(file)


def parse(arguments: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kind", choices=["torchft", "static"])
    parser.add_argument("--out", required=True, help="log file to append to")
    parser.add_argument("--size", choices=SIZES, default="small")
    parser.add_argument("--algorithm", choices=["ddp", "diloco"], default="ddp")
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--sync", type=int, default=20, help="steps between averages (diloco) and checkpoints (static)")
    parser.add_argument("--pace", type=float, default=0.0, help="minimum step time in seconds")
    parser.add_argument("--ours", action="store_true", help="use slurm-ft's Manager and transport")
    parser.add_argument("--checkpoint", default="", help="checkpoint file of the static mode")
    return parser.parse_args(arguments)


def main(arguments: list[str] | None = None, started: Callable[[], float] = process_start_time) -> None:
    options = parse(arguments)
    environ = os.environ
    replica = int(environ.get("REPLICA_GROUP_ID") or environ.get("RANK", "0"))
    log = Log(options.out, replica)
    log("born", at=started())
    log("imported")
    if options.kind == "torchft":
        run_torchft(options, log, replica)
    else:
        run_static(options, log)


if __name__ == "__main__":
    main()

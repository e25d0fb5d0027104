"""Trains a small model with its own loop and checkpoints, in the conventions of several well-known programs.

    python own_checkpoints.py STYLE OUT [options]

It does not import slurm-ft. Files beside OUT control it: `kill-EVENT-STEP-RANK` kills a rank once. After the step
`--wait-at` it waits until it has handled SIGTERM or the file `go` exists.
"""

import argparse
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("style", choices=["file", "tracker", "directory", "fabric", "accelerate"])
parser.add_argument("out", type=Path)
parser.add_argument("--load", type=Path)
parser.add_argument("--finetune", action="store_true")
parser.add_argument("--ignore-load", action="store_true")
parser.add_argument("--train-iters", type=int, default=20)
parser.add_argument("--exit-interval", type=int, default=0)
parser.add_argument("--exit-signal-handler", action="store_true")
parser.add_argument("--wait-at", type=int, default=0)
args = parser.parse_args()
rank = int(os.environ.get("RANK", "0"))
control = args.out.parent
tracker = "latest_checkpointed_iteration.txt"
signals = []
if args.exit_signal_handler:
    signal.signal(signal.SIGTERM, lambda *_: signals.append(1))


def is_due(event: str, step: int) -> bool:
    order = control / f"kill-{event}-{step}-{rank}"
    if not order.exists():
        return False
    order.unlink()
    return True


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def write(state: dict, path: Path, step: int) -> None:
    torch.save(state, path)
    if is_due("write", step):
        os.truncate(path, path.stat().st_size // 2)
        die()


torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
backward = torch.Tensor.backward
if args.style == "fabric":
    from lightning.fabric import Fabric

    fabric = Fabric(accelerator="cpu", devices=1, num_nodes=int(os.environ["WORLD_SIZE"]), strategy="ddp")
    fabric.launch()
    wrapped, optimizer = fabric.setup(model, optimizer)
    backward = fabric.backward
elif args.style == "accelerate":
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    wrapped, optimizer = accelerator.prepare(model, optimizer)
    backward = accelerator.backward
else:
    dist.init_process_group("gloo")
    wrapped = torch.nn.parallel.DistributedDataParallel(model)


def save(step: int) -> None:
    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
    if args.style == "fabric":
        fabric.save(args.out / f"step-{step:08d}" / "lit_model.pth", state)
    elif args.style == "accelerate":
        accelerator.save_state(str(args.out / f"step_{step}"))
    elif args.style == "file" and rank == 0:
        args.out.mkdir(exist_ok=True)
        write(state, args.out / "ckpt.pt", step)
    elif args.style != "file":
        folder = args.out / (f"iter_{step:07d}" if args.style == "tracker" else "last")
        folder.mkdir(parents=True, exist_ok=True)
        write(state, folder / f"rank{rank}.pt", step)
    if args.style == "tracker":
        dist.barrier()
        if rank == 0:
            with open(args.out / tracker, "w") as file:
                if is_due("tracker", step):
                    die()
                file.write(str(step))


def load() -> int:
    path = args.load
    if args.style == "accelerate":
        accelerator.load_state(str(path))
        return int(path.name.removeprefix("step_"))
    if args.style == "tracker":
        if not (path / tracker).exists():
            return 0
        path = path / f"iter_{int((path / tracker).read_text()):07d}"
    state = (
        fabric.load(path) if args.style == "fabric" else torch.load(path / f"rank{rank}.pt" if path.is_dir() else path)
    )
    model.load_state_dict(state["model"])
    if args.finetune:
        return 0
    optimizer.load_state_dict(state["optimizer"])
    return state["step"]


def was_signaled() -> bool:
    flag = torch.tensor(len(signals))
    dist.all_reduce(flag)
    return bool(flag)


step = load() if args.load and not args.ignore_load else 0
if rank == 0:
    with open(control / "starts", "a") as log:
        print(step, file=log)
while step < args.train_iters:
    step += 1
    batch = torch.randn(4, 8, generator=torch.Generator().manual_seed(100 * step + rank))
    backward((wrapped(batch) - batch.flip(1)).square().mean())
    optimizer.step()
    optimizer.zero_grad()
    dist.barrier()  # rank 0 has finished this step too
    if is_due("step", step):
        die()
    while step == args.wait_at and not signals and not (control / "go").exists():
        (control / f"waiting-{rank}").touch()
        time.sleep(0.05)
    must_exit = was_signaled() or (args.exit_interval and step % args.exit_interval == 0)
    if must_exit or step % 5 == 0:
        save(step)
    if must_exit:
        # Slurm and slurm-ft may each send SIGTERM, and Python removes its handlers as it exits.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        sys.exit(0)
if rank == 0:
    (control / "weights").write_text(repr(model.weight.tolist()))
dist.destroy_process_group()

"""A loop over `optimizer.steps` with the leftovers of a DDP script. `history` trains the same in plain PyTorch."""

import argparse
import copy
import math
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

from slurm_ft.train import GlobalBatchLoader, ReplicatedOptimizer, global_rank

BATCH = 4
INPUTS = torch.randn(16 * BATCH, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
BEST_STEP = 3


def make_model():
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return torch.nn.Linear(4, 2).double()


def backward(model, inputs):
    (model(inputs) - inputs[:, :2].sin()).square().mean().backward()


def history(steps):
    """Returns the weights after each number of steps."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    batches = INPUTS.split(BATCH)
    states = [copy.deepcopy(model.state_dict())]
    for step in range(steps):
        optimizer.zero_grad()
        backward(model, batches[step % len(batches)])
        optimizer.step()
        states.append(copy.deepcopy(model.state_dict()))
    return states


def die_in_first_write(event, arguments):
    if event == "open" and str(arguments[0]).endswith(".distcp") and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def train(options):
    model = make_model()
    if options.fsdp:
        torch.distributed.fsdp.fully_shard(model)
    optimizer = ReplicatedOptimizer(model, torch.optim.SGD(model.parameters(), lr=options.lr, momentum=0.9))
    loader = GlobalBatchLoader(INPUTS, 1, optimizer, BATCH, shuffle=False)
    if options.load:
        optimizer.load(options.load)
    signals = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    is_restart = Path("killed").exists()
    if options.exports:
        optimizer.extra["twin"] = twin = make_model()
        sys.addaudithook(die_in_first_write)
        # A replica that is healed in the step of a save does not stand by for it, so both must begin together.
        Path(f"ready-{global_rank()}").touch()
        while len(list(Path().glob("ready-*"))) < 2:
            time.sleep(0.01)
    stats = {"best": math.inf}
    if options.declares:
        optimizer.extra["stats"] = stats
    if options.cycle:
        scheduler = torch.optim.lr_scheduler.CosineAnnealingWarmRestarts(optimizer, options.cycle)

    for count, step in enumerate(optimizer.steps(options.steps)):
        if options.warms_up:
            optimizer.param_groups[0]["lr"] = options.lr * (1 - 1 / (2 + count))
            Path(f"step-{step}").touch()
        if options.exports and global_rank() == 0:
            torch.save([step, model.state_dict(), twin.state_dict()], f"export-{is_restart}-{step}.pt")
        for inputs in list(loader) if options.prefetches else loader:
            backward(model, inputs)
        has_committed = optimizer.step()
        done = optimizer.current_step()
        if options.exports:
            twin.load_state_dict(model.state_dict())
            loss = torch.tensor(abs(done - BEST_STEP), dtype=torch.float64)
            if has_committed and done >= BEST_STEP and loss < stats["best"]:
                stats["best"] = loss
                optimizer.save("best")
            if has_committed and is_restart and not Path("last-step").exists():
                Path("last-step.new").write_text(str(done + 3))
                Path("last-step.new").rename("last-step")
            if Path("last-step").exists() and done >= int(Path("last-step").read_text()):
                break
        if options.cycle:
            scheduler.step()
        if done == options.resume_at and not is_restart:
            optimizer.save()
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if done == options.best_at and global_rank() == 0:
            torch.save(model.state_dict(), "model_best.pt")
        if done == options.fail_at:
            exit(1)
        if done == options.return_1_at:
            return 1
        is_leaver = options.leaver in (None, global_rank())
        if (done == options.leave_at and is_leaver) or signals:
            return
        time.sleep(options.pause)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=10**6)
    parser.add_argument("--leave-at", type=int)
    parser.add_argument("--leaver", type=int)
    parser.add_argument("--warms-up", action="store_true")
    parser.add_argument("--declares", action="store_true")
    parser.add_argument("--cycle", type=int)
    parser.add_argument("--resume-at", type=int)
    parser.add_argument("--best-at", type=int)
    parser.add_argument("--fail-at", type=int)
    parser.add_argument("--return-1-at", type=int)
    parser.add_argument("--lr", type=float, default=0.01)
    parser.add_argument("--pause", type=float, default=0.0)
    parser.add_argument("--load")
    parser.add_argument("--fsdp", action="store_true")
    parser.add_argument("--prefetches", action="store_true")
    parser.add_argument("--exports", action="store_true")
    options = parser.parse_args()
    if options.fsdp:
        dist.init_process_group("gloo")
    code = train(options)
    if options.fsdp:
        dist.destroy_process_group()
    return code


if __name__ == "__main__":
    sys.exit(main())

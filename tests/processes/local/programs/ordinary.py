"""Ordinary programs that know nothing of slurm-ft. The arguments name those to run. Each adds its result to a file."""

import gc
import hashlib
import json
import multiprocessing
import os
import subprocess
import sys
import threading
import time
import weakref
from pathlib import Path

import numpy
import torch
import torch.distributed as dist

OUTSIDE = Path(os.environ["OUTSIDE"])
"""For what is not part of the compared files."""
ROWS = [{"x": torch.full((4,), number / 16), "labels": number / 8} for number in range(16)]


def digest(model):
    return hashlib.sha256(b"".join(value.numpy().tobytes() for value in model.state_dict().values())).hexdigest()


def wait_to_be_killed():
    if "KILL" in os.environ and not (OUTSIDE / "pid").exists():
        (OUTSIDE / "pid").write_text(str(os.getpid()))
        threading.Event().wait()


def environment():
    (OUTSIDE / "environ.json").write_text(json.dumps(dict(os.environ)))
    return {"threads": torch.get_num_threads(), "argv": sys.argv, "path": os.path.relpath(sys.path[0])}


def add_up(rank):
    dist.init_process_group("gloo", rank=rank, world_size=2)
    total = torch.tensor(rank + 1)
    dist.all_reduce(total)
    Path(f"total-{rank}").write_text(str(total.item()))
    dist.destroy_process_group()


def workers():
    """They meet on the inherited MASTER_PORT."""
    torch.multiprocessing.start_processes(add_up, nprocs=2, start_method="fork")


def log_to_wandb(path):
    import wandb

    with wandb.init(project="folds", dir=OUTSIDE) as run:
        print(run.id, file=open(path, "a"))  # noqa: SIM115


def tracking():
    path = OUTSIDE / "wandb-ids"
    child = multiprocessing.get_context("fork").Process(target=log_to_wandb, args=(path,))
    child.start()
    child.join()
    log_to_wandb(path)
    inherited = subprocess.getoutput("echo $WANDB_RUN_ID")
    return {"runs": len(set(path.read_text().split())), "inherited": inherited}


def claims():
    while not os.path.exists(os.environ["STAGED"]) or not os.path.getsize(os.environ["STAGED"]):
        time.sleep(0.05)
    staged = numpy.memmap(os.environ["STAGED"])
    claims.staged = staged  # it stays mapped for writing
    for item in range(3):
        try:
            os.close(os.open(f"{item}.lock", os.O_CREAT | os.O_EXCL))
        except FileExistsError:
            continue
        with open("processed.txt", "a") as file:
            print(item, staged[item], file=file)


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 4)

    def forward(self, x, labels):
        return {"loss": (self.layer(x).mean(1) - labels).square().mean()}


def trainer():
    """Recovers from an error, logs below the day's folder, and exports a model beside its checkpoints."""
    from transformers import Trainer, TrainerCallback, TrainingArguments, set_seed

    class Fails(TrainerCallback):
        def on_step_end(self, *args, **kwargs):
            raise torch.OutOfMemoryError

    class Waits(TrainerCallback):
        def on_step_begin(self, args, state, control, **kwargs):
            if state.global_step == 3:
                wait_to_be_killed()

    def create(folder, steps, *callbacks):
        set_seed(0)
        arguments = TrainingArguments(folder, max_steps=steps, save_steps=2, use_cpu=True, report_to=[])
        return Trainer(Net(), arguments, train_dataset=ROWS, callbacks=list(callbacks))

    too_large = create("too-large", 4, Fails())
    weight = weakref.ref(too_large.model.layer.weight)
    try:
        too_large.train()
    except torch.OutOfMemoryError:
        del too_large
    gc.collect()
    is_freed = weight() is None

    folder = f"logs/{(OUTSIDE / 'today').read_text()}/mine"
    first = create(folder, 4, Waits())
    first.train()
    first.save_model(f"{folder}/checkpoint-100")
    second = create(folder, 6)
    second.train(resume_from_checkpoint=next(Path("logs").glob("*/mine/checkpoint-4")).as_posix())
    return {"is_freed": is_freed, "first": digest(first.model), "second": digest(second.model)}


if __name__ == "__main__":
    table = Path("results.json")
    done = json.loads(table.read_text())
    results = {name: globals()[name]() for name in sys.argv[1:] if name not in done}
    table.write_text(json.dumps(json.loads(table.read_text()) | results))

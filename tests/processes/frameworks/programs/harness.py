"""Runs each recipe twice: as plain PyTorch, and then with slurm-ft's protection and planned faults.

The first argument is a JSON object of recipes by name. A recipe's `faults` are `rank:step:place[:how]`, each injected
once. One process runs several recipes, because importing a framework takes longer than training.

A recipe with `trainings` trains several times, and numbers the steps of the later ones from 100, 200 and so on. With
`slow_steps`, that many steps of each training are slow enough for the snapshots that are spaced by their cost.
"""

import ctypes
import hashlib
import json
import os
import random
import signal
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_post_hook

RANK = int(os.environ["RANK"])
WORLD = int(os.environ["WORLD_SIZE"])
STEPS_PER_EPOCH = 6
MICRO_BATCHES = 2
VOCABULARY = 32
LENGTH = 8


class Training:
    """The training in progress. `done()` returns its number of completed steps."""

    folder = Path()
    faults = ()
    done = int
    first_step = 0
    slow_steps = 0


def completed_steps():
    return Training.first_step + Training.done()


def let_snapshot_happen():
    """The pause before the first snapshot of these small models is shorter than the sleep."""
    time.sleep(0.2)
    for thread in threading.enumerate():
        if thread.name == "slurm-ft snapshot":
            thread.join()


def log(kind, **fields):
    record = {"kind": kind, "rank": RANK, "attempt": int(os.environ["SLURM_FT_ATTEMPT"]), **fields}
    with (Training.folder / "log.jsonl").open("a") as file:
        file.write(json.dumps(record) + "\n")


def fault(place, step, parameter=None):
    for number, text in enumerate(Training.faults):
        rank, at, where, how = f"{text}:kill".split(":")[:4]
        marker = Training.folder / f"fault-{number}"
        if (int(rank), int(at), where) != (RANK, step, place) or marker.exists():
            continue
        marker.touch()
        if parameter is not None:
            parameter.data.add_(1)
        if how == "raise":
            raise RuntimeError("planned")
        if how == "wait":
            while not (Training.folder / f"continue-{number}").exists():
                time.sleep(0.02)
        else:
            os.kill(os.getpid(), signal.SIGTERM if how == "term" else signal.SIGKILL)


def host_waits():
    """Returns how often this thread has waited for the GPU of the CUDA rig."""
    return ctypes.CDLL("libcudart.so.13").rig_host_waits() if torch.cuda.is_available() else 0


class SlowEvent(torch.cuda.Event):
    """For the training thread, the GPU is always behind: work has finished only if the host has waited since."""

    waits = -1

    def record(self, *args):
        self.waits = host_waits()
        super().record(*args)

    def query(self):
        is_behind = threading.current_thread() is threading.main_thread() and host_waits() == self.waits
        return not is_behind and super().query()


def after_update(optimizer, *_):
    step = completed_steps() + 1
    fault("update", step, next(p for group in optimizer.param_groups for p in group["params"]))
    log("update", step=step, waits=host_waits())
    fault("after", step)


def after_forward(module, inputs, output):
    step = completed_steps()
    if module.training and Training.done() < Training.slow_steps:
        let_snapshot_happen()
    fault(*(("forward", step + 1) if module.training else ("eval", step)))
    if output.requires_grad:
        output.register_hook(lambda _: fault("backward", step + 1))


def save(*args, original=torch.save, **kwargs):
    fault("save", completed_steps())
    return original(*args, **kwargs)


class Net(torch.nn.Module):
    def __init__(self, width=16):
        super().__init__()
        self.embed = torch.nn.Embedding(VOCABULARY, width)
        self.head = torch.nn.Linear(width, VOCABULARY)
        self.norm = torch.nn.BatchNorm1d(LENGTH)
        self.drop = torch.nn.Dropout(0.1)
        self.drop.register_forward_hook(after_forward)

    def forward(self, input_ids, labels):
        logits = self.head(self.drop(self.norm(self.embed(input_ids))))
        return {"loss": torch.nn.functional.cross_entropy(logits.flatten(0, 1).float(), labels.flatten())}


class Data(torch.utils.data.Dataset):
    """With `augment`, ranks draw different amounts of random numbers, so that their RNG states differ."""

    def __init__(self, steps=STEPS_PER_EPOCH, augment=True):
        shape = steps * 2 * MICRO_BATCHES * WORLD, LENGTH
        self.rows = torch.randint(VOCABULARY, shape, generator=torch.Generator().manual_seed(1))
        self.augment = augment

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        row = self.rows[index].clone()
        if self.augment:
            row[torch.randint(LENGTH, (1 + index % 3,))] = random.randrange(VOCABULARY)
        return {"input_ids": row, "labels": row}


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        data = Data()
        return (data[index] for index in range(len(data)))


def digest(tensors):
    shards = (getattr(t, "ds_tensor", t.to_local() if hasattr(t, "to_local") else t) for t in tensors)
    return hashlib.sha256(b"".join(t.detach().cpu().double().numpy().tobytes() for t in shards)).hexdigest()[:12]


def train_repeatedly(train, folder, count, recipe):
    """Returns the last model, and the results of all trainings."""
    results = []
    for number in range(count):
        Training.first_step = 100 * number
        Training.done = int
        model, other = train(folder / str(number), **recipe)
        results.append([digest(model.parameters()), other])
    Training.first_step = 0
    return model, results


def main(train):
    """`train(folder, **recipe)` returns the model and any other result to compare."""
    register_optimizer_step_post_hook(after_update)
    torch.save = save
    if torch.cuda.is_available():
        torch.cuda.Event = SlowEvent
    for name, recipe in json.loads(sys.argv[1]).items():
        faults = recipe.pop("faults").split()
        trainings = recipe.pop("trainings", 1)
        slow_steps = recipe.pop("slow_steps", 0)
        for variant in ("plain", "protected"):
            folder = Path(name, variant)
            if (folder / "finished").exists():
                continue
            folder.mkdir(parents=True, exist_ok=True)
            Training.folder = folder
            Training.faults = faults if variant == "protected" else ()
            Training.slow_steps = slow_steps if variant == "protected" else 0
            Training.done = int
            os.environ["SLURM_FT_ADAPTERS"] = str(int(variant == "protected"))
            torch.manual_seed(0)
            random.seed(0)
            if trainings == 1:
                model, other = train(folder, **recipe)
            else:
                model, other = train_repeatedly(train, folder, trainings, recipe)
            fault("end", 0)
            log("result", weights=digest([*model.parameters(), *model.buffers()]), other=other)
            if dist.is_initialized():
                dist.barrier()
            (folder / "finished").touch()

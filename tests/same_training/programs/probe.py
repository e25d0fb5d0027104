"""Records what a rank trains, and holds it at the place of the fault. The test then does the killing.

Its files are in the directory $PROBE, outside the project, where slurm-ft has no reason to look.
"""

import gc
import json
import os
import pickle
import random
import sys
import time
from pathlib import Path

import numpy
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

FOLDER = Path(os.environ["PROBE"])
PLAN = json.loads((FOLDER / "plan.json").read_text())
IS_ORACLE = "ORACLE" in os.environ
RANK = int(os.environ.get("RANK", 0))
SEEDS = FOLDER / f"seeds-{os.environ.get('TRAINING', 'all')}-{RANK}.pickle"
"""The random states at the start of the first process that made an update. The oracle starts with them too."""
SCRIPT_OR_FRAMEWORK = ("__main__", "transformers.", "lightning.")


class Training:
    name = ""
    out = ""
    count_steps = int
    batches = ()


def record(kind, **fields):
    row = {"kind": kind, "training": Training.name, "rank": RANK, "pid": os.getpid(), **fields}
    with open(FOLDER / ("oracle.jsonl" if IS_ORACLE else "run.jsonl"), "a") as file:
        file.write(json.dumps(row) + "\n")


def completed_steps():
    return Training.count_steps()


def reaches(phase):
    if IS_ORACLE or (phase, Training.name, RANK) != (PLAN["phase"], PLAN["training"], PLAN["rank"]):
        return
    step = completed_steps() + (phase == "step")
    too_early = phase not in ("startup", "after") and step < PLAN["step"]
    if too_early or (FOLDER / "released").exists():
        return
    record("fault", phase=phase, step=step)
    while not (FOLDER / "released").exists():
        time.sleep(0.01)


def starts(name, out):
    Training.name = name
    Training.out = str(out.absolute())
    Training.count_steps = int
    Training.batches = ()
    record("start")
    reaches("startup")


def counts_steps(function):
    Training.count_steps = function


def trains_on(ids):
    # A resumed loop may repeat a forward pass without its update, so only the latest batches count.
    Training.batches = (*Training.batches, ids)[-PLAN["accumulation"] :]
    if len(Training.batches) == PLAN["accumulation"]:
        reaches("step")


def has_finished():
    record("finished")
    reaches("after")


def after_update(optimizer, *_):
    if all(parameter.grad is None for group in optimizer.param_groups for parameter in group["params"]):
        return
    if not Training.batches:  # torch's checkpoint code creates an optimizer's state by a step with zero gradients
        return
    if not IS_ORACLE and not SEEDS.exists():
        SEEDS.with_suffix(".new").write_bytes(INITIAL_STATES)
        SEEDS.with_suffix(".new").rename(SEEDS)
    record("update", step=completed_steps() + 1, examples=Training.batches, out=Training.out)
    Training.batches = ()


def save(*arguments, **options):
    """Fails a checkpoint when one of its files is about to be written, and others may have been."""
    if sys._getframe(1).f_globals["__name__"].startswith(SCRIPT_OR_FRAMEWORK):
        reaches("save")
    return TORCH_SAVE(*arguments, **options)


if IS_ORACLE and SEEDS.exists():
    python_state, numpy_state, torch_state = pickle.loads(SEEDS.read_bytes())
    random.setstate(python_state)
    numpy.random.set_state(numpy_state)
    torch.set_rng_state(torch.from_numpy(torch_state))
INITIAL_STATES = pickle.dumps((random.getstate(), numpy.random.get_state(), torch.get_rng_state().numpy()))
register_optimizer_step_post_hook(after_update)
TORCH_SAVE = torch.save
torch.save = save
gc.freeze()  # saves a second at exit

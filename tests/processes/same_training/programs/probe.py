"""Records what a rank trains, and holds it at the place of the fault. The test then does the killing.

Its files are in the directory $PROBE, outside the project, where slurm-ft has no reason to look.
"""

import gc
import hashlib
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
RECORDS = os.open(os.environ.get("ORACLE", FOLDER / "run.jsonl"), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
"""Opened once, because slurm-ft would take each later opening for a file that the script writes."""
SICK_MARKER = FOLDER / f"sick-{os.environ.get('SLURM_FT_HOST')}"
SCRIPT_OR_FRAMEWORK = ("__main__", "transformers.", "lightning.")


class Training:
    name = ""
    out = ""
    count_steps = int
    batches = ()
    random_states = b""
    seeds = ""
    """The name of the random states with which it has started."""
    on_update = None


def record(kind, **fields):
    row = {"kind": kind, "training": Training.name, "rank": RANK, "pid": os.getpid(), **fields}
    os.write(RECORDS, f"{json.dumps(row)}\n".encode())


def completed_steps():
    return Training.count_steps()


def reaches(phase):
    if IS_ORACLE:
        return
    if phase == "step" and SICK_MARKER.exists():
        fail_like_a_bad_gpu()
    if (FOLDER / "stopping").exists():
        await_stop(phase)
    if (phase, Training.name, RANK) != (PLAN["phase"], PLAN["training"], PLAN["rank"]):
        return
    step = completed_steps() + (phase == "step")
    too_early = phase not in ("startup", "after") and step < PLAN["step"]
    if too_early or (FOLDER / "released").exists():
        return
    record("fault", phase=phase, step=step)
    while not (FOLDER / "released").exists():
        time.sleep(0.01)
    if PLAN["falls_sick"]:
        SICK_MARKER.touch()
        fail_like_a_bad_gpu()


def fail_like_a_bad_gpu():
    raise RuntimeError("CUDA error: an illegal memory access was encountered")


def await_stop(phase):
    """Gives the request for a checkpoint time to arrive. However late it is, the script does not end before it."""
    if phase == "step":
        time.sleep(0.2)
    while phase == "after":
        time.sleep(0.01)


def take_random_states():
    """The oracle starts each training with the random states with which the run has last started it from step 0."""
    if seeds := json.loads(os.environ.get("SEEDS", "{}")).get(f"{Training.name}/{RANK}"):
        python_state, numpy_state, torch_state = pickle.loads((FOLDER / seeds).read_bytes())
        random.setstate(python_state)
        numpy.random.set_state(numpy_state)
        torch.set_rng_state(torch.from_numpy(torch_state))
    torch_state = torch.get_rng_state().numpy()
    Training.random_states = pickle.dumps((random.getstate(), numpy.random.get_state(), torch_state))
    Training.seeds = hashlib.sha256(torch_state.tobytes()).hexdigest()[:16]


def starts(name, out):
    Training.name = name
    Training.out = str(out.absolute())
    Training.count_steps = int
    Training.batches = ()
    Training.on_update = None
    take_random_states()
    record("start")
    reaches("startup")


def counts_steps(function):
    Training.count_steps = function


def calls_on_update(function):
    Training.on_update = function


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
    if Training.on_update:
        Training.on_update()
    step = completed_steps() + 1
    if step == 1 and not IS_ORACLE:
        (FOLDER / f"{os.getpid()}.new").write_bytes(Training.random_states)
        (FOLDER / f"{os.getpid()}.new").rename(FOLDER / Training.seeds)
    record("update", step=step, examples=Training.batches, out=Training.out, seeds=Training.seeds)
    Training.batches = ()


def save(*arguments, **options):
    """Fails a checkpoint when one of its files is about to be written, and others may have been."""
    if sys._getframe(1).f_globals["__name__"].startswith(SCRIPT_OR_FRAMEWORK):
        reaches("save")
    return TORCH_SAVE(*arguments, **options)


register_optimizer_step_post_hook(after_update)
TORCH_SAVE = torch.save
torch.save = save
gc.freeze()  # saves a second at exit

"""After a SIGKILL, the templates for Trainer, Lightning, `keep` and own checkpoints write plain torchrun's model."""

import importlib.util
from pathlib import Path

import pytest

from tests.processes.local.running import PYTHON, Run, run_command

pytestmark = [
    pytest.mark.compares,
    pytest.mark.skipif(not importlib.util.find_spec("lightning"), reason="needs the dev extra"),
]

FAULTS = """
import os, signal
from pathlib import Path
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook


def count_update(optimizer, *_):
    global step
    latest = max((int(state["step"]) for state in optimizer.state.values()), default=0)
    if latest != step and os.environ["RANK"] == "0":
        with open("updates", "a") as file:
            print(latest, file=file)
    step = latest


def die_if_ordered(*_):
    order = Path(f"kill-{step}-{os.environ['RANK']}")
    if order.exists():
        if order.read_text() == os.environ["WORLD_SIZE"]:  # so that no rank lives long enough to save
            torch.distributed.barrier()
        order.unlink()
        os.kill(os.getpid(), signal.SIGKILL)


step = 0
register_optimizer_step_post_hook(count_update)
torch.nn.modules.module.register_module_forward_hook(die_if_ordered)
"""
"""Precedes a template. It logs the updates, and kills a rank in the forward pass after the step that a file names."""


def train(run: Run, command: list[str], kills: dict[int, list[int]], *options: str) -> list[int]:
    """Runs a template with `kills`, the ranks to kill after each step. Checks its model, and returns its updates."""
    assert run.call("templates", "copy", command[0]).returncode == 0
    run.environment |= {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
    torchrun = [Path(PYTHON).with_name("torchrun"), "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    plain = run_command([*torchrun, *command, "--output=plain"], cwd=run.folder, env=run.environment)
    assert plain.returncode == 0, plain.stderr

    script = run.folder / command[0]
    script.write_text(FAULTS + script.read_text())
    for step, ranks in kills.items():
        for rank in ranks:
            (run.folder / f"kill-{step}-{rank}").write_text(str(len(ranks)))
    run.start("--ranks-per-node=2", "--require-protection", "--timeout=backoff=0", *options, command=(PYTHON, *command))
    code, stderr = run.ended()
    assert code == 0, stderr
    assert len(run.attempts(0)) == len(kills) + 1

    [expected] = run.folder.glob("plain/model.*")
    assert (run.folder / "output" / expected.name).read_bytes() == expected.read_bytes()
    return [int(line) for line in (run.folder / "updates").read_text().split()]


def test_trainer_repeats_no_update(run: Run) -> None:
    assert train(run, ["train_trainer.py", "--steps=10"], {5: [1]}) == [*range(1, 11)]


def test_lightning_repeats_no_update(run: Run) -> None:
    assert train(run, ["train_lightning.py", "--epochs=2"], {80: [1]}) == [*range(1, 129)]


def test_keep_resumes_from_a_survivor_and_without_one_from_its_checkpoint(run: Run) -> None:
    updates = train(run, ["train_keep.py", "--epochs=2"], {20: [1], 120: [0, 1]}, "--save-every=70")
    [checkpoint] = run.folder.glob("output/step-*.pt")
    saved = int(checkpoint.stem.removeprefix("step-"))
    assert updates == [*range(1, 121), *range(saved + 1, 129)]


def test_own_checkpoints_repeat_the_interrupted_epoch(run: Run) -> None:
    options = ("--checkpoints=last.pt", "--resume-args=--resume {checkpoint}")
    assert train(run, ["train_preset.py", "--epochs=2"], {80: [1]}, *options) == [*range(1, 81), *range(65, 129)]

"""A guessed layout is confirmed or corrected by what the ranks do. Stand-ins for torch and torchft keep this quick."""

import json
import os
import signal

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.core.relaunch import Origin
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.head.session import open_run
from tests.processes.local.run_records import layouts, unverified
from tests.processes.local.running import PYTHON

STAND_INS = {
    "torch/__init__.py": """
from types import SimpleNamespace
__version__ = "2.13.0"
compiler = SimpleNamespace(is_compiling=lambda: False)
distributed = SimpleNamespace(is_available=lambda: False)
default_generator = SimpleNamespace(manual_seed=lambda seed: None)
def load(path): ...
def save(value, path): open(path, "w").close()
""",
    "safetensors/__init__.py": "",
    "safetensors/torch.py": """
def serialize_file(path): open(path, "a").close()
def save_file(path): serialize_file(path)
""",
    "torch/optim/optimizer.py": """
import torch
hooks = []
register_optimizer_step_pre_hook = hooks.append
def register_optimizer_step_post_hook(hook): ...
class Optimizer:
    def step(self):
        for hook in hooks:
            hook(self, (), {})
""",
}
PROGRAM = """
import os, signal, sys, time, types
import torch
from torch.optim.optimizer import Optimizer
from slurm_ft.train import report

signal.signal(signal.SIGTERM, lambda *_: (torch.save(None, "checkpoint"), sys.exit(1)))
optimizer = Optimizer()
copy = dict(os.environ)
{before}
step = 0
while step < 3 or not os.path.exists("finish"):
    optimizer.step()
    step += 1
    with open("updates", "a") as file:
        print(os.environ["WORLD_SIZE"], file=file)
    report(step=step)
    time.sleep(0.02)
"""
IMPORTS_TORCHFT = 'sys.modules["torchft"] = types.ModuleType("torchft")'
READS = 'os.getenv("REPLICA_GROUP_ID")'
LATE_TORCHFT = f"optimizer.step(); {IMPORTS_TORCHFT}; {READS}"


def start(run, origin, replicas, before="", spares=0, after=""):
    for name, text in STAND_INS.items():
        (run.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (run.folder / name).write_text(text)
    run.program.write_text(PROGRAM.format(before=before) + after)
    replica = ReplicaSpec((PYTHON, str(run.program)), 2 // replicas, zygote=False)
    policy = Policy(min_replicas=replicas)
    open_run(run.paths, RunSpec("train", replica, replicas, spares, "local", policy, layout=origin).validate())
    run._begin([PYTHON, "-m", "slurm_ft.submit.local_run", str(run.paths.root), "L1"])


def world_sizes(run):
    return set((run.folder / "updates").read_text().split())


@pytest.mark.compares
def test_copies_become_one_replica_before_any_update_and_stay_so(run):
    start(run, Origin.MIN_REPLICAS, 2, spares=1)
    run.until(Kind.PROGRESSED)
    os.kill(run.events(Kind.CONTROLLER_STARTED)[-1].data["pid"], signal.SIGKILL)
    run.until(Kind.ADOPTED)
    assert run.finished() == 0
    assert layouts(run) == [[1, 1], [2]]
    assert run.events(Kind.RUN_STARTED)[-1].data["spares"] == ["local2"]
    assert world_sizes(run) == {"2"}
    assert not (run.folder / "checkpoint").exists()
    assert len(run.events(Kind.RUN_ENDED)) == 1
    assert json.loads(run.paths.spec.read_text())["layout"] == "merged"
    assert json.loads(run.call("report", "--json", str(run.paths.root)).stdout)["incidents"] == []


@pytest.mark.compares
@pytest.mark.parametrize(
    ("origin", "replicas", "before", "expected"),
    [
        pytest.param(Origin.TORCHFT, 2, f"optimizer.step(); {READS}", [[1, 1]], id="warm-up", marks=pytest.mark.long),
        pytest.param(Origin.DEFAULT, 1, f"{IMPORTS_TORCHFT}; {READS}", [[2], [1, 1]], id="hidden torchft"),
        pytest.param(
            Origin.MIN_REPLICAS,
            2,
            LATE_TORCHFT,
            [[1, 1], [2], [1, 1]],
            id="torchft after a warm-up",
            marks=pytest.mark.long,
        ),
        pytest.param(Origin.DEFAULT, 1, READS, [[2]], id="hidden variable", marks=pytest.mark.long),
        pytest.param(Origin.TORCHFT, 2, 'optimizer.step(); torch.save(None, "x")', [[1, 1], [2]], id="unused torchft"),
    ],
)
def test_layout_follows_the_program(run, origin, replicas, before, expected):
    run.finish()
    start(run, origin, replicas, before)
    assert run.ended()[0] == 0
    assert layouts(run) == expected
    started = run.events(Kind.RUN_STARTED)
    assert started[-1].data["min_replicas"] == min(replicas, len(expected[-1]))
    assert world_sizes(run) == {str(expected[-1][0])}
    assert bool(run.events(Kind.SEPARATE)) == (len(expected[-1]) > 1)
    assert not unverified(run)


@pytest.mark.compares
@pytest.mark.parametrize(
    "ending",
    [
        pytest.param("sys.exit()", marks=pytest.mark.long),
        "pass",
        pytest.param('save_file("model" + copy["WORLD_SIZE"])', marks=pytest.mark.long),
    ],
)
def test_training_as_short_as_a_warm_up_does_not_succeed_as_copies(run, ending):
    run.finish()
    start(run, Origin.TORCHFT, 2, "from safetensors.torch import save_file", after=ending)
    assert run.ended()[0] == 0
    assert layouts(run) == [[1, 1], [2]]
    assert not (run.folder / "model1").exists()


def test_guess_that_no_rank_could_check_is_reported_once(run):
    run.finish()
    start(run, Origin.MIN_REPLICAS, 2, "torch.compiler.is_compiling = lambda: True")
    assert run.ended()[0] == 0
    assert len(unverified(run)) == 1


@pytest.mark.compares
def test_waiting_rank_continues_once_another_has_confirmed_the_layout(run):
    confirmed = f'b\'"event":"layout"\' in open({str(run.paths.events)!r}, "rb").read()'
    before = f'if copy["SLURM_FT_REPLICA"] == "0": {READS}\nwhile not {confirmed}: time.sleep(0.02)'
    run.finish()
    start(run, Origin.VARIABLE, 2, before)
    assert run.ended()[0] == 0
    assert layouts(run) == [[1, 1]]
    assert run.until(Kind.RUN_STARTED).data["min_replicas"] == 2
    assert world_sizes(run) == {"1"}
    assert run.events(Kind.SEPARATE)
    assert not unverified(run)

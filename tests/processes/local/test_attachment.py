"""slurm-ft finds the Python process that trains behind any wrapper, or says that it cannot."""

import os
import subprocess
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from tests.processes.local.running import PYTHON

PROGRAM = """#!/usr/bin/env python
import os, signal, subprocess, sys, time

if sys.argv[1:] == ["again"]:
    os.execv(sys.executable, [sys.executable, __file__])
from slurm_ft.train import on_save, report

def save(step):
    open("saved-by", "w").write(str(os.getpid()))

def stop(*_):
    time.sleep(0.2)
    open("stopped", "w").close()
    sys.exit(1)

signal.signal(signal.SIGTERM, stop)
on_save(save)
subprocess.run([sys.executable, "-c", "import sys; assert 'slurm_ft' not in sys.modules"], check=True)
open("pid", "w").write(str(os.getpid()))
step = 0
while True:
    step += 1
    report(step=step)
    if os.environ["SLURM_FT_ATTEMPT"] == "1" and step == 3:
        raise ValueError("the real error")
    time.sleep(0.02)
"""
HELPERS = """
python -c 'raise OSError("a helper failed")' || true
python -c 'import time; time.sleep(600)' &
PYTHONPATH=. python train.py 2>/dev/null
"""


@pytest.fixture(autouse=True)
def files(run):
    (run.folder / "train.py").write_text(PROGRAM)
    (run.folder / "train.py").chmod(0o755)
    (run.folder / "train.sh").write_text(HELPERS)
    (run.folder / "manager.py").write_text("import subprocess, sys\nsys.exit(subprocess.call(sys.argv[1:]))")
    run.environment["PATH"] = f"{Path(PYTHON).parent}:{os.environ['PATH']}"


def unattached(run):
    return [event.data["text"] for event in run.events(Kind.NOTE) if event.data.get("warning") == "not_attached"]


@pytest.mark.parametrize(
    "command",
    [
        "bash train.sh",
        pytest.param("env A=1 python manager.py ./train.py", marks=pytest.mark.long),
        pytest.param("python train.py again", marks=pytest.mark.long),
        pytest.param("python manager.py python -m train", marks=pytest.mark.long),
        pytest.param("env bare/bin/python train.py", marks=pytest.mark.long),
    ],
)
def test_training_process_is_the_rank(run, command):
    if "bare" in command:
        subprocess.run([PYTHON, "-m", "venv", "--without-pip", run.folder / "bare"], check=True)
    run.start(command=command.split())
    failure = run.until(Kind.RANK_FAILED).data
    assert "ValueError: the real error" in failure["what"]
    run.wait_until(lambda: [event for event in run.events(Kind.PROGRESSED) if event.data["attempt"] == 2])
    assert run.call("stop", str(run.paths.root)).returncode == 0
    run.ended()
    assert (run.folder / "saved-by").read_text() == (run.folder / "pid").read_text()
    assert (run.folder / "stopped").exists()
    assert not unattached(run)


@pytest.mark.parametrize(
    ("prefix", "cause"),
    [
        ("env python -I", "whose flags make Python skip the hook"),
        pytest.param(f"env -i {PYTHON}", "lacks slurm-ft's variables", marks=pytest.mark.long),
        pytest.param("env -u RANK python", "whose RANK was unset", marks=pytest.mark.long),
    ],
    ids=["isolated", "empty environment", "no rank"],
)
def test_unattached_training_is_reported(run, prefix, cause):
    # The main thread takes the name of gloo's.
    program = "import os, time\nopen('/proc/self/comm', 'w').write('pt_gloo_runloop')\n"
    (run.folder / "train.py").write_text(program + "while not os.path.exists('finish'): time.sleep(0.02)")
    run.start("--checkpoints=last.pt", command=[*prefix.split(), "train.py"])
    run.noted("could not attach", cause, "only a nonzero exit code runs the command again")
    run.until(Kind.PROTECTION)  # without resume arguments to add, this is no reason to stop
    assert run.finished() == 0


@pytest.mark.parametrize(("script", "warnings"), [("sleep 2; true", 1), ("sleep 2; python -c pass", 0)])
def test_slow_start_is_no_cause_for_a_warning(run, script, warnings):
    assert run.start(command=["sh", "-c", script]).ended()[0] == 0
    assert len(unattached(run)) == warnings


ENDS = """
import os, sys
from slurm_ft.train import report, report_phase

report(step=1)
if os.environ["SLURM_FT_ATTEMPT"] == "1":
    exec(sys.argv[1])
"""


@pytest.mark.parametrize(
    ("script", "attempts"),
    [
        ("python train.py 'os.kill(os.getpid(), 9)'", 2),
        ("python train.py 1/0 | cat", 2),
        ("python train.py 'os.fork() or os._exit(0); os.wait(); os._exit(3)'", 2),
        ("python train.py 'os._exit(0)'", 1),
        ('python train.py \'os.execlp("true", "true")\'', 1),
        ("python train.py 1/0 || python train.py 'sys.exit()'", 1),
        ("python train.py 'report_phase(\"finished\"); 1/0'", 1),
    ],
    ids=["killed", "exception", "child succeeds", "os._exit", "exec", "retried", "after training"],
)
def test_wrapper_cannot_hide_a_failed_training(run, script, attempts):
    (run.folder / "train.py").write_text(ENDS)
    assert run.start(command=["bash", "-c", f"{script}; echo done"]).ended()[0] == 0
    assert len(run.attempts(0)) == attempts
    failures = [event.data["what"] for event in run.events(Kind.RANK_FAILED)]
    assert ["although its wrapper exited with code 0" in what for what in failures] == [True] * (attempts - 1)


EARLY = """
import os, sys
if sys.argv[1] != "plain":
    import torch
if sys.argv[1] == "optimizer":
    torch.optim.SGD([torch.ones(1)], lr=0.1)
if os.environ["SLURM_FT_ATTEMPT"] == "1":
    exec(sys.argv[2])
"""
KILL = "'os.kill(os.getpid(), 9)'"


@pytest.mark.parametrize(
    ("script", "attempts"),
    [
        (f"python early.py optimizer {KILL}; python early.py torch 0", 2),
        (f"python early.py torch {KILL}; python early.py plain 0", 2),
        ("python early.py plain 1/0", 2),
        ("python early.py plain 1/0; python early.py torch 0; python early.py torch 1/0", 1),
        ("python train.py 0; python early.py torch 1/0", 1),
        (f"python -c 'import torch; 1/0'; python early.py torch {KILL} & wait", 1),
    ],
    ids=["with an optimizer", "with torch", "without torch", "helpers", "after a training", "test and background"],
)
def test_program_that_dies_before_its_first_update_has_not_finished(run, script, attempts):
    if "optimizer" not in script:
        (run.folder / "torch.py").write_text("")  # only the import counts
    (run.folder / "early.py").write_text(EARLY)
    (run.folder / "train.py").write_text(ENDS)
    assert run.start(command=["bash", "-c", f"{script}; echo done"]).ended()[0] == 0
    assert len(run.attempts(0)) == attempts

"""The statement of protection and --require-protection, with programs that need no torch."""

import json
import os
import signal

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.errors import EXIT_PERMANENT
from tests.processes.local.running import PYTHON

DEGRADES = """
import os, time
from slurm_ft.train import report
from slurm_ft.train.runtime.monitors import protection

report(step=1)
protection.update("state", jit=True)
step = 1
while not os.path.exists("finish"):
    if os.path.exists("degrade") and os.environ["RANK"] == "1":
        protection.update("state", jit=False, reason="it is off", remedy="turn it on")
    step += 1
    report(step=step)
    time.sleep(0.02)
"""
UNATTACHED = "import time\nopen('/proc/self/comm', 'w').write('pt_gloo_runloop')\ntime.sleep(600)"


def costs(run):
    return [event.data["failed_rank"] for event in run.events(Kind.PROTECTION)]


@pytest.mark.parametrize(
    ("command", "cause"),
    [((), "on_save and last_save"), (("env", PYTHON, "-I", "-c", UNATTACHED), "could not attach")],
    ids=["nothing kept", "not attached"],
)
def test_unprotected_run_ends_for_good(run, command, cause):
    code, log = run.start("--require-protection", command=command).ended()
    assert code == EXIT_PERMANENT, log
    (stop,) = run.events(Kind.STOP_REQUESTED)
    assert stop.data["reason_code"] == "unprotected"
    assert cause in run.events(Kind.RUN_ENDED)[0].data["why"]
    assert len(run.events(Kind.RANKS_STARTED)) == 1


def test_statement_is_repeated_only_when_it_changes_and_ends_no_verified_run(run):
    run.program.write_text(DEGRADES)
    options = "--require-protection", "--nodes-per-replica=2", "--replicas=1"
    run.start(*options)
    run.noted("the training state is protected")
    os.kill(run.controller(), signal.SIGKILL)
    run.until(Kind.ADOPTED)
    run.inject(0, "kill")
    run.until(Kind.PROGRESSED, count=2)
    (run.folder / "degrade").touch()
    statement = run.until(Kind.PROTECTION, count=2).data
    assert costs(run) == ["nothing", "unknown"]
    assert "it is off (turn it on)" in statement["advice"]
    for view in ("status", "report"):
        assert json.loads(run.call(view, "--json", str(run.paths.root)).stdout)["training"]["protection"] == statement
    assert statement["lines"][0] in run.call("status", str(run.paths.root)).stdout
    assert run.call("stop", str(run.paths.root)).returncode == 0
    _, log = run.ended()
    assert [log.count(line) for line in statement["lines"]] == [1, 1], log

    run.start(*options)
    run.wait_until(lambda: costs(run)[2:][-1:] == ["unknown"])
    reached = run.state()["replicas"][0]["step"] or 0
    run.wait_until(lambda: (run.state()["replicas"][0]["step"] or 0) != reached)
    assert run.finished() == 0
    assert [event.data["reason_code"] for event in run.events(Kind.STOP_REQUESTED)] == ["user_stop"]

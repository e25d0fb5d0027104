"""Agents and the controller wait for just-in-time checkpoints. The ranks need no torch."""

import os
import signal

import pytest

from slurm_ft.core.events import Kind
from tests.processes.local.jit_writes import WRITER, release, results
from tests.processes.local.running import PYTHON


def start(run, *options):
    return run.start("--timeout=kill=0.1", "--timeout=stop=0.1", *options, command=(PYTHON, WRITER, str(run.folder)))


@pytest.mark.compares
def test_survivors_finish_writing_after_each_kind_of_failure(run):
    start(run, "--nodes-per-replica=2", "--jit-dir=fast")

    def agent(index):
        return [e.data["agent_pid"] for e in run.events(Kind.AGENT_JOINED) if e.data["index"] == index][-1]

    faults = (
        lambda: os.kill(run.trains(0, 1, 1), signal.SIGKILL),
        (run.folder / "crash-2-0").touch,
        lambda: os.kill(agent(1), signal.SIGKILL),
        lambda: os.kill(agent(1), signal.SIGTERM),
        run.paths.stop.touch,
    )
    for attempt, fault in enumerate(faults, 1):
        run.trains(0, attempt, 0), run.trains(0, attempt, 1)
        fault()
        if attempt <= 2:
            run.until(Kind.CLEARING, count=attempt)
            run.wait_until(lambda: "writing a just-in-time checkpoint" in run.state()["replicas"][0]["reason"])
        release(run, run.folder, attempt, 0)
    code, output = run.ended()
    assert code == 143
    assert results(run) == [(1, 5), (2, 10), (3, 15), (4, 20), (5, 25)]
    assert [level for _, level in run.attempts(0)] == ["", "in place", "in place", "", ""]
    assert "just-in-time checkpoint (training step 25): to resume" in output
    assert not run.paths.saved.exists() and not run.paths.jit.exists()

    run.finish()
    code, output = start(run, "--nodes-per-replica=2", "--jit-dir=fast").ended()
    assert code == 0 and "from a just-in-time checkpoint (training step 25)" in output
    assert "resuming from the just-in-time checkpoint of step 25" in output and "warning" not in output
    assert not list((run.folder / "fast").rglob("step-*"))


@pytest.mark.compares
def test_a_bad_checkpoint_is_given_up_when_the_budget_is_spent(run):
    start(run, "--ranks-per-node=2", "--restarts-in-place=2", "--restarts-by-step=0", "--timeout=backoff=0")
    for name in ("poisoned", "release-1"):
        (run.folder / name).touch()
    run.trains(0, 1, 0), run.trains(0, 1, 1)
    run.inject(0, "exit:1")
    run.trains(0, 4)
    assert [event.data["step"] for event in run.events(Kind.STATE_GIVEN_UP)] == [5]
    assert run.finished() == 0


def test_an_unusable_directory_is_an_error_at_the_start(run):
    code, output = start(run, f"--jit-dir={run.program}/jit").ended()
    assert code and "cannot be written: Not a directory" in output

"""The job log of a run with real processes."""

import json
import os
import signal
import sys

import pytest

from tests.processes.local.head_loss import head_processes

PROGRAM = """
import os
from slurm_ft.train import report
first_attempt = not os.path.exists("raised")
open("raised", "w").close()
for step in range(1, 8) if first_attempt else range(6, 11):
    report(step, 0.5, total_steps=10)
    print("step", step)
if first_attempt:
    raise ValueError("cannot parse " + "x" * 17_000_000)
"""


@pytest.mark.compares
def test_output_survives_a_restart_and_a_huge_exception_is_bounded(run):
    run.program.write_text(PROGRAM)
    head = run.start(command=(sys.executable, str(run.program))).completed()
    output, events = head.stdout, head.stderr
    assert head.returncode == 0, events
    steps = [int(line.split()[1]) for line in output.splitlines() if line.startswith("step ")]
    assert steps == [1, 2, 3, 4, 5, 6, 7, 6, 7, 8, 9, 10]
    assert "ValueError: cannot parse" in output and "ValueError: cannot parse" in events
    assert len(output) + len(events) + run.paths.events.stat().st_size < 100_000
    training = json.loads(run.call("status", str(run.paths.root), "--json").stdout)["training"]
    assert training.items() >= {"step": 10, "total_steps": 10, "loss": 0.5, "updates_lost": 2}.items()


COUNTER = """
import itertools, os, time
from slurm_ft.train import report
for step in itertools.count(1):
    report(step)
    print("step", step)
    if os.path.exists("finish"):
        break
    time.sleep(0.1)
print("the end")
"""


def test_next_head_continues_the_job_log(run):
    run.program.write_text(COUNTER)
    log = run.folder / "slurm-1.out"
    run._begin(["bash", "-c", 'exec "$@" >> "$0" 2>&1', str(log), *run.argv("--timeout=head=8s")])
    run.wait_until(lambda: run.paths.job_log.exists() and "step 1\n" in log.read_text())
    pids = sorted({run.head.pid, *head_processes(run)}, reverse=True)
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            os.kill(pid, number)
    run.until_written(log, "takes over")
    run.finish()
    run.until_written(log, "the end")
    run.until_written(log, "run ended with exit code 0")
    steps = [int(line.split()[1]) for line in log.read_text().splitlines() if line.startswith("step ")]
    # A head that is killed between a write and its record leaves the next one to repeat those lines.
    assert list(dict.fromkeys(steps)) == list(range(1, steps[-1] + 1))

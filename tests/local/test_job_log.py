"""The job log of a run with real processes."""

import json
import sys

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


def test_output_survives_a_restart_and_a_huge_exception_is_bounded(run):
    run.program.write_text(PROGRAM)
    output, events = run.start(command=(sys.executable, str(run.program))).head.communicate(timeout=120)
    assert run.head.returncode == 0, events
    steps = [int(line.split()[1]) for line in output.splitlines() if line.startswith("step ")]
    assert steps == [1, 2, 3, 4, 5, 6, 7, 6, 7, 8, 9, 10]
    assert "ValueError: cannot parse" in output and "ValueError: cannot parse" in events
    assert len(output) + len(events) + run.paths.events.stat().st_size < 100_000
    training = json.loads(run.call("status", str(run.paths.root), "--json").stdout)["training"]
    assert training.items() >= {"step": 10, "total_steps": 10, "loss": 0.5, "updates_lost": 2}.items()

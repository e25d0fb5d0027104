"""A hung rank is detected by its missing progress, dumps its stacks to its log, and restarts in place."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy
from tests.processes.local.running import Run, a_run

PROGRAM = """
import sys, time
from pathlib import Path
from slurm_ft.train import report

def one_step():
    time.sleep(0.05)

step = 0
while not Path(sys.argv[1]).exists():
    step += 1
    one_step()
    report(step)
"""


FINISHES = """
import os, threading, time
from slurm_ft.train.runtime.progress import channel

while os.environ["SLURM_FT_REPLICA"] == "0" and not os.path.exists("finish"):
    time.sleep(0.02)
here = channel()
here.send("quorum", step=0, quorum_id=1)
for step in range(1, 4):
    here.send("commit", step=step, committed=True, quorum_id=1)
if os.environ["SLURM_FT_REPLICA"] == "1":
    threading.Event().wait()
"""
"""Reports like a torchft program. Replica 1 commits every step but never exits."""


def test_replica_that_hangs_after_the_last_step_does_not_block_the_run(tmp_path: Path) -> None:
    with a_run(tmp_path) as run:
        run.program.write_text(FINISHES)
        run.start_with(Policy(hang_after=0.2, kill_grace=0.3, stop_grace=0.3), replicas=2)
        run.until(Kind.COMMIT, 1, count=3)  # or replica 0 may finish first, and replica 1 is stopped as a late starter
        assert run.finished() == 0
        assert run.until(Kind.RANK_FAILED, 1).data["hung"] is True
        assert run.events(Kind.STEP_ENDING, 1)[-1].data["why"] == "other replicas finished the training"


def test_stopped_rank_is_restarted_and_its_stacks_are_logged(run: Run) -> None:
    program = run.folder / "program.py"
    program.write_text(PROGRAM)
    run.start("--replicas=2", "--hang-after=3", command=(sys.executable, str(program), str(run.folder / "finish")))
    run.until(Kind.PROGRESSED, 1)
    run.inject(1, "stop")
    run.until(Kind.RANKS_STARTED, 1, count=2)
    run.until(Kind.PROGRESSED, 1, count=2)
    assert run.finished() == 0
    (failure,) = run.events(Kind.RANK_FAILED, 1)
    assert failure.data["hung"] is True
    assert failure.data["what"].startswith("hang: no progress for")
    assert failure.data["what"].endswith(f"at training step {failure.data['train_step']}")
    assert 'program.py", line' in run.log(1, 1)
    assert not run.events(Kind.RANK_FAILED, 0)


CRASHES = """
import os, threading
if os.environ["SLURM_FT_ATTEMPT"] == "1":
    threading.Thread(target=threading.Event().wait).start()
    raise ValueError("bad batch")
"""


def test_an_uncaught_exception_is_a_failure_although_a_thread_keeps_the_process_alive(run):
    run.program.write_text(CRASHES)
    run.start_with(Policy(), replicas=1)
    assert run.finished() == 0
    (failure,) = run.events(Kind.RANK_FAILED, 0)
    assert failure.data["what"] == "rank 0 exited with code 1: ValueError: bad batch"


COMMITS_AFTER_WAKING = """
import os, signal, time, types
from slurm_ft.train import report
from slurm_ft.train.replicas import fencing

quorum = types.SimpleNamespace(received=time.monotonic(), quorum_id=1, replica_ids=[])
if os.environ["SLURM_FT_ATTEMPT"] == "1":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    before = fencing.request_confirmation(fencing.ConfirmationRequest(quorum, 0), 60)
    for step in range(1, 10):
        report(step)
    os.kill(os.getpid(), signal.SIGSTOP)
    print("answers:", [before, fencing.request_confirmation(fencing.ConfirmationRequest(quorum, 9), 60)])
"""


@pytest.mark.compares
def test_hung_rank_cannot_commit_alone_when_the_stack_dump_wakes_it(run):
    run.program.write_text(COMMITS_AFTER_WAKING)
    run.start_with(Policy(hang_after=0.5, kill_grace=60))
    assert run.ended()[0] == 0
    assert "answers: [Confirmed(), Refused(reason='this attempt has failed')]" in run.log(0, 1)

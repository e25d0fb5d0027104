"""Checkpoint requests, stops and save signals in real runs."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy
from tests.processes.local.run_records import listed
from tests.processes.local.running import PYTHON, Run

SAVES = """
import os, sys, time
from pathlib import Path
from slurm_ft.train import last_save, on_save, report

folder, replica = Path(os.environ["RUN_TEST"]), os.environ["SLURM_FT_REPLICA"]

def save(step):
    time.sleep(float(sys.argv[1]))
    path = folder / f"ckpt-{replica}-{step}"
    path.write_text(str(step))
    return path

on_save(save)
last = last_save()
step = last.step if last else 0
print("starts at", step, flush=True)
while not (folder / "finish").exists():
    step += 1
    report(step=step)
    time.sleep(0.02)
"""

SAVES_ON_SIGNAL = """
import os, signal, sys, time
from pathlib import Path

folder = Path(os.environ["RUN_TEST"])
note = lambda text: (folder / text).touch()

if os.fork() == 0:  # a data loader's worker
    for number in (signal.SIGTERM, signal.SIGUSR1):
        signal.signal(number, lambda n, frame: note(f"worker-got-{n}"))
    note("worker-is-there")
    while True:
        time.sleep(0.05)

asked = []
signal.signal(signal.SIGUSR1, lambda *_: asked.append(1))
while not asked:
    time.sleep(0.02)
note("saved")
"""


def program(run: Run, text: str, *arguments: str) -> tuple[str, ...]:
    run.program.write_text(text)
    return (PYTHON, str(run.program), *arguments)


@pytest.mark.compares
def test_requested_checkpoint_is_written_recorded_and_resumed_from(run: Run) -> None:
    run.start_with(Policy(hang_after=0.0), replicas=2, command=program(run, SAVES, "0"))
    for replica in (0, 1):
        run.until(Kind.PROGRESSED, replica)
    out = run.call("save", str(run.paths.root))
    assert out.returncode == 0, out.stderr
    ended = run.events(Kind.SAVE_ENDED)[-1]
    assert ended.data["complete"] and ended.data["why"] == "written by replicas 0, 1"
    assert len(run.events(Kind.SAVED)) == 2
    assert len(run.events(Kind.RANKS_STARTED)) == 2  # no replica restarted
    run.wait_until(lambda: any(len(item["parts"]) == 2 for item in listed(run)), what="both replicas are listed")
    assert [item["step"] for item in listed(run)] == [ended.data["step"]]
    run.inject(1, "kill")
    run.until(Kind.PROGRESSED, 1, count=2)
    assert run.finished() == 0
    assert f"starts at {ended.data['parts']['1'][0]}\n" in run.log(1, 2)  # its own checkpoint


@pytest.mark.compares
def test_stop_waits_for_a_checkpoint_beyond_the_grace_period(run: Run) -> None:
    policy = Policy(stop_grace=0.3, save_within=60.0)
    run.start_with(policy, command=program(run, SAVES, "1.0"))
    run.until(Kind.PROGRESSED, 0)
    assert run.call("stop", str(run.paths.root)).returncode == 0
    code, stderr = run.ended()
    assert code == 143, stderr
    kinds = [e.kind for e in (*run.events(Kind.STOP_REQUESTED), *run.events(Kind.SAVE_ENDED))]
    assert kinds == [Kind.STOP_REQUESTED, Kind.SAVE_ENDED]
    saved = run.events(Kind.SAVE_ENDED)[0]
    assert saved.data["complete"] and (run.folder / f"ckpt-0-{saved.data['step']}").exists()
    assert run.events(Kind.STEP_ENDING)[0].t > saved.t
    assert not run.events(Kind.RANK_FAILED)


def test_checkpoint_timeout_does_not_block_a_stop(run: Run) -> None:
    policy = Policy(stop_grace=0.3, save_within=0.5)
    run.start_with(policy, command=program(run, SAVES, "60"))
    run.until(Kind.PROGRESSED, 0)
    assert run.call("stop", str(run.paths.root)).returncode == 0
    assert run.ended()[0] == 143
    assert run.events(Kind.SAVE_ENDED)[0].data["why"] == "no rank responded before it exited or timed out"
    assert not run.paths.saved.exists()


def test_save_signal_reaches_the_rank_but_not_its_workers(run: Run) -> None:
    """Before the time limit, the rank saves and exits by itself. Its data loader worker gets no signal."""
    run.start("--save-signal=usr1", command=program(run, SAVES_ON_SIGNAL))
    run.until(Kind.RANKS_STARTED, 0)
    run.wait_until((run.folder / "worker-is-there").exists)
    run.wait_until(lambda: _has_handler(run))
    run.head.send_signal(signal.SIGUSR2)
    assert run.ended()[0] == 75
    assert (run.folder / "saved").exists()
    assert not list(run.folder.glob("worker-got-*"))
    assert run.events(Kind.SAVE_ENDED)[0].data["complete"] is False
    assert run.events(Kind.RANK_DONE)  # the rank exited with 0, but the run is unfinished: code 75


def _has_handler(run: Run) -> bool:
    """Returns whether the rank has installed its SIGUSR1 handler."""
    ranks = [pid for pid, cmdline in run.ours() if "RUN_TEST" not in cmdline and _is_rank(pid, run)]
    return bool(ranks) and all(_catches(pid, signal.SIGUSR1) for pid in ranks)


def _is_rank(pid: int, run: Run) -> bool:
    try:
        argv = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        variables = Path(f"/proc/{pid}/environ").read_bytes()
    except OSError:
        return False
    return str(run.program).encode() in argv and b"SLURM_FT_ATTEMPT=1" in variables and b"bootstrap.py" in argv[1]


def _catches(pid: int, number: int) -> bool:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    caught = int(next(line for line in lines if line.startswith("SigCgt:")).split()[1], 16)
    return bool(caught >> (number - 1) & 1)


def test_save_request_fails_harmlessly_if_the_program_cannot_save(run: Run) -> None:
    run.start()
    run.trains(0)
    os.close(os.open(run.paths.save, os.O_CREAT))
    ended = run.until(Kind.SAVE_ENDED)
    assert ended.data["why"] == "no rank handles checkpoint requests"
    assert run.call("save", str(run.paths.root)).returncode == 1
    assert run.finished() == 0


@pytest.mark.compares
def test_ranks_of_one_replica_on_a_real_store_save_the_same_step(run: Run) -> None:
    """The ranks agree on the step through the TCPStore that the bootstrap serves."""
    text = (
        SAVES.replace("import os, sys, time", "import os, sys, time, torch.distributed")
        .replace('f"ckpt-{replica}-{step}"', "f\"ckpt-{os.environ['RANK']}-{step}\"")
        .replace(
            "    report(step=step)\n    time.sleep(0.02)", "    torch.distributed.barrier()\n    report(step=step)"
        )
    )
    text = text.replace("on_save(save)", "torch.distributed.init_process_group('gloo')\non_save(save)").replace(
        'while not (folder / "finish").exists():', "while True:"
    )
    run.start_with(Policy(hang_after=0.0, stop_grace=0.5), ranks=2, command=program(run, text, "0"))
    run.wait_until(lambda: run.events(Kind.PROGRESSED, 0))
    out = run.call("save", str(run.paths.root))
    assert out.returncode == 0, out.stderr
    responses = run.events(Kind.SAVED, 0)
    assert {e.data["rank"] for e in responses} == {0, 1} and len({e.data["step"] for e in responses}) == 1
    run.call("stop", str(run.paths.root))
    assert run.ended()[0] == 143
    assert len(run.events(Kind.RANKS_STARTED)) == 1

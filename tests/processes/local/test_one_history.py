"""Real replicas keep the newest state, and write one final model. tests/simulations/virtual searches the variants."""

import runpy
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from tests.processes.local import replicated
from tests.processes.local.running import PYTHON

torch = pytest.importorskip("torch")
pytest.importorskip("torchft")
pytestmark = pytest.mark.compares

TWO_RESTART_AND_ONE_IS_LATE = """
def after_step(step):
    if (step, ATTEMPT) == (10, 1):
        Path(f"arrived-{REPLICA}").touch()
        for replica in range(3):
            wait_for(f"arrived-{replica}")
        wait_for("evaluated") if REPLICA == 2 else os.kill(os.getpid(), 9)
    if (step, REPLICA) == (29, 0):
        wait_for("final/.metadata")
"""

FIRST_WRITER_FAILS = """
from slurm_ft.train.recovery.checkpoint_writer import ReplacingWriter

def write_data(*arguments, write=ReplacingWriter.write_data):
    if RANK == 1 and not os.path.exists("has-failed"):
        Path("has-failed").touch()
        FAULT
    return write(*arguments)

ReplacingWriter.write_data = write_data
"""


def test_neither_restarted_nor_late_replicas_repeat_a_step(run):
    # A replica that a stall drops from the quorum could not heal from those that wait for it at step 10.
    options = ("--replicas=3", "--save-every=6", "--timeout=heartbeat=4s")
    replicated.start(run, *options, steps=30, hooks=TWO_RESTART_AND_ONE_IS_LATE)

    def commits_after_a_restart():
        return [vote for vote in run.events(Kind.COMMIT) if vote.data["committed"] and vote.data["attempt"] == 2]

    run.wait_until(lambda: run.events(Kind.HELD_BACK, 2) or commits_after_a_restart())
    assert commits_after_a_restart() == []
    assert run.events(Kind.HELD_BACK, 2)[0].data["replicas"] == [0, 1]
    (run.folder / "evaluated").touch()
    assert run.ended()[0] == 0
    results = {
        (vote.data["step"], vote.data["quorum_id"]) for vote in run.events(Kind.COMMIT) if vote.data["committed"]
    }
    assert sorted(step for step, _ in results) == list(range(30))
    assert len([event for event in run.events(Kind.CHECKPOINT_STARTED) if event.data.get("final")]) == 1
    replicated.assert_trained(run.folder / "final", 30)


def test_the_training_starts_from_the_pretrained_weights_of_a_late_replica_0(run):
    program = str(Path(__file__).with_name("programs") / "pretrained.py")
    run.start("--replicas=2", "--ranks-per-node=2", command=(PYTHON, program))
    run.wait_until(lambda: run.events(Kind.MEMBER, 1))
    run.wait_until(lambda: run.events(Kind.COMMIT) or "initial weights of replica 0" in run.log(1, 1))
    (run.folder / "pretrained").touch()
    code, log = run.ended()
    assert code == 0 and "initial weights" not in log
    replicated.assert_trained(run.folder / "final", 5)


def test_a_late_replica_0_exports_the_final_weights(run):
    program = str(Path(__file__).with_name("programs") / "late_export.py")
    run.start("--replicas=3", "--min-replicas=2", "--ranks-per-node=2", command=(PYTHON, program))
    code, log = run.ended()
    assert code == 0 and "3 of 3 replicas finished" in log
    assert not run.events(Kind.CHECKPOINT_STARTED, 0)
    expected = runpy.run_path(program)["expected"]()
    torch.testing.assert_close(torch.load(run.folder / "before.pt"), expected["weight"])
    torch.testing.assert_close(torch.load(run.folder / "after.pt"), expected)


def test_the_next_replica_writes_the_model_when_a_rank_of_the_writer_is_killed(run):
    hooks = FIRST_WRITER_FAILS.replace("FAULT", "os.kill(os.getpid(), 9)")
    replicated.start(run, "--replicas=2", "--ranks-per-node=2", steps=5, hooks=hooks)
    assert run.ended()[0] == 0
    assert sorted(event.replica for event in run.events(Kind.CHECKPOINT_STARTED)) == [0, 1]
    replicated.assert_trained(run.folder / "final", 5)


def test_a_failed_write_passes_to_the_next_replica(run):
    hooks = FIRST_WRITER_FAILS.replace("FAULT", "raise OSError(122, 'Disk quota exceeded')")
    replicated.start(run, "--replicas=2", "--min-replicas=2", "--ranks-per-node=2", steps=5, hooks=hooks)
    code, log = run.ended()
    assert code == 0 and "2 of 2 replicas finished" in log
    assert len(list((run.folder / "final").iterdir())) == 3
    replicated.assert_trained(run.folder / "final", 5)

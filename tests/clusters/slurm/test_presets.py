"""Programs with their own checkpoints survive a killed rank and a time limit on two nodes of a real Slurm."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from tests.clusters.slurm import preemptible_job
from tests.clusters.slurm.jobs import sessions, warn
from tests.support.own_checkpoints import PROGRAM, assert_right_model, both_ranks_wait, order_kills, starts

start = preemptible_job.start  # the fixture
pytestmark = [pytest.mark.long, pytest.mark.compares]
LOAD = "--resume-args=--load {checkpoint}"
TWO_NODES = ("--replicas=1", "--nodes-per-replica=2", "--ranks-per-node=1")


@pytest.mark.parametrize(
    ("style", "package", "options", "after_time_limit"),
    [
        ("tracker", "torch", ["--preset=megatron"], 13),
        ("fabric", "lightning", ["--preset=litgpt", LOAD], 10),
        ("accelerate", "accelerate", ["--preset=no-trainer", LOAD], 10),
    ],
)
def test_program_continues_from_its_newest_checkpoint(
    submit, tmp_path: Path, style: str, package: str, options: list[str], after_time_limit: int
) -> None:
    pytest.importorskip(package)
    order_kills(tmp_path, "step-8-1")
    handler = ["--exit-signal-handler"] if style == "tracker" else []
    command = ("python", PROGRAM, style, str(tmp_path / "out"), "--train-iters=20", "--wait-at=13", *handler)
    job = submit(*TWO_NODES, *options, "--", *command)
    job.wait_until(lambda: both_ranks_wait(tmp_path))
    warn(job, sessions(job)[0])
    job.wait_until(lambda: job.events(Kind.RUN_ENDED))
    (tmp_path / "go").touch()
    assert "the job is requeued" in job.finish(0)
    assert starts(tmp_path) == [0, 5, after_time_limit]
    assert_right_model(tmp_path)
    assert f"updates lost: {3 + 13 - after_time_limit}" in job.slurm_ft("report", str(job.run))


@pytest.mark.parametrize("proctrack", ["pgid", "linuxproc"])
def test_preemption_makes_a_program_with_a_signal_handler_save_once(start, tmp_path: Path, proctrack: str) -> None:
    """With linuxproc, Slurm's SIGTERM reaches the ranks before slurm-ft's does."""
    pytest.importorskip("torch")
    arguments = ("tracker", tmp_path / "out", "--train-iters=20", "--wait-at=7", "--exit-signal-handler")
    job = start("--preset=megatron", "--", sys.executable, PROGRAM, *arguments, proctrack=proctrack)
    job.wait_until(lambda: both_ranks_wait(tmp_path))
    job.preempt()
    ended = job.has_stopped()
    assert ended.data["code"] == 75 and "preempted" in ended.data["why"]
    assert sorted(path.name for path in (tmp_path / "out").glob("iter_*")) == ["iter_0000005", "iter_0000007"]
    assert {event.data["step"] for event in job.events(Kind.CHECKPOINT_ENDED)} == {5, 7}
    job.resume()
    assert starts(tmp_path) == [0, 7]
    assert_right_model(tmp_path)

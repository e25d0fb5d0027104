"""Periodic, unrequested and final checkpoints in real runs."""

import importlib.util
import os
import shutil
import signal
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy
from slurm_ft.observe import report
from slurm_ft.observe.render import page
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train import last_save
from tests.processes.local.run_records import listed
from tests.processes.local.running import PYTHON

PROGRAM = (PYTHON, str(Path(__file__).with_name("programs") / "checkpoints.py"))


def on_disk(run):
    return {path.name for path in (run.folder / "checkpoints").iterdir()}


@pytest.mark.compares
@pytest.mark.parametrize(
    ("mode", "options", "steps"),
    [
        ("callback", ["--save-every=10"], [10, 20, 30]),
        ("callback", ["--save-every=10", "--keep-saves=2", "--nodes-per-replica=2"], [20, 30]),
        ("own", ["--keep-saves=1", "--ranks-per-node=2"], [30]),
        ("defaults", [], [35]),
        ("defaults", ["--save-every=15", "--keep-saves=0"], [15, 30]),
        ("defaults", ["--save-every=off"], []),
    ],
)
def test_interval_and_retention(run, mode, options, steps):
    code, stderr = run.start(*options, command=(*PROGRAM, mode, "37")).ended()
    assert code == 0, stderr
    assert [entry["step"] for entry in listed(run)] == [*steps, 37]
    assert on_disk(run) == {f"0-{step}" for step in [*steps, "final"]}
    assert f"final model (training step 37): {run.folder}/checkpoints/0-final" in stderr


@pytest.mark.compares
def test_copied_or_moved_run_folder_resumes_and_deletes_only_its_own_checkpoints(run):
    def train(folder, steps):
        run.paths = RunPaths(folder)
        run.environment["PARENT"] = str(folder)
        code, stderr = run.start("--keep-saves=2", command=(*PROGRAM, "own", str(steps))).ended()
        assert code == 0, stderr
        return stderr

    def names(folder):
        return sorted(path.name for path in (folder / "checkpoints").iterdir())

    first, copy, moved = (run.folder / name for name in ("first", "first copy", "moved"))
    train(first, 21)
    shutil.copytree(first, copy)
    assert f"checkpoint of step 21: {copy}/checkpoints/0-final" in train(copy, 31)
    assert names(first) == ["0-10", "0-20", "0-final"]
    copy.rename(moved)
    assert last_save(moved).path == f"{moved}/checkpoints/0-final"
    train(moved, 51)
    assert "starts at 31\n" in run.log(0, 3)
    assert names(first) == ["0-10", "0-20", "0-final"]
    assert "0-30" not in names(moved)
    assert {Path(entry["path"]).parent for entry in listed(run)} == {moved / "checkpoints"}


@pytest.mark.compares
def test_independent_replicas_resume_from_their_own_checkpoints(run):
    def listed_steps():
        return [{replica: step for replica, (step, _) in entry["parts"].items()} for entry in listed(run)]

    # A checkpoint that ended right before the kill might not be listed in time for the restart.
    holds = [run.folder / "hold-0-20", run.folder / "hold-1-30"]
    for hold in holds:
        hold.touch()
    run.start("--replicas=2", command=(*PROGRAM, "own"))
    run.until(Kind.PROGRESSED, 1)
    run.wait_until(lambda: {"0": 10, "1": 20} in listed_steps())
    run.inject(1, "kill")
    run.until(Kind.PROGRESSED, 1, count=2)
    for hold in holds:
        hold.unlink()
    assert run.finished() == 0
    steps = [e.data["step"] for e in run.events(Kind.CHECKPOINT_ENDED, 1) if e.data["attempt"] == 1]
    assert steps == [10, 20]
    assert "starts at 20\n" in run.log(1, 2)


def test_slow_periodic_write_counts_across_a_controller_crash_and_only_the_writer_is_logged(run):
    (run.folder / "hold").touch()
    run.start("--replicas=2", "--save-every=2s", "--save-within=0.1", command=(*PROGRAM, "trainer"))
    started = run.until(Kind.CHECKPOINT_STARTED, 0)
    assert not listed(run)
    os.kill(run.controller(), signal.SIGKILL)
    (run.folder / "hold").unlink()
    run.wait_until(lambda: started.data["step"] in [entry["step"] for entry in listed(run)])
    assert not run.events(Kind.CHECKPOINT_ENDED, 1) + run.events(Kind.SAVED) + run.events(Kind.SAVE_ASKED)
    assert run.finished() == 0


def test_killed_writer_is_followed_by_another_try_before_the_next_interval(run):
    (run.folder / "hold").touch()
    run.start("--save-every=1h", command=(*PROGRAM, "callback"))
    run.until(Kind.PROGRESSED)
    run.paths.save.touch()
    run.until(Kind.CHECKPOINT_STARTED)
    run.inject(0, "kill")
    run.until(Kind.RANK_FAILED)
    (run.folder / "hold").unlink()
    ended = run.until(Kind.CHECKPOINT_ENDED).data
    assert ended["complete"] and ended["attempt"] == 2
    assert run.finished() == 0


def test_stop_during_a_periodic_write_saves_again(run):
    (run.folder / "hold").touch()
    run.start("--save-every=5", command=(*PROGRAM, "callback"))
    run.until(Kind.CHECKPOINT_STARTED)
    run.head.send_signal(signal.SIGUSR2)
    run.until(Kind.SAVE_ASKED)
    run.wait_until((run.folder / "asked").exists)  # or the rank may reach its next periodic checkpoint first
    (run.folder / "hold").unlink()
    assert run.ended()[0] == 75
    stop = run.until(Kind.SAVE_ENDED).data
    assert stop["complete"] and [entry["step"] for entry in listed(run)][:2] == [5, stop["step"]]


def test_stop_sets_the_deadline_of_an_open_manual_save(run):
    (run.folder / "hold").touch()
    run.start("--save-within=0.1", command=(*PROGRAM, "callback"))
    run.until(Kind.PROGRESSED)
    run.paths.save.touch()
    run.until(Kind.CHECKPOINT_STARTED)
    assert not run.events(Kind.SAVE_ENDED)
    run.paths.stop.touch()
    assert run.ended()[0] == 143


@pytest.mark.compares
@pytest.mark.parametrize("mode", ["callback", "own"])
def test_diverged_run_keeps_its_good_checkpoint_and_fails(run, mode):
    run.start("--save-every=10", "--keep-saves=1", command=(*PROGRAM, mode))
    run.wait_until(lambda: listed(run))
    (run.folder / "nan").touch()
    failed = run.wait_until(lambda: [e.data for e in run.events(Kind.CHECKPOINT_ENDED) if "error" in e.data])[0]
    assert "not finite" in failed["error"]
    assert run.finished() == 1
    assert last_save(run.paths.root).step == failed["step"] - 10


@pytest.mark.parametrize("killed", [False, True])
@pytest.mark.compares
def test_final_writer_outlives_its_peers_and_decides_the_exit_code(run, killed):
    (run.folder / "hold").touch()
    run.start_with(Policy(finish_grace=1e-6), replicas=2, command=(*PROGRAM, "trainer", "3"))
    run.until(Kind.CHECKPOINT_STARTED, 0)
    (run.folder / "leave").touch()
    run.until(Kind.STEP_EXITED, 1)
    assert not run.events(Kind.STEP_ENDING, 0)
    if killed:
        run.inject(0, "kill")
        assert run.ended()[0] == 1
        assert "final checkpoint is missing: replica 0 did not finish" in run.until(Kind.RUN_ENDED).data["why"]
        assert not listed(run)
    else:
        (run.folder / "hold").unlink()
        code, stderr = run.ended()
        assert code == 0, stderr
        model = str(run.folder / "exported")
        assert listed(run)[-1]["model"] == model
        summary = report.of_run(run.paths)
        assert report.to_json(summary)["run"]["final_model"] == model
        assert f"final model (training step 3): {model}" in report.lines(summary)
        assert model in page.of_run(run.paths)


def test_periodic_signal_for_a_program_without_slurm_ft(run):
    run.program.write_text(
        "import signal\nsignal.signal(signal.SIGUSR1, lambda *_: None)\nsignal.pause()\nsignal.pause()\n"
    )
    assert run.start("--save-every=0.1s", "--save-signal=USR1").ended()[0] == 0


def test_warning_when_the_program_cannot_save(run):
    run.start("--save-every=1s")
    run.noted("--save-every has no effect")
    assert run.finished() == 0


@pytest.mark.compares
@pytest.mark.skipif(importlib.util.find_spec("torchft") is None, reason="needs slurm-ft[train]")
def test_optimizer_save_never_damages_the_previous_checkpoint(run):
    program = Path(PROGRAM[1]).with_name("optimizer_saves.py")
    run.start("--ranks-per-node=2", "--restarts-in-place=0", "--restarts-by-step=0", command=(PYTHON, str(program)))
    code, stderr = run.ended()
    assert code == 0, stderr
    errors = {e.data["step"]: e.data["error"] for e in run.events(Kind.CHECKPOINT_ENDED) if "error" in e.data}
    assert errors.keys() == {3, 4, 5, 6}
    assert "no space left" in errors[3] and "not finite" in errors[5] and "not finite" in errors[6]
    assert [(entry["step"], Path(entry["path"]).name) for entry in listed(run)] == [(2, "latest"), (5, "final")]
    assert (run.folder / "final" / ".metadata").exists()

"""A job finds the runs of its earlier incarnations, and commands find them by its ID."""

import json
import os
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from slurm_ft import env
from slurm_ft.cli import cli
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.errors import RunFolderError
from slurm_ft.head.session import open_run
from slurm_ft.observe import runs
from slurm_ft.run_folder import job_record, lease
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SubmittedJob
from slurm_ft.submit import misplaced_runs, queue_folder, stages
from slurm_ft.submit.submitted_run import record_submission
from slurm_ft.util.files import read_json, write_json

MONDAY = "out/20260105_120000"
TUESDAY = "out/20260106_090000"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def job(id=7, restart=0, **more):
    slurm = {"JOB_ID": id, "RESTART_COUNT": restart, "SUBMIT_DIR": os.getcwd(), "JOB_START_TIME": 1, **more}
    return {**os.environ, **{f"SLURM_{name}": str(value) for name, value in slurm.items()}}


def spec_of(command="python train.py"):
    return RunSpec("train", ReplicaSpec(tuple(command.split())))


def run(folder, environ, command="python train.py", code=75, saves=True):
    """Leaves what a `slurm-ft run` would, and returns its choice."""
    choice = stages.choose(folder, folder, spec_of(command), environ)
    paths = RunPaths(choice.own.root)
    choice.record(paths, environ)
    open_run(paths, spec_of(command))
    paths.events.write_text("\n")
    held = lease.acquire(paths.lease, "node0", environ["SLURM_JOB_ID"])
    held.release(code)
    held.close()
    if saves:
        write_json(paths.saved, {"saves": [{"step": 5}]})
    return choice


def folder_of(*arguments, **options):
    return os.path.relpath(run(*arguments, **options).own.root)


def test_a_requeued_job_continues_its_dated_runs():
    run(f"{MONDAY}/a", job(), code=0)
    run(f"{MONDAY}/b", job(), f"torchrun --rdzv-id 312 train.py --out {MONDAY}")
    assert folder_of(f"{TUESDAY}/a", job(restart=1), code=0) == f"{MONDAY}/a"
    second = run(f"{TUESDAY}/b", job(restart=1), f"torchrun --rdzv-id 98 train.py --out {TUESDAY}")
    assert second.own.root == os.path.abspath(f"{MONDAY}/b")
    assert second.own.root in second.warning


def test_a_chain_continues_the_folder_with_its_first_job_id():
    command = "python train.py --epochs 8"
    run("out-7", job(), command)
    assert [folder_of(f"out-{id}", job(id, FT_FIRST_JOB=7), command) for id in (8, 9)] == ["out-7", "out-7"]


@pytest.mark.parametrize(("folder", "command"), [("other", "python train.py"), (TUESDAY, "python train.py --lr 1")])
def test_a_job_that_would_lose_saved_progress_stops(folder, command):
    run(MONDAY, job())
    with pytest.raises(RunFolderError) as raised:
        run(folder, job(restart=1), command)
    assert raised.value.hint.endswith(f"--run-dir {os.path.abspath(MONDAY)}")


def test_a_requeue_does_not_guess_among_dated_runs_of_one_command():
    run(MONDAY, job(), code=0)
    run(TUESDAY, job())
    with pytest.raises(RunFolderError, match="several runs") as raised:
        run("out/20260107_090000", job(restart=1))
    assert raised.value.hint.endswith(os.path.abspath(TUESDAY))


def test_an_unknown_job_id_is_not_taken_for_a_replica_of_no_run():
    assert "there is no run `4900`" in CliRunner().invoke(cli, ["status", "4900"]).output


def test_a_job_that_has_saved_nothing_starts_over_only_once():
    assert run("a", job(), saves=False).may_requeue
    assert not run("b", job(restart=1)).may_requeue


def test_a_script_may_skip_its_finished_stages():
    run("lr-1", job(), code=0)
    run("lr-2", job())
    assert not run("lr-2", job(restart=1), code=0).warning
    assert not run("lr-3", job(restart=1), code=0).warning
    assert not run("lr-4", job(restart=2)).warning


@pytest.mark.parametrize(
    "other",
    [
        {"JOB_START_TIME": 2},
        {"restart": 1, "CLUSTER_NAME": "other"},
        {"restart": 1, "SUBMIT_DIR": "/other"},
        {"restart": 1, "ARRAY_JOB_ID": 7, "ARRAY_TASK_ID": 1},
    ],
    ids=str,
)
def test_another_job_with_the_same_id_has_its_own_run(other):
    run(MONDAY, job(restart=3))
    assert folder_of(TUESDAY, job(**other)) == TUESDAY


def test_the_submission_directory_stands_in_for_the_home_directory(monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", os.devnull)
    run(MONDAY, job())
    assert folder_of(TUESDAY, job(restart=1)) == MONDAY
    assert runs.find("7", "runs").root == Path(MONDAY).absolute()
    assert folder_of("unrecorded", job(restart=1, SUBMIT_DIR=os.devnull)) == "unrecorded"


@pytest.mark.parametrize("content", ["", "[]", '{"stages": [1]}'])
def test_a_damaged_record_is_none(content):
    run(MONDAY, job())
    (file,) = job_record.directories(os.environ)[0].iterdir()
    file.write_text(content)
    assert folder_of(TUESDAY, job(restart=1)) == TUESDAY


def test_old_records_are_deleted():
    run("old", job(1))
    os.utime(next(job_record.directories(os.environ)[0].iterdir()), (0, 0))
    run("recent", job(2))
    run("new", job(job_record.PRUNE_EVERY))
    assert [bool(job_record.find(id, os.environ)) for id in "12"] == [False, True]


def test_a_job_id_finds_the_latest_job_but_yields_to_a_replica():
    run("runs/old-7", job())
    run("scratch/new", job(JOB_START_TIME=2))
    run("scratch/task", job(9, ARRAY_JOB_ID=8, ARRAY_TASK_ID=3))
    assert [runs.find(id, "runs").root.name for id in ("7", "8_3")] == ["new", "task"]
    assert runs.split_arguments("7", None, "runs") == ("7", None)
    Path("runs/old-7/replicas/7").mkdir()
    assert runs.split_arguments("7", None, "runs") == (None, "7")


def test_the_queue_folder_becomes_a_link_to_the_first_run():
    queued = RunPaths("runs/job-7")
    queued.create()
    write_json(queued.submitted, {"job_id": "7"})
    write_json(queued.chain, {"links": ["7", "8"]})
    environ = job() | {env.QUEUE_FOLDER: "runs/job-%j"}
    for name in ("runs/first", "runs/second"):
        run(name, environ)
        queue_folder.hand_over(RunPaths(name), environ)
    assert read_json(RunPaths("runs/first").chain) == {"links": ["7", "8"]}
    assert queued.root.resolve().name == "first"
    assert {folder.name for folder in runs.all_runs(Path("runs"))} == {"first", "second"}


def misplace(folder, workdir):
    """Leaves the run of a script that an earlier release has submitted."""
    paths = RunPaths(run(folder, job(1)).own.root)
    write_json(paths.submitted, {"job_id": "1"})
    (paths.pinned / "command/reads").mkdir(parents=True)
    read = {"path": os.path.abspath(f"{workdir}/python"), "stamp": [], "is_pinned": False, "times": 1, "target": ""}
    (paths.pinned / "command/reads/0.1.0").write_text(json.dumps(read) + "\n")
    return str(paths.root)


@pytest.mark.parametrize(
    ("workdir", "command", "is_adopted"),
    [("a", "python train.py", True), ("b", "python train.py", False), ("a", "python train.py --lr 1", False)],
)
def test_a_misplaced_run_is_adopted_or_named(monkeypatch, workdir, command, is_adopted):
    other = misplace("runs/train", "a")
    environ = job()
    os.mkdir(workdir)
    monkeypatch.chdir(workdir)
    folder, warning = misplaced_runs.adopt("runs/train", spec_of(command), environ)
    assert folder == (other if is_adopted else "runs/train")
    assert other in warning
    assert misplaced_runs.adopt("runs/train", spec_of("python train.py --steps 9"), environ)[0] == folder


def test_runs_under_a_literal_tilde_are_adopted(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    first = misplace("~/a", ".")
    second = misplace("~/a.2", ".")
    assert misplaced_runs.adopt(os.path.expanduser("~/a"), spec_of(), job())[0] == first
    run(first, job())
    assert misplaced_runs.adopt("b", spec_of(), job())[0] == second


@pytest.mark.parametrize("second", ["runs/train-7.2", "elsewhere"])
def test_a_job_id_finds_the_stage_that_the_script_has_reached(second):
    run("runs/train-7", job(), code=0)
    run(second, job())
    assert runs.find("7", "runs").root == Path(second).absolute()


def test_a_job_id_finds_a_queued_run_until_the_job_records_its_own():
    run("chosen", job(7))
    queued = RunPaths("out/queued")
    queued.create()
    record_submission(queued, "train", [SubmittedJob(id, "") for id in "78"])
    assert [runs.find(id, "runs").root.name for id in "78"] == ["chosen", "queued"]
    assert not job_record.read_own(job(8, restart=1))


@pytest.mark.parametrize("directory", ["missing", "."])
@pytest.mark.parametrize("command", ["status", "list"])
def test_a_command_that_finds_no_run_names_the_latest(command, directory):
    run(MONDAY, job(7))
    run(TUESDAY, job(8))
    assert os.path.abspath(TUESDAY) in CliRunner().invoke(cli, [command, "--runs", directory]).output


def test_the_latest_job_is_found_without_opening_every_record(monkeypatch):
    for id in range(101, 131):
        job_record.write_only_run(Path("old"), job(id))
    directory = job_record.directories(os.environ)[0]
    for file in directory.iterdir():
        os.utime(file, (1, 1))
    (directory / "9.vanished.json").symlink_to("nowhere")
    job_record.write_only_run(Path("new"), job(1))
    opener = Mock(wraps=job_record.private.open_checked)
    monkeypatch.setattr(job_record.private, "open_checked", opener)
    assert job_record.find("*", os.environ).stages[0].folder == "new"
    assert opener.call_count < 10

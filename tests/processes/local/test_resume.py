"""Resuming in a run folder with a changed command, environment or replica count."""

import shutil
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.train import last_save
from tests.processes.local.running import PYTHON, a_run

PROGRAM = (PYTHON, str(Path(__file__).parents[2] / "clusters/slurm/programs/resumes.py"))


def submit(run, *options, arguments=("--steps", "1"), program=PROGRAM, code=0):
    result = run.call("submit", "--cluster=local", f"--run-dir={run.paths.root}", *options, "--", *program, *arguments)
    assert result.returncode == code, result.stderr
    return result


def start_training(run):
    run.start(command=(*PROGRAM, "--steps", "0")).until(Kind.PROGRESSED)
    run.wait_until(lambda: (run.state()["replicas"][0]["step"] or 0) > 2, "the third step")


def stop(run):
    """Returns the checkpoint that the stop has written."""
    run.paths.stop.touch()
    assert run.ended()[0] == 143
    return last_save(run.paths.root)


@pytest.fixture(scope="module")
def stopped_run(tmp_path_factory):
    with a_run(tmp_path_factory.mktemp("stopped")) as run:
        start_training(run)
        stop(run)
    return run


@pytest.fixture
def checkpoint(run, stopped_run):
    """Makes the test's run folder a copy of the stopped run's."""
    shutil.copytree(stopped_run.paths.root, run.paths.root)
    return last_save(run.paths.root)


@pytest.mark.compares
def test_run_resumes_with_more_and_fewer_replicas_but_only_after_it_has_stopped(run):
    start_training(run)
    spec = run.paths.spec.read_text()
    assert "already supervised" in submit(run, "--replicas=2", code=97).stderr
    assert run.paths.spec.read_text() == spec
    checkpoint = stop(run)

    result = submit(run, "--replicas=2", "--env=HF_TOKEN=hunter2", "--hang-after=7")
    submit(run, "--replicas=1")
    for command in ("status", "explain", "logs", "metrics"):
        assert run.call(command, str(run.paths.root)).returncode == 0
    submit(run, "--replicas=2")
    for attempt in (1, 2):
        assert run.paths.rank_log(1, attempt, 0).read_text() == f"from step {checkpoint.step} of 2 replicas\n"
    report = run.call("report", str(run.paths.root)).stdout
    for output in (result.stderr, result.stdout, report):
        assert f"resuming from the checkpoint of step {checkpoint.step}" in output
        for change in ("`--steps 0` -> `--steps 1`", "HF_TOKEN added", "replicas 1 -> 2", "300.0 -> 7.0", "skips"):
            assert change in output
        assert "hunter2" not in output
    assert "replicas 2 -> 1" in report and "repeats" in report
    assert "hunter2" not in run.paths.events.read_text()


@pytest.mark.compares
def test_ignored_and_deleted_checkpoints_cause_warnings(run, checkpoint):
    ignored = submit(run, arguments=("--steps", "2", "--ignore"))
    assert f"has not loaded the checkpoint of step {checkpoint.step}" in ignored.stdout
    for path in run.paths.root.glob("checkpoint-*"):
        path.unlink()
    deleted = submit(run)
    assert "is missing" in deleted.stderr and "starts from step 0" in deleted.stderr
    assert "this job is back at step 1, and the run had reached step 2" in deleted.stdout


@pytest.mark.compares
def test_another_program_needs_force_resume(run, checkpoint):
    run.program.write_text(Path(PROGRAM[1]).read_text())
    renamed = (PYTHON, str(run.program))
    assert "--force-resume" in submit(run, program=renamed, code=2).stderr
    submit(run, "--force-resume", program=renamed)
    assert f"from step {checkpoint.step} " in run.paths.rank_log(0, 2, 0).read_text()
    assert "changed" not in submit(run, program=renamed).stdout


KUBERNETES_HEAD = """
import sys
from slurm_ft import ReplicaSpec, RunSpec
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit import kubernetes, placement

spec = RunSpec("r", ReplicaSpec(tuple(sys.argv[2:])), cluster="local")
sys.exit(kubernetes.supervise_or_wait(RunPaths(sys.argv[1]), placement.local_placement(spec, "new-job"), spec))
"""


def test_a_new_kubernetes_job_resumes_but_its_restarted_pod_does_not(run, checkpoint):
    for _ in range(2):
        assert (
            run._begin([PYTHON, "-c", KUBERNETES_HEAD, str(run.paths.root), *PROGRAM, "--steps", "1"]).ended()[0] == 0
        )
        assert len(run.events(Kind.RUN_STARTED)) == 2


def test_same_name_without_run_dir_names_the_earlier_run(run):
    command = ("--", *PROGRAM, "--steps", "3")
    assert "warning" not in run.call("submit", "--cluster=local", *command).stderr
    (earlier,) = (run.folder / "runs").iterdir()
    assert f"(step 3) instead, use --run-dir {earlier}" in run.call("submit", "--dry-run", *command).stderr

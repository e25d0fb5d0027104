"""How each task of an array comes to the one run that they share."""

from __future__ import annotations

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from pathlib import Path

import pytest
from submitit.core.utils import DelayedSubmission

from slurm_ft import env
from slurm_ft.cli import run as run_command
from slurm_ft.cli import shared_entry
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.join import shared
from slurm_ft.run_folder import job_record
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit import job_checks, placement, shared_folder
from slurm_ft.submit.job_main import SuperviseRun
from slurm_ft.submit.scripts import script
from slurm_ft.util.files import write_json
from tests.unit.submit.command_line import call

CODE = 75


@pytest.fixture(autouse=True)
def slurm_fields(tmp_path, monkeypatch):
    """What Slurm shows of each task."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(placement, "head_address", lambda *_: "127.0.0.1")
    Path("train.py").touch()
    fields = {"SubmitTime": datetime.now().isoformat(timespec="seconds")}
    monkeypatch.setattr(SlurmClient, "job_fields", lambda self, job_id: fields)
    return fields


@pytest.fixture
def arrivals(monkeypatch):
    """The folder and the spec with which each task has taken part."""
    arrived = []

    def take_part(paths, spec, location, job_log):
        assert paths.spec.exists()
        arrived.append((paths.root, spec))
        return CODE

    monkeypatch.setattr(shared, "take_part", take_part)
    return arrived


def task(index, **changes):
    """Returns the variables of a task of array 100, which has four jobs of two nodes."""
    return {
        "SLURM_JOB_ID": str(100 + (index + 1) % 4),
        "SLURM_ARRAY_JOB_ID": "100",
        "SLURM_ARRAY_TASK_ID": str(index),
        "SLURM_ARRAY_TASK_COUNT": "4",
        "SLURM_JOB_NAME": "train",
        "SLURM_JOB_NODELIST": f"a{index},b{index}",
        "SLURM_JOB_NUM_NODES": "2",
        "SLURM_JOB_START_TIME": str(1000 + index),
        "SLURM_SUBMIT_DIR": os.getcwd(),
        "XDG_STATE_HOME": os.path.abspath("state"),
        "PATH": os.path.dirname(sys.executable),
        env.LINES: "",
        **changes,
    }


def run(variables, options="", command="python train.py"):
    return call("run", "--jobs=4", *options.split(), "--", *command.split(), **variables)


@pytest.mark.parametrize(
    ("options", "folder"), [("", "runs/train-100"), ("--run-dir a-%j-%A", "a-100-100"), ("--run-dir a", "a")]
)
def test_all_tasks_come_to_one_folder_with_one_spec(arrivals, options, folder):
    for variables in (task(2), task(3), task(0), task(2, SLURM_RESTART_COUNT="1")):
        result = run(variables, options)
        assert result.exit_code == CODE, result.output
    assert arrivals == [(Path(folder).absolute(), arrivals[0][1])] * 4
    for job in ("100", "100_2"):
        assert job_record.find(job, {**task(0), "SLURM_JOB_ID": "5"}).stages[0].folder == os.path.abspath(folder)


@pytest.mark.parametrize(
    ("options", "command", "replicas", "nodes"),
    [
        ("", "python train.py", 8, 1),
        ("--replicas 7", "python train.py", 7, 1),
        ("--replicas 16 --min-replicas 2", "python train.py", 16, 1),
        ("--nodes-per-replica 2", "python train.py", 4, 2),
        ("", "srun python train.py", 4, 2),
        ("", "torchrun --nnodes 2 train.py", 4, 2),
        ("--replicas 8", "srun torchrun --nnodes 2 train.py", 8, 1),
    ],
)
def test_layout_covers_all_jobs_and_is_no_guess(arrivals, options, command, replicas, nodes):
    assert run(task(0), options, command).exit_code == CODE
    ((_, spec),) = arrivals
    assert (spec.replicas, spec.replica.hosts, spec.layout) == (replicas, nodes, "given")


@pytest.mark.parametrize(
    ("changes", "options", "words"),
    [
        ({"SLURM_ARRAY_JOB_ID": None, "SLURM_ARRAY_TASK_ID": None}, "", "this job is in no array"),
        ({"SLURM_ARRAY_TASK_COUNT": "3"}, "", "this one has 3"),
        ({"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "2", "SLURM_PROCID": "1"}, "", "once in each job"),
        ({}, "--run-dir runs/%a", "differs by task"),
        ({}, "--min-replicas 3", "use --min-replicas 2"),
        ({}, "--nodes-per-replica 3", "a replica needs 3 nodes"),
        ({}, "--replicas 16", "room for 8 of the 16"),
        ({}, "--cluster local", "this run is local"),
    ],
)
def test_job_that_does_not_suit_is_refused(changes, options, words):
    result = run(task(0, **changes), options)
    assert result.exit_code == 2
    assert words in result.stderr
    assert not Path("runs").exists()


def test_throttle_is_refused_unless_the_job_has_run_before(arrivals, slurm_fields):
    slurm_fields["ArrayTaskThrottle"] = "1"
    assert "only one task runs at a time" in run(task(0)).stderr
    assert run(task(0, SLURM_RESTART_COUNT="1")).exit_code == CODE


@pytest.mark.parametrize("later", [(1, "0"), (0, "1")])
def test_folder_that_the_script_computes_anew_is_refused(arrivals, later):
    index, requeues = later
    run(task(0), "--run-dir monday")
    result = run(task(index, SLURM_RESTART_COUNT=requeues), "--run-dir tuesday")
    assert result.exit_code == 2
    assert "monday" in result.stderr
    assert not Path("tuesday").exists()


def test_record_of_an_older_array_with_the_same_id_is_replaced(arrivals, slurm_fields):
    run(task(0), "--run-dir old")
    slurm_fields["SubmitTime"] = datetime.fromtimestamp(time.time() + 3600).isoformat()
    assert run(task(1), "--run-dir new").exit_code == CODE
    assert run(task(1, SLURM_RESTART_COUNT="1"), "--run-dir new").exit_code == CODE


def test_second_run_of_a_job_is_refused(arrivals):
    run(task(0))
    assert "must be its job's only one" in run(task(0)).stderr


def test_only_one_of_simultaneous_tasks_claims_the_folder():
    with ThreadPoolExecutor(4) as pool:
        found = list(pool.map(lambda index: job_record.claim_for_array(Path(f"/{index}"), task(index)), range(4)))
    assert found.count(None) == 1
    assert {record.stages[0].folder for record in found if record} == {f"/{found.index(None)}"}


def test_simultaneous_tasks_take_over_the_folder_of_the_queued_run():
    queued = RunPaths("runs/job-100")
    queued.create()
    write_json(queued.submitted, {"job_id": "100"})
    paths = RunPaths("computed")
    tasks = [task(index, **{env.QUEUE_FOLDER: os.path.abspath("runs/job-%A")}) for index in range(4)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda variables: shared_folder.enter(paths, 4, variables), tasks))
    assert queued.root.resolve() == paths.root.resolve()
    assert paths.submitted.exists()
    assert paths.control.exists()


@pytest.mark.parametrize(
    ("lines", "code", "words"),
    [
        ("python prepare.py", CODE, "execute in each of the 4 jobs"),
        ("#SBATCH --output=train.log", CODE, "add %a"),
        ("slurm-ft run -- true", 2, "must be the only one"),
    ],
)
def test_script_from_plain_sbatch_is_checked_in_the_job(arrivals, monkeypatch, lines, code, words):
    text = f"#!/bin/bash\n{lines}\nexec slurm-ft run --jobs 4 -- python train.py\n"
    monkeypatch.setattr(run_command, "fetch_job_script", lambda environ: script.parse(text, Path("job")))
    monkeypatch.setattr(job_checks, "_has_time_limit", lambda *_: False)
    monkeypatch.setattr(job_checks, "typed_options", lambda environ: None)
    result = run(task(0, **{env.LINES: None, env.SIGNAL: None}))
    assert result.exit_code == code
    assert words in result.stderr


def test_tasks_of_a_submitted_command_read_one_pickle(arrivals, monkeypatch):
    spec = RunSpec("x", ReplicaSpec(("true",)), replicas=8, policy=Policy(jobs=4))
    DelayedSubmission(SuperviseRun(spec.to_json(), "x-%A")).dump(Path("100_submitted.pkl"))
    Path("100_submitted.pkl").chmod(0o600)
    for index in (0, 3):
        monkeypatch.setattr(os, "environ", {**os.environ, **task(index)})
        assert shared_entry.main(".") == CODE
    assert arrivals == [(Path("x-100").absolute(), spec)] * 2

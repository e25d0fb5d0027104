"""Jobs that resume a killed job, and jobs that end before their run starts."""

import re
import subprocess
from pathlib import Path

import pytest

import slurm_ft
from slurm_ft.core.events import Kind
from slurm_ft.train import last_save
from tests.clusters.slurm.jobs import PROGRAMS
from tests.support.waiting import STARTUP


@pytest.mark.compares
def test_script_resumes_right_after_scancel_kill(submit, tmp_path):
    first = submit("--", "python", str(PROGRAMS / "resumes.py"), "--steps", "0")
    first.until(Kind.PROGRESSED, 0)
    (first.run / "save").touch()
    first.wait_until(lambda: last_save(first.run))
    script = tmp_path / "job.sbatch"
    header = f"#!/bin/bash\n#SBATCH --nodes=2 --output={tmp_path}/job.out\n"
    script.write_text(f"{header}exec slurm-ft run -- python {PROGRAMS}/pair.py --lr $LR\n")
    assert "--force-resume" in submit(str(script)).finish(2)
    script.write_text(f"{header}exec slurm-ft run -- python {PROGRAMS}/resumes.py --steps 1\n")
    job_id = first.events(Kind.RUN_STARTED)[0].data["job_id"]
    subprocess.run(["scancel", "--signal=KILL", job_id], env=first.environ, check=True)
    assert "changed: replicas 1 -> 2" in submit(str(script)).finish(0)
    log = (first.run / "replicas/0/attempt_2/0.log").read_text()
    assert log == f"from step {last_save(first.run).step} of 2 replicas\n"


@pytest.mark.parametrize(
    ("option", "cause"),
    [
        ("--setup=source /no/such/activate || exit", "/no/such/activate: No such file"),
        ("--setup=export PYTHONHOME=/no/such", "No module named 'encodings'"),
        ("--setup=scancel $SLURM_JOB_ID; sleep 60", "CANCELLED"),
        ("--sbatch-arg=--error=/proc/no/log", "/proc/no/log (not created"),
    ],
    ids=["setup", "python", "cancelled", "unwritable"],
)
def test_submit_prints_why_a_job_did_not_start(submit, option, cause):
    output = submit(option, "--", "true").finish(1)
    assert "ended before its run started" in output and cause in output
    assert re.search(r"^log: /\S+/\d+_0_log\.", output, re.MULTILINE)


def test_submit_finds_a_scripts_log_by_its_pattern(submit, tmp_path):
    script = tmp_path / "job.sbatch"
    script.write_text(f"#!/bin/bash\n#SBATCH -N1 -o {tmp_path}/%x-%j-%N.out\nexec slurm-ft run -- python9 x.py\n")
    assert "there is no program `python9`" in submit(str(script)).finish(1)


def test_submit_reports_a_requeue_before_the_start(submit):
    job = submit("--setup=scontrol requeuehold $SLURM_JOB_ID; sleep 60", "--", "true")
    job.wait_until(lambda: re.search(r"requeued before its run started.*log: /", job._output.read_text()))


def test_api_does_not_report_the_previous_jobs_success(devcluster, tmp_path, monkeypatch):
    for name, value in devcluster.environ.items():
        monkeypatch.setenv(name, value)
    spec = slurm_ft.RunSpec("r", slurm_ft.ReplicaSpec(("true",)))
    assert slurm_ft.Cluster("slurm", runs=tmp_path).submit(spec, tmp_path / "r").wait(STARTUP) == 0
    broken = slurm_ft.Cluster("slurm", runs=tmp_path, setup=("echo no such module >&2; exit 3",))
    with pytest.raises(slurm_ft.RunFailed, match="no such module") as error:
        broken.submit(spec, tmp_path / "r").wait(STARTUP)
    assert Path(re.search(r"log: (\S+\.err)", error.value.message)[1]).exists()


SAME_WORLD = """
import os, random, time
from pathlib import Path
import helper
from slurm_ft.train.world import seeds
seeds.restores_state()
seen = helper.VALUE, random.random(), hash("a"), os.environ["SLURM_FT_SUBMISSION"]
Path("partial").write_text(" ".join(map(str, seen)))
os.rename("partial", f"seen-{os.environ['SLURM_FT_ATTEMPT']}")
while not Path("finish").exists():
    time.sleep(0.05)
"""


@pytest.mark.long
@pytest.mark.compares
def test_requeue_keeps_files_and_seeds_and_a_resubmission_only_the_seeds(submit, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SAME_WORLD)
    Path("helper.py").write_text("VALUE = 'old'")
    job = submit("--", "python", "train.py")
    job.wait_until(Path("seen-1").exists)
    Path("helper.py").write_text("VALUE = 'newer'")
    job_id = job.events(Kind.RUN_STARTED)[0].data["job_id"]
    subprocess.run(["scancel", "--batch", "--signal=USR2", job_id], env=job.environ, check=True)
    job.wait_until(Path("seen-2").exists)
    Path("finish").touch()
    job.finish(0)
    submit("--", "python", "train.py").finish(0)
    first, requeued, resubmitted = (Path(f"seen-{attempt}").read_text().split() for attempt in (1, 2, 3))
    assert requeued == first
    assert resubmitted[:3] == ["newer", *first[1:3]]
    assert resubmitted[3] != first[3]

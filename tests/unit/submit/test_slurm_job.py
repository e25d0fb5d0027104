"""Job submission by `slurm-ft submit` and the submitit plugin, with a fake sbatch."""

from __future__ import annotations

import os
from itertools import count
from pathlib import Path

import pytest
from click.testing import CliRunner

from slurm_ft.api import Cluster
from slurm_ft.cli import cli
from slurm_ft.cli import submit as command
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.errors import LaunchError, RunFolderError, UsageError
from slurm_ft.observe.jobs import JobWatch
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.settings import config
from slurm_ft.slurm.client import SlurmClient, SubmittedJob, Unreachable
from slurm_ft.submit import slurm_job
from slurm_ft.submit.chain import submit_chain
from slurm_ft.submit.job_request import JobRequest
from slurm_ft.submit.slurm_job import submit
from slurm_ft.util.files import read_json


@pytest.fixture(autouse=True)
def fake_slurm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Installs an sbatch that returns job 7 on the cluster named in the file `cluster`, and an srun for submitit."""
    lines = [
        "#!/bin/sh",
        f"echo \"$@\" >> '{tmp_path}/calls'",
        f"cluster=$(cat '{tmp_path}/cluster' 2>/dev/null)",
        'case "$*" in',
        '  *--parsable*) echo "7${cluster:+;$cluster}" ;;',
        '  *) echo "Submitted batch job 7${cluster:+ on cluster $cluster}" ;;',
        "esac",
    ]
    for name in ("sbatch", "srun"):
        program = tmp_path / "bin" / name
        program.parent.mkdir(exist_ok=True)
        program.write_text("\n".join(lines) + "\n")
        program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")


def request(folder: Path) -> JobRequest:
    return JobRequest(RunSpec("x", ReplicaSpec(("true",)), replicas=2), f"{folder}/x-%j", folder / ".submitit")


@pytest.mark.parametrize("there", [False, True])
def test_pickle_directory_is_private(tmp_path: Path, there: bool) -> None:
    job = request(tmp_path / "runs")
    if there:  # by an earlier version
        job.folder.mkdir(parents=True, mode=0o755)
    assert submit(job) == SubmittedJob("7")
    assert job.folder.stat().st_mode & 0o777 == 0o700
    assert list(job.folder.glob("*.pkl"))


def test_runs_folder_of_another_user_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job = request(tmp_path / "runs")
    job.folder.mkdir(parents=True)
    monkeypatch.setattr(os, "getuid", lambda: os.stat(job.folder).st_uid + 1)
    monkeypatch.setattr(os, "access", lambda *_: False)
    with pytest.raises(RunFolderError, match=r"runs/\.submitit belongs to another user") as refused:
        submit(job)
    assert refused.value.hint == "choose another with --runs"


@pytest.mark.parametrize(
    ("parameters", "seconds", "to_save"),
    [
        ({}, 120, 90),
        ({"timeout_min": 60, "slurm_signal_delay_s": 300}, 300, 270),
        ({"timeout_min": 2}, 30, 15),
        ({"timeout_min": 1}, 1, 1),
    ],
)
def test_signal_delay_sets_the_save_time_and_allows_for_startup(
    tmp_path: Path, parameters: dict[str, int], seconds: int, to_save: int
) -> None:
    import submitit

    executor = submitit.AutoExecutor(tmp_path / "jobs", cluster="slurm_ft")
    executor.update_parameters(nodes=2, **parameters)
    job = executor.submit(len, "abc")
    script = job.paths.submission_file.read_text()
    assert f"#SBATCH --signal=B:USR2@{seconds}\n" in script
    assert executor._executor._spec().policy.save_within == to_save


# --- Multi-cluster sites ----------------------------------------------------------------------------------------------


@pytest.fixture
def cluster_b(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Sends all jobs to cluster b, and hides the user's settings."""
    (tmp_path / "cluster").write_text("b")
    for name in (name for key in config.KEYS for name in key.variables):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("SLURM_FT_SITE", "")
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_python_api_names_its_own_argument_for_a_folder_that_looks_local(cluster_b: Path) -> None:
    with pytest.raises(UsageError, match="node-local") as raised:
        Cluster("slurm", runs="/var/tmp/runs").submit(RunSpec("x", ReplicaSpec(("true",)), replicas=2))
    assert "shared=True" in raised.value.hint


def test_python_api_watches_the_jobs_cluster(cluster_b: Path) -> None:
    run = Cluster("slurm", runs=cluster_b / "runs", shared=True, clusters="b").submit(
        RunSpec("x", ReplicaSpec(("true",)), replicas=2)
    )
    watch = run._abandoned_check()
    assert isinstance(watch, JobWatch)
    assert watch._slurm._commands.cluster == "b"


@pytest.mark.parametrize("args", [("--", "true"), ("mine.sbatch",)])
@pytest.mark.parametrize("links", [1, 2])
def test_cli_watches_the_jobs_cluster(
    cluster_b: Path, monkeypatch: pytest.MonkeyPatch, args: tuple[str, ...], links: int
) -> None:
    (cluster_b / "mine.sbatch").write_text("#!/bin/bash\n#SBATCH -N 2 -M b\nslurm-ft run -- true\n")
    watched = list[str]()

    def wait(paths: RunPaths, job_id: str, cluster: str, where: str, *_: object) -> int:
        watched.append(where)
        return 0

    monkeypatch.setattr(command, "follow_run", wait)
    result = CliRunner().invoke(cli, ["submit", "--local-run-dir", f"--chain={links}", *args])
    assert result.exit_code == 0, result.output
    assert watched == ["b"]


def test_rejected_chain_names_jobs_that_could_not_be_cancelled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def link(number: int, first: str, after: tuple[str, ...]) -> SubmittedJob:
        if number == 3:
            raise LaunchError("refused", "")
        return SubmittedJob(str(10 + number))

    monkeypatch.setattr(SlurmClient, "cancel", lambda self, job_id: Unreachable("timed out"))
    with pytest.raises(LaunchError, match="refused; could not be cancelled: 12, 11"):
        submit_chain(3, link)


# --- a run folder that cannot be written -----------------------------------------------------------------------


@pytest.fixture
def unwritable(tmp_path: Path) -> str:
    """A path at which no directory can be created."""
    (tmp_path / "file").touch()
    return f"{tmp_path}/file/run"


@pytest.mark.parametrize("args", [("--", "true"), ("mine.sbatch",)])
@pytest.mark.parametrize("links", [1, 2])
def test_nothing_is_submitted_for_a_run_folder_that_cannot_be_written(
    cluster_b: Path, unwritable: str, args: tuple[str, ...], links: int
) -> None:
    (cluster_b / "mine.sbatch").write_text("#!/bin/bash\n#SBATCH -N 2\nslurm-ft run -- true\n")
    options = ["--local-run-dir", f"--run-dir={unwritable}", f"--chain={links}", "--no-wait"]
    result = CliRunner().invoke(cli, ["submit", *options, *args], standalone_mode=False)
    assert isinstance(result.exception, RunFolderError), result.output
    assert not (cluster_b / "calls").exists()


@pytest.mark.parametrize("links", [1, 2])
def test_rejected_job_leaves_no_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, links: int) -> None:
    """The user must be able to reuse the folder with corrected options."""

    def refuse(request: JobRequest) -> SubmittedJob:
        raise LaunchError("refused", "")

    monkeypatch.setattr(slurm_job, "submit", refuse)
    job = JobRequest(RunSpec("x", ReplicaSpec(("true",)), replicas=2), f"{tmp_path}/run", tmp_path / ".submitit")

    def submit() -> None:
        with pytest.raises(LaunchError):
            slurm_job.submit_run(job, shared=True, count=links)

    submit()
    assert not (tmp_path / "run").exists()
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "note").touch()
    submit()
    assert (tmp_path / "run" / "note").exists() and not RunPaths(tmp_path / "run").spec.exists()


@pytest.mark.parametrize(
    ("links", "expected"), [(1, "job 11 is already submitted"), (2, "jobs 11, 12 are already submitted")]
)
def test_error_after_submission_names_the_jobs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, links: int, expected: str
) -> None:
    numbers = count(11)
    monkeypatch.setattr(slurm_job, "submit", lambda request: SubmittedJob(str(next(numbers))))
    (tmp_path / "file").touch()
    job = JobRequest(RunSpec("x", ReplicaSpec(("true",)), replicas=2), f"{tmp_path}/file/%j", tmp_path / ".submitit")
    with pytest.raises(RunFolderError, match=expected):
        slurm_job.submit_run(job, shared=True, count=links)


def test_a_chain_is_recorded_in_the_folder_of_its_first_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    numbers = count(11)
    monkeypatch.setattr(slurm_job, "submit", lambda request: SubmittedJob(str(next(numbers)), "b"))
    job = JobRequest(RunSpec("x", ReplicaSpec(("true",)), replicas=2), f"{tmp_path}/%j", tmp_path / ".submitit")
    submitted = slurm_job.submit_run(job, shared=True, count=2)
    assert (submitted.job_id, submitted.cluster, submitted.paths.root) == ("11", "b", tmp_path / "11")
    assert read_json(submitted.paths.chain) == {"links": ["11", "12"]}

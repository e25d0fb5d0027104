"""Typical sbatch scripts on a real Slurm: `submit` creates the same job as sbatch, and supervises the run."""

from __future__ import annotations

import contextlib
import re
import shlex
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from slurm_ft.cli import cli
from slurm_ft.core.events import Kind
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.jobs import SLURM_FT, Job, sessions
from tests.clusters.slurm.ledger import no_gap, program
from tests.clusters.slurm.user_folder import Folder
from tests.support.waiting import STARTUP, wait_until

HEADERS = (
    "--ntasks=8 --gpus-per-task=1",
    "-n 4\n#SBATCH --time 15",
    "--ntasks=4\n#SBATCH --ntasks-per-node=2",
    "-N2 -n2 --gpus-per-task=4",
    "-N2 --gpus-per-node=4 --mem-per-gpu=100",
    "--nodes=2 --tasks-per-node=2 --cpus-per-task=2",
    "-J nnc -N 2 -n 4 -c 2 -t 10",
    "--nodes=2 --gpus=8 --ntasks-per-gpu=1",
    '--cpus-per-task 2\n#SBATCH --nodes 2\n#SBATCH --job-name "my run"',
    "--nodes=2-3",
    "-N 2 --mem-per-cpu=10M -c 2",
    "--nodes=2 --exclusive --mem=0",
    "--nodes=2   # how many (two)\n#SBATCH --time=1-12:00:00    ##  days",
    "--nodes=4\n##SBATCH --nodes=1\n# SBATCH --nodes=3\n\n  # indented\n#SBATCH --nodes=2",
    "--nodes=1 --cpus-per-task=2\n#SBATCH hetjob\n#SBATCH --nodes=2 --gpus-per-node=4",
    "--nodes=2 --no-requeue --ntasks-per-n=4 -c 1 --signal=B:USR1@300",
    "-w node[1-2] -Ok -n3",
    "--nodes=2\nset -e\n#SBATCH --nodes=3",
)
FIELDS = ("JobName", "NumNodes", "NumCPUs", "NumTasks", "TimeLimit", "MinMemoryNode", "MinMemoryCPU", "TresPerNode",
          "TresPerTask", "TresPerJob", "ReqNodeList", "OverSubscribe")  # fmt: skip


def job(folder: Folder, *argv: str) -> list[dict[str, str]]:
    """Submits a held job, and returns the scontrol fields of each of its components."""
    number = folder.call(argv[0], "--hold", *argv[1:]).split()[-1]
    shown = folder.call("scontrol", "-o", "show", "job", number)
    folder.call("scancel", number)
    return [dict(re.findall(rf"\b({'|'.join(FIELDS)})=(\S+)", line)) for line in shown.splitlines() if line]


def test_submit_creates_the_same_job_as_sbatch(devcluster: DevCluster, tmp_path: Path) -> None:
    folder = Folder(devcluster, tmp_path)
    different = {}
    for header in HEADERS:
        (tmp_path / "job.sbatch").write_text(f"#!/bin/bash\n#SBATCH {header}\nexec slurm-ft run -- sleep 1\n")
        with contextlib.chdir(tmp_path):
            dry = CliRunner().invoke(cli, ["submit", "--dry-run", "job.sbatch"], env=folder.environ)
        assert dry.exit_code == 0, dry.output
        ours = shlex.split(next(line for line in dry.stdout.splitlines() if line.startswith("sbatch ")))
        plain = job(folder, "sbatch", "job.sbatch")
        submitted = job(folder, *ours)
        if plain != submitted:
            different[header] = (plain, submitted)
    assert not different


def start(submit, folder: Path, header: str, launch: str, *options: str) -> Job:  # type: ignore[no-untyped-def]
    """Submits a script that runs saves.py, and waits until it trains."""
    script = folder / "job.sbatch"
    command = shlex.join(program(folder, 40))
    script.write_text(
        f"#!/bin/bash\n#SBATCH --open-mode=append --output={folder}/out {header}\n{launch} -- {command}\n"
    )
    job: Job = submit(*options, "--", str(script))
    job.until(Kind.PROGRESSED, 0)
    return job


@pytest.mark.parametrize(
    ("header", "scancel_options"),
    [
        ("--signal=B:USR1@300", ("--batch", "--signal=USR1")),
        pytest.param("--signal=SIGUSR1@240", ("--signal=USR1",), marks=pytest.mark.long),
    ],
    ids=["batch", "steps"],
)
@pytest.mark.compares
def test_configured_signal_warns_the_run_and_kills_no_rank(
    submit, tmp_path: Path, header: str, scancel_options: tuple[str, ...]
) -> None:
    job = start(submit, tmp_path, f"-N 1 --no-kill --requeue {header}", "exec slurm-ft run")
    subprocess.run(["scancel", *scancel_options, sessions(job)[0]], env=job.environ, check=True, timeout=30)
    job.wait_until(lambda: job.events(Kind.RUN_ENDED))
    (tmp_path / "go").touch()
    job.finish(0)
    assert [event.data["code"] for event in job.events(Kind.RUN_ENDED)] == [75, 0]
    assert job.events(Kind.SAVE_ENDED)[0].data["complete"] and not job.events(Kind.RANK_FAILED)
    no_gap(tmp_path, 40)


@pytest.mark.parametrize(
    ("header", "launch", "options"),
    [
        pytest.param("--signal=B:USR2@140", "trap 'echo heard' USR2\nslurm-ft run", (), marks=pytest.mark.long),
        ("", "slurm-ft run", ("--save-within=80",)),
    ],
    ids=["a trap", "no signal"],
)
def test_head_uses_a_timer_when_slurms_warning_cannot_reach_it(
    submit, tmp_path: Path, header: str, launch: str, options: tuple[str, ...]
) -> None:
    """Without `exec`, the shell defers its trap until slurm-ft exits and forwards no signal. The time limit is 3
    minutes, so the warning is due after 40 s, which leaves the ranks time to start."""
    job = start(submit, tmp_path, f"-N 1 --requeue {header}", launch, "--time", "3", *options)
    job.wait_until(lambda: job.events(Kind.RUN_ENDED))
    assert job.events(Kind.RUN_ENDED)[0].data["code"] == 75 and job.events(Kind.SAVE_ENDED)[0].data["complete"]
    (tmp_path / "go").touch()
    job.finish(0)


SAVES_BY_SIGNAL = """
import signal, sys, time
from pathlib import Path

saved = Path(sys.argv[1])


def save(*_):
    saved.touch()
    sys.exit()


if not saved.exists():
    signal.signal(signal.SIGUSR1, save)
    time.sleep(600)
"""


def test_program_receives_the_jobs_signal_before_the_run_stops(submit, tmp_path: Path) -> None:
    """Slurm would send the signal 90 s before the limit, after the run has stopped. Here the warning is due 40 s
    after the start."""
    (tmp_path / "program.py").write_text(SAVES_BY_SIGNAL)
    script = tmp_path / "job.sbatch"
    script.write_text(
        f"#!/bin/bash\n#SBATCH -N 1 --requeue --signal=SIGUSR1@90 --output={tmp_path}/out --time=3\n"
        f"exec slurm-ft run -- python {tmp_path}/program.py {tmp_path}/saved\n"
    )
    job: Job = submit("--save-within=80", "--time=3", "--", str(script))
    job.wait_until(lambda: job.events(Kind.RUN_ENDED))
    assert job.events(Kind.RUN_ENDED)[0].data["code"] == 75 and (tmp_path / "saved").exists()
    job.finish(0)


def test_under_srun_only_one_head_supervises_the_run(devcluster: DevCluster, tmp_path: Path) -> None:
    folder = Folder(devcluster, tmp_path)
    (tmp_path / "job.sbatch").write_text(
        "#!/bin/bash\n#SBATCH -N 2 --no-kill --signal=B:USR2@120\n"
        "srun slurm-ft run --replicas 2 -- python train.py 20\n"
    )
    out = folder.call(SLURM_FT, "submit", "--local-run-dir", "job.sbatch")
    assert "2 of 2 replicas finished" in out
    log = next(tmp_path.glob("slurm-*.out"))
    assert "write `exec slurm-ft run ...` as its last line, without srun in front" in log.read_text()
    number = log.stem.removeprefix("slurm-")
    wait_until(lambda: "JobState=COMPLETED" in folder.call("scontrol", "show", "job", number), STARTUP)


def test_in_a_heterogeneous_job_the_run_uses_the_first_component(devcluster: DevCluster, tmp_path: Path) -> None:
    folder = Folder(devcluster, tmp_path)
    (tmp_path / "job.sbatch").write_text(
        "#!/bin/bash\n#SBATCH -N 2 --no-kill\n#SBATCH hetjob\n#SBATCH -N 1\n"
        "exec slurm-ft run --nodes-per-replica 1 -- python train.py 3\n"
    )
    out = folder.call(SLURM_FT, "submit", "--local-run-dir", "job.sbatch")
    assert "the run uses only its first component" in out and "2 of 2 replicas finished" in out


def test_consecutive_commands_in_a_script_are_separate_runs(devcluster: DevCluster, tmp_path: Path) -> None:
    folder = Folder(devcluster, tmp_path)
    (tmp_path / "job.sbatch").write_text(
        "#!/bin/bash\n#SBATCH -N 1 --no-kill\nfor steps in 2 3; do\n  slurm-ft run -- python train.py $steps\ndone\n"
    )
    assert "the program has finished" in folder.call(SLURM_FT, "submit", "--local-run-dir", "job.sbatch")
    wait_until(lambda: list(tmp_path.glob("runs/job-*.2/events.jsonl")), STARTUP)
    second = next(tmp_path.glob("runs/job-*.2"))
    assert "the program has finished" in folder.call(SLURM_FT, "status", str(second), "--follow")


def test_each_array_task_is_a_separate_run_with_its_task_id(devcluster: DevCluster, tmp_path: Path) -> None:
    folder = Folder(devcluster, tmp_path)
    (tmp_path / "job.sbatch").write_text(
        "#!/bin/bash\n#SBATCH -N 1 --no-kill --array=2-3 --job-name=mine\nexec slurm-ft run -- "
        "sh -c 'echo $SLURM_JOB_NAME $SLURM_SUBMIT_DIR > seen-$SLURM_ARRAY_TASK_ID'\n"
    )
    out = folder.call(SLURM_FT, "submit", "--local-run-dir", "job.sbatch")
    number = re.search(r"as job (\d+), an array", out)
    assert number, out
    wait_until(lambda: len(list(tmp_path.glob("runs/*/session.json"))) == 2, STARTUP)
    for task in (2, 3):
        assert "the program has finished" in folder.call(SLURM_FT, "status", f"{number[1]}_{task}", "--follow")
        assert (tmp_path / f"seen-{task}").read_text() == f"mine {tmp_path}\n"


def test_a_job_that_waits_for_a_host_is_submitted_with_a_warning(devcluster: DevCluster, tmp_path: Path) -> None:
    folder = Folder(devcluster, tmp_path)
    (tmp_path / "job.sbatch").write_text(
        "#!/bin/bash\n#SBATCH -N 4 --no-kill\nexec slurm-ft run -- python train.py 3\n"
    )
    folder.call("scontrol", "update", "nodename=node4", "state=drain", "reason=maintenance")
    try:
        out = folder.call(SLURM_FT, "submit", "--local-run-dir", "--no-wait", "job.sbatch")
        again = folder.call(SLURM_FT, "submit", "--local-run-dir", "--no-wait", "--replicas", "4", "--", "sleep", "1")
        assert "warning: the job cannot start on the nodes that are up" in out and "submitted job as job" in out
        assert "warning: the job cannot start on the nodes that are up" in again and "submitted sleep as job" in again
    finally:
        folder.call("scancel", "--user", "root")
        folder.call("scontrol", "update", "nodename=node4", "state=resume")


FOLDER_FORMS = """#!/bin/bash
#SBATCH -N 1 --no-kill
ARGS=(--run-dir "$1/array")
slurm-ft run "${ARGS[@]}" -- true
slurm-ft run --run-dir ~/home -- true
mkdir inner && cd inner
slurm-ft run --run-dir runs/relative -- true
slurm-ft run -- true
touch ../done
"""


def test_submit_and_sbatch_use_the_same_run_folders(devcluster: DevCluster, tmp_path: Path) -> None:
    written = []
    for name, *command in (("plain", "sbatch"), ("ours", SLURM_FT, "submit", "--local-run-dir", "--")):
        place = tmp_path / name
        place.mkdir()
        folder = Folder(devcluster, place)
        folder.environ["HOME"] = str(place)
        (place / "job.sbatch").write_text(FOLDER_FORMS)
        out = folder.call(*command, "job.sbatch", "argument")
        wait_until((place / "done").exists, STARTUP)
        number = re.search(r"job (\d+)", out)[1]
        written.append({str(file.parent.relative_to(place)).replace(number, "ID") for file in place.rglob("run.json")})
        assert "DONE" in folder.call(SLURM_FT, "status", number)
    assert written == [{"argument/array", "home", "inner/runs/relative", "inner/runs/job-ID"}] * 2
    assert f"the job's run folder is {place}/argument/array" in out

"""How `slurm-ft submit --jobs` divides a run among the tasks of an array, and what it refuses before the queue."""

from __future__ import annotations

import os
import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from slurm_ft import env
from slurm_ft.api import Cluster
from slurm_ft.cli import submit_follow
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.errors import SpecError
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm import rows
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit.array_watch import ArrayWatch
from slurm_ft.submit.scripts.sbatch_lines import parse_options
from slurm_ft.submit.shared_array import count_tasks
from slurm_ft.util.files import read_json
from tests.support.histories import T0, failed_run, healed_run, write_run
from tests.unit.submit.command_line import call

RUN = "exec slurm-ft run -- python train.py"
SBATCH = """#!/bin/sh
if [ -e refusal ]; then cat refusal >&2; exit 1; fi
case "$*" in *--test-only*) exit ;; esac
echo "$@" >> calls
echo "$SLURM_FT_OPTIONS" > run_options
echo "Submitted batch job 7"
"""


@pytest.fixture(autouse=True)
def fake_slurm(tmp_path, monkeypatch):
    """Installs an sbatch that returns job 7, or fails with the text of the file `refusal`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr("slurm_ft.submit.submitted_run.record_chain", lambda paths, links: None)
    Path("train.py").touch()
    Path("bin").mkdir()
    for name, text in {"sbatch": SBATCH, "srun": "#!/bin/sh", "python": "#!/bin/sh", "torchrun": "#!/bin/sh"}.items():
        Path("bin", name).write_text(text)
        Path("bin", name).chmod(0o755)
    Path("bin/cat").symlink_to("/bin/cat")
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))


def submit(*arguments, **variables):
    folder_option = () if "kubernetes" in arguments else ("--local-run-dir",)
    return call("submit", *folder_option, "--no-wait", *arguments, PATH=os.environ["PATH"], **variables)


def submit_script(header, body, options):
    Path("job.sbatch").write_text(f"#!/bin/bash\n#SBATCH {header}\n{body}\n")
    return submit(*options.split(), "job.sbatch")


def submit_command(options, **variables):
    return submit(*options.split(), "--", "python", "train.py", **variables)


def sbatch_options():
    (line,) = Path("calls").read_text().splitlines()
    return parse_options(line.split())


def assert_refused(result, words):
    assert result.exit_code == 2, result.output
    assert words in result.stderr
    assert result.stderr.count("hint: ") == 1
    assert not Path("calls").exists()
    assert not list(Path("runs").glob("[!.]*"))


@pytest.mark.parametrize(
    ("header", "body", "options", "expected"),
    [
        ("-N 16", RUN, "--jobs 8", "--nodes=2 --array=0-7 --no-kill --requeue --open-mode=append --signal=B:USR2@120"),
        ("-N 16", f"# SLURM_FT --jobs=4 --replicas=16\n{RUN}", "", "--nodes=4 --array=0-3"),
        ("-N 16", "slurm-ft run --jobs 2 -- python train.py", "", "--nodes=8 --array=0-1"),
        ("-N 16", RUN, "--jobs 4 --replicas 4 --nodes-per-replica 2", "--nodes=2 --array=0-3"),
        ("-t 10", RUN, "--jobs 4 --replicas 8", "--nodes=2"),
        ("-N 16 -n 128 --gpus=h100:64", RUN, "--jobs 8", "--nodes=2 --ntasks=16 --gpus=h100:8"),
        ("-N 16 --open-mode=truncate", RUN, "--jobs 8", "--open-mode=append"),
        ("-N 16", RUN, "--jobs 8 --sbatch-arg=--array=1-8%4", "--nodes=2 --array=1-8%4"),
        ("-N 16", "slurm-ft run -- srun torchrun --nnodes $SLURM_NNODES train.py", "--jobs 8", "--nodes=2"),
        ("-N 16", "slurm-ft run --replicas 8 -- torchrun --nnodes 16 train.py", "--jobs 4", "--nodes=4"),
        ("-N 4", f"if x; then {RUN}; else {RUN} -v; fi", "--jobs 2", "--nodes=2"),
        # A script with its own array describes one job.
        ("-N 2 --array=0-7", "slurm-ft run --jobs 8 --replicas 16 -- python train.py", "", "--nodes=2"),
        ("-N 2 --array=0-7", "slurm-ft run --jobs $N --replicas 16 -- python train.py", "", "--nodes=2"),
        ("-N 2 --array=0-7", RUN, "--jobs 8 --replicas 32", "--nodes=4"),
    ],
)
def test_script_is_submitted_as_one_array_of_smaller_jobs(header, body, options, expected):
    result = submit_script(header, body, options)
    assert result.exit_code == 0, result.output
    assert parse_options(expected.split()).items() <= sbatch_options().items()
    assert "as job 7, an array of" in result.stderr
    assert "chain" not in result.stderr
    assert read_json(RunPaths("runs/job-7").submitted)["job_id"] == "7"


def test_script_gets_the_options_and_one_id_is_printed():
    result = submit_script("-N 4", RUN, "--jobs 2 --varying-batch --run-dir runs/a-%j --parsable")
    assert result.stdout == "7\n"
    assert {"--jobs=2", "--varying-batch"} <= set(shlex.split(Path("run_options").read_text()))
    assert RunPaths("runs/a-7").submitted.exists()


def test_one_job_is_an_ordinary_run():
    assert submit_script("-N 4", RUN, "--jobs 1").exit_code == 0
    assert not sbatch_options().keys() & {"array", "nodes"}


@pytest.mark.parametrize(
    ("header", "body", "options", "words"),
    [
        ("-N 12", RUN, "--jobs 5", "12 nodes cannot be divided evenly among 5 jobs\nhint: use --jobs 4, or ask for 15"),
        ("-t 10", RUN, "--jobs 2", "no number of nodes"),
        ("-N 4-8", RUN, "--jobs 2", "all jobs have one size"),
        ("-N 4 -n 6", RUN, "--jobs 2", "--ntasks=6 cannot be divided"),
        ("--gpus=16", RUN, "--jobs 2 --replicas 4", "--gpus=16 cannot be divided"),
        ("-N 2 -w a,b", RUN, "--jobs 2", "--nodelist"),
        ("-N 4", "slurm-ft run -- srun -n 32 python train.py", "--jobs 2", "give it --ntasks-per-node"),
        ("-N 16", "slurm-ft run -- torchrun --nnodes 16 train.py", "--jobs 8", "a replica needs 16 nodes of one job"),
        ("-N 16", f"# SLURM_FT --nodes-per-replica=4\n{RUN}", "--jobs 8", "each of the 8 jobs has 2"),
        ("-N 16", f"# SLURM_FT --min-replicas=12\n{RUN}", "--jobs 8", "hint: use --min-replicas 2"),
        ("-N 1 --array=0-7", f"# SLURM_FT --jobs=8 --replicas=16\n{RUN}", "", "write #SBATCH --nodes=2"),
        ("-N 2 --array=0-3", RUN, "--jobs 8", "does not have the 8 tasks"),
        ("-N 2 --array=0-7%1", RUN, "--jobs 8", "only one task runs at a time"),
        ("-N 4", RUN, "--jobs 2 --chain 2", "rules out --chain"),
        ("-N 4", RUN, "--jobs 2 --replenish", "rules out --replenish"),
        ("-N 5", f"# SLURM_FT --spares=1\n{RUN}", "--jobs 2", "rules out --spares"),
        ("-N 4", RUN, "--jobs 0", "--jobs is 0"),
        ("-N 4", RUN, "--varying-batch", "needs --jobs"),
        ("-N 4", RUN, "--jobs 2 --run-dir runs/%a", "differs by task"),
        ("-N 4", "cd $X\nslurm-ft run --run-dir runs/%a -- true", "--jobs 2", "differs by task"),
        ("-N 4", "OUT=runs/$SLURM_JOB_ID\nslurm-ft run --run-dir $OUT -- true", "--jobs 2", "$SLURM_JOB_ID gives each"),
        ("-N 4", f"slurm-ft run -- true\n{RUN}", "--jobs 2", "must be the only one"),
        ("-N 4", "for x in 1 2; do slurm-ft run -- true; done", "--jobs 2", "is in a loop"),
        ("-N 4", "slurm-ft run -- titan --mode diloco", "--jobs 2", "--varying-batch"),
    ],
)
def test_script_that_jobs_cannot_share_is_refused(header, body, options, words):
    assert_refused(submit_script(header, body, options), words)


@pytest.mark.parametrize(
    ("header", "body", "words"),
    [
        ("-N 4 -o %x-%a.log", f"module load rocm\nexport A=1\ncd .\n{RUN}", ""),
        ("-N 4", "exec slurm-ft run -- torchrun --rdzv-id $SLURM_JOB_ID train.py", ""),
        ("-N 4", f"{RUN} --out=out/$SLURM_JOB_ID", "use $SLURM_ARRAY_JOB_ID"),
        ("-N 4", f"module load rocm\npython prepare.py\n{RUN}", "line 4: `python` and the other lines before"),
        ("-N 4 -o %x-%A.log", RUN, "all jobs of the run write to --output"),
    ],
)
def test_script_is_warned_of_what_its_jobs_do_side_by_side(header, body, words):
    result = submit_script(header, body, "--jobs 2")
    assert result.exit_code == 0
    assert words in result.stderr
    assert ("warning" in result.stderr) == bool(words)


@pytest.mark.parametrize(
    ("options", "replicas", "nodes"),
    [("--jobs 8 --replicas 16", 16, 2), ("--jobs 8", 8, 1), ("--jobs 8 --nodes-per-replica 4", 8, 4)],
)
def test_command_is_submitted_as_one_array(options, replicas, nodes):
    result = submit_command(options)
    assert result.exit_code == 0, result.output
    lines = Path("runs/.submitit/7_submission.sh").read_text().splitlines()
    assert {f"#SBATCH --nodes={nodes}", "#SBATCH --array=0-7", "#SBATCH --no-kill"} <= set(lines)
    assert "slurm_ft.cli.shared_entry" in lines[-1]
    spec = RunSpec.from_json(read_json(RunPaths("runs/train-7").spec))
    assert (spec.replicas, spec.policy.jobs, spec.layout) == (replicas, 8, "given")
    assert spec.replica.on_demand_copies == 0
    assert env.CONSTANT_BATCH in spec.replica.environment


def test_the_sites_spares_and_staging_do_not_apply():
    result = submit_command("--jobs 2", SLURM_FT_SPARES="1", SLURM_FT_STAGE="/scratch")
    assert result.exit_code == 0, result.output
    spec = RunSpec.from_json(read_json(RunPaths("runs/train-7").spec))
    assert (spec.spares, spec.stage) == (0, "")


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--jobs 4 --replicas 6", "6 replicas cannot be divided"),
        ("--jobs 4 --replicas 8 --min-replicas 3", "use --min-replicas 2"),
        ("--jobs 2 --replicas 1", "this run has one"),
        ("--jobs 2 --chain 2", "rules out --chain"),
        ("--jobs 2 --replenish", "rules out --replenish"),
        ("--jobs 2 --spares 1", "rules out --spares"),
        ("--jobs 2 --keeper snapshot", "rules out --keeper snapshot"),
        ("--jobs 2 --standby all", "rules out --standby"),
        ("--jobs 2 --stage /scratch", "rules out --stage"),
        ("--jobs 2 --run-dir runs/%a", "differs by task"),
        ("--jobs 2 --sbatch-arg=--array=0-2", "does not have the 2 tasks"),
        ("--jobs 2 --cluster local", "this run is local"),
        ("--jobs 2 --cluster kubernetes --image i --volume runs:/runs", "on Kubernetes"),
        ("--jobs 0", "--jobs is 0"),
        ("--varying-batch", "needs --jobs"),
    ],
)
def test_command_that_jobs_cannot_share_is_refused(options, words):
    assert_refused(submit_command(options), words)


@pytest.mark.parametrize(
    ("module", "words"), [("slurm_ft.mesh.rank_worker", "a mesh"), ("slurm_ft.submitit_plugin.task", "submitit")]
)
def test_meshes_and_functions_cannot_be_shared(module, words):
    with pytest.raises(SpecError, match=words):
        RunSpec("x", ReplicaSpec(("python", "-m", module)), replicas=2, policy=Policy(jobs=2)).validate()


POLICY = "Batch job submission failed: Job violates accounting/QOS policy (job submit limit, user's size and/or time)"


@pytest.mark.parametrize("is_script", [False, True])
@pytest.mark.parametrize(
    ("errors", "words"),
    [
        (["QOSMaxSubmitJobPerUserLimit", POLICY], "limit on submitted jobs (QOSMaxSubmitJobPerUserLimit)"),
        (["AssocGrpSubmitJobsLimit", POLICY], "limit on submitted jobs"),
        (["QOSMinNode", POLICY], "each is smaller than the site allows"),
        ([POLICY], "on their number, size or time"),
        (["QOSMaxWallDurationPerJobLimit", POLICY], "cannot satisfy the request: QOSMaxWall"),
        (["Batch job submission failed: Invalid job array specification"], "MaxArraySize"),
    ],
)
def test_limit_of_the_site_is_explained(is_script, errors, words):
    Path("refusal").write_text("".join(f"sbatch: error: {line}\n" for line in errors))
    options = "--jobs 2 --run-dir runs/mine"
    assert_refused(submit_script("-N 4", RUN, options) if is_script else submit_command(options), words)


def test_python_api_submits_an_array():
    spec = RunSpec("x", ReplicaSpec(("true",)), replicas=4, policy=Policy(jobs=2))
    run = Cluster("slurm", shared=True).submit(spec)
    assert run.paths.root.name == "x-7"
    assert "#SBATCH --array=0-1\n" in Path("runs/.submitit/7_submission.sh").read_text()
    assert isinstance(run._abandoned_check(), ArrayWatch)


@pytest.mark.parametrize(("indices", "tasks"), [("0-7", 8), ("3", 1), ("1,3,5-6", 4), ("0-14:2", 8), ("x", None)])
def test_tasks_are_counted(indices, tasks):
    assert count_tasks(indices) == tasks


@pytest.mark.parametrize(("other", "is_gone"), [("PENDING", False), ("RUNNING", False), ("COMPLETED", True)])
def test_array_is_gone_only_with_its_last_task(monkeypatch, other, is_gone):
    queue = rows.queue(f"7|7_1|CANCELLED|0|N/A|None|\n8|7_0|{other}|0|N/A|Priority|\n")
    monkeypatch.setattr(SlurmClient, "queue", lambda *_: queue)
    clock = iter(range(0, 1000, 10))
    messages = []
    assert ArrayWatch(RunPaths("r"), "7", messages.append, lambda: next(clock))() == is_gone
    assert len(messages) == (other == "PENDING")


def test_submit_follows_the_run_into_the_next_job(monkeypatch, capsys):
    ended = Event(T0 + 9, Kind.RUN_ENDED, None, {"code": 75, "why": ""})
    events = [replace(e, data={**e.data, "jobs": 2}) if e.kind is Kind.RUN_STARTED else e for e in failed_run()]
    paths = write_run(Path("r"), [*events[:-1], ended])

    def start_next_job(self):
        if "run ended with exit code 75" in capsys.readouterr().out:
            with paths.events.open("a") as file:
                file.writelines(replace(event, t=event.t + 100).to_line() for event in healed_run())
        return False

    monkeypatch.setattr(ArrayWatch, "__call__", start_next_job)
    assert submit_follow.follow_run(paths, "4711", "slurm", is_shared=True) == 0

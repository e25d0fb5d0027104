"""What `submit` finds before the queue, what `run` says about a plain job, and the folders of arrays and chains."""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from slurm_ft.cli import submit as submit_command
from slurm_ft.core.spec import Policy
from slurm_ft.head.dependents import redirected
from slurm_ft.head.skipping import skip_reason
from slurm_ft.launch.base import Session
from slurm_ft.run_folder import naming
from slurm_ft.slurm.client import SlurmClient, SubmittedJob
from slurm_ft.slurm.units import NoTime
from slurm_ft.submit.batch_step import job_warnings
from slurm_ft.submit.job_checks import plain_job_warnings
from slurm_ft.submit.scripts import script, shell
from tests.support.histories import History, write_run
from tests.unit.submit.command_line import call
from tests.unit.submit.job_views import view


@pytest.fixture
def submit(tmp_path, monkeypatch):
    """Submits a script to a Slurm that accepts everything. Returns `refused`, `warned` or `queued`, and stderr."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(submit_command, "_check_sbatch", lambda dry_run: None)
    monkeypatch.setattr(submit_command, "submit_script", lambda request: SubmittedJob("7"))
    monkeypatch.setattr("slurm_ft.submit.submitted_run.record_chain", lambda paths, links: None)
    Path("train.py").write_text("print(1)\n")
    Path("broken.py").write_text("print(1\n")
    Path("sub").mkdir()
    Path("sub/inner.py").touch()

    def run(lines, *options):
        Path("job.sbatch").write_text(f"#!/bin/bash\n#SBATCH --nodes=3\n{lines}\n")
        path = os.path.dirname(sys.executable)
        result = call("submit", "--local-run-dir", "--no-wait", *options, "job.sbatch", PATH=f"{path}:/bin")
        assert result.exit_code in (0, 2), result.output
        return "refused" if result.exit_code else "warned" if "warning" in result.stderr else "queued", result.stderr

    return run


@pytest.mark.parametrize(
    ("lines", "verdict", "words"),
    [
        ("slurm-ft run -- python train.py", "queued", ""),
        ("slurm-ft run -- python trian.py", "refused", "no script `trian.py`"),
        ("module load rocm\nslurm-ft run -- srun torchrun --nnodes $N trian.py", "refused", "no script `trian.py`"),
        ("slurm-ft run -- bash nod.sh", "refused", "no script `nod.sh`"),
        ("slurm-ft run -- python broken.py", "refused", "broken.py, line 1, has a syntax error"),
        ("slurm-ft run --preset megatrn -- python train.py", "refused", "megatrn"),
        ("slurm-ft run --spares 3 -- python train.py", "refused", "needs 4 nodes"),
        ("slurm-ft run --replicas 2 --min-replicas 3 -- python train.py", "refused", "--min-replicas"),
        ("cd sub\nslurm-ft run -- python train.py", "refused", "/sub"),
        ("A=$(scontrol show hostnames | head -1) B=`date`\nslurm-ft run -- python trian.py", "refused", "no script"),
        # What only the job can know
        ("[ -d /x ] && cd sub\nslurm-ft run -- python train.py", "queued", ""),
        ("cd sub || cd /tmp\nslurm-ft run -- python inner.py", "queued", ""),
        ("uv run --directory sub slurm-ft run -- python inner.py", "queued", ""),
        ("export SLURM_FT_IMAGE=docker://x\nslurm-ft run -- python other.py", "queued", ""),
        ("slurm-ft run $OPTIONS -- python other.py", "warned", "no script"),
        ("X=$(./make.sh)\nslurm-ft run -- python other.py", "warned", "no script"),
        ("SLURM_FT_CONFIG=x.toml slurm-ft run --preset ours -- python train.py", "warned", "other settings"),
        ("cd $SLURM_SUBMIT_DIR/sub\nslurm-ft run -- python inner.py", "queued", ""),
        ("cd $SCRATCH\nslurm-ft run -- python other.py", "queued", ""),
        ("(cd sub; ls)\nslurm-ft run -- python train.py", "queued", ""),
        ("cp /x/other.py .\nslurm-ft run -- python other.py", "queued", ""),
        ("slurm-ft run -- python $1", "queued", ""),
        ("slurm-ft run --replicas $N --min-replicas 3 -- python train.py", "queued", ""),
        ("slurm-ft run --image docker://x -- python /app/other.py", "queued", ""),
        ("source env.sh\nslurm-ft run -- trl sft", "queued", ""),
        ("slurm-ft run -- pyhton train.py", "warned", "no program `pyhton`"),
        ("git pull\nslurm-ft run -- python other.py", "warned", "no script"),
        ("#SBATCH --dependency=afterok:3\nslurm-ft run -- python other.py", "warned", "no script"),
        ("slurm-ft run -- python /local/other.py", "warned", "no script"),
        ("module load python\nslurm-ft run -- python broken.py", "warned", "syntax error"),
        ("module load site\nslurm-ft run --preset ours -- python train.py", "warned", "other settings"),
        ("case $1 in a) slurm-ft run --replicas 8 -- true;; *) slurm-ft run -- true;; esac", "queued", ""),
        ("if x; then slurm-ft run --spares 3 -- true; else slurm-ft run -- true; fi", "queued", ""),
        ("if true; then\nslurm-ft run -- python train.py", "warned", "syntax error"),
        ("slurm-ft run \\ \n -- python train.py", "warned", "a space after"),
        ("slurm-ft run -- train.py", "warned", "write `python train.py`"),
        # Several folders
        ("if x; then slurm-ft run --run-dir a -- true; else slurm-ft run --run-dir b -- true; fi", "queued", "chooses"),
        ("slurm-ft run \u2013spares 1 -- python train.py", "refused", "write `--spares`"),
        ("slurm-ft run \u2014 python train.py", "refused", "write `--`"),
        ("slurm-ft run --run-dir a -- true\nslurm-ft run --run-dir b -- true", "queued", ""),
        # Arrays
        ("#SBATCH --array=0-3%1\nslurm-ft run --run-dir runs/a -- python train.py", "warned", "they are a chain"),
        ("#SBATCH --array=0-3\nslurm-ft run --run-dir runs/a-%A_%a -- python train.py", "queued", "runs/a-7_<N>"),
        ('slurm-ft run --run-dir "$OUT" -- python train.py', "queued", "the job chooses"),
    ],
)
def test_script_is_refused_only_if_it_cannot_start(submit, lines, verdict, words):
    found, stderr = submit(lines)
    assert (found, words in stderr) == (verdict, True), stderr


def test_chain_of_an_array_needs_a_folder_for_each_task(submit):
    assert submit("#SBATCH --array=0-3\nslurm-ft run -- python train.py", "--chain=2")[0] == "refused"


def test_run_line_is_found_at_the_end_of_a_long_script(submit):
    assert submit(f"# {'x' * 2**20}\nslurm-ft run -- python trian.py")[0] == "refused"


def test_command_has_the_variables_of_its_own_place():
    first, second = shell.commands("A=1\necho $A\nA=2\nB=3\necho $A\n", {"C": "4"})
    assert (dict(first.variables), dict(second.variables)) == ({"A": "1", "C": "4"}, {"A": "2", "B": "3", "C": "4"})


@pytest.mark.parametrize(
    ("header", "nodes", "typed", "expected"),
    [
        ("--time=60", 3, "", ["--no-kill", "--signal", "--open-mode"]),
        ("--time=60 -k --signal=B:USR2@120 --open-mode=append", 3, "", []),
        ("--time=60", 3, "sbatch --no-kill --open-mode=append job.sh", ["--signal"]),
        ("--time=60", 1, "", ["--signal"]),
        ("--nodes=1", 1, "", ["--signal"]),  # the partition's limit
        ("", 1, "", ["--signal"]),
        ("--nodes=1", 1, "sbatch --signal=B:USR2@120 --open-mode=append job.sh", []),
        ("--nodes=1", 1, "sbatch --signal=TERM@120 --open-mode=append job.sh", ["--signal"]),
        ("--time=60 --signal=B:USR2@120", 1, "", ["--open-mode"]),
        (None, 3, "salloc -N3", ["--no-kill"]),
        (None, 3, "", []),
    ],
)
def test_plain_job_is_told_which_options_it_lacks(monkeypatch, header, nodes, typed, expected):
    monkeypatch.setattr(SlurmClient, "submit_line", lambda self, job: typed)
    monkeypatch.setattr(SlurmClient, "job", lambda self, job: view(600))
    parsed = None if header is None else script.parse(f"#!/bin/bash\n#SBATCH {header}\n", Path("job.sh"))
    text = " ".join(plain_job_warnings(parsed, nodes, Policy(), {"SLURM_JOB_ID": "7"}))
    assert [option for option in ("--no-kill", "--signal", "--open-mode") if f"no {option}" in text] == expected


@pytest.mark.parametrize("limit", [600, NoTime.UNLIMITED, 365 * 24 * 3600])
@pytest.mark.parametrize("parsed", [script.parse("#!/bin/bash\n", Path("job.sh")), None], ids=["sbatch", "salloc"])
def test_only_a_job_with_a_time_limit_is_warned_of_it(monkeypatch, parsed, limit):
    monkeypatch.setattr(SlurmClient, "submit_line", lambda self, job: "")
    monkeypatch.setattr(SlurmClient, "job", lambda self, job: replace(view(limit), time_limit=limit))
    assert len(plain_job_warnings(parsed, 1, Policy(), {"SLURM_JOB_ID": "7"})) == (limit == 600)


@pytest.mark.parametrize(
    ("lines", "words"),
    [
        ("RUN", "begin it with `trap '' USR2`"),
        ("timeout 60 RUN", "would kill"),
        ('exec bash -c "RUN; true"', "would kill"),
        ("trap : USR2; (RUN; true)", "uses its own timer"),
        ("trap '' USR2; RUN", ""),
        ("exec RUN", ""),
    ],
)
def test_script_without_exec_is_told_how_to_survive_the_signal(tmp_path, lines, words):
    code = "from slurm_ft.submit.time_limit import signal_warning; print(signal_warning())"
    run = f"env --default-signal=INT {sys.executable} -c '{code}'"  # also if pytest runs in the background
    file = tmp_path / "slurm_script"
    file.write_text(f"{lines.replace('RUN', run)}\ntrue\n")
    environ = {**os.environ, "SLURM_JOB_ID": "7", "SLURM_FT_SIGNAL": "B:USR2@120"}
    daemon = tmp_path / "slurmstepd"
    daemon.symlink_to("/bin/bash")
    output = subprocess.check_output([daemon, "-c", f"bash {file}; true"], env=environ, text=True)
    assert words in output if words else output == "None\n"


def test_idle_components_are_named():
    (warning,) = job_warnings({"SLURM_HET_SIZE": "2", "SLURM_JOB_NODELIST_HET_GROUP_1": "node[2-3]"})
    assert "node[2-3] will not train" in warning


def test_placeholders_expand_as_in_sbatch():
    assert naming.expand("r/%j-%A_%a", "12", {"SLURM_ARRAY_JOB_ID": "10", "SLURM_ARRAY_TASK_ID": "2"}) == "r/12-10_2"
    assert naming.expand("r/%j-%A_%a%x", "12") == "r/12-12_4294967294%x"


@pytest.mark.parametrize(
    ("array", "task", "lowest", "highest", "code", "is_skipped"),
    [
        (10, 2, 0, 3, 0, True),
        (10, 2, 0, 3, 75, False),  # the chain goes on
        (20, 0, 0, 3, 0, False),  # submitted again, perhaps with more steps
        (20, 2, 0, 3, 0, False),  # the earlier tasks of this array have failed before they started the run
        (20, 2, 2, 2, 0, True),  # only the task that was skipped
        (20, 1, 0, 3, 0, False),  # its own folder
    ],
)
def test_task_does_not_continue_the_finished_run_of_another(tmp_path, array, task, lowest, highest, code, is_skipped):
    paths = write_run(tmp_path / "run", History(1).ended(5, code).events)
    Session("a", "11", ("node1",), task="10_1").write(paths)
    values = {"JOB_ID": array, "TASK_ID": task, "TASK_MIN": lowest, "TASK_MAX": highest}
    skip = skip_reason(paths, {f"SLURM_ARRAY_{name}": str(value) for name, value in values.items()})
    assert (skip is not None and "%a" in skip.message) is is_skipped


def test_later_job_of_a_failed_chain_does_not_succeed(tmp_path):
    paths = write_run(tmp_path / "run", History(1).ended(5, 93).events)
    assert skip_reason(paths, {"SLURM_FT_CHAIN": "2"}).code == 93


@pytest.mark.parametrize(
    ("dependency", "expected"),
    [
        ("afterok:5(unfulfilled)", "afterok:7"),
        ("afterok:6(failed),afterok:3_*(unfulfilled)", "afterok:7,afterok:3"),
        ("afterany:9(unfulfilled)?afterok:5(failed)", "afterany:9?afterok:7"),
        ("afterany:5(unfulfilled)", None),
        ("afterok:55(unfulfilled),afternotok:5(unfulfilled)", None),
    ],
)
def test_only_a_wait_for_the_chains_success_is_passed_on(dependency, expected):
    assert redirected(dependency, ["5", "6"], "7") == expected


@pytest.mark.parametrize("command", ["run", "submit"])
def test_short_help_fits_on_one_screen(command):
    brief = call(command, "-h").stdout
    assert len(brief.splitlines()) <= 24 and "--run-dir" in brief and "--keeper" not in brief
    assert "\n  --replicas N" in brief
    assert "--keeper" in call(command, "--help").stdout

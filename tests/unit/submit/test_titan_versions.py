"""A torchtitan that cannot run on the installed torch is refused only if the job would use both."""

import sys
from pathlib import Path

import pytest

from slurm_ft import Cluster, ReplicaSpec, RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.submit import titan_check
from tests.support.requirements import needs_torchft
from tests.unit.submit.command_line import call

CONFLICT = "torchtitan needs another torch"
RUN = "exec slurm-ft run -- titan"


@pytest.fixture(autouse=True)
def conflicting_environment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("env", "other"):
        Path(name, "bin").mkdir(parents=True)
        Path(name, "bin", "slurm-ft").touch(0o755)
    monkeypatch.setattr(sys, "prefix", f"{tmp_path}/env")
    monkeypatch.setattr(sys, "argv", [f"{tmp_path}/env/bin/slurm-ft"])
    monkeypatch.setattr(titan_check, "titan_conflict", lambda: (CONFLICT, "install it"))


@pytest.mark.parametrize(
    ("option", "code"),
    [
        ("--replicas=2", 2),
        ("--setup=export NCCL_DEBUG=INFO", 2),
        ("--setup=source env/bin/activate", 2),
        ("--setup=module load pytorch", 0),
        ("--env=PYTHONPATH=/other", 0),
    ],
)
def test_command(option, code):
    result = call("submit", "--dry-run", option, "--", "titan")
    assert (result.exit_code, result.output.count(CONFLICT)) == (code, 1), result.output


@pytest.mark.parametrize(
    ("text", "code"),
    [
        (RUN, 2),
        (f"{RUN} --steps $STEPS", 2),
        (f"cd env\n. bin/activate\n{RUN}", 2),
        ("exec slurm-ft run --env 'A=b c' -- titan", 2),
        (f"cd other\n. bin/activate\n{RUN}", 0),
        (f"module load pytorch && {RUN}", 0),
        (f"export PYTHONPATH=/other\n{RUN}", 0),
        (f"PYTHONPATH=/other {RUN}", 0),
        (f'eval "$(pixi shell-hook)"\n{RUN}', 0),
        (f"export $(cat .env)\n{RUN}", 0),
        (f"#SBATCH --export=NONE\n{RUN}", 0),
        ("exec other/bin/slurm-ft run -- titan", 0),
        ("exec slurm-ft run --env PYTHONPATH=/other -- titan", 0),
        ("exec slurm-ft run --env PYTHONPATH=$OTHER -- titan", 0),
        ("exec slurm-ft run --image docker://torch -- titan", 0),
        ("exec slurm-ft run -- python -m train", 0),
    ],
)
def test_script(text, code):
    Path("job.sbatch").write_text(f"#!/bin/bash\n#SBATCH --nodes=2\n{text}\n")
    result = call("submit", "--dry-run", "job.sbatch", PATH=f"{sys.prefix}/bin")
    assert result.exit_code == code, result.output
    assert not code or result.output.count(CONFLICT) == 1


@needs_torchft
def test_python_api():
    with pytest.raises(UsageError, match=CONFLICT):
        Cluster("local").submit(RunSpec("titan", ReplicaSpec(("titan",))))


def test_missing_torchtitan_is_refused_before_the_queue(monkeypatch):
    monkeypatch.setattr(titan_check, "titan_conflict", lambda: None)
    monkeypatch.setitem(sys.modules, "torchtitan", None)
    titan_check.check_titan_versions(ReplicaSpec(("titan",)), {}, ["module load pytorch"])
    titan_check.check_titan_versions(ReplicaSpec(("titan",)), {}, is_dry_run=True)
    with pytest.raises(UsageError, match="`titan` needs torchtitan"):
        titan_check.check_titan_versions(ReplicaSpec(("titan",)), {})

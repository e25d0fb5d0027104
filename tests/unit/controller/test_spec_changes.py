"""Which commands are the same training, and how their differences are described."""

import shlex
from dataclasses import replace

import pytest

from slurm_ft.controller.earlier_jobs import Resume, install_spec
from slurm_ft.controller.history import History
from slurm_ft.controller.spec_changes import changes, program_of
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.head.session import open_run
from slurm_ft.launch.base import Session
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.numbered_runs import folder_in_job
from slurm_ft.util.files import read_json, write_json


def spec(command):
    return RunSpec("r", ReplicaSpec(tuple(shlex.split(command))))


@pytest.mark.parametrize(
    ("old", "new", "same"),
    [
        ("python train.py --lr 1", "/env/bin/python3.12 -u v2/train.py --lr 2", True),
        ("./train.py", "torchrun --nproc-per-node 8 train.py", True),
        ("python -m torch.distributed.run train.py", "env A=1 python train.py", True),
        ("bash -c 'cd x && python train.py --lr 1'", "bash -lc 'python train.py --lr 2'", True),
        ("bash run.sh 1", "./run.sh 2", True),
        ("titan", "titan --steps 9 --config=llama3_debugmodel", True),
        ("titan", "titan --config llama3_8b", False),
        ("titan --module a --config c", "titan --module=b --config c", False),
        ("python -m torchtitan.train --config a", "python -m torchtitan.train --config b", False),
        ("python -m a.train", "python -m b.train", False),
        ("python -um a", "python -um b", False),
        ("python -c 'import a'", "python -c 'import b'", False),
        ("torchrun a.py", "torchrun b.py", False),
        ("bash a.sh", "bash b.sh", False),
    ],
)
def test_same_training(old, new, same):
    assert (program_of(shlex.split(old)) == program_of(shlex.split(new))) is same


@pytest.mark.parametrize(
    ("argument", "shown"),
    [
        ("--hub_token abc", "--hub_token ***"),
        ("wandb.api_key=abc", "wandb.api_key=***"),
        ("MY_VARIABLE=abc", "MY_VARIABLE=***"),
        ("--data s3://me:abc@bucket/x?sig=abc", "--data s3://***@bucket/x?***"),
        ("--max-tokens 5 --tokenizer gpt2", "--max-tokens 5 --tokenizer gpt2"),
    ],
)
def test_secrets_are_hidden(argument, shown):
    assert changes(spec("train"), spec(f"train {argument}")) == [f"command `{shown}` added"]


def test_separate_replicas_are_compared_with_their_own_checkpoints(tmp_path):
    paths = RunPaths(tmp_path)
    write_json(paths.saved, {"saves": [{"step": step, "parts": {r: [step, ""]}} for r, step in (("0", 5), ("1", 9))]})
    resume = Resume(paths, RunSpec("r", ReplicaSpec(("train",)), replicas=3), History())
    assert resume.notes[-1].endswith("start from step 0: 2")
    assert resume.check_start(0, 6) is None
    assert "has not loaded the checkpoint of step 9" in resume.check_start(1, 6)


@pytest.mark.parametrize(("given", "installed"), [("", "old.sh"), ("new.sh", "new.sh")])
def test_new_job_keeps_the_event_command_unless_it_has_its_own(tmp_path, given, installed):
    paths = RunPaths(tmp_path)
    write_json(paths.spec, replace(spec("train"), on_event="old.sh").to_json())

    install_spec(paths, replace(spec("train --lr 2"), on_event=given))

    assert RunSpec.from_json(read_json(paths.spec)).on_event == installed


def test_requeued_job_with_changed_arguments_keeps_its_folder(tmp_path, monkeypatch):
    paths = RunPaths(tmp_path / "r")
    open_run(paths, spec("train monday"))
    Session("s", "7", ("a",)).write(paths)
    paths.events.write_text(Event(1, Kind.RUN_STARTED, data={"replicas": [["a"]], "ranks_per_host": 1}).to_line())
    assert folder_in_job(str(paths.root), spec("train tuesday"), "7")[0].root.name == "r.2"
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert folder_in_job(str(paths.root), spec("train tuesday"), "7")[0].root.name == "r"

"""When a Monarch program saves, and which rank reports that. Does not need Monarch."""

import json
import math
from dataclasses import replace
from types import SimpleNamespace

import pytest

pytest.importorskip("trustme")

from slurm_ft import Allocation, Policy
from slurm_ft.core.saves import PendingSave
from slurm_ft.core.state import RunState
from slurm_ft.mesh.errors import MeshError
from slurm_ft.mesh.future import Future
from slurm_ft.monarch import run
from slurm_ft.monarch.checkpoints import ProgramCheckpoints
from slurm_ft.monarch.slots import Slot


class Job:
    """Three slots, which record the calls that reach their ranks."""

    def __init__(self, every="", dead=(), folder="/nonexistent", **policy):
        self.calls = []
        self.saved = []
        self.error = None
        self.dead = dead
        spec = SimpleNamespace(policy=Policy(**policy))
        tether = SimpleNamespace(client=None)
        own_run = SimpleNamespace(spec=spec, paths=SimpleNamespace(root=folder))
        self.runtime = SimpleNamespace(run=own_run, tether=tether, run_state=RunState())
        self.slots = [self.slot(number) for number in range(3)]
        self.checkpoints = ProgramCheckpoints(self, self.save, every, 0)

    def slot(self, number):
        def call(function, checkpoint, *result):
            if number in self.dead:
                raise MeshError("it is lost")
            self.calls.append((number, function.__name__, *result))
            return SimpleNamespace(get=lambda timeout=None: None)

        slot = Slot(number, 0, "node")
        slot._call = call
        return slot

    def live(self):
        return self.slots

    def send_at_each_start(self, *call):
        pass

    def save(self, step):
        if self.error:
            raise self.error
        self.saved.append(step)
        return f"/step-{step}"

    def request(self, *replicas):
        self.runtime.run_state = RunState(save=PendingSave("a", 0.0, "", dict.fromkeys(replicas, 1)))

    def train(self, *steps, loss=None):
        for step in steps:
            self.checkpoints.at_step(step, loss)


@pytest.mark.parametrize(("option", "saved"), [("", [6, 12]), ("4", [4, 12]), ("off", []), ("1h", [])])
def test_the_interval_allows_for_repeated_and_skipped_steps(option, saved):
    job = Job("5", save_every=option)
    job.train(0, 4, 4, 6, 6, 12)
    assert job.saved == saved


def test_the_checkpoint_that_was_resumed_is_not_written_again(tmp_path):
    (tmp_path / "saved.json").write_text(json.dumps({"saves": [{"step": 5, "path": "s3://bucket/5", "t": 0}]}))
    job = Job("5", folder=tmp_path)
    job.train(5, 6, 10)
    assert job.saved == [10]


def test_a_request_is_answered_once_through_a_rank_that_lives():
    job = Job(dead=[0])
    job.request(0, 1, 2)
    job.train(7, 8)
    assert job.calls == [(1, "finish_checkpoint", "/step-7", ""), (2, "leave_checkpoint_to_others")]
    assert job.checkpoints.newest.step == 7


def test_the_rank_that_was_asked_answers():
    job = Job()
    job.request(2)
    job.train(7)
    assert job.calls == [(2, "begin_checkpoint"), (2, "finish_checkpoint", "/step-7", "")]


def test_a_failed_checkpoint_is_reported_and_raises_only_in_save():
    job = Job("1")
    job.error = OSError("full")
    job.train(1)
    assert job.calls[-1] == (0, "finish_checkpoint", "", "OSError: full")
    with pytest.raises(OSError, match="full"):
        job.checkpoints.save(1)
    assert job.checkpoints.newest is None


def test_a_future_is_no_checkpoint():
    job = Job()
    checkpoints = ProgramCheckpoints(job, lambda step: Future(None, None), "1", 0)
    checkpoints.at_step(1, None)
    assert "has returned a future" in job.calls[-1][-1]
    assert checkpoints.newest is None


def test_a_diverged_training_is_not_saved():
    job = Job("1")
    job.train(1, loss=math.nan)
    job.train(2)
    job.train(3, loss=1.0)
    assert job.saved == [3]


@pytest.mark.parametrize(("is_repeatable", "again"), [(True, "monarch-7"), (False, "monarch-7-2")])
def test_only_a_program_that_is_called_again_finds_its_run(tmp_path, monkeypatch, is_repeatable, again):
    allocation = replace(Allocation.local(), job_id="7", runs=str(tmp_path), is_repeatable=is_repeatable)
    first, second = run.default_folder(allocation), run.default_folder(allocation)
    assert (first.name, second.name) == ("monarch-7", "monarch-7-2")
    first.mkdir()
    (first / "run.json").touch()
    monkeypatch.setattr(run, "_taken", set())
    assert run.default_folder(allocation).name == again

"""A checkpoint that is deleted with its pod is no protection."""

import itertools
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.protection import ProtectionTracker
from slurm_ft.core.checkpoints import Index
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.launch.kubernetes import backend
from slurm_ft.launch.kubernetes.manifests import PodOptions, agent_pod

STARTED = 100.0


@pytest.fixture(autouse=True)
def pod(monkeypatch):
    manifest = agent_pod(PodOptions("i", (("runs", "/runs"),)), "a", "slurm-ft")
    monkeypatch.setattr(backend, "read_json", lambda path: manifest)
    yield
    backend._is_temporary.cache_clear()


class Run:
    """Two ranks of Trainer with --require-protection, and the output directory `folder`."""

    def __init__(self, cluster="kubernetes", jit_dir="", folder="/runs"):
        program = ReplicaSpec(("x",), jit_dir=jit_dir)
        spec = RunSpec("a", program, policy=Policy(require_protection=True), cluster=cluster)
        self.events = []
        supervisor = Supervisor(spec.policy, Mock(), self.events.append, itertools.count(STARTED).__next__)
        supervisor.record(Kind.RUN_STARTED, replicas=[["pod0"]], spares=[], ranks_per_host=2)
        self.index = Index()
        checkpoints = SimpleNamespace(program_defaults={}, catalog=self)
        self.tracker = ProtectionTracker(spec, supervisor, Mock(), checkpoints, copies=1)
        description = {"jit": True, "resumes": True, "own_checkpoints": True, "settled": True, "folder": folder}
        self.tracker.on_heartbeat(SimpleNamespace(replica=0, index=0), [description])

    def save(self, t=2 * STARTED, **data):
        self.index.observe(Event(t, Kind.CHECKPOINT_ENDED, 0, {"complete": True, "shared": True, **data}))
        self.tracker.on_checkpoint()
        self.tracker.check()

    def values(self, kind, key):
        return [event.data[key] for event in self.events if event.kind is kind]

    @property
    def warnings(self):
        return [text for text in self.values(Kind.NOTE, "text") if "deleted with their pod" in text]


def test_checkpoint_in_the_pod_ends_a_run_that_requires_protection():
    run = Run(folder="/workspace/out")
    assert run.warnings, "a script may write nothing but its final model"
    for step in (1, 2):
        run.save(path=f"out/{step}", absolute_path=f"/workspace/out/{step}")
    assert run.values(Kind.PROTECTION, "protected") == [False, False]
    assert run.values(Kind.PROTECTION, "lost_job") == ["unknown", "everything"]
    assert run.values(Kind.STOP_REQUESTED, "code") == [93]
    (warning,) = run.warnings
    assert "/workspace/out " in warning


@pytest.mark.parametrize("location", ["/runs/out/1", "s3://bucket/1", "{link}/1"])
def test_lasting_checkpoint_verifies_the_protection(location, tmp_path):
    (tmp_path / "link").symlink_to("/runs/out")
    run = Run(folder="/workspace")
    run.save(path="1", absolute_path=location.format(link=tmp_path / "link"))
    assert run.values(Kind.PROTECTION, "protected") == [False, True]
    assert len(run.warnings) == 1


def test_final_model_in_the_pod_gets_a_warning_and_may_be_uploaded():
    run = Run()
    run.save(path="/runs/last", model="/workspace/model", final=True)
    assert run.warnings and not run.values(Kind.STOP_REQUESTED, "code")


def test_mistake_of_an_earlier_job_does_not_count():
    run = Run()
    run.save(t=STARTED - 1, path="/workspace/1")
    assert not run.warnings and not run.values(Kind.STOP_REQUESTED, "code")


@pytest.mark.parametrize(("jit_dir", "cost"), [("/runs/jit", "nothing"), ("/tmp", "since_checkpoint")])
def test_just_in_time_checkpoints_count_only_on_a_volume(jit_dir, cost):
    run = Run(jit_dir=jit_dir)
    run.save(path="/runs/1")
    assert run.values(Kind.PROTECTION, "failed_rank")[-1] == cost


def test_slurm_has_no_such_place():
    run = Run("slurm")
    run.save(path="/workspace/1")
    assert run.values(Kind.PROTECTION, "protected") == [True]

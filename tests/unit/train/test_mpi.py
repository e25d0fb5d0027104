"""When the use of mpi4py causes a warning, and when it stops the run.

tests/clusters/slurm/test_mpi.py has the real one.
"""

import io
import os
import sys
from types import ModuleType, SimpleNamespace

import cloudpickle
import pytest

from slurm_ft import env
from slurm_ft.train.events import Publisher
from slurm_ft.train.patches import observer
from slurm_ft.train.runtime import automatic, progress, refusal
from slurm_ft.train.runtime.guards import mpi
from slurm_ft.train.runtime.monitors.warm_up import WARM_UP_STEPS
from slurm_ft.train.runtime.stopping import ending


class RefusedError(Exception):
    pass


class Rank:
    """One of four tasks of an srun that serves MPI. Each public method is something that its program does."""

    def __init__(self, monkeypatch):
        self.warnings = set()
        self._monkeypatch = monkeypatch
        self._group_size = 1
        self.module = ModuleType("mpi4py.MPI")
        self.module.COMM_WORLD = SimpleNamespace(size=1)
        self.module.Is_initialized = lambda: True
        self.module.Is_finalized = lambda: False
        events = (observer, "before_update"), (observer, "before_save"), (progress, "step_completed")
        for owner, name in (*events, (observer, "before_write"), (ending, "succeeded")):
            monkeypatch.setattr(owner, name, Publisher())
        monkeypatch.setattr(automatic, "replica_size", 4)
        monkeypatch.setattr(mpi, "world_size", lambda: self._group_size)
        monkeypatch.setattr(refusal, "refuse", self._refuse)
        monkeypatch.setitem(sys.modules, "mpi4py.MPI", self.module)
        monkeypatch.setenv("SLURM_NTASKS", "4")
        monkeypatch.setenv(env.SRUN_MPI, "1")

    def _refuse(self, cause, hint):
        raise RefusedError(f"{cause}; {hint}")

    def load(self):
        mpi.watch(SimpleNamespace(send=lambda kind, key, text: self.warnings.add(text)))

    def use(self):
        assert self.module.COMM_WORLD is vars(self.module)["COMM_WORLD"]

    def probe(self):
        exec("rank.load(); rank.use()", {"__name__": "lightning.fabric.plugins.environments.mpi", "rank": self})

    def step(self):
        observer.before_update.emit(None, 1)

    def warm_up(self):
        for _ in range(WARM_UP_STEPS):
            self.step()

    def report(self):
        progress.step_completed.emit()

    def save(self):
        observer.before_save.emit("model.pt", {})

    def pickle(self):
        observer.before_save.emit(io.BytesIO(), {})

    def finish(self):
        ending.succeeded.emit()

    def join(self):
        self._group_size = 4

    def join_node(self):
        self._group_size = 2

    def leave(self):
        self._group_size = 1

    def without_srun(self):
        self._monkeypatch.delenv(env.SRUN_MPI)

    def behind_launcher(self):
        self._monkeypatch.setenv("SLURM_NTASKS", "2")

    def alone(self):
        self._monkeypatch.setattr(automatic, "replica_size", 1)

    def under_mpirun(self):
        self.module.COMM_WORLD.size = 2

    def run(self, program):
        for action in program.split():
            getattr(self, action)()


@pytest.fixture
def rank(monkeypatch):
    return Rank(monkeypatch)


@pytest.mark.parametrize(
    "program",
    [
        "load use warm_up step",
        "load use step save",
        "load use step finish",
        "load use report finish",
        "load use join_node step finish",
        "probe use step finish",
    ],
)
def test_ranks_that_train_alone_are_stopped(rank, program):
    before, _, last = program.rpartition(" ")
    rank.run(before)
    with pytest.raises(RefusedError, match=r"its 4 ranks .* mpi4py .*SLURM_PROCID.* --mpi=none"):
        rank.run(last)
    assert len(rank.warnings) == 1


@pytest.mark.parametrize(
    ("program", "variable"),
    [
        ("load warm_up step save finish", "SLURM_PROCID"),
        ("load use save finish", "SLURM_PROCID"),
        ("load use warm_up pickle join warm_up leave step save finish", "SLURM_PROCID"),
        ("without_srun load use warm_up step save finish", "SLURM_PROCID"),
        ("behind_launcher load use warm_up step save finish", '"RANK"'),
    ],
)
def test_other_ranks_are_only_warned(rank, program, variable):
    rank.run(program)
    (warning,) = rank.warnings
    assert variable in warning


@pytest.mark.parametrize("start", ["probe", "alone load use", "under_mpirun load use"])
def test_nothing_is_said_if_nothing_is_lacking(rank, start):
    rank.run(f"{start} warm_up step save finish")
    assert not rank.warnings


def test_the_stop_precedes_the_truncation_of_a_checkpoint(rank, tmp_path):
    rank.run("load use step")
    for name in ("log.txt", "model.pt"):
        (tmp_path / name).touch()
    observer.before_write.emit(str(tmp_path / "log.txt"), os.O_TRUNC)
    with pytest.raises(RefusedError):
        observer.before_write.emit(str(tmp_path / "model.pt"), os.O_TRUNC)


def test_the_observed_module_behaves_as_before(rank):
    rank.load()
    assert cloudpickle.loads(cloudpickle.dumps(rank.module)) is rank.module
    rank.use()
    assert type(rank.module) is ModuleType

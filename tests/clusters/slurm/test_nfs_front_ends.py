"""On the model of NFS, each front end is requeued, loses its head node, and still trains the undisturbed model."""

import shlex
import shutil

import numpy
import pytest

from slurm_ft.cli.templates import text
from slurm_ft.core.events import Kind
from tests.clusters.nfs.job import PROGRAMS, GatedJob

pytestmark = [pytest.mark.long, pytest.mark.compares]

STEPS = 30
TITAN = f"--config titan_at_gate:config --mode per-step --constant-batch --steps {STEPS}"
"""Runs with a minimum of two replicas: one that was alone at the gate would keep the other out of the quorum."""
ROUNDING = 1e-6
"""The mean error of a weight that the order of summation may cause. One step changes it by about 1e-4."""


@pytest.fixture
def job(nfs_cluster, tmp_path):
    return GatedJob(nfs_cluster, tmp_path / "gate")


def train_undisturbed(cluster, folder, *command):
    """Trains to the end in `folder`, without Slurm or NFS."""
    plain = GatedJob(cluster, folder)
    plain.allow(STEPS)
    plain.call("env", f"--chdir={folder}", *command)


def undisturbed_titan_weights(cluster, folder):
    command = f"slurm-ft run --cluster local --replicas 2 --min-replicas 2 -- titan {TITAN}"
    train_undisturbed(cluster, folder, *shlex.split(command))
    return numpy.load(folder / "weights-0.npy")


def train_through_faults(job):
    """The requeue comes first, because Slurm's warning goes to the batch script, which dies with the head."""
    job.train_to(5)
    requeue_within(job, range(6, 20))
    job.train_to(22)
    head = job.events(Kind.RUN_STARTED)[-1].data["head_host"]
    job.lose_head()
    job.finish(STEPS)
    assert job.events(Kind.HEAD_STARTED)[-1].data["host"] != head


def requeue_within(job, steps):
    """Allows one step at a time, because the ranks need a few to agree on a checkpoint."""
    job.warn_of_time_limit()
    job.until(Kind.SAVE_ASKED)
    for step in steps:
        job.allow(step)
        job.wait_until(lambda step=step: job.is_at(step) or job.events(Kind.RUN_ENDED), f"step {step} or the stop")
    job.until(Kind.RUN_ENDED)


def assert_replicas_trained(job, expected):
    for replica in (0, 1):
        error = numpy.abs(numpy.load(job.gate_folder / f"weights-{replica}.npy") - expected).mean()
        print(f"the weights of replica {replica} are off by {error:g}")
        assert error < ROUNDING
        # Starting over would give the right weights too. A replica may try step 1 again before a peer heals it.
        steps = job.recorded(f"steps-{replica}")
        assert steps.count(2) == 1, steps


def test_titan(job, nfs_cluster, tmp_path):
    expected = undisturbed_titan_weights(nfs_cluster, tmp_path / "undisturbed")
    job.submit(3, f"--replicas 2 --min-replicas 2 --spares 1 --save-every 4 -- titan {TITAN}")
    train_through_faults(job)
    assert_replicas_trained(job, expected)


def test_training_mesh(job, nfs_cluster, tmp_path):
    expected = undisturbed_titan_weights(nfs_cluster, tmp_path / "undisturbed")
    template = text("mesh_diloco.py").replace("import Allocation,", "import Policy, Allocation,")
    template = template.replace('restart="replica",', 'restart="replica", policy=Policy(min_replicas=2),')
    (job.shared / "mesh_diloco.py").write_text(template)
    options = f"--detach --shared --replicas 2 --spares 1 --time 60 --run-dir run {TITAN}"
    job.call("python", "mesh_diloco.py", *shlex.split(options))
    train_through_faults(job)
    assert_replicas_trained(job, expected)


def test_trainer(job, nfs_cluster, tmp_path):
    torchrun = ("torchrun", "--standalone", "--nproc-per-node=2", PROGRAMS / "trainer.py", str(STEPS))
    train_undisturbed(nfs_cluster, tmp_path / "undisturbed", *torchrun)
    expected = (tmp_path / "undisturbed" / "weights-0").read_text()
    shutil.copy(PROGRAMS / "trainer.py", job.shared)
    job.submit(3, f"--spares 1 -- python trainer.py {STEPS}")
    train_through_faults(job)
    assert [(job.shared / f"weights-{rank}").read_text() for rank in (0, 1)] == [expected] * 2
    assert job.recorded("steps-1") == list(range(1, STEPS + 1))

"""On the model of NFS, each front end is requeued, loses its head node, and still trains the undisturbed model."""

import shlex
import shutil

import pytest

from slurm_ft.cli.templates import text
from slurm_ft.core.events import Kind
from tests.cluster.test_nfs import nfs_cluster  # noqa: F401
from tests.nfs.job import PROGRAMS, GatedJob

pytestmark = pytest.mark.tier("long")

STEPS = 30
TITAN = f"--config titan_at_gate:config --mode per-step --constant-batch --min-replicas 2 --steps {STEPS}"
"""Both replicas take part in every step, so that not even the order of summation depends on the faults."""


@pytest.fixture
def job(nfs_cluster, tmp_path):  # noqa: F811
    return GatedJob(nfs_cluster, tmp_path / "gate")


def train_undisturbed(cluster, folder, *command):
    """Trains to the end in `folder`, without Slurm or NFS."""
    plain = GatedJob(cluster, folder)
    plain.allow(STEPS)
    plain.call("env", f"--chdir={folder}", *command)


def undisturbed_titan_weights(cluster, folder):
    train_undisturbed(cluster, folder, *shlex.split(f"slurm-ft run --cluster local --replicas 2 -- titan {TITAN}"))
    return (folder / "weights-0-0").read_text()


def train_through_faults(job):
    """The requeue comes first, because Slurm's warning goes to the batch script, which dies with the head."""
    job.train_to(5)
    requeue_within(job, range(6, 20))
    job.train_to(22)
    head = job.events(Kind.RUN_STARTED)[-1]["head_host"]
    job.lose_head()
    job.finish(STEPS)
    assert job.events(Kind.HEAD_STARTED)[-1]["host"] != head


def requeue_within(job, steps):
    """Allows one step at a time, because the ranks need a few to agree on a checkpoint."""
    job.warn_of_time_limit()
    job.wait_until(lambda: job.events(Kind.SAVE_ASKED), "the ranks are asked to save")
    for step in steps:
        job.allow(step)
        job.wait_until(lambda step=step: job.is_at(step) or job.events(Kind.RUN_ENDED), f"step {step} or the stop")
    job.wait_until(lambda: job.events(Kind.RUN_ENDED), "the run stops for the requeue")


def assert_no_training_started_over(job):
    """That would end with the right weights too. A replica may try step 1 again before a peer heals it."""
    for worker in (0, 1):
        steps = job.recorded(f"steps-{worker}")
        assert steps.count(2) == 1, steps


def test_titan(job, nfs_cluster, tmp_path):  # noqa: F811
    expected = undisturbed_titan_weights(nfs_cluster, tmp_path / "undisturbed")
    job.submit(3, f"--replicas 2 --min-replicas 2 --spares 1 --save-every 4 -- titan {TITAN}")
    train_through_faults(job)
    assert [(job.gate_folder / f"weights-{replica}-0").read_text() for replica in (0, 1)] == [expected] * 2
    assert_no_training_started_over(job)


def test_training_mesh(job, nfs_cluster, tmp_path):  # noqa: F811
    expected = undisturbed_titan_weights(nfs_cluster, tmp_path / "undisturbed")
    (job.shared / "mesh_diloco.py").write_text(text("mesh_diloco.py"))
    options = f"--detach --shared --replicas 2 --spares 1 --time 60 --run-dir run {TITAN}"
    job.call("python", "mesh_diloco.py", *shlex.split(options))
    train_through_faults(job)
    assert [(job.gate_folder / f"weights-{replica}-0").read_text() for replica in (0, 1)] == [expected] * 2
    assert_no_training_started_over(job)


def test_trainer(job, nfs_cluster, tmp_path):  # noqa: F811
    torchrun = ("torchrun", "--standalone", "--nproc-per-node=2", PROGRAMS / "trainer.py", str(STEPS))
    train_undisturbed(nfs_cluster, tmp_path / "undisturbed", *torchrun)
    expected = (tmp_path / "undisturbed" / "weights-0").read_text()
    shutil.copy(PROGRAMS / "trainer.py", job.shared)
    job.submit(3, f"--spares 1 -- python trainer.py {STEPS}")
    train_through_faults(job)
    assert [(job.shared / f"weights-{rank}").read_text() for rank in (0, 1)] == [expected] * 2
    assert job.recorded("steps-1") == list(range(1, STEPS + 1))

"""The other ways to train, judged against plain PyTorch or torchrun."""

import os

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.testing import devcluster_network
from slurm_ft.testing.devcluster import DevCluster
from tests.gpus.cuda import templates
from tests.gpus.cuda.batch_job import BatchJob
from tests.gpus.cuda.rig import ROOT
from tests.processes.local.running import environment
from tests.support.event_logs import logged

pytestmark = pytest.mark.compares

LOCAL_RUN = ("slurm-ft", "run", "--cluster=local", "--run-dir=run", "--ranks-per-node=2")


@pytest.mark.parametrize("template", ["train_ddp.py", "train_fsdp.py"])
def test_replicas_heal_and_resume_from_disk(rig, template):
    rig.variables["RIG_KERNEL_US"] = "200"  # the host runs ahead of the GPU
    faults = (
        templates.fault(templates.KILL, 5, 1),
        templates.fault(templates.ABORT, 9, 0),
        templates.fault(templates.KILL, 19, 0, 1),
    )
    program = templates.with_faults(template, *faults)
    (rig.folder / "train.py").write_text(program.replace("blocking=False", "blocking=True"))
    options = "--replicas=2", "--min-replicas=2", "--save-every=10"
    output = rig.call(*LOCAL_RUN, *options, "--", "python", "train.py", "24", base=environment())
    templates.assert_model_of_plain_pytorch(rig, steps=24, ranks=4)
    assert "resumed from a peer" in output, output
    votes = [vote.data for vote in logged(rig.folder / "run/events.jsonl", Kind.COMMIT, 0)]
    assert min(vote["step"] for vote in votes if vote["attempt"] == 2) == 10

    # The abort has struck between two steps, so the next all-reduce has found no process group.
    log = (rig.folder / "run/replicas/0/attempt_1/0.log").read_text()
    assert "the process group between the replicas was aborted" in log, log
    assert "AssertionError" not in log + output


@pytest.mark.cluster
def test_training_mesh_heals_a_replica(rig, cluster):
    program = templates.with_faults("mesh_train.py", templates.fault(templates.KILL, 10, 1))
    (rig.folder / "train.py").write_text(program.replace("requeue=True", "requeue=True, shared=True"))
    options = "--cluster=slurm", "--gpus=2", "--steps=20", "--min-replicas=2", "--run-dir=run"
    rig.call("python", "train.py", *options, base=cluster.environ)
    templates.assert_model_of_plain_pytorch(rig, steps=20, ranks=4)
    [incident] = templates.incidents(rig.folder / "run")
    assert (incident.replica, incident.cause, incident.source) == (1, "SIGKILL", "peer")


@pytest.mark.parametrize(
    ("arguments", "options", "source"),
    [
        pytest.param("bf16=False", (), "jit", id="ddp"),
        pytest.param('fsdp=True, fsdp_config={"version": 2}', ("--keeper=snapshot",), "snapshot", id="fsdp"),
    ],
)
def test_trainer_has_the_weights_of_torchrun_after_a_kill(rig, arguments, options, source):
    program = (
        (ROOT / "tests/clusters/slurm/programs/ordinary_trainer.py").read_text().replace("use_cpu=True", arguments)
    )
    own_part = 'getattr(parameter, "to_local", parameter.detach)().detach().cpu()'
    (rig.folder / "train.py").write_text(program.replace("parameter.detach()", own_part))

    def take_weights():
        files = [rig.folder / f"weights.{rank}" for rank in range(2)]
        weights = [file.read_bytes() for file in files]
        for file in files:
            file.unlink()
        return weights

    rig.call("torchrun", "--standalone", "--nproc-per-node=2", "train.py")
    expected = take_weights()
    rig.call(*LOCAL_RUN, *options, "--", "python", "train.py", base=environment() | {"KILL": "1"})
    assert take_weights() == expected
    assert [incident.source for incident in templates.incidents(rig.folder / "run")] == [source]


LINKED_JOB = """\
#!/bin/bash
#SBATCH --nodes=4 --ntasks-per-node=1 --gpus-per-node=1 --time=20 --no-kill
export NCCL_SOCKET_IFNAME=hsn0
exec slurm-ft run --replicas 3 --min-replicas 3 --spares 1 --run-dir run -- python train.py 20
"""
WAIT_FOR_CUT = """\
while optimizer.current_step() == 10 and not os.path.exists("cut"):
    __import__("time").sleep(0.1)
"""


@pytest.mark.cluster
def test_replica_with_a_dead_link_moves_to_the_spare(rig, short_folder):
    """All processes live, and NCCL reports nothing. The timeouts are the defaults."""
    if reason := devcluster_network.unavailable_reason():
        pytest.skip(reason)
    (rig.folder / "train.py").write_text(templates.with_faults("train_ddp.py", WAIT_FOR_CUT))
    shape = {"hosts": 4, "gpus": 1, "node_timeout": 60, "netns": True, "fast_links": 1}
    with DevCluster(folder=short_folder, die_with=os.getpid(), **shape) as cluster:
        job = BatchJob(rig, cluster, LINKED_JOB)
        job.until(Kind.COMMIT, 1, lambda vote: vote.data["step"] >= 9)
        cluster.cut(job.until(Kind.AGENT_JOINED, 1).data["host"], interface="hsn0")
        (rig.folder / "cut").touch()
        assert job.until(Kind.RUN_ENDED).data["code"] == 0
    templates.assert_model_of_plain_pytorch(rig, steps=20, ranks=3)
    assert [start.replica for start in job.events(Kind.RANKS_STARTED)[3:]] == [1]
    assert job.events(Kind.AGENT_JOINED, 1)[-1].data["host"] == "node4"
    assert "AssertionError" not in job.logs()


GRAPHS = ("slurm-ft", "run", "--cluster=local", "--run-dir=run", "--replicas=2")


def test_graphed_callable_takes_over_a_micro_batch(rig):
    """The program compares its weights with plain PyTorch's."""
    output = rig.call(
        *GRAPHS, "--", "python", str(ROOT / "tests/gpus/cuda/programs/graphs.py"), "callables", base=environment()
    )
    assert "SIGKILL" in output and "not close" not in output, output


@pytest.mark.parametrize("capture_at", ["0", "4"])
def test_graph_of_the_whole_backward_pass_is_refused(rig, capture_at):
    program = str(ROOT / "tests/gpus/cuda/programs/graphs.py")
    output = rig.call(*GRAPHS, "--min-replicas=2", "--", "python", program, capture_at, base=environment(), code=93)
    assert "replayed from a CUDA graph" in output, output

"""One replica on two nodes, through killed ranks and a lost node."""

import contextlib
import subprocess
from collections import Counter

import pytest

from slurm_ft.core.events import Kind
from tests.processes.frameworks.kept_loop import LOOP, lines, results, undisturbed

pytest.importorskip("torch")

SHAPE = ("--replicas=1", "--nodes-per-replica=2", "--spares=1", "--standby=off", "--restarts-in-place=20")
EVERY_STEP = ("--keeper=snapshot", "--copies=2")
PLACES = ("forward", "update", "after")
LONG = pytest.mark.long


@pytest.mark.parametrize(
    ("wrapper", "kills"), [("fsdp", 1), pytest.param("fsdp", 10, marks=LONG), pytest.param("ddp", 3, marks=LONG)]
)
@pytest.mark.usefixtures("impatient_cluster")
@pytest.mark.compares
def test_kills_and_a_lost_node_repeat_at_most_one_update_each(devcluster, submit, tmp_path, wrapper, kills):
    steps = 3 * kills + 8
    faults = [f"{kill % 2}:{3 * kill + 6}:{PLACES[(kill + 1) % 3]}:kill" for kill in range(kills)]
    command = "python", LOOP, wrapper, str(steps), "1:3:forward:wait", *faults
    with contextlib.chdir(tmp_path):
        job = submit(*SHAPE, *(EVERY_STEP if wrapper == "fsdp" else ()), "--", *command)
    job.wait_until((tmp_path / "fault-3").exists)
    job.wait_until(lambda: len(list(job.run.glob("keepers/*.json"))) == 3)
    dead = job.events(Kind.RUN_STARTED)[0].data["replicas"][0][1]
    devcluster.kill_host(dead)
    try:
        down = ["scontrol", "update", f"NodeName={dead}", "State=DOWN", "Reason=Not responding"]
        subprocess.run(down, env=job.environ, check=True, timeout=30)
        job.wait_until(lambda: len(lines(tmp_path, "result-1")), seconds=500)
        output = job.finish(0)
    finally:
        devcluster.revive_host(dead)
    assert [event.data["bad"] for event in job.events(Kind.HOST_REPLACED)] == [dead]
    assert results(tmp_path) == undisturbed(tmp_path, wrapper, steps)
    resumed = [int(line.split()[1]) for line in lines(tmp_path, "resumes-0")[1:]]
    interrupted = [3, *(int(fault.split(":")[1]) for fault in faults)]
    # A fault in the forward pass of step N follows N - 1 updates.
    made = [step - (number == 0 or "forward" in faults[number - 1]) for number, step in enumerate(interrupted)]
    assert all(0 <= before - after <= 1 for before, after in zip(made, resumed, strict=True))
    assert max(Counter(lines(tmp_path, "updates-0")).values()) <= 2
    assert not list(tmp_path.glob("reads-*"))
    assert ("at most one update" if wrapper == "fsdp" else "no update") in output


@LONG
@pytest.mark.parametrize("index", [0, 1])
@pytest.mark.usefixtures("impatient_cluster")
@pytest.mark.compares
def test_without_a_spare_the_requeued_job_gets_the_lost_shard(devcluster, submit, tmp_path, index):
    """Only the other node's keeper has a copy of that shard. Node 0 runs the batch script."""
    command = "sh", "-c", 'cd "$0" && exec python "$@"', str(tmp_path), LOOP, "fsdp", "8", f"{index}:5:forward:wait"
    job = submit("--replicas=1", "--nodes-per-replica=2", *EVERY_STEP, "--", *command)
    job.wait_until((tmp_path / "fault-5").exists)
    dead = job.events(Kind.RUN_STARTED)[0].data["replicas"][0][index]
    devcluster.kill_host(dead)
    try:
        job.finish(0)
    finally:
        devcluster.revive_host(dead)
    assert [event.data["code"] for event in job.events(Kind.RUN_ENDED)] == [75, 0]
    assert results(tmp_path) == undisturbed(tmp_path, "fsdp", 8)
    assert int(lines(tmp_path, "resumes-0")[-1].split()[1]) in (3, 4)

"""A job of a higher partition preempts a run on a real Slurm, as sites configure it."""

import importlib.util
import os
import sys
from pathlib import Path
from signal import SIGTERM

import pytest

from slurm_ft.core.events import Kind
from tests.clusters.slurm import preemptible_job
from tests.processes.frameworks.recipes import assert_identical, command, records

start = preemptible_job.start  # the fixture

SAVES = Path(__file__).with_name("programs") / "saves.py"
LONG = pytest.mark.long


def start_counting(start, tmp_path, *prefix, **site):
    ledger = tmp_path / "ledger"
    job = start("--replicas=2", "--", *prefix, sys.executable, SAVES, ledger, 100_000, **site)
    job.until(Kind.PROGRESSED, count=2)
    return job


def counted(tmp_path, replica):
    lines = map(str.split, (tmp_path / "ledger").read_text().splitlines())
    return [int(step) for number, _, step in lines if int(number) == replica]


def preempt_and_check_save(job, tmp_path):
    reached = counted(tmp_path, 0)[-1]
    job.preempt()
    ended = job.has_stopped()
    assert ended.data["code"] == 75
    assert "preempted" in ended.data["why"]
    (save,) = job.events(Kind.SAVE_ENDED)
    assert save.data["complete"]
    assert save.data["parts"]["0"][0] >= reached
    assert len(job.events(Kind.RANKS_STARTED)) == 2
    assert not job.failures()
    return save


@pytest.mark.parametrize(
    "site",
    [
        pytest.param({}, id="grace time"),
        pytest.param({"user_signal": "B:USR2@120"}, id="send_user_signal", marks=LONG),
        pytest.param({"user_signal": "USR2@120"}, id="send_user_signal to the steps", marks=LONG),
        pytest.param({"user_signal": "B:TERM@120"}, id="send_user_signal with TERM", marks=LONG),
        pytest.param({"grace": 0}, id="no grace time", marks=LONG),
        pytest.param({"mode": "CANCEL"}, id="cancel after a grace time", marks=LONG),
    ],
)
@pytest.mark.compares
def test_preempted_run_saves_and_is_requeued(start, tmp_path, site):
    job = start_counting(start, tmp_path, **site)
    preempt_and_check_save(job, tmp_path)
    assert job.state() == ["PENDING", "1"]
    assert "the job was preempted" in (tmp_path / "job.log").read_text()
    for view in ("status", "report", "explain"):
        assert "the job was preempted" in job.call("slurm-ft", view, "run")


@LONG
@pytest.mark.compares
def test_job_that_is_cancelled_without_a_grace_time_saves_and_stays_ended(start, tmp_path):
    job = start_counting(start, tmp_path, mode="CANCEL", grace=0)
    preempt_and_check_save(job, tmp_path)
    assert job.state() == ["PREEMPTED", "0"]
    assert "submit it again" in (tmp_path / "job.log").read_text()


@LONG
def test_scancel_ends_a_preemptible_job_for_good(start, tmp_path):
    job = start_counting(start, tmp_path)
    job.call("scancel", job.id)
    assert job.has_stopped().data["code"] == 143
    assert job.state() == ["CANCELLED", "0"]


@LONG
def test_requeue_by_an_administrator_is_not_undone(start, tmp_path):
    job = start_counting(start, tmp_path)
    job.call("scontrol", "requeue", job.id)
    assert job.has_stopped().data["code"] == 143
    assert job.state() == ["PENDING", "1"]


@LONG
def test_sigterm_to_one_job_step_restarts_its_replica(start, tmp_path):
    job = start_counting(start, tmp_path)
    joined = job.events(Kind.AGENT_JOINED)[0]
    job.call("scancel", "--signal=TERM", f"{job.id}.{joined.data['step_id']}")
    job.until(Kind.PROGRESSED, count=3)
    assert [event.replica for event in job.events(Kind.RANKS_STARTED)[2:]] == [joined.replica]
    assert not job.events(Kind.STOP_REQUESTED)


@LONG
def test_job_that_has_lost_its_head_node_is_requeued_with_all_nodes(start, tmp_path):
    job = start_counting(start, tmp_path, node_timeout=10)
    job.cluster.kill_host("node1")
    job.wait_until(lambda: job.events(Kind.ADOPTED) and job.call("squeue", "-h", "--format=%N") == "node2")
    job.preempt()
    assert job.has_stopped().data["code"] == 75
    assert job.events(Kind.SAVED)
    assert job.state() == ["PENDING", "1"]
    job.cluster.revive_host("node1")
    (started,) = job.wait_until(lambda: job.events(Kind.RUN_STARTED)[1:])
    assert started.data["replicas"] == [["node1"], ["node2"]]


@LONG
@pytest.mark.compares
def test_program_outlives_its_wrapper_if_sigterm_reaches_all_processes(start, tmp_path):
    job = start_counting(start, tmp_path, "bash", "-c", '"$@"; echo finished', "wrapper", proctrack="linuxproc")
    save = preempt_and_check_save(job, tmp_path)
    assert job.events(Kind.RUN_ENDED)[0].t - save.t < 30  # the ranks did not need SIGKILL


@LONG
@pytest.mark.parametrize("victim", ["rank", "wrapper"])
def test_sigterm_to_one_process_is_a_failure_if_a_preemption_would_reach_it(start, tmp_path, victim):
    script = 'echo $$ > wrapper-$SLURM_FT_REPLICA; "$@" & echo $! > rank-$SLURM_FT_REPLICA; wait $!'
    job = start_counting(start, tmp_path, "bash", "-c", script, "wrapper", proctrack="linuxproc")
    os.kill(int((tmp_path / f"{victim}-1").read_text()), SIGTERM)
    job.until(Kind.PROGRESSED, count=3)
    assert [event.replica for event in job.events(Kind.RANK_FAILED)] == [1]
    assert not job.events(Kind.STOP_REQUESTED)


OWN_HANDLER = """
import os, signal, sys, time
from slurm_ft.train import report

def save(*_):
    with open("saves-" + os.environ["SLURM_FT_REPLICA"], "a", buffering=1) as file:
        file.write("begun ")
        file.flush()
        time.sleep(float(sys.argv[1]))
        file.write("ended")
    sys.exit()

signal.signal(signal.SIGTERM, save)
for step in range(1, 100_000):
    report(step)
    time.sleep(0.05)
"""


@LONG
@pytest.mark.parametrize("seconds", [0, 2])
def test_own_handler_runs_once_and_its_exit_does_not_finish_the_run(start, tmp_path, seconds):
    job = start("--replicas=2", "--", sys.executable, "-c", OWN_HANDLER, seconds, proctrack="linuxproc")
    job.until(Kind.PROGRESSED, count=2)
    job.preempt()
    assert job.has_stopped().data["code"] == 75
    assert job.state() == ["PENDING", "1"]
    assert [file.read_text() for file in tmp_path.glob("saves-*")] == ["begun ended"] * 2


FSDP = {"fsdp": True, "fsdp_config": {"version": 2, "state_dict_type": "SHARDED_STATE_DICT"}}
PAUSES = "1:4:forward:wait 1:12:forward:wait"
"""The preemption comes during step 4. The second pause keeps the training from finishing in the first job."""


@LONG
@pytest.mark.skipif(not importlib.util.find_spec("lightning"), reason="needs the dev extra")
@pytest.mark.parametrize(
    ("program", "recipe", "proctrack"),
    [
        pytest.param("lightning", {"kind": "Sharded"}, "pgid", id="sharded Lightning"),
        pytest.param("lightning", {"workers": 1, "augment": False}, "linuxproc", id="Lightning with workers"),
        pytest.param("trainer", {**FSDP, "enable_jit_checkpoint": True}, "pgid", id="sharded Trainer"),
        pytest.param("trainer", {"handler": True}, "pgid", id="Trainer with a handler"),
        pytest.param("lightning", {"handler": True}, "pgid", id="Lightning with a handler"),
    ],
)
@pytest.mark.compares
def test_framework_continues_exactly_after_a_preemption(request, start, tmp_path, program, recipe, proctrack):
    folder = tmp_path / "training"
    protected = folder / "protected"
    if program == "trainer":
        recipe = {**recipe, "save_strategy": "no"}
    needs_gpu = "fsdp" in recipe  # Accelerate shards only on an accelerator
    environ = request.getfixturevalue("rig").variables if needs_gpu else {}
    script = command(program, "python", **{str(folder): {**recipe, "faults": PAUSES}})
    job = start("--replicas=1", "--nodes-per-replica=2", "--", *script, proctrack=proctrack, environ=environ)
    job.wait_until((protected / "fault-0").exists)
    job.preempt()
    job.until(Kind.SAVE_ASKED, count=2)
    (protected / "continue-0").touch()
    if "handler" in recipe:
        job.wait_until(lambda: records(protected, "sigterm")[1:])
        (protected / "continue-1").touch()
    assert job.has_stopped().data["code"] == 75
    (save,) = job.events(Kind.SAVE_ENDED)
    assert save.data["complete"]
    if "enable_jit_checkpoint" in recipe:
        assert [path.name for path in protected.glob("checkpoint-*")] == [f"checkpoint-{save.data['step']}"]
        assert job.events(Kind.RUN_ENDED)[0].t - save.t < 30  # the ranks did not need SIGKILL

    (protected / "continue-1").touch()
    job.resume()
    assert_identical(folder, PAUSES)
    resumed = {row["step"] for row in records(protected, "update") if row["attempt"] == 2}
    assert min(resumed - {1}) > save.data["step"] >= 4  # torch takes an empty first step to load a sharded optimizer


@LONG
@pytest.mark.skipif(not importlib.util.find_spec("torchtitan"), reason="needs the torchtitan extra")
@pytest.mark.compares
def test_titan_continues_exactly_after_a_preemption(start, tmp_path):
    import torch
    from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

    def final_model(run):
        folder = tmp_path / run / "titan" / "final" / "step-30"
        dcp_to_torch_save(folder, tmp_path / "model.pt")
        state = torch.load(tmp_path / "model.pt")
        return {name: value for name, value in state.items() if isinstance(value, torch.Tensor)}

    titan = ("--replicas=2", "--min-replicas=2", "--", "titan", "--mode=per-step", "--steps=30", "--seed=1")
    job = start(*titan)
    reached = job.wait_until(lambda: job.events(Kind.COMMIT)[4:])[-1].data["train_step"]
    job.preempt()
    assert job.has_stopped().data["code"] == 75
    (save,) = job.events(Kind.SAVE_ENDED)
    job.resume()
    resumed_at = min(event.data["train_step"] for event in job.events(Kind.COMMIT) if event.data["attempt"] == 2)
    assert resumed_at == save.data["step"] + 1 > reached

    job.call("slurm-ft", "run", "--cluster=local", "--run-dir=undisturbed", *titan)
    torch.testing.assert_close(final_model("run"), final_model("undisturbed"), rtol=0, atol=0)

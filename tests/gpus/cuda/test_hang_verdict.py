"""On a GPU, all hosts run ahead and wait at the same line. The flight records still name the rank."""

import pytest

from slurm_ft.core.events import Kind
from tests.processes.local import hung_collectives
from tests.processes.local.running import environment
from tests.support.event_logs import logged


def verdicts(rig, *arguments, options=("--hang-after=0.6s",)):
    (rig.folder / "train.py").write_text(hung_collectives.PROGRAM)
    run = "slurm-ft", "run", "--cluster=local", "--run-dir=run", "--replicas=1", "--ranks-per-node=3"
    rig.call(*run, *options, "--", "python", "train.py", *arguments, base=environment())
    assert len(list(rig.folder.glob("run/replicas/0/attempt_1/flight_records/nccl*/rank_*"))) == 3
    return [event.data["what"] for event in logged(rig.folder / "run/events.jsonl", Kind.HANG_EXPLAINED)]


def expected(rig, fault):
    return [hung_collectives.expected(fault, logged(rig.folder / "run/events.jsonl", Kind.AGENT_JOINED))]


@pytest.mark.parametrize("fault", ["skip", "worker"])
def test_hang_names_the_missing_rank(rig, fault):
    assert verdicts(rig, fault) == expected(rig, fault)


@pytest.mark.parametrize("fault", ["operation", "size"])
def test_hang_names_the_mismatch(rig, fault):
    assert verdicts(rig, fault) == expected(rig, fault)
    findings = rig.take_findings()
    assert findings
    assert all("the ranks have launched different collectives" in finding for finding in findings)


def test_no_rank_is_blamed_for_a_stuck_gpu(rig):
    assert verdicts(rig, "backend") == [hung_collectives.ALL_ENTERED % hung_collectives.PLACES["count"]]


@pytest.mark.parametrize("fault", ["sleep", "late"])
def test_timeout_names_the_rank(rig, fault):
    rig.variables["TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC"] = "4000"
    assert verdicts(rig, fault, "timeout", options=()) == expected(rig, fault)

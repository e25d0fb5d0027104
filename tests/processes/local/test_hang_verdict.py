"""After a hang or a timeout on gloo, the views name the collective and the rank."""

import json
import sys

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.run_folder.postmortem import STACKS_FOLLOW
from tests.processes.local import hung_collectives
from tests.processes.local.running import run_command


def train(run, *arguments, options=("--hang-after=0.6s",), code=0):
    """Returns the job log."""
    program = run.folder / "train.py"
    program.write_text(hung_collectives.PROGRAM)
    run.start("--replicas=1", "--ranks-per-node=3", *options, command=(sys.executable, str(program), *arguments))
    head = run.completed()
    assert head.returncode == code, head.stderr
    return head.stdout + head.stderr


def verdicts(run):
    return [event.data["what"] for event in run.events(Kind.HANG_EXPLAINED)]


def expected(run, fault):
    return hung_collectives.expected(fault, run.events(Kind.AGENT_JOINED))


def test_skipped_collective_is_named_in_all_views(run):
    job_log = train(run, "skip")
    verdict = expected(run, "skip")
    assert verdicts(run) == [verdict]
    assert verdict in job_log
    for view in ("explain", "report"):
        assert verdict in run.call(view, str(run.paths.root)).stdout
    (replica,) = json.loads(run.call("explain", "--json", str(run.paths.root)).stdout)["replicas"]
    assert replica["first_failure"]["explanation"] == verdict

    dumps = run.paths.rank_log(0, 1, 0).parent / "flight_records/gloo"
    assert sorted(file.name for file in dumps.iterdir()) == ["rank_0", "rank_1", "rank_2"]
    analyzer = run_command([sys.executable, "-m", "torch.distributed.flight_recorder.fr_trace", dumps])
    assert "missing ranks: {2}" in analyzer.stderr, analyzer.stderr
    assert not (run.paths.rank_log(0, 2, 0).parent / "flight_records").exists()


@pytest.mark.parametrize("arguments", ["operation", "worker", "worker spawn", "worker forkserver", "freeze"])
def test_hang_names_the_rank(run, arguments):
    job_log = train(run, *arguments.split())
    assert verdicts(run) == [expected(run, arguments.split()[0])]
    assert "_worker_loop" not in job_log


def test_no_rank_is_blamed_if_all_have_entered(run):
    train(run, "backend")
    assert verdicts(run) == [hung_collectives.ALL_ENTERED % hung_collectives.PLACES["block"]]


@pytest.mark.parametrize("fault", ["sleep", "worker"])
def test_timeout_names_the_rank(run, fault):
    train(run, fault, "timeout", "destroy", options=())
    assert verdicts(run) == [expected(run, fault)]
    assert "in train" in run.log(0, 1, rank=2)
    assert STACKS_FOLLOW not in run.log(0, 1, rank=0)
    assert not run.events(Kind.HANG_LOCATED)
    assert len(list(run.paths.root.glob("replicas/0/attempt_1/flight_records/gloo/*"))) == 3


def test_without_records_the_stacks_remain(run):
    run.environment["TORCH_FR_BUFFER_SIZE"] = "0"
    train(run, "sleep")
    assert verdicts(run) == []
    assert run.events(Kind.HANG_LOCATED)[0].data["rank"] == 2
    assert not list(run.paths.root.glob("replicas/0/*/flight_records"))

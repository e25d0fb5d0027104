"""Unmodified Trainer and Lightning scripts on three nodes survive nine faults and the loss of a node."""

import importlib.util

import pytest

from slurm_ft.core.events import Kind
from tests.processes.frameworks.recipes import NINE_FAULTS, OPTIONS, assert_no_loss, command

FAULTS = f"{NINE_FAULTS} 1:3:forward:wait"
"""The node fails early. Later, the spare would go to the node of rank 0, which fails five times."""


@pytest.mark.skipif(not importlib.util.find_spec("lightning"), reason="needs the dev extra")
@pytest.mark.long
@pytest.mark.parametrize(("program", "recipe"), [("trainer", {"resumes": True}), ("lightning", {"ema": True})])
@pytest.mark.usefixtures("impatient_cluster")
@pytest.mark.compares
def test_weights_are_bit_identical(devcluster, submit, tmp_path, program, recipe):
    folder = tmp_path / "training"
    script = command(program, **{str(folder): {**recipe, "faults": FAULTS}})
    job = submit(*OPTIONS, "--nodes-per-replica=3", "--spares=1", "--", *script)
    job.wait_until((folder / "protected" / "fault-9").exists, "the third training step", seconds=450)
    node = [event.data["host"] for event in job.events(Kind.AGENT_JOINED) if event.data["index"] == 1][-1]
    devcluster.kill_host(node)
    try:
        job.wait_until((folder / "protected" / "finished").exists, "the end of training")
        job.finish(0)
    finally:
        devcluster.revive_host(node)
    assert job.events(Kind.HOST_REPLACED)[0].data["bad"] == node
    assert_no_loss(folder, FAULTS)
    if program == "trainer":
        assert len(list(folder.glob("protected/set-aside/checkpoint-5.*"))) == 1

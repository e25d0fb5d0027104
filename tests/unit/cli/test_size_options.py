"""Options that size a pod or a planned run."""

import pytest

from tests.unit.submit.command_line import call


@pytest.mark.parametrize(
    ("option", "message"),
    [("--head-mem=2", "--head-mem 2 is too little"), ("--mem=lots", "--mem: `lots` is not a size\nhint: write")],
)
def test_invalid_pod_memory_names_the_option(option, message):
    pods = ("--cluster=kubernetes", "--namespace=test", "--image=image", "--volume=runs:/runs")
    result = call("submit", "--dry-run", *pods, option, "--", "python", "train.py")
    assert result.exit_code == 2 and message in result.stderr


def test_plan_accepts_nodes():
    assert "4 nodes for" in call("plan", "--nodes=4", "--time=1h", "--step=4s", "--state=1GB", "--spares=0").stdout

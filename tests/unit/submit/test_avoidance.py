"""--exclude for the nodes with a bad record."""

import pytest

from slurm_ft.core.spec import HostSpec
from slurm_ft.launch import marks
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit.avoidance import exclude_options

EXCLUDE = HostSpec(node_records="/records", bad_nodes="exclude")


@pytest.fixture(autouse=True)
def eight_nodes(monkeypatch):
    monkeypatch.setattr(marks, "load", lambda host: marks.Marks(("retired", "n5", "n2", "n7")))
    monkeypatch.setattr(SlurmClient, "node_names", lambda self: frozenset(f"n{number}" for number in range(8)))


@pytest.mark.parametrize(
    ("host", "options", "needed", "expected"),
    [
        (EXCLUDE, {}, "none", ("--exclude=n[2,5]",)),
        (EXCLUDE, {"exclude": '"n[0-1]"'}, "none", ("--exclude=n[0-1],n[2,5]",)),
        (EXCLUDE, {"exclude": "./file"}, "none", ()),
        (EXCLUDE, {}, "2", ("--exclude=n5",)),
        (EXCLUDE, {}, "5", ()),
        (HostSpec(node_records="/records"), {}, "none", ()),
    ],
    ids=["the worst quarter", "adds to the user's", "file", "fewer", "none", "not asked"],
)
def test_exclusion_leaves_the_job_able_to_start(host, options, needed, expected):
    assert exclude_options(host, options, lambda more: needed in more[0]) == expected

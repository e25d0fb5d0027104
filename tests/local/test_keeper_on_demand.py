"""Keepers that start because a rank asks for them. tests/cluster/test_one_replica.py covers a lost node."""

from pathlib import Path

from slurm_ft.core.events import Kind
from tests.local.running import PYTHON

SHARDED = str(Path(__file__).parent / "programs" / "sharded.py")


def test_keeper_off_refuses_the_request(run):
    run.start("--keeper=off", command=(PYTHON, SHARDED, str(run.folder)))
    assert run.finished() == 0
    assert "no keeper" in run.log(0, 1) and not run.events(Kind.KEEPER)

"""Keepers that start because a rank asks for them. tests/clusters/slurm/test_one_replica.py covers a lost node."""

from slurm_ft.core.events import Kind
from tests.processes.local.running import PYTHON
from tests.processes.local.stand_ins import SHARDED


def test_keeper_off_refuses_the_request(run):
    run.start("--keeper=off", command=(PYTHON, SHARDED, str(run.folder)))
    assert run.finished() == 0
    assert "no keeper" in run.log(0, 1) and not run.events(Kind.KEEPER)

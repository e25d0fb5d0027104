"""A rank in a minority quorum commits only with the controller's confirmation."""

from datetime import timedelta
from types import SimpleNamespace

import pytest

from slurm_ft.train.replicas import fencing


class ManagerClient:
    """torchft's client in a replica of one rank, whose vote therefore decides."""

    def __init__(self, members):
        self.members = members

    def _quorum(self, **options):
        return SimpleNamespace(max_step=options["step"], quorum_id=7, replica_world_size=self.members)

    def should_commit(self, rank, step, vote, timeout):
        return vote


@pytest.mark.parametrize(
    ("members", "refusal", "committed"),
    [(1, "no answer", False), (1, "", True), (2, "no answer", True)],
    ids=["refused minority", "confirmed minority", "majority"],
)
def test_minority_commits_only_if_confirmed(monkeypatch, members, refusal, committed):
    monkeypatch.setattr(fencing, "refusal", lambda *_: refusal)
    client = fencing.FencedClient(ManagerClient(members), majority=2, ranks=1)
    client.request_quorum(step=3)
    assert client.should_commit(0, 3, True, timedelta(seconds=60)) is committed
    assert client.lineage == (7 if committed else 0)

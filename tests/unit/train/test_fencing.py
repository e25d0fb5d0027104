"""When a rank needs the controller's confirmation to commit."""

from datetime import timedelta
from types import SimpleNamespace

import pytest

from slurm_ft.train.replicas import fencing
from slurm_ft.train.replicas.fencing import Confirmed, NoReply, Refused


class ManagerClient:
    """torchft's client in a replica of one rank, whose vote therefore decides."""

    def __init__(self, members):
        self.members = members
        self.id = 7

    def _quorum(self, **options):
        return SimpleNamespace(max_step=options["step"], quorum_id=self.id, replica_world_size=self.members, heal=False)

    def should_commit(self, rank, step, vote, timeout):
        return vote


@pytest.mark.parametrize(
    ("members", "answer", "committed"),
    [(1, Refused("no answer"), False), (1, Confirmed(), True), (2, Refused("no answer"), True)],
    ids=["refused minority", "confirmed minority", "majority"],
)
def test_minority_commits_only_if_confirmed(monkeypatch, members, answer, committed):
    monkeypatch.setattr(fencing, "request_confirmation", lambda *_: answer)
    client = fencing.FencedClient(ManagerClient(members), majority=2, ranks=1)
    client.request_quorum(step=3)
    assert client.should_commit(0, 3, True, timedelta(seconds=60)) is committed
    assert client.lineage == (7 if committed else 0)


@pytest.mark.parametrize(
    ("members", "replies", "commits"),
    [
        (2, [Refused("a newer state")], [False]),
        (2, [NoReply()], [False]),
        (2, [Confirmed(), NoReply()], [True, True]),
        (1, [Confirmed(), NoReply()], [True, False]),
        (2, [Confirmed(), Refused("a newer state"), NoReply()], [True, False, False]),
    ],
    ids=["refused", "restarted", "kept training", "minority", "known to be outdated"],
)
def test_only_a_majority_that_kept_training_commits_without_the_controller(monkeypatch, members, replies, commits):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "3")
    pending = iter(replies)
    monkeypatch.setattr(fencing, "request_confirmation", lambda *_: next(pending))
    client = fencing.FencedClient(ManagerClient(members), majority=2, ranks=1)
    for step, committed in enumerate(commits, 3):
        client.inner.id += 1
        client.request_quorum(step=step)
        assert client.should_commit(0, step, True, timedelta(seconds=60)) is committed


@pytest.mark.parametrize(("members", "questions"), [(3, 0), (2, 1)])
def test_healthy_steps_do_not_ask_the_controller(monkeypatch, members, questions):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "3")
    asked = []
    monkeypatch.setattr(fencing, "request_confirmation", lambda *question: asked.append(question) or Confirmed())
    client = fencing.FencedClient(ManagerClient(members), majority=2, ranks=1)
    for step in range(3, 9):
        client.request_quorum(step=step)
        assert client.should_commit(0, step, True, timedelta(seconds=60))
    assert len(asked) == questions

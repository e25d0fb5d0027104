"""From the packets of ranks to the few messages that the controller gets, and to what it records of them."""

from __future__ import annotations

import time
from typing import Any

import pytest

from slurm_ft.agent import aggregator as module
from slurm_ft.agent import outbox as outboxes
from slurm_ft.agent.aggregator import ReportAggregator
from slurm_ft.agent.outbox import Outbox

Messages = list[dict[str, Any]]


def observed() -> tuple[ReportAggregator, Messages]:
    sent: Messages = []
    return ReportAggregator(3, sent.append), sent


def packet(kind: str, **fields: Any) -> dict[str, Any]:
    return {"type": kind, "m": time.monotonic(), **fields}


def types(sent: Messages) -> list[str]:
    return [message["type"] for message in sent]


def test_progress_waits_for_the_next_flush_and_only_the_last_is_sent() -> None:
    news, sent = observed()
    for step in range(100):
        news.handle_packet(1, packet("progress", step=step, loss=100.0 - step, tokens=10 * step))
    assert sent == []
    news.flush()
    news.flush()
    assert 0.0 <= sent[0].pop("age") < 60.0, "how old it is"
    assert sent == [{"type": "progress", "attempt": 3, "rank": 1, "step": 99, "loss": 1.0, "tokens": 990}]


def test_a_loss_without_a_step_belongs_to_the_last_step() -> None:
    news, sent = observed()
    news.handle_packet(0, packet("progress", loss=2.0))
    news.flush()
    assert sent == []
    news.handle_packet(0, packet("progress", step=7))
    news.handle_packet(0, packet("progress", loss=1.0))
    news.flush()
    del sent[0]["age"]
    assert sent == [{"type": "progress", "attempt": 3, "rank": 0, "step": 7, "loss": 1.0, "tokens": None}]


def test_a_new_phase_a_quorum_and_an_error_are_sent_at_once_with_their_age() -> None:
    news, sent = observed()
    for _ in range(2):
        news.handle_packet(0, packet("progress", phase="joined"))
    news.handle_packet(0, packet("quorum", quorum_id=7, step=2))
    news.handle_packet(0, packet("torchft_error", error="gone"))
    assert types(sent) == ["phase", "quorum", "torchft_error"]
    assert all(message["attempt"] == 3 and message["age"] > 0 for message in sent)


def test_a_host_is_in_a_checkpoint_until_its_last_rank_has_left_it() -> None:
    """Said twice for each checkpoint, and not by each rank: the log of a month holds it."""
    sent: Messages = []
    observed = ReportAggregator(3, sent.append, first=8)
    for phase, ranks in (("train", (8, 9)), ("checkpoint", (9, 8)), ("train", (8, 9)), ("eval", (8,))):
        for rank in ranks:
            observed.handle_packet(rank, packet("progress", phase=phase))
    assert [(message["rank"], message["phase"]) for message in sent] == [
        (8, "train"), (8, "checkpoint"), (8, "train"), (8, "eval"),
    ]  # fmt: skip


def test_a_rank_that_commits_again_has_left_its_checkpoint_without_a_word() -> None:
    """The controller knows that by the commit. The next checkpoint is told."""
    news, sent = observed()
    for step in (1, 2):
        news.handle_packet(0, packet("progress", phase="checkpoint"))
        news.handle_packet(0, packet("commit", step=step, committed=True, quorum_id=7))
    assert types(sent) == ["phase", "commit", "phase", "commit"]


def test_a_commit_carries_the_last_progress_and_how_many_steps_it_covers() -> None:
    news, sent = observed()
    for step in (1, 2, 2, 3):
        news.handle_packet(0, packet("progress", step=step, loss=0.5, tokens=step))
    news.handle_packet(0, packet("commit", step=1, committed=True, quorum_id=7))
    news.handle_packet(0, packet("progress", step=4, loss=0.25))
    news.handle_packet(0, packet("commit", step=2, committed=False, quorum_id=7))
    first, second = sent
    assert (first["train_step"], first["lost"], first["committed"]) == (3, 3, True)
    assert (second["train_step"], second["lost"], second["loss"], second["tokens"]) == (4, 1, 0.25, 3)


def test_a_second_vote_on_the_same_work_says_so_and_covers_the_same_steps() -> None:
    news, sent = observed()
    for step in (1, 2, 3):
        news.handle_packet(0, packet("progress", step=step))
    news.handle_packet(0, packet("commit", step=1, committed=False, quorum_id=7))
    news.handle_packet(0, packet("again"))
    news.handle_packet(0, packet("commit", step=1, committed=True, quorum_id=8))
    news.handle_packet(0, packet("progress", step=4))
    news.handle_packet(0, packet("commit", step=2, committed=True, quorum_id=8))
    assert [(message["lost"], message.get("again", False)) for message in sent] == [(3, False), (3, True), (1, False)]


def test_work_that_a_peers_state_has_replaced_meanwhile_is_not_voted_on_again() -> None:
    news, sent = observed()
    news.handle_packet(0, packet("commit", step=1, committed=False, quorum_id=7))
    news.handle_packet(0, packet("again"))
    news.handle_packet(0, packet("progress", phase="healed", source="peer", source_step=2))
    news.handle_packet(0, packet("commit", step=2, committed=True, quorum_id=8))
    assert "again" not in sent[-1]


def test_a_commit_without_any_progress_covers_one_step() -> None:
    news, sent = observed()
    news.handle_packet(0, packet("commit", step=1, committed=False))
    assert (sent[0]["lost"], sent[0]["train_step"]) == (1, None)


def test_later_commits_wait_to_be_told_as_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "UNBATCHED_COMMITS", 2)
    sent: Messages = []
    outbox = Outbox(sent.append)
    observed = ReportAggregator(3, outbox.send, outbox.add_commits)
    for step in range(1, 9):
        observed.handle_packet(0, packet("progress", step=10 * step, loss=0.5))
        observed.handle_packet(1, packet("commit", step=step, committed=True, quorum_id=7))  # says the same as rank 0
        if step == 7:
            observed.handle_packet(0, packet("torchft_error", error="gone"))
        observed.handle_packet(0, packet("commit", step=step, committed=step != 7, quorum_id=7))
    assert types(sent) == ["commit", "commit", "commits", "commits"]
    outbox.send({"type": "cleared"})
    assert types(sent)[4:] == ["commits", "cleared"], "what came before is told before"
    joined, failed, last = sent[2:5]
    assert (joined["steps"], joined["train"], joined["votes"], joined["attempt"]) == ([3, 6], (30, 60), 6, 3)
    assert (failed["steps"], failed["committed"], failed["error"]) == ([7, 7], False, "gone")
    assert (last["steps"], last["votes"]) == ([8, 8], 8)


def test_an_error_that_no_vote_tells_of_is_told_by_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "UNBATCHED_COMMITS", 0)
    sent: Messages = []
    outbox = Outbox(sent.append)
    observed = ReportAggregator(3, outbox.send, outbox.add_commits)
    observed.handle_packet(0, packet("commit", step=1, committed=True, quorum_id=7))
    for _ in range(3):
        observed.handle_packet(0, packet("torchft_error", error="gone"))
    observed.flush()
    observed.flush()
    assert types(sent) == ["commits", "torchft_error"]


def test_news_that_cannot_be_kept_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outboxes, "MAX_MESSAGES", 3)
    outbox = Outbox(lambda message: None)
    for _ in range(5):
        outbox.send({"type": "commit"})
    assert (outbox.first, outbox.last, outbox.lost) == (3, 5, 2)


def test_a_host_tells_the_progress_of_one_rank_whose_loss_may_be_anothers() -> None:
    news, sent = observed()
    news.handle_packet(0, packet("progress", step=5, loss=1.5))  # the last stage of a pipeline
    news.handle_packet(1, packet("progress", step=6))
    news.handle_packet(2, packet("progress", step=6))
    news.flush()
    news.flush()
    assert [(message["step"], message["loss"]) for message in sent] == [(6, 1.5)]


def test_what_commits_tell_is_not_told_as_progress_but_for_the_last_word(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "UNBATCHED_COMMITS", 0)
    sent: Messages = []
    observed = ReportAggregator(3, sent.append, lambda *_: None)
    for step, last in ((1, False), (2, True)):
        observed.handle_packet(0, packet("commit", step=step, committed=True, quorum_id=7))
        for rank in range(8):
            observed.handle_packet(rank, packet("progress", step=step, loss=0.5))
        observed.flush(last)
    assert [message["step"] for message in sent] == [2]


def test_progress_since_the_last_commit_is_told_when_no_more_commits_come(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "UNBATCHED_COMMITS", 0)
    sent: Messages = []
    observed = ReportAggregator(3, sent.append, lambda *_: None)
    observed.handle_packet(0, packet("commit", step=1, committed=True, quorum_id=7))
    observed.handle_packet(0, packet("progress", step=2))
    observed.flush()
    assert sent == []
    observed.flush()
    observed.flush()
    assert [message["step"] for message in sent] == [2]


def test_progress_without_commits_waits_for_signs_of_life_after_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "UNBATCHED_COMMITS", 2)
    observed = ReportAggregator(3, lambda _: None, lambda *_: None)
    settled = []
    for step in range(4):
        observed.handle_packet(1, packet("progress", step=step))
        observed.flush()
        settled.append(observed.settled)
    assert settled == [False, False, True, True]
    assert not observed.joins, "its first commit is told at once"


LOOK = {"size": 9, "whole": False, "eps": 1e-7, "norm": 1.0, "sums": [0.5]}


def test_a_host_tells_of_its_ranks_weights_as_one_and_rarely(monkeypatch: pytest.MonkeyPatch) -> None:
    """Signs of life leave every 10 s, and a step takes 2 s: one of three signs is a period of 15 steps."""
    monkeypatch.setattr(module, "UNBATCHED_COMMITS", 2)
    clock = [100.0]
    monkeypatch.setattr(module.time, "monotonic", lambda: clock[0])
    sent: Messages = []
    observed = ReportAggregator(3, sent.append, lambda *_: None, every=10.0)
    for step in range(1, 41):
        clock[0] += 2.0
        for rank in (0, 1):
            observed.handle_packet(
                rank, {"type": "commit", "m": clock[0], "step": step, "committed": True, "quorum_id": 7}
            )
            observed.handle_packet(rank, {"type": "weights", "m": clock[0], "step": step, "quorum_id": 7, **LOOK})
        observed.flush()
    told = [message for message in sent if message["type"] == "weights"]
    assert [message["step"] for message in told] == [1, 2, 16, 32], "the first ones all"
    assert all(message["ranks"] == {0: LOOK, 1: LOOK} and message["quorum_id"] == 7 for message in told)


def test_a_controller_of_an_older_installation_hears_of_each_ranks_weights() -> None:
    news, sent = observed()
    for rank in (0, 1):
        news.handle_packet(rank, packet("weights", step=4, quorum_id=7, **LOOK))
    assert [(message["rank"], message["norm"]) for message in sent] == [(0, 1.0), (1, 1.0)]


@pytest.mark.parametrize(
    "fields",
    [{"type": "of a newer version"}, {}, {"type": None}, {"type": "progress"}, {"type": "progress", "step": "x"},
     {"type": "progress", "step": 1.5}],
)  # fmt: skip
def test_what_is_not_understood_is_passed_over(fields: dict[str, Any]) -> None:
    news, sent = observed()
    news.handle_packet(0, fields)
    news.flush()
    assert sent == []


def test_ranks_wait_for_a_quorum_until_they_say_something_else() -> None:
    news, sent = observed()
    for rank in (0, 1):
        news.handle_packet(rank, packet("waits"))
    assert news.waiting == {0, 1}
    news.handle_packet(1, packet("quorum", quorum_id=1, step=2))
    assert news.waiting == {0}
    assert sent == []


def test_a_loss_that_is_no_number_is_left_out() -> None:
    """A text would stop every reader that formats it."""
    news, sent = observed()
    news.handle_packet(0, packet("progress", step=1, loss="[1.5, 2.5]", tokens="many"))
    news.flush()
    assert (sent[0]["step"], sent[0]["loss"], sent[0]["tokens"]) == (1, None, None)

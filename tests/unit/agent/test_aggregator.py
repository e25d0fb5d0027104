"""Tests the aggregation of rank packets into reports for the controller."""

from __future__ import annotations

import time
from typing import Any

import pytest

from slurm_ft.agent import aggregator as module
from slurm_ft.agent.aggregator import ReportAggregator
from slurm_ft.agent.outbox import Outbox
from slurm_ft.controller.dispatch import REPORT_TYPES
from slurm_ft.wire.rank_packets import FORWARDED, FROM_RANK_0

Messages = list[dict[str, Any]]


def make_aggregator() -> tuple[ReportAggregator, Messages]:
    sent: Messages = []
    return ReportAggregator(3, sent.append, lambda *_: None), sent


def packet(kind: str, **fields: Any) -> dict[str, Any]:
    return {"type": kind, "m": time.monotonic(), **fields}


def types(sent: Messages) -> list[str]:
    return [message["type"] for message in sent]


def test_forwarded_packet_has_only_its_declared_fields() -> None:
    aggregator, sent = make_aggregator()
    for rank in (0, 1):
        aggregator.handle_packet(rank, packet("data_mode", exact=True, attempt=9, other=1))
    del sent[0]["age"]
    declared = {"exact": True, "skipped_step": None, "retries": None}
    assert sent == [{"type": "data_mode", "attempt": 3, "rank": 0, **declared}]


def test_controller_accepts_all_forwarded_packets() -> None:
    assert FROM_RANK_0 <= FORWARDED.keys() <= REPORT_TYPES


def test_flush_sends_only_the_latest_progress() -> None:
    aggregator, sent = make_aggregator()
    for step in range(100):
        aggregator.handle_packet(1, packet("progress", step=step, loss=100.0 - step, tokens=10 * step))
    assert sent == []
    aggregator.flush()
    aggregator.flush()
    assert 0.0 <= sent[0].pop("age") < 60.0, "how old it is"
    steps = {"step": 99, "first_step": 0, "stride": 1}
    assert sent == [{"type": "progress", "attempt": 3, "rank": 1, "loss": 1.0, "tokens": 990, **steps}]


def test_total_steps_is_kept_and_a_phase_is_truncated() -> None:
    aggregator, sent = make_aggregator()
    aggregator.handle_packet(0, packet("progress", step=10, total_steps=500, phase="x" * 4000))
    aggregator.handle_packet(0, packet("progress", step=20, total_steps="many"))
    aggregator.flush()
    phase, sample = sent
    assert len(phase["phase"]) == module.MAX_PHASE_LENGTH
    assert (sample["total_steps"], sample["first_step"], sample["stride"]) == (500, 10, 10)


def test_loss_without_a_step_applies_to_the_last_step() -> None:
    aggregator, sent = make_aggregator()
    aggregator.handle_packet(0, packet("progress", loss=2.0))
    aggregator.flush()
    assert sent == []
    aggregator.handle_packet(0, packet("progress", step=7))
    aggregator.handle_packet(0, packet("progress", loss=1.0))
    aggregator.flush()
    del sent[0]["age"]
    steps = {"step": 7, "first_step": 7}
    assert sent == [{"type": "progress", "attempt": 3, "rank": 0, "loss": 1.0, "tokens": None, **steps}]


def test_phase_quorum_and_error_are_sent_immediately() -> None:
    aggregator, sent = make_aggregator()
    for _ in range(2):
        aggregator.handle_packet(0, packet("progress", phase="joined"))
    aggregator.handle_packet(0, packet("quorum", quorum_id=7, step=2))
    aggregator.handle_packet(0, packet("torchft_error", error="gone"))
    assert types(sent) == ["phase", "quorum", "torchft_error"]
    assert all(message["attempt"] == 3 and message["age"] > 0 for message in sent)


def test_node_is_checkpointing_until_its_last_rank_finishes() -> None:
    """Two reports per checkpoint and node keep the event log of a long run small."""
    sent: Messages = []
    aggregator = ReportAggregator(3, sent.append, lambda *_: None, first_rank=8)
    for phase, ranks in (("train", (8, 9)), ("checkpoint", (9, 8)), ("train", (8, 9)), ("eval", (8,))):
        for rank in ranks:
            aggregator.handle_packet(rank, packet("progress", phase=phase))
    assert [(message["rank"], message["phase"]) for message in sent] == [
        (8, "train"), (8, "checkpoint"), (8, "train"), (8, "eval"),
    ]  # fmt: skip


def test_commit_ends_the_checkpoint_phase() -> None:
    """The controller infers this from the commit, so only the next checkpoint is reported."""
    aggregator, sent = make_aggregator()
    for step in (1, 2):
        aggregator.handle_packet(0, packet("progress", phase="checkpoint"))
        aggregator.handle_packet(0, packet("commit", step=step, committed=True, quorum_id=7))
    assert types(sent) == ["phase", "commit", "phase", "commit"]


def test_commit_includes_progress_and_step_count() -> None:
    aggregator, sent = make_aggregator()
    for step in (1, 2, 2, 3):
        aggregator.handle_packet(0, packet("progress", step=step, loss=0.5, tokens=step))
    aggregator.handle_packet(0, packet("commit", step=1, committed=True, quorum_id=7))
    aggregator.handle_packet(0, packet("progress", step=4, loss=0.25))
    aggregator.handle_packet(0, packet("commit", step=2, committed=False, quorum_id=7))
    first, second = sent
    assert (first["train_step"], first["lost"], first["committed"]) == (3, 3, True)
    assert (second["train_step"], second["lost"], second["loss"], second["tokens"]) == (4, 1, 0.25, 3)


def test_retried_vote_covers_the_same_steps() -> None:
    aggregator, sent = make_aggregator()
    for step in (1, 2, 3):
        aggregator.handle_packet(0, packet("progress", step=step))
    aggregator.handle_packet(0, packet("commit", step=1, committed=False, quorum_id=7))
    aggregator.handle_packet(0, packet("again"))
    aggregator.handle_packet(0, packet("commit", step=1, committed=True, quorum_id=8))
    aggregator.handle_packet(0, packet("progress", step=4))
    aggregator.handle_packet(0, packet("commit", step=2, committed=True, quorum_id=8))
    assert [(message["lost"], message.get("again", False)) for message in sent] == [(3, False), (3, True), (1, False)]


def test_healing_cancels_a_retry() -> None:
    aggregator, sent = make_aggregator()
    aggregator.handle_packet(0, packet("commit", step=1, committed=False, quorum_id=7))
    aggregator.handle_packet(0, packet("again"))
    aggregator.handle_packet(0, packet("progress", phase="healed", source="peer", source_step=2))
    aggregator.handle_packet(0, packet("commit", step=2, committed=True, quorum_id=8))
    assert "again" not in sent[-1]


def test_commit_without_progress_covers_one_step() -> None:
    aggregator, sent = make_aggregator()
    aggregator.handle_packet(0, packet("commit", step=1, committed=False))
    assert (sent[0]["lost"], sent[0]["train_step"]) == (1, None)


def test_later_commits_are_batched(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "UNBATCHED_COMMITS", 2)
    sent: Messages = []
    outbox = Outbox(sent.append)
    aggregator = ReportAggregator(3, outbox.send, outbox.add_commits)
    for step in range(1, 9):
        aggregator.handle_packet(0, packet("progress", step=10 * step, loss=0.5))
        aggregator.handle_packet(1, packet("commit", step=step, committed=True, quorum_id=7))  # says the same as rank 0
        if step == 7:
            aggregator.handle_packet(0, packet("torchft_error", error="gone"))
        aggregator.handle_packet(0, packet("commit", step=step, committed=step != 7, quorum_id=7))
    assert types(sent) == ["commit", "commit", "commits", "commits"]
    outbox.send({"type": "cleared"})
    assert types(sent)[4:] == ["commits", "cleared"], "order is preserved"
    joined, failed, last = sent[2:5]
    assert (joined["steps"], joined["train"], joined["votes"], joined["attempt"]) == ([3, 6], (30, 60), 6, 3)
    assert (failed["steps"], failed["committed"], failed["error"]) == ([7, 7], False, "gone")
    assert (last["steps"], last["votes"]) == ([8, 8], 8)


def test_error_without_a_failed_vote_is_sent_separately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "UNBATCHED_COMMITS", 0)
    sent: Messages = []
    outbox = Outbox(sent.append)
    aggregator = ReportAggregator(3, outbox.send, outbox.add_commits)
    aggregator.handle_packet(0, packet("commit", step=1, committed=True, quorum_id=7))
    for _ in range(3):
        aggregator.handle_packet(0, packet("torchft_error", error="gone"))
    aggregator.flush()
    aggregator.flush()
    assert types(sent) == ["commits", "torchft_error"]


def test_loss_may_come_from_another_rank() -> None:
    aggregator, sent = make_aggregator()
    aggregator.handle_packet(0, packet("progress", step=5, loss=1.5))  # the last stage of a pipeline
    aggregator.handle_packet(1, packet("progress", step=6))
    aggregator.handle_packet(2, packet("progress", step=6))
    aggregator.flush()
    aggregator.flush()
    assert [(message["step"], message["loss"]) for message in sent] == [(6, 1.5)]


def test_progress_in_commits_is_repeated_only_on_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "UNBATCHED_COMMITS", 0)
    sent: Messages = []
    aggregator = ReportAggregator(3, sent.append, lambda *_: None)
    for step, last in ((1, False), (2, True)):
        aggregator.handle_packet(0, packet("commit", step=step, committed=True, quorum_id=7))
        for rank in range(8):
            aggregator.handle_packet(rank, packet("progress", step=step, loss=0.5))
        aggregator.flush(last)
    assert [message["step"] for message in sent] == [2]


def test_progress_is_sent_when_commits_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "UNBATCHED_COMMITS", 0)
    sent: Messages = []
    aggregator = ReportAggregator(3, sent.append, lambda *_: None)
    aggregator.handle_packet(0, packet("commit", step=1, committed=True, quorum_id=7))
    aggregator.handle_packet(0, packet("progress", step=2))
    aggregator.flush()
    assert sent == []
    aggregator.flush()
    aggregator.flush()
    assert [message["step"] for message in sent] == [2]


def test_attempt_without_commits_reaches_steady_state(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "UNBATCHED_COMMITS", 2)
    aggregator = ReportAggregator(3, lambda _: None, lambda *_: None)
    settled = []
    for step in range(4):
        aggregator.handle_packet(1, packet("progress", step=step))
        aggregator.flush()
        settled.append(aggregator.settled)
    assert settled == [False, False, True, True]
    assert not aggregator.batching, "the first commit is not batched"


CHECKSUMS = {"size": 9, "whole": False, "fragments": 1, "norm": 1.0, "sums": [0.5]}


def test_weight_checksums_are_merged_and_sampled(monkeypatch: pytest.MonkeyPatch) -> None:
    """With 10 s heartbeats and 2 s steps, three heartbeats are 15 steps, which rounds up to 16."""
    monkeypatch.setattr(module, "UNBATCHED_COMMITS", 2)
    clock = [100.0]
    monkeypatch.setattr(module.time, "monotonic", lambda: clock[0])
    sent: Messages = []
    aggregator = ReportAggregator(3, sent.append, lambda *_: None, heartbeat_interval=10.0)
    for step in range(1, 41):
        clock[0] += 2.0
        for rank in (0, 1):
            aggregator.handle_packet(
                rank, {"type": "commit", "m": clock[0], "step": step, "committed": True, "quorum_id": 7}
            )
            aggregator.handle_packet(
                rank, {"type": "weights", "m": clock[0], "step": step, "quorum_id": 7, **CHECKSUMS}
            )
        aggregator.flush()
    reports = [message for message in sent if message["type"] == "weights"]
    assert [message["step"] for message in reports] == [1, 2, 16, 32], "the first steps are not sampled"
    assert all(message["ranks"] == {0: CHECKSUMS, 1: CHECKSUMS} and message["quorum_id"] == 7 for message in reports)


@pytest.mark.parametrize(
    "fields",
    [{"type": "of a newer version"}, {}, {"type": None}, {"type": "progress"}, {"type": "progress", "step": "x"},
     {"type": "progress", "step": 1.5}],
)  # fmt: skip
def test_unknown_packets_are_ignored(fields: dict[str, Any]) -> None:
    aggregator, sent = make_aggregator()
    aggregator.handle_packet(0, fields)
    aggregator.flush()
    assert sent == []


def test_any_other_packet_ends_a_quorum_wait() -> None:
    aggregator, sent = make_aggregator()
    for rank in (0, 1):
        aggregator.handle_packet(rank, packet("waits"))
    assert aggregator.activity.waiting == {0, 1}
    aggregator.handle_packet(1, packet("quorum", quorum_id=1, step=2))
    assert aggregator.activity.waiting == {0}
    assert sent == []


def test_non_numeric_metrics_are_dropped() -> None:
    """A string would break every reader that formats the loss."""
    aggregator, sent = make_aggregator()
    aggregator.handle_packet(0, packet("progress", step=1, loss="[1.5, 2.5]", tokens="many"))
    aggregator.flush()
    assert (sent[0]["step"], sent[0]["loss"], sent[0]["tokens"]) == (1, None, None)


def test_losses_computed_before_healing_are_left_out() -> None:
    aggregator, sent = make_aggregator()
    for item in (
        packet("member", id="a"),
        packet("progress", step=1, loss=6.8),
        packet("progress", phase="healed", source="peer", source_step=40),
        packet("commit", step=40, committed=True),
        packet("progress", step=41, loss=6.7),
        packet("commit", step=41, committed=True),
        packet("progress", step=42, loss=2.5),
    ):
        aggregator.handle_packet(0, item)
        aggregator.flush()
    assert {message.get("loss") for message in sent} == {None, 2.5}


def test_first_loss_after_the_step_of_a_heal_is_kept_with_its_step():
    aggregator, sent = make_aggregator()
    for item in (
        packet("member", id="a"),
        packet("progress", phase="healed", source="peer", source_step=40),
        packet("progress", step=41),  # the program has withheld the outdated loss
        packet("progress", step=50, loss=2.5),
        packet("progress", step=52),
    ):
        aggregator.handle_packet(0, item)
    aggregator.flush()
    assert (sent[-1]["step"], sent[-1]["loss"], sent[-1]["loss_step"]) == (52, 2.5, 50)


def test_announcements_follow_the_steps_so_far_and_leave_the_phase_as_it_is() -> None:
    aggregator, sent = make_aggregator()
    aggregator.handle_packet(1, packet("progress", phase="eval", step=9))
    for phase in ("repeat", "repeat", "new"):
        aggregator.handle_packet(0, packet("progress", phase=phase))
    aggregator.handle_packet(0, packet("progress", phase="restore", loads="jit", loads_step=4))
    aggregator.handle_packet(0, packet("progress", phase="eval"))
    assert [each.get("phase") or each["step"] for each in sent] == ["eval", 9, "repeat", "repeat", "new", "restore"]
    assert (sent[-1]["loads"], sent[-1]["loads_step"]) == ("jit", 4)

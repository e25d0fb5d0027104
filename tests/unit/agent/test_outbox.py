from __future__ import annotations

import pytest

from slurm_ft.agent import outbox as outboxes
from slurm_ft.agent.outbox import Outbox


def test_dropped_messages_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outboxes, "MAX_MESSAGES", 3)
    outbox = Outbox(lambda message: None)
    for _ in range(5):
        outbox.send({"type": "commit"})
    assert (outbox.first, outbox.last, outbox.lost) == (3, 5, 2)


def test_undeliverable_report_leaves_no_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outboxes, "MAX_REPORT_BYTES", 10_000)
    sent = []
    outbox = Outbox(sent.append)
    outbox.send({"type": "rank_failed", "what": "x" * 20_000})
    outbox.send({"type": "checkpoint", "files": ["x"] * 20_000})
    outbox.send({"type": "cleared"})
    assert [(report["type"], report["n"]) for report in sent] == [("rank_failed", 1), ("cleared", 2)]

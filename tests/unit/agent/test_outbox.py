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

"""Exactly-once delivery of reports."""

from __future__ import annotations

from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.agent.outbox import Outbox
from slurm_ft.controller.agents import Deliveries, Verdict
from slurm_ft.core.events import Event, Kind

AGENT = (3, 1, 0)
moves = st.lists(st.sampled_from(["send", "send and lose", "alive", "alive and lose", "controller dies", "who"]))


@given(moves)
def test_each_report_is_logged_once_and_in_order(scenario: list[str]) -> None:
    wire: list[dict[str, Any]] = []
    outbox = Outbox(wire.append)
    log = [Event(0.0, Kind.STEP_LAUNCHED, 3, {"step": 1})]
    controller = Deliveries(1)
    count = 0
    known = True

    def deliver() -> bool:
        """Delivers the queued reports. Returns whether the controller requests a hello."""
        asked = not known and bool(wire)
        for message in wire if known else ():
            verdict = controller.accept(AGENT, message["n"])
            if verdict is Verdict.NEXT:
                log.append(Event(0.0, Kind.COMMIT, 3, {"rank": 0, "n": message["n"]}))
            asked = asked or verdict is Verdict.GAP
        wire.clear()
        return asked

    def identify() -> None:
        nonlocal known
        known = True
        controller.skip_to(AGENT, outbox.first)
        outbox.resend()
        assert not deliver()

    for move in [*scenario, "alive"]:
        if move.startswith("send"):
            count += 1
            outbox.send({"type": "commit", "told": count})
        elif move == "controller dies":
            controller = Deliveries(1)
            known = False
            for event in log:
                controller.replay(event)
        if move.endswith("lose"):
            wire.clear()
        asked = deliver() or move == "who"
        if move == "alive":
            asked = asked or not known or outbox.last > controller.last(AGENT)
            if not asked:
                outbox.acknowledge(controller.last(AGENT))
        if asked:
            identify()
    written = [event.data["n"] for event in log if "n" in event.data]
    assert written == list(range(1, count + 1))


def test_resent_report_has_an_updated_age() -> None:
    sent: list[dict[str, Any]] = []
    outbox = Outbox(sent.append)
    outbox.send({"type": "commit", "age": 0.5})
    outbox.send({"type": "cleared"})
    outbox.resend()
    assert sent[2]["age"] > sent[0]["age"] == 0.5
    assert sent[3] == sent[1]
    outbox.acknowledge(1)
    assert outbox.first == 2


def test_sequence_numbers_restart_with_each_job_step() -> None:
    deliveries = Deliveries(2)
    for event in (
        Event(0.0, Kind.STEP_LAUNCHED, 0, {"step": 1}),
        Event(0.0, Kind.COMMIT, 0, {"rank": 3, "n": 9}),
        Event(0.0, Kind.STEP_LAUNCHED, 0, {"step": 2}),
        Event(0.0, Kind.AGENT_CLEARED, 0, {"index": 1, "n": 2}),
    ):
        deliveries.replay(event)
    assert [deliveries.last((0, step, 1)) for step in (1, 2)] == [9, 2]

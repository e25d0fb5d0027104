"""What the controller knows of its agents, and what it tells them."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.agent.outbox import Outbox
from slurm_ft.controller import agents, host_probe
from slurm_ft.controller.agents import Peer, Peers
from slurm_ft.controller.deliveries import Deliveries, Verdict
from slurm_ft.controller.host_probe import HostProber
from slurm_ft.controller.missing_ranks import MissingRanks
from slurm_ft.controller.survivors import failed_members
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.state import RANKS_RUN, Replica, RunState, State


class Server:
    def __init__(self) -> None:
        self.sent: list[tuple[bytes, str]] = []

    def send(self, name: bytes, message: dict[str, Any]) -> None:
        self.sent.append((name, message["type"]))


def test_of_an_agent_whose_messages_have_piled_up_it_is_asked_once_who_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each answer would be all of its news."""
    now = 100.0
    monkeypatch.setattr(agents.time, "monotonic", lambda: now)
    server = Server()
    known = Peers(server)  # type: ignore[arg-type]
    for name in (b"a", b"b", b"a", b"a", b"b"):
        known.request_hello(name)
    assert server.sent == [(b"a", "who"), (b"b", "who")]
    now += agents.ASK_AGAIN
    known.request_hello(b"a")  # the question, or its answer, was lost
    assert server.sent[2:] == [(b"a", "who")]
    assert set(known._asked) == {b"a"}, "connections that are gone are forgotten"


def test_each_host_has_one_agent_and_is_told_by_it() -> None:
    server = Server()
    known = Peers(server)  # type: ignore[arg-type]
    replica = Replica(3, ("a", "b"), 1, step=1, addresses={0: "10.0.0.1", 1: "10.0.0.2"})
    known.expect(replica, doubtful="", silent_since=0.0)
    assert (known.connected, known.missing) == (0, {"a", "b"})
    known.add(b"a1", Peer(3, 1, 0, "a", 0.0))
    known.add(b"b1", Peer(3, 1, 1, "b", 0.0))
    known.add(b"a1 again", Peer(3, 1, 0, "a", 0.0))
    assert (known.connected, known.missing, known.positions) == (2, set(), {(3, 0), (3, 1)})
    assert known.send_to_replica(replica, {"type": "start"}) and known.send_to_host(3, 1, {"type": "inject"})
    assert server.sent == [(b"b1", "start"), (b"a1 again", "start"), (b"b1", "inject")]
    known.drop_step(3, 2)
    assert known.has_step(3, 1) and not known.has_step(3, 2) and not known.send_to_host(4, 0, {"type": "inject"})
    known.drop_step(3, 1)
    assert not known.has_step(3, 1) and not known.send_to_replica(replica, {"type": "start"})


WHO = (3, 1, 0)

moves = st.lists(st.sampled_from(["tell", "tell and lose", "alive", "alive and lose", "controller dies", "who"]))


@given(moves)
def test_each_piece_of_news_is_written_once_and_in_order(story: list[str]) -> None:
    wire: list[dict[str, Any]] = []
    outbox = Outbox(wire.append)
    log = [Event(0.0, Kind.STEP_LAUNCHED, 3, {"step": 1})]
    controller, told = Deliveries(1), 0
    known = True

    def deliver() -> bool:
        """The controller takes in what is on the wire; does it ask who this is?"""
        asked = not known and bool(wire)
        for message in wire if known else ():
            verdict = controller.accept(WHO, message["n"])
            if verdict is Verdict.NEXT:
                log.append(Event(0.0, Kind.COMMIT, 3, {"rank": 0, "n": message["n"]}))
            asked = asked or verdict is Verdict.GAP
        wire.clear()
        return asked

    def who() -> None:
        nonlocal known
        known = True
        controller.skip_to(WHO, outbox.first)
        outbox.resend()
        assert not deliver()

    for move in [*story, "alive"]:
        if move.startswith("tell"):
            told += 1
            outbox.send({"type": "commit", "told": told})
        elif move == "controller dies":
            controller, known = Deliveries(1), False
            for event in log:
                controller.replay(event)
        if move.endswith("lose"):
            wire.clear()
        asked = deliver() or move == "who"
        if move == "alive":
            asked = asked or not known or outbox.last > controller.last(WHO)
            if not asked:
                outbox.acknowledge(controller.last(WHO))
        if asked:
            who()
    written = [event.data["n"] for event in log if "n" in event.data]
    assert written == list(range(1, told + 1))


def test_what_is_told_again_is_older_by_the_time_that_has_passed() -> None:
    sent: list[dict[str, Any]] = []
    outbox = Outbox(sent.append)
    outbox.send({"type": "commit", "age": 0.5})
    outbox.send({"type": "cleared"})
    outbox.resend()
    assert sent[2]["age"] > sent[0]["age"] == 0.5
    assert sent[3] == sent[1]
    outbox.acknowledge(1)
    assert outbox.first == 2


def test_a_new_step_counts_from_the_start() -> None:
    deliveries = Deliveries(2)
    for event in (
        Event(0.0, Kind.STEP_LAUNCHED, 0, {"step": 1}),
        Event(0.0, Kind.COMMIT, 0, {"rank": 3, "n": 9}),
        Event(0.0, Kind.STEP_LAUNCHED, 0, {"step": 2}),
        Event(0.0, Kind.AGENT_CLEARED, 0, {"index": 1, "n": 2}),
    ):
        deliveries.replay(event)
    assert [deliveries.last((0, step, 1)) for step in (1, 2)] == [9, 2]


RUNNING = Replica(0, ("a", "b"), 2, State.TRAINING, attempt=3, step=1, pid=1)
BOTH = {(0, 0), (0, 1)}


def found(replica: Replica, *said: tuple[int, int | None], agents: set[tuple[int, int]] = BOTH) -> list[int]:
    """The ranks that are missing after 11 s in which the agents have said the same, each (index, number of ranks)."""
    missing = MissingRanks(10.0)
    for now in (0.0, 11.0):
        for index, ranks in said:
            missing.on_heartbeat(replica, index, {"attempt": replica.attempt, "ranks": ranks}, now)
        last = list(missing.find([replica], agents, now))
    return [rank for _, rank in last]


def test_a_host_with_fewer_processes_than_ranks_is_found_after_a_while() -> None:
    assert found(RUNNING, (0, 2), (1, 2)) == []
    assert found(RUNNING, (0, 2), (1, 1)) == [2]
    assert found(RUNNING, (0, None), (1, 2)) == []  # it still starts them


def test_ranks_that_have_ended_well_need_no_process() -> None:
    done = Replica(0, ("a", "b"), 2, State.TRAINING, attempt=3, step=1, pid=1, done_ranks=frozenset({2, 3}))
    assert found(done, (0, 2), (1, 0)) == []


def test_an_agent_that_nobody_waits_for_is_missing_with_its_ranks() -> None:
    assert found(RUNNING, (0, 2), agents={(0, 0)}) == [2]


def test_a_rank_that_is_there_again_in_time_was_never_away() -> None:
    missing = MissingRanks(10.0)
    for now, ranks in ((0.0, 0), (8.0, 2), (9.0, 0), (18.0, 0)):
        missing.on_heartbeat(RUNNING, 0, {"attempt": 3, "ranks": ranks}, now)
        assert not list(missing.find([RUNNING], BOTH, now))


def test_a_new_attempt_has_its_time_anew() -> None:
    missing = MissingRanks(10.0)
    missing.on_heartbeat(RUNNING, 0, {"attempt": 3, "ranks": 0}, 0.0)
    later = Replica(0, ("a", "b"), 2, State.RUNNING, attempt=4, step=1, pid=1)
    missing.on_heartbeat(later, 0, {"attempt": 4, "ranks": 0}, 9.0)
    assert not list(missing.find([later], BOTH, 12.0))


MEMBERS = (0, 1, 2)


def run(*states: State, stop: str = "") -> RunState:
    return RunState(tuple(Replica(i, (f"node{i}",), state=state) for i, state in enumerate(states)), stop=stop)


@pytest.mark.parametrize("state", sorted(set(State) - RANKS_RUN - {State.FINISHED, State.DONE}))
def test_a_replica_whose_attempt_is_over_is_gone(state: State) -> None:
    assert failed_members(run(State.TRAINING, state, State.RUNNING), MEMBERS) == [1]


def test_nobody_is_told_of_one_that_runs_that_has_finished_or_that_was_in_no_quorum() -> None:
    state = run(State.TRAINING, State.FINISHED, State.DONE, State.LOST)
    assert failed_members(state, MEMBERS) == []


def test_nobody_is_told_in_a_run_that_is_stopped() -> None:
    assert failed_members(run(State.TRAINING, State.ENDING, stop="a stop was asked for"), MEMBERS) == []


def _event(kind: Kind, **data: object) -> Event:
    return Event(1.0, kind, 0, data)


def test_a_restarted_controller_knows_the_members_and_whom_it_has_told() -> None:
    training = RunProgress()
    started, member = _event(Kind.RANKS_STARTED, attempt=2), _event(Kind.MEMBER, attempt=2, id="r0:b")
    for event in [started, _event(Kind.MEMBER, attempt=1, id="r0:late"), member]:
        training.replay(event)
    assert training.members == {0: "r0:b"}
    for event in [_event(Kind.SURVIVORS_TOLD, member="r0:b", told=[1])]:
        training.replay(event)
    assert training.members == {}
    for event in [started, member, _event(Kind.RANKS_STARTED, attempt=3)]:
        training.replay(event)
    assert training.members == {}


def test_nobody_is_told_of_one_whose_step_is_being_ended_because_it_has_finished() -> None:
    state = run(State.TRAINING, State.ENDING)
    finished = replace(state.replicas[1], then=State.DONE)
    assert failed_members(state.with_replica(finished), MEMBERS) == []
    assert failed_members(state, MEMBERS) == [1]


def test_a_host_whose_kernel_has_answered_and_does_not_any_more_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    there = {"10.0.0.1": True, "10.0.0.2": True, "firewall": False}

    async def answers(address: str) -> bool:
        return there[address]

    monkeypatch.setattr(host_probe, "_answers", answers)

    async def story() -> None:
        tasks = list[asyncio.Task[None]]()
        hosts = HostProber(lambda work: tasks.append(asyncio.ensure_future(work)))

        async def ask_all() -> set[str]:
            for address in (*there, *there, ""):
                hosts.probe(address)
            assert len(tasks) == len(there), "each is asked once at a time"
            await asyncio.gather(*tasks)
            tasks.clear()
            return {address for address in there if hosts.is_unreachable(address)}

        assert await ask_all() == set()
        there["10.0.0.2"] = False
        assert await ask_all() == {"10.0.0.2"}
        there["10.0.0.2"] = True
        assert await ask_all() == set()

    asyncio.run(story())


def test_this_host_answers() -> None:
    assert asyncio.run(host_probe._answers("127.0.0.1"))


def test_in_a_large_run_an_agent_may_be_quiet_until_its_connection_breaks() -> None:
    known = Peers(Server(), every=10.0)  # type: ignore[arg-type]
    for name in (b"a", b"b"):
        known.add(name, Peer(0, 1, ord(name), name.decode(), 0.0))
    known.mark_all_seen(100.0)
    assert known.silent(108.9, 0.0) == []
    known.mark_disconnected(b"a", 102.0)
    known.mark_disconnected(b"nobody", 102.0)
    assert [(peer.host, silence) for _, peer, silence in known.silent(102.1, agents.PROBE_AFTER)] == [
        ("a", pytest.approx(0.1 + agents.PROBE_AFTER))
    ]
    known.mark_disconnected(b"b", 112.0)  # what was silent before stays so
    assert [silence for *_, silence in known.silent(112.0, 0.0)] == [pytest.approx(10.0 + agents.PROBE_AFTER), 3.0]

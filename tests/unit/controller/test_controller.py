"""The wired controller, with a fake channel and no processes."""

from __future__ import annotations

import asyncio
import signal
import threading
import time
from pathlib import Path

import pytest

from slurm_ft import __version__
from slurm_ft.controller import controller as controllers
from slurm_ft.controller.agents import AgentRecord
from slurm_ft.controller.exits import SIGNALS
from slurm_ft.controller.history import History
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.state import Replica, RunState, State
from slurm_ft.run_folder.event_log import read_expanded
from tests.unit.controller.fake_server import FakeServer, make_controller


@pytest.mark.parametrize(("cluster", "hurried"), [("local", True), ("slurm", False)])
def test_sigterm_limits_the_time_to_save_only_without_a_scheduler(tmp_path, cluster, hurried):
    stopper = make_controller(tmp_path, FakeServer(), cluster).stopper
    stopper._on_signal(*SIGNALS[signal.SIGTERM])
    assert stopper.hurried is hurried


@pytest.mark.parametrize(("error", "held"), [(None, True), (OSError(28, "No space left on device"), False)])
def test_launch_waits_for_a_stalled_file_system_but_not_for_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: OSError | None, held: bool
) -> None:
    """A launch opens the job step's log, and would block on a stalled file system."""
    unblock = threading.Event()
    written = threading.Event()

    def hook() -> None:
        written.set()
        if error is not None:
            raise error
        assert unblock.wait(30)

    controller = make_controller(tmp_path, FakeServer())
    monkeypatch.setattr("slurm_ft.controller.effects.FLUSH_TIMEOUT", 0.01)
    controller.recorder.writer.set_write_hook(hook)
    controller.supervisor.record(Kind.NOTE, text="x")
    assert written.wait(30)
    while error is not None and controller.recorder.writer.backlog is None:  # until the writer thread reports the error
        pass
    assert bool(controller.supervisor.effects.hold_reason()) is held
    unblock.set()
    controller.recorder.writer.set_write_hook(lambda: None)
    assert controller.recorder.writer.close()


@pytest.mark.parametrize(
    ("attempt", "count", "answer"),
    [(2, 0, "alive"), (1, 0, "who"), (2, 1, "who")],
    ids=["nothing is missing", "start command lost", "exit report lost"],
)
def test_agent_is_resynchronized_after_a_lost_message(tmp_path: Path, attempt: int, count: int, answer: str) -> None:
    server = FakeServer()
    controller = make_controller(tmp_path, server)
    controller.supervisor.state = RunState((Replica(0, ("local0",), state=State.RUNNING, attempt=2, step=1, pid=1),))
    controller.agents.add(b"agent", AgentRecord(0, 1, 0, "local0", time.monotonic()))
    controller.dispatcher.dispatch(b"agent", {"type": "alive", "attempt": attempt, "told": count})
    controller.dispatcher.send_acks()
    assert server.sent == [answer]


@pytest.mark.parametrize(
    ("state", "committed", "outlook"),
    [(State.TRAINING, 7, None), (State.TRAINING, None, "awaited"), (State.CLEARING, 7, "awaited")],
    ids=["trains", "has only reported a step", "restarts after the training was lost"],
)
def test_only_a_replica_with_a_live_commit_is_not_told_to_await_replica_0(tmp_path, state, committed, outlook):
    server = FakeServer()
    replies = []
    server.send = lambda agent, message: replies.append(message)
    controller = make_controller(tmp_path, server)
    agent = Replica(1, ("local1",), state=state, attempt=1, step=1, pid=1, committed=committed)
    controller.supervisor.state = RunState((Replica(0, ("local0",)), agent), uses_torchft=True)
    controller.agents.add(b"agent", AgentRecord(1, 1, 0, "local1", time.monotonic()))
    controller.dispatcher.dispatch(b"agent", {"type": "alive", "attempt": 1, "told": 0})
    controller.dispatcher.send_acks()
    assert [reply["replica_0"] for reply in replies] == [outlook]


def test_notifying_many_survivors_does_not_delay_the_restart(tmp_path: Path) -> None:
    server = FakeServer()
    controller = make_controller(tmp_path, server)
    states = [State.CLEARING, *[State.TRAINING] * 200]
    replicas = [Replica(n, (f"h{n}",), state=state, attempt=1, step=1, pid=1) for n, state in enumerate(states)]
    controller.supervisor.state = RunState(tuple(replicas))
    for replica in replicas:
        controller.agents.add(b"%d" % replica.id, AgentRecord(replica.id, 1, 0, replica.hosts[0], time.monotonic()))
    controller.training.progress.of(0).member = "replica_0:x"

    async def scenario() -> None:
        controller.survivors.notify()
        while "abort" not in server.sent:
            await asyncio.sleep(0)
        controller.agents.send(b"0", {"type": "start"})
        await asyncio.gather(*controller.tasks.running)

    asyncio.run(scenario())
    assert server.sent.count("abort") == 200
    assert server.sent.index("start") < 200


def test_unlogged_attempt_is_adopted_with_its_failure(tmp_path: Path) -> None:
    """The previous controller died before it had logged two restarts."""
    server = FakeServer()
    controller = make_controller(tmp_path, server)
    controller.supervisor.state = RunState((Replica(0, ("local0",), state=State.TRAINING, attempt=1, step=1, pid=1),))
    controller.agents.add(b"agent", AgentRecord(0, 1, 0, "local0", time.monotonic()))
    controller.dispatcher.dispatch(b"agent", {"type": "alive", "attempt": 3, "told": 0})
    assert server.sent == ["who"]
    hello = {"type": "hello", "replica": 0, "step": 1, "index": 0, "host": "local0", "first": 1}
    controller.dispatcher.dispatch(b"agent", {**hello, "attempt": 3, "meet": ["127.0.0.1", 23456]})
    replica = controller.supervisor.state.replicas[0]
    assert (replica.state, replica.attempt, replica.agents[0]) == (State.RUNNING, 3, 23456)
    for n, attempt in enumerate((1, 2, 3), 1):
        report = {"type": "rank_failed", "attempt": attempt, "rank": 0, "n": n, "what": "rank 0 was killed by SIGKILL"}
        controller.dispatcher.dispatch(b"agent", report)
        assert controller.supervisor.state.replicas[0].state is (State.BROKEN if attempt == 3 else State.RUNNING)


def test_replica_with_a_missing_rank_fails(tmp_path: Path) -> None:
    controller = make_controller(tmp_path, FakeServer())
    controller.supervisor.state = RunState((Replica(0, ("local0",), state=State.TRAINING, attempt=1, step=1, pid=1),))
    controller.agents.add(b"agent", AgentRecord(0, 1, 0, "local0", time.monotonic()))
    timeout = controller.startup.spec.policy.agent_timeout
    for ranks, later, state in ((1, 99.0, State.TRAINING), (0, timeout, State.TRAINING), (0, 99.0, State.BROKEN)):
        controller.dispatcher.dispatch(b"agent", {"type": "alive", "attempt": 1, "told": 0, "ranks": ranks})
        controller.failures._check_missing_ranks(time.monotonic() + later - 1.0)
        assert controller.supervisor.state.replicas[0].state is state


@pytest.mark.parametrize(("known", "recorded"), [(0, range(17, 26)), (20, range(21, 26)), (25, range(0))])
def test_resent_commits_are_logged_once(tmp_path: Path, known: int, recorded: range) -> None:
    """The log of the controller before this one holds the first `known` votes of the attempt, and some were never
    acknowledged."""
    controller = make_controller(tmp_path, FakeServer())
    controller.supervisor.state = RunState((Replica(0, ("local0",), state=State.TRAINING, attempt=1, step=1, pid=1),))
    controller.agents.add(b"agent", AgentRecord(0, 1, 0, "local0", time.monotonic()))
    controller.training.progress.started(0, 1)
    for step in range(1, known + 1):
        controller.training.progress.replay(Event(0.0, Kind.COMMIT, 0, {"attempt": 1, "step": step, "committed": True}))
    batch = {"attempt": 1, "rank": 0, "votes": 25, "steps": [17, 25], "quorum_id": 1, "age": 0.0, "seconds": 8.0}
    controller.dispatcher.dispatch(b"agent", {"type": "commits", "n": 1, **batch})
    controller.supervisor.record(Kind.NOTE, text="flushes the buffered commits")
    controller.recorder.writer.close()
    steps = [event.data["step"] for event in read_expanded(controller.paths.events) if event.kind is Kind.COMMIT]
    assert steps == list(recorded)


@pytest.mark.parametrize(("version", "count"), [("0.0.1", 1), (__version__, 0)])
def test_version_change_is_noted(tmp_path: Path, version: str, count: int) -> None:
    data = {"session": "session", "replicas": [["a"]], "ranks_per_host": 1, "version": version}
    history = History()
    history.observe(Event(1.0, Kind.RUN_STARTED, None, data))
    controller = make_controller(tmp_path, FakeServer())
    assert controller.startup.restore(history) and controller.recorder.writer.flush(30)
    notes = [
        event.data["text"] for event in read_expanded(tmp_path / "run" / "events.jsonl") if event.kind is Kind.NOTE
    ]
    assert notes == [f"slurm-ft {__version__} now supervises this run, which started with 0.0.1"][:count]


def test_resuming_with_another_version_is_noted(tmp_path: Path) -> None:
    history = History()
    data = {"session": "earlier", "replicas": [["a"]], "ranks_per_host": 1, "version": "0.1.0"}
    history.observe(Event(1.0, Kind.RUN_STARTED, None, data))
    controller = make_controller(tmp_path, FakeServer())
    controller.startup.start_session(history, [f"n{n}" for n in range(controller.startup.spec.hosts)], "2", "n0")
    assert controller.recorder.writer.flush(30)
    notes = [event.data["text"] for event in read_expanded(controller.paths.events) if event.kind is Kind.NOTE]
    assert f"slurm-ft {__version__} now supervises this run, which started with 0.1.0" in notes


def test_a_job_inherits_the_step_of_the_last_checkpoint(tmp_path: Path) -> None:
    history = History()
    history.observe(
        Event(1.0, Kind.RUN_STARTED, None, {"session": "earlier", "replicas": [["a"]], "ranks_per_host": 1})
    )
    history.observe(Event(2.0, Kind.CHECKPOINT_ENDED, 0, {"complete": True, "step": 10}))
    controller = make_controller(tmp_path, FakeServer())
    controller.startup.start_session(history, [f"n{n}" for n in range(controller.startup.spec.hosts)], "2", "n0")
    assert controller.recorder.writer.flush(30)
    assert controller.supervisor.state.saved_steps == {0: 10}


def test_heartbeat_interval_applies_right_after_the_hello(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(controllers, "heartbeat_interval", lambda hosts: 10.0)
    controller = make_controller(tmp_path, FakeServer())
    controller.supervisor.state = RunState((Replica(0, ("local0",), state=State.TRAINING, attempt=1, step=1, pid=1),))
    hello = {"type": "hello", "replica": 0, "step": 1, "index": 0, "host": "local0", "first": 1, "attempt": 1}
    controller.dispatcher.dispatch(b"agent", hello)
    assert controller.agents.silent(time.monotonic() + 8.0, 0.0) == []

"""Just-in-time checkpoints in the controller: events, timeouts, the restart policy and what the user sees."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from slurm_ft.agent.jit import JitWrites
from slurm_ft.controller import steps
from slurm_ft.controller.detect.liveness import LivenessMonitor
from slurm_ft.core.decide import decide
from slurm_ft.core.events import Kind
from slurm_ft.core.state import State
from slurm_ft.head.session_ending import summarize_last_session
from slurm_ft.launch.base import Ended
from slurm_ft.launch.group import StepGroup
from slurm_ft.observe import explain, report, results, status
from slurm_ft.observe.ledger import Ledger
from tests.unit.controller.armed_training import Training


@pytest.mark.parametrize(
    ("errors", "error"), [(("", ""), None), (("torn", ""), None), (("", "frozen"), None), (("full", "also"), "full")]
)
def test_one_result_for_all_nodes(errors, error):
    world = Training()
    for index in range(2):
        world.report(index)
        world.report(index, errors[index])
    _, ended = (event.data for event in world.recorded if event.kind in (Kind.JIT_STARTED, Kind.JIT_ENDED))
    assert (ended["complete"], ended.get("error")) == (error is None, error)


def test_a_write_fails_with_its_last_node():
    world = Training()
    world.report(0)
    world.agents.drop_step(0, 1)
    world.tracker.check_all()
    assert "are lost" in world.recorded[-1].data["error"]


def test_the_status_of_a_training_replica_shows_its_write():
    world = Training()
    world.report(0)

    actions, reasons = decide(world.now + 30, world.supervisor.state, world.policy)

    assert not actions
    assert reasons == {0: "its ranks have been writing a just-in-time checkpoint for 30 s"}


def test_clearing_times_out_only_after_the_write():
    world = Training()
    world.fail(0)
    world.report(0)
    world.wait(3600)
    world.report(0, "")
    world.wait(70)
    assert world.replica(0).state is State.CLEARING
    world.wait(10)
    assert world.replica(0).state is State.ENDING


def test_a_job_step_is_terminated_only_after_the_write(monkeypatch):
    world = Training()
    handle = AsyncMock()
    clock = SimpleNamespace(now=0)

    async def tick(*_):
        clock.now += 1
        assert clock.now > 600 or not handle.terminate.called
        if clock.now == 600:
            world.report(0, "")

    monkeypatch.setattr(steps, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(steps, "_wait_for_event", tick)
    world.report(0)
    job_steps = steps.Steps(None, None, world.agents, None, asyncio.run, None, world.tracker.protect_survivors, None)
    job_steps._steps[0] = handle, asyncio.Event()
    job_steps.end(world.replica(0), 5.0, list)
    assert handle.kill.called


def test_a_group_of_job_steps_is_killed_only_after_the_write():
    async def main():
        world = Training()
        killed = asyncio.Event()
        survivor = SimpleNamespace(pid=1, wait=killed.wait, kill=AsyncMock(side_effect=lambda _: killed.set()))
        dead = SimpleNamespace(pid=2, wait=AsyncMock(return_value=Ended(137, "killed")), kill=AsyncMock())
        group = StepGroup({"a": survivor, "b": dead})
        group.before_kill = lambda index, ended: world.tracker.protect_survivors(0, index, ended)
        waiting = asyncio.ensure_future(group.wait())
        for _ in range(20):
            await asyncio.sleep(0)
        replica = world.replica(0)
        assert (replica.failure.host, replica.suspects, replica.outage, killed.is_set()) == ("node1", (), None, False)
        world.report(0, "")
        assert (await waiting).code == 137

    asyncio.run(main())


@pytest.mark.parametrize(("armed", "seconds"), [(True, 120), (False, 900)])
def test_survivors_that_have_saved_wait_less_for_an_unreachable_node(armed, seconds):
    world = Training()
    world.take(Kind.AGENT_UNREACHABLE, 0, step=1, index=1, host="node1", survivors_armed=armed)
    world.wait(seconds - 1)
    assert not world.asked
    world.wait(2)
    assert world.asked == {0: "end"}


def test_survivors_write_as_soon_as_a_node_is_unreachable_and_keep_running():
    world = Training()
    to_ranks = []
    socket = SimpleNamespace(send=lambda rank, packet: to_ranks.append((rank, packet["type"])), ranks=lambda: [0])
    node = JitWrites(1, 60.0, socket, lambda: [0], report=pytest.fail, on_change=lambda: None)
    node.handle_packet(0, {"state": "armed"})
    commands = []
    world.agents._server.send = lambda name, command: commands.append((name, command))
    spec = SimpleNamespace(policy=world.policy, cluster="slurm")
    prober = SimpleNamespace(is_unreachable=lambda address: address == "10.0.0.1", probe=lambda address: None)
    world.agents.mark_seen(world.agents.get(b"0"), 100.0)
    LivenessMonitor(spec, world.supervisor, world.agents, prober, can_probe=False).check(100.0)
    assert commands == [(b"0", {"type": "early_jit"})] and not world.asked
    node.write_early()
    assert to_ranks == [(0, "early_jit")] and node.state == "armed"


def test_an_unreachable_node_is_not_awaited_once_the_ranks_have_failed():
    world = Training()
    world.fail(0)
    spec = SimpleNamespace(policy=world.policy, cluster="slurm")
    prober = SimpleNamespace(is_unreachable=lambda address: address == "10.0.0.1")
    world.agents.mark_seen(world.agents.get(b"0"), 100.0)

    LivenessMonitor(spec, world.supervisor, world.agents, prober, can_probe=False).check(100.0)

    assert world.replica(0).state is State.LOST
    assert world.replica(0).suspects == ("node1",)


def test_a_checkpoint_at_a_stop_counts_as_saved():
    world = Training()
    world.stop()
    world.take(Kind.SAVE_ENDED, id="s", complete=False, why="no rank responded")
    assert results.stop_lines(Ledger(world.recorded))[0].startswith("nothing was saved")
    unsaved = list(world.recorded)
    assert summarize_last_session(2 * unsaved, 75).idle == 1
    world.report(0, "")
    world.settle()
    ledger = Ledger(world.recorded)
    (line,) = results.stop_lines(ledger)
    assert line.startswith("just-in-time checkpoint (training step 7)")
    assert summarize_last_session(unsaved + world.recorded, 75).idle == 0
    assert not ledger.checkpoints.results()
    snapshot = status.from_ledger(ledger, world.now)
    explained = explain.lines(explain.explain(snapshot, ledger, world.now, world.policy), snapshot, ledger)
    for lines in (explained, report.lines(report.compute(ledger))):
        assert "attempt 1: just-in-time checkpoint of training step 7 saved (2.0 MB in 1" in "".join(lines)


@pytest.mark.parametrize("has_trained", [False, True])
def test_a_stop_during_a_restart_names_the_state_that_was_to_be_resumed(has_trained):
    world = Training()
    world.fail(0)
    world.report(0, "")
    world.cleared(0)
    world.wait(5)
    assert world.replica(0).attempt == 2
    if has_trained:
        world.reach(0, 9)
    world.stop()
    world.take(Kind.SAVE_ENDED, id="s", complete=False, why="no rank responded")
    checkpoint = "just-in-time checkpoint (training step 7): to resume from it, use the same --run-dir"
    fallback = ["nothing was saved at this stop: no rank responded", f"from before this stop: {checkpoint}"]
    assert results.stop_lines(Ledger(world.recorded)) == (fallback if has_trained else [checkpoint])


def test_a_state_in_memory_is_no_progress_and_no_point_to_resume_from():
    world = Training()
    unsaved = list(world.recorded)
    world.tracker.uses_keepers = lambda: True
    world.report(0, "")
    assert summarize_last_session(unsaved + world.recorded, 75).idle == 1
    assert not results.jit_lines(Ledger(world.recorded))
    world.take(Kind.JIT_STORED, 0, attempt=1, step=7, complete=True)
    assert summarize_last_session(unsaved + world.recorded, 75).idle == 0
    assert results.jit_lines(Ledger(world.recorded))

from dataclasses import replace

import pytest

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import Budget, Policy
from slurm_ft.core.state import State
from slurm_ft.observe import explain, story
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.status import from_ledger
from tests.support.histories import T0, TRACEBACK, History, failed_run, healed_run

DEFAULT_POLICY = Policy()


def explained(events: list[Event], policy: Policy = DEFAULT_POLICY, t: float = 100.0) -> list[explain.Explained]:
    ledger = Ledger(events)
    return explain.explain(from_ledger(ledger, T0 + t, policy), ledger, T0 + t, policy)


def training() -> History:
    return History(1).launch(0.1, 0).ranks(0.5, 0).progressed(1.0, 0)


def test_training_replica_shows_its_next_restart() -> None:
    (result,) = explained(training().sorted())
    assert result.reason == "training for 99 s"
    assert result.next == "if a rank fails, it restarts in place (0 of 3 used in the last 600 s)"


def test_exhausted_budget_escalates_the_restart_level() -> None:
    events = training().sorted()
    (result,) = explained(events, Policy(in_place=Budget(0, 600.0)))
    assert "restarts in a new job step (0 of 2" in result.next
    (result,) = explained(events, Policy(in_place=Budget(0, 600.0), step=Budget(0, 600.0)))
    assert "given up" in result.next


@pytest.mark.parametrize(
    ("unhealthy", "message"), [({}, "a spare node replaces"), ({"node9": "full disk"}, "given up")]
)
def test_healthy_spare_is_used_before_giving_up(unhealthy: dict[str, str], message: str) -> None:
    ledger = Ledger(training().sorted())
    state = replace(ledger.state, spares=("node9",), unhealthy=unhealthy)
    none = Budget(0, 600.0)
    assert message in explain.what_next(T0, state.replicas[0], Policy(in_place=none, step=none), state)


def test_every_active_state_has_a_next_action() -> None:
    ledger = Ledger(training().sorted())
    replica = ledger.state.replicas[0]
    for state in State:
        message = explain.what_next(T0, replica.to(state, T0), Policy(), ledger.state)
        assert bool(message) == (state not in (State.DONE, State.FAILED, State.STOPPED))


def test_ended_run_has_reasons_but_no_next_action() -> None:
    reasons = [(item.state, item.reason, item.next) for item in explained(failed_run())]
    assert reasons == [
        ("STOPPED", "only 1 of 2 replicas are left", ""),
        ("FAILED", "rank 0 ended with exit code 1; 1 restarts are used up", ""),
    ]


def test_first_failure_has_its_log_and_traceback() -> None:
    ledger = Ledger(failed_run())
    snapshot = from_ledger(ledger, T0 + 20)
    lines = explain.lines(explain.explain(snapshot, ledger, T0 + 20, Policy()), snapshot, ledger)
    assert "first failure of replica 1: rank 0 ended with exit code 1 on node2, attempt 1" in lines
    assert "  log: replicas/1/attempt_1/0.log" in lines
    assert [line[2:] for line in lines if line.startswith("  ") and line[2:] in TRACEBACK][-1] == "ValueError: no"
    assert lines[0].startswith("exit code 1 (the training failed): ")
    assert lines.index("  ValueError: no") > max(n for n, line in enumerate(lines) if line.startswith("advice: "))


def test_a_long_traceback_keeps_its_end() -> None:
    h = training().killed(2.0, 0, traceback="".join(f"line {n}\n" for n in range(100)))
    lines = story.traceback_lines(Ledger(h.sorted()).incidents.all[0])
    assert lines[-1] == "  line 99"
    assert "  ... 60 lines omitted" in lines


def test_dead_run_has_no_next_action() -> None:
    ledger = Ledger(healed_run()[:30])
    snapshot = from_ledger(ledger, T0 + 20)
    result = explain.explain(snapshot, ledger, T0 + 20, Policy(), alive=False)
    assert [item.next for item in result] == ["", "", ""]
    assert "the run is dead" in explain.lines(result, snapshot, ledger, alive=False)[0]


def test_pending_run_shows_its_slurm_state() -> None:
    ledger = Ledger()
    lines = explain.lines([], from_ledger(ledger, T0), ledger, None, "its job 12: waiting for nodes (Priority)")
    assert lines[0] == "the run has not started yet: its job 12: waiting for nodes (Priority)"


def test_lost_node_is_named_once_and_has_no_attempt():
    what = "no heartbeat from the agent on node1 for 10 s"
    ledger = Ledger(training().at(20, Kind.AGENT_LOST, 0, step=1, host="node1", what=what).events)
    assert story.failure_lines(*story.notable_failures(0, ledger)[0]) == [f"first failure: {what}"]

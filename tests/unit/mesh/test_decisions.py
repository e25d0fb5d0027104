"""Restart levels, budgets and failure handler results for meshes."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.core.spec import Budget, Policy
from slurm_ft.mesh.decisions import Action, Decision, MeshLoss, RestartRecord, decide, decide_from_handler

POLICY = Policy(in_place=Budget(2, 100.0), step=Budget(1, 1000.0), backoff=1.0, backoff_max=8.0)
PROCESS = MeshLoss(0, 3)
HOST = MeshLoss(0)
SILENT = MeshLoss(0, None, silent=True)


def escalate(loss: MeshLoss, policy: Policy, spares: int, seconds: float = 1.0) -> list[Action]:
    """Returns the actions taken for a failure that repeats every `seconds` until it is propagated."""
    restarts: list[RestartRecord] = []
    actions: list[Action] = []
    now = 0.0
    while not actions or actions[-1] is not Action.PROPAGATE:
        decision = decide(now, loss, restarts, policy, spares)
        actions.append(decision.action)
        restarts.append(decision.record(now, loss))
        spares -= decision.action is Action.REPLACE
        now += seconds
    return actions


def test_recovery_escalates_through_all_levels() -> None:
    restart = Action.RESTART
    host = Action.RESTART_HOST
    spare = Action.REPLACE
    user = Action.PROPAGATE
    assert escalate(PROCESS, POLICY, 2) == [restart, restart, host, spare, restart, restart, host, user]
    assert escalate(HOST, POLICY, 0) == [host, user]
    assert escalate(SILENT, replace(POLICY, outage_timeout=0.0), 2) == [spare, spare, host, user]


def test_restarts_on_an_unreachable_host_are_free_until_the_outage_timeout():
    restarts = [decide(0.0, SILENT, [], POLICY, 0).record(0.0, SILENT)]
    refused = MeshLoss(0, launch=True)
    for now in range(100, 900, 100):
        restarts.append(decide(now, refused, restarts, POLICY, 0).record(now, refused))
    assert {restart.action for restart in restarts} == {Action.RESTART_HOST}
    assert decide(850.0, HOST, restarts, POLICY, 0).why.endswith("0 of 1 job step restarts used")
    restarts.append(decide(900.0, refused, restarts, POLICY, 0).record(900.0, refused))
    assert decide(901.0, refused, restarts, POLICY, 0).action is Action.PROPAGATE


def test_budgets_are_per_process_and_per_node() -> None:
    used = [RestartRecord(0.0, Action.RESTART, 0, 3)] * 2 + [RestartRecord(0.0, Action.RESTART_HOST, 1)]
    assert decide(1.0, PROCESS, used, POLICY, 0).action is Action.RESTART_HOST
    assert decide(1.0, MeshLoss(0, 4), used, POLICY, 0).action is Action.RESTART
    assert decide(1.0, HOST, used, POLICY, 0).action is Action.RESTART_HOST
    assert decide(1.0, MeshLoss(1), used, POLICY, 0).action is Action.PROPAGATE


def test_budget_is_restored_after_its_window() -> None:
    used = [RestartRecord(0.0, Action.RESTART, 0, 3)] * 2
    assert decide(99.0, PROCESS, used, POLICY, 0).action is Action.RESTART_HOST
    assert decide(100.0, PROCESS, used, POLICY, 0).action is Action.RESTART


def test_backoff_starts_with_the_second_restart() -> None:
    policy = Policy(in_place=Budget(50, 600.0), backoff=1.0, backoff_max=8.0)
    delays = [
        decide(1.0, PROCESS, [RestartRecord(0.0, Action.RESTART, 0, 3)] * n, policy, 0).delay
        for n in (0, 1, 2, 3, 4, 5)
    ]
    assert delays == [0.0, 1.0, 2.0, 4.0, 8.0, 8.0]
    assert decide(70.0, PROCESS, [RestartRecord(0.0, Action.RESTART, 0, 3)] * 4, policy, 0).delay == 0.0


@pytest.mark.parametrize("answer", [None, False, 0, ""])
def test_falsy_handler_result_defers(answer: object) -> None:
    assert decide_from_handler(answer, 0.0, PROCESS, [], POLICY, 1) is None


@pytest.mark.parametrize("answer", [True, 1, "done", object()])
def test_truthy_handler_result_means_handled(answer: object) -> None:
    assert decide_from_handler(answer, 0.0, PROCESS, [], POLICY, 1) == Decision(
        Action.LEAVE, 0.0, "handled by a failure handler"
    )


def test_handler_action_ignores_budgets_but_needs_a_spare() -> None:
    used = [RestartRecord(0.0, Action.RESTART, 0, 3)] * 5

    def action(answer: Action, loss: MeshLoss, spares: int) -> Action | None:
        decision = decide_from_handler(answer, 1.0, loss, used, POLICY, spares)
        return decision.action if decision is not None else None

    assert action(Action.RESTART, PROCESS, 0) is Action.RESTART
    assert action(Action.RESTART, HOST, 0) is Action.RESTART_HOST
    assert action(Action.REPLACE, PROCESS, 1) is Action.REPLACE
    assert action(Action.REPLACE, PROCESS, 0) is None
    assert [action(a, PROCESS, 0) for a in (Action.SHRINK, Action.PROPAGATE)] == [Action.SHRINK, Action.PROPAGATE]


@given(
    st.integers(0, 5), st.integers(0, 5), st.integers(0, 4), st.sampled_from([PROCESS, HOST, SILENT]),
    st.floats(0.0, 20.0),
)  # fmt: skip
def test_escalation_ends_within_the_budgets(
    in_place: int, step: int, spares: int, loss: MeshLoss, seconds: float
) -> None:
    policy = Policy(in_place=Budget(in_place, 1e6), step=Budget(step, 1e6), outage_timeout=0.0)
    actions = escalate(loss, policy, spares, seconds)
    hosts = 2 if spares and not loss.silent else 1
    assert actions.count(Action.RESTART) == (hosts * in_place if loss.index is not None else 0)
    assert actions.count(Action.RESTART_HOST) == hosts * step
    assert actions.count(Action.REPLACE) == (spares if loss.silent else hosts - 1)
    assert actions[-1] is Action.PROPAGATE


def test_node_that_slurm_has_removed_is_never_tried_again() -> None:
    removed = MeshLoss(0, launch=True, removed=True)
    assert escalate(removed, POLICY, spares=1) == [Action.REPLACE, Action.PROPAGATE]
    assert decide_from_handler(Action.RESTART, 0.0, removed, [], POLICY, 0) is None

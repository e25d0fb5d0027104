"""Planned moves in a scripted cluster."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from slurm_ft.controller.agents import AgentRecord
from slurm_ft.controller.moves import MoveCoordinator
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Budget, Policy
from slurm_ft.core.state import RANKS_RUN, State
from slurm_ft.observe import report
from slurm_ft.observe.ledger import Ledger
from tests.simulations.stories.restarts import recover, training

NO_RESTARTS = Policy(in_place=Budget(0, 600.0), step=Budget(0, 600.0))


def current(world):
    return world.supervisor.state.moves.current


def outcomes(world):
    return [e.data.get("error", "") for e in world.recorded if e.kind is Kind.MOVE_ENDED and not e.data.get("retry")]


def supports(world, *methods, replica=0):
    world.take(Kind.MOVE_PROBED, replica, attempt=world.replica(replica).attempt, methods=list(methods))


def request(world, *hosts, force=False):
    world.take(Kind.MOVE_REQUESTED, id="r", hosts=list(hosts), force=force)


def drain(world, *hosts):
    for host in hosts:
        world.supervisor.record(Kind.HOST_DRAINED, host=host, why="fan")
    world.wait(0.001)


def save(world, error="", replica=0):
    common = {"id": world.supervisor.state.save.id, "attempt": world.replica(replica).attempt}
    for rank in range(world.hosts):
        world.take(Kind.SAVE_ASKED, replica, **common, index=rank, able=[rank])
        world.take(Kind.SAVED, replica, **common, rank=rank, step=7, path="c", error=error)


def pause(world, error=""):
    world.take(Kind.MOVE_PAUSED, current(world).replica, id=current(world).id, step=7, error=error)


def relaunch(world, replica=0):
    recover(world, replica)
    world.progress(replica)


def test_a_move_needs_no_restart_budget_and_survives_controller_restarts():
    world = training(hosts=2, spares=1, policy=NO_RESTARTS)
    for action in (lambda w: request(w, "node1"), lambda w: supports(w, "jit", "checkpoint"), save):
        action(world)
        world.restart()
        assert not world.asked
    for action in (pause, lambda w: w.exit(0), relaunch):
        action(world)
        world.restart()
    state = world.supervisor.state
    assert (world.replica(0).hosts, world.replica(0).restarts, outcomes(world)) == (("node0", "spare0"), (), [""])
    assert (state.spares, state.failures, state.bad_hosts) == ((), (), {"node1"})
    result = report.compute(Ledger(world.recorded))
    assert not result.incidents and not result.goodput.lost
    assert "replica 0 moved from node1 to spare0 after training step 7" in "\n".join(report.lines(result))


def test_a_move_by_snapshot_waits_until_the_heartbeats_of_all_nodes_report_the_pause():
    world = training(hosts=2, spares=1)
    supports(world, "snapshot")
    request(world, "node1")
    coordinator = MoveCoordinator(world.policy, world.supervisor, agents=None, catalog=None, clock=lambda: world.now)

    def heartbeat(index, **status):
        message = {"attempt": 1, "methods": ["snapshot"], "pause": {"id": current(world).id, **status}}
        coordinator.on_heartbeat(AgentRecord(0, 1, index, f"node{index}", 0.0), message)

    heartbeat(0, step=7)
    heartbeat(1)  # it knows of the request, but its ranks still train
    assert current(world).paused_at is None

    heartbeat(1, step=7)
    assert current(world).paused_at == world.now
    assert current(world).step == 7


def test_an_earlier_failure_does_not_make_a_move_a_restart():
    world = training(spares=1)
    world.crash(0), world.progress(0), supports(world, "jit"), request(world, "node0"), relaunch(world)
    assert (world.replica(0).hosts, len(world.replica(0).restarts)) == (("spare0",), 1)


def test_drained_nodes_move_together_and_are_spares_only_after_they_are_resumed():
    world = training(hosts=4, spares=3)
    supports(world, "jit"), drain(world, "node0", "node1", "node2", "spare0"), relaunch(world)
    assert (world.replica(0).hosts, world.replica(0).attempt) == (("spare1", "spare2", "node2", "node3"), 2)
    supports(world, "jit")
    assert not world.asked and not world.supervisor.state.spares
    assert "drains node2 (fan); training continues there: the run has no usable spare" in world.supervisor.reasons[0]
    world.take(Kind.HOST_RESUMED, host="node0"), relaunch(world)
    assert world.replica(0).hosts == ("spare1", "spare2", "node0", "node3")


@pytest.mark.parametrize(("drained", "host"), [((), "node1"), (("node0", "node1"), "spare0")])
def test_a_recovery_takes_a_drained_spare_only_if_the_whole_job_is_drained(drained, host):
    world = training(hosts=2, spares=1)
    supports(world, "jit"), drain(world, "spare0", *drained)
    assert not world.asked
    world.silent(0, 1), world.exit(0)
    assert world.replica(0).hosts == ("node0", host)


def test_after_a_failed_checkpoint_training_continues_and_a_drain_is_retried_later():
    world = training(spares=1)
    supports(world, "checkpoint"), drain(world, "node0")
    for delay in (600, 1200):
        save(world, "disk full")
        world.wait(delay - 1)
        assert not world.asked and not current(world) and "disk full" in outcomes(world)[-1]
        world.wait(2)
    world.take(Kind.HOST_RESUMED, host="node0")
    assert not world.asked and outcomes(world)[-1] == "it is no longer necessary"


@pytest.mark.parametrize("method", ["checkpoint", "snapshot"])
def test_ranks_are_not_paused_indefinitely(method):
    world = training(spares=1)
    supports(world, method), request(world, "node0")
    if method == "checkpoint":
        save(world)
    world.wait(3601)
    assert not world.asked and not current(world) and outcomes(world)[0]


@pytest.mark.parametrize("methods", [(), ("peers",), ("checkpoint",)])
def test_a_program_that_cannot_save_moves_only_with_force(methods):
    world = training(spares=1)
    supports(world, *methods), world.wait(10)
    for force in (False, True):
        request(world, "node0", force=force)
        if "checkpoint" in methods:
            save(world, "disk full")
        assert bool(world.asked) == force
    recover(world)
    assert [bool(error) for error in outcomes(world)] == [True, False]


def test_a_failure_during_a_move_is_recovered_first_and_the_move_is_retried_once():
    world = training(spares=1)
    request(world, "node0")
    for _ in range(2):
        supports(world, "checkpoint")
        assert current(world)
        world.crash(0), world.progress(0)
    assert (outcomes(world), world.replica(0).hosts) == (["replica 0 failed during the move"], ("node0",))


def test_a_failed_just_in_time_checkpoint_is_reported():
    world = training(spares=1)
    supports(world, "jit"), request(world, "node0")
    world.take(Kind.JIT_ENDED, 0, attempt=1, complete=False, error="disk full"), relaunch(world)
    assert outcomes(world)[0].endswith("failed: disk full")


def test_a_node_that_is_lost_before_it_moves_is_not_reused():
    world = training(spares=1)
    supports(world, "checkpoint"), request(world, "node0"), world.silent(0), relaunch(world)
    assert outcomes(world) == [""] and not world.supervisor.state.lost["node0"].away


def test_a_stop_calls_the_move_off_and_uses_its_checkpoint():
    world = training(spares=1)
    supports(world, "checkpoint"), request(world, "node0"), world.stop()
    assert outcomes(world) == ["the training is ending"] and not world.asked
    save(world), world.settle()
    assert world.code == 143 and Ledger(world.recorded).last_save.data["complete"]


@pytest.mark.parametrize("cause", [request, drain])
def test_the_ranks_return_to_their_node_if_the_only_spare_is_broken(cause):
    world = training(spares=1)
    supports(world, "jit"), cause(world, "node0"), world.exit(0), world.unhealthy(0), relaunch(world)
    assert (world.code, world.replica(0).hosts) == (None, ("node0",))
    assert "restarted on node0" in outcomes(world)[0] and "node0" not in world.supervisor.state.lost


def test_a_recovery_has_the_first_claim_on_a_spare():
    world = training(2, spares=1)
    supports(world, "peers"), request(world, "node0"), world.silent(1), relaunch(world, 1)
    assert [world.replica(n).hosts for n in (0, 1)] == [("node0",), ("spare0",)]
    assert outcomes(world) == ["the run has no usable spare node"]


def test_replicas_leave_one_at_a_time_after_their_peers_have_committed():
    world = training(2, spares=2, policy=Policy(min_replicas=2))
    supports(world, "peers", "checkpoint"), supports(world, "peers", replica=1), drain(world, "node0", "node1")
    pause(world), world.commit(1, 6)
    assert not world.asked and not world.supervisor.state.save
    world.commit(1, 7), recover(world)
    assert current(world).replica == 0
    world.commit(0, 8), pause(world), relaunch(world, 1)
    assert [world.replica(n).hosts for n in (0, 1)] == [("spare0",), ("spare1",)]


@pytest.mark.parametrize("trouble", [lambda world: world.fail(1), lambda world: world.wait(20)])
def test_a_replica_that_has_the_only_copy_of_a_sync_step_stays(trouble):
    world = training(2, spares=1)
    supports(world, "peers"), request(world, "node0"), pause(world)
    paused = current(world)
    trouble(world)
    assert 0 not in world.asked and current(world) != paused and not outcomes(world)


def test_the_only_torchft_replica_writes_a_checkpoint():
    world = training(spares=1)
    world.quorum(0), supports(world, "peers", "checkpoint"), request(world, "node0")
    assert current(world).method == "checkpoint"


def test_a_straggler_moves_the_same_way():
    world = training(2, spares=1, policy=Policy(replace_slow=True))
    world.take(Kind.HOST_SLOW, host="node0", what="node0 is slow")
    world.crash(1), supports(world, "peers")
    assert not current(world)
    world.commit(1, 7), pause(world), relaunch(world)
    state = world.supervisor.state
    assert (state.lost["node0"].why, state.bad_hosts, state.spares) == ("node0 is slow", {"node0"}, ())
    assert state.slow["node0"].until


def advance(world, number, method):
    """Lets a replica do what the controller is waiting for."""
    r = world.replica(number)
    move = current(world)
    open_save = world.supervisor.state.save
    if world.asked.get(number) == "end":
        world.exit(number)
    elif r.state is State.CLEARING:
        world.cleared(number)
    elif r.state is State.LAUNCHING:
        world.join(number)
    elif r.state in RANKS_RUN and open_save and (number, 0) in open_save.hosts:
        save(world, replica=number)
    elif r.state in RANKS_RUN and move and move.replica == number and not move.paused_at and not open_save:
        pause(world)
    elif r.state in RANKS_RUN:
        world.commit(number, 7), supports(world, method, replica=number)


ACTIONS = ("advance",) * 6 + ("request", "drain", "resume", "crash", "lose", "exit", "restart", "wait")


@settings(max_examples=60)
@given(st.integers(1, 2), st.sampled_from(["peers", "checkpoint", "jit", "snapshot"]), st.randoms(use_true_random=True))
def test_in_any_order_of_events_each_node_has_one_role_and_each_request_an_answer(replicas, method, rng):
    world = training(replicas, hosts=2, spares=3)
    names = [*(f"node{n}" for n in range(2 * replicas)), "spare0", "spare1", "spare2"]
    for action in rng.choices(ACTIONS, k=40):
        number = rng.randrange(replicas)
        host = rng.choice(names)
        if world.code is not None:
            break
        match action:
            case "advance":
                advance(world, number, method)
            case "request":
                request(world, rng.choice(world.replica(number).hosts))
            case "drain" | "resume":
                world.take(Kind.HOST_DRAINED if action == "drain" else Kind.HOST_RESUMED, host=host)
            case "crash":
                world.fail(number)
            case "lose" if number in world.steps:
                world.silent(number, rng.randrange(2))
            case "exit":
                world.take(Kind.RANK_DONE, number, rank=0)
            case "restart":
                world.restart()
            case "wait":
                world.wait(30)
        state = world.supervisor.state
        roles = [*state.spares, *state.moves.withheld, *(host for r in state.replicas for host in r.hosts)]
        assert len(roles) == len(set(roles)) and {*roles, *state.lost} == set(names)
        assert state.moves.drained.keys().isdisjoint(state.spares)
    world.stop(), world.wait(3600), world.settle()
    assert not current(world) and not world.supervisor.state.moves.requested

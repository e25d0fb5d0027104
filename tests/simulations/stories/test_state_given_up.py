"""When the state that a replica resumes from is given up, with the real Supervisor."""

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import Budget, Policy
from slurm_ft.observe.event_lines import EventFormatter
from tests.simulations.stories.crash_loops import STEP, crash, given_up, report, trained
from tests.simulations.stories.restarts import BUG, ECC, EIO, fail, recover, traceback


def crash_to_the_end(world, error=BUG, index=0):
    for _ in range(60):
        crash(world, error, index)
        if world.code is not None or given_up(world):
            return
    raise AssertionError("the run does not end")


def test_a_state_is_given_up_once_before_a_crash_loop_ends_the_run():
    world = trained()
    crash_to_the_end(world)
    assert (world.code, world.replica(0).attempt, world.replica(0).step_to_skip) == (None, 4, STEP)
    lines = filter(None, map(EventFormatter(False).line, world.recorded))
    assert sum("giving up the state of training step 20 as a last resort: 2 attempts" in line for line in lines) == 1
    report(world, "resumed", "disk", 10)
    world.reach(0, STEP)
    for _ in range(3):
        assert world.code is None
        crash(world)
    assert (world.code, given_up(world)) == (93, [STEP])


@pytest.mark.parametrize("ending", ["healed", "resumed", "progress"])
def test_the_step_is_skipped_until_the_replica_has_fallen_back(ending):
    world = trained()
    crash_to_the_end(world)
    world.restart()
    report(world, "restore", "disk", 10)
    world.fail(0)
    recover(world)
    assert world.replica(0).step_to_skip == STEP
    if ending == "progress":
        world.progress(0)
    else:
        report(world, ending, "disk", 10)
    assert world.replica(0).step_to_skip is None


def test_a_later_state_can_be_given_up_too():
    world = trained()
    crash_to_the_end(world)
    world.reach(0, 50)
    for _ in range(3):
        fail(world, BUG, 0, 50)
        report(world, "restore", step=50)
    assert given_up(world) == [STEP, 50]


def test_a_spare_gets_the_state_before_that_is_blamed():
    world = trained(hosts=2, spares=1)
    for _ in range(3):
        crash(world, index=1)
    assert (world.replica(0).hosts, given_up(world)) == (("node0", "spare0"), [])
    crash(world, index=1)
    assert given_up(world) == [STEP]


@pytest.mark.parametrize(("hosts", "error", "code"), [(2, BUG, 93), (2, ECC, 75), (1, ECC, 75), (1, EIO, 1)], ids=str)
def test_a_node_or_an_outage_ends_the_run_with_the_state_kept(hosts, error, code):
    world = trained(hosts=hosts)
    crash_to_the_end(world, error)
    assert (world.code, given_up(world)) == (code, [])
    assert (world.recorded[-1].data["reason_code"] is Reason.NODES_LOST) == (code == 75)


def test_a_failure_on_several_nodes_counts_against_the_state():
    world = trained(hosts=2)
    for index in (0, 1, 0):
        crash(world, index=index)
    assert given_up(world) == [STEP]


def test_the_only_state_is_kept():
    world = trained(has_checkpoint=False)
    crash_to_the_end(world)
    assert (world.code, world.replica(0).attempt, given_up(world)) == (93, 3, [])


@pytest.mark.parametrize("cause", [{"injected": True, "signal": "SIGKILL"}, {"signal": "SIGTERM"}], ids=str)
def test_kills_do_not_count_against_a_state(cause):
    world = trained()
    while world.code is None:
        report(world, "restore")
        world.take(Kind.RANK_FAILED, 0, attempt=world.replica(0).attempt, rank=0, train_step=STEP, **cause)
        recover(world)
    assert not given_up(world)


@pytest.mark.parametrize("error", ["Connection closed by peer [10.0.0.2]:4711", "Read error: Connection reset by peer"])
def test_the_exit_of_a_peer_does_not_count_against_a_state(error):
    """The peer may be on a bad node, and its own report may arrive later."""
    world = trained()
    crash_to_the_end(world, f"RuntimeError: {error}")
    assert (world.code, given_up(world)) == (93, [])


@pytest.mark.parametrize("then", ["finishes", "stops"])
def test_a_state_is_not_blamed_for_what_follows(then):
    world = trained()
    crash(world)
    crash(world)
    if then == "finishes":
        world.phase(0, "finished")
    else:
        world.stop()
    crash(world)
    assert world.code is not None and not given_up(world)


def test_a_state_from_which_training_goes_on_is_kept():
    world = trained()
    while world.code is None:
        report(world, "restore", "snapshot")
        world.reach(0, STEP + 5)
        fail(world, BUG, 0, STEP + 5)
    assert (world.code, given_up(world)) == (93, [])


def test_the_fallback_needs_no_restart_budget():
    world = trained(policy=Policy(in_place=Budget(2, 600.0), step=Budget(0, 600.0), same_failures=0))
    crash_to_the_end(world)
    assert (world.code, world.replica(0).attempt, given_up(world)) == (None, 4, [STEP])


def test_torchft_replicas_give_up_the_state_in_their_keepers_together():
    world = trained(replicas=2)
    world.quorum(0)
    for _ in range(3):
        for number in (0, 1):
            replica = world.replica(number)
            failure = {"attempt": replica.attempt, "host": replica.hosts[0], "train_step": STEP}
            world.take(Kind.RANK_FAILED, number, **failure, rank=0, code=1, traceback=traceback(BUG))
        for number in (0, 1):
            recover(world, number)
            report(world, "restore", "live", replica=number)
    assert (world.code, [world.replica(number).step_to_skip for number in (0, 1)]) == (None, [STEP, STEP])


@pytest.mark.parametrize(("phase", "source"), [("restore", "jit"), ("new", None), ("repeat", None)])
def test_an_announcement_leaves_the_phase_as_it_is(phase, source):
    world = trained()
    world.phase(0, "eval")
    report(world, phase, source)
    assert world.replica(0).phases == {0: "eval"}

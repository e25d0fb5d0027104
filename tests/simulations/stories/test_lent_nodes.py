"""Parked replicas lend their healthy nodes, and a run that has shrunk says how to get back to its full size."""

import random

import pytest

from slurm_ft.controller.services.notify import MAX_MESSAGE_LENGTH, notice
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RunState, State
from slurm_ft.core.transitions import fold, observe
from slurm_ft.head.exclusion import _unwanted
from slurm_ft.observe import explain
from slurm_ft.observe.event_lines import EventFormatter
from tests.simulations.stories.endings import ECC, ending, fail_until_given_up
from tests.simulations.stories.node_failures import failures
from tests.simulations.virtual.cluster import training
from tests.support.world import World

ADVICE = "`slurm-ft stop RUN`, then submit it again with `--run-dir RUN`"


class Nodes(World):
    """Job steps start and train unless one of their nodes is `dead`."""

    def __init__(self, replicas, hosts=2, spares=0, torchft=True, **policy):
        super().__init__(replicas, hosts, spares=spares, policy=Policy(backoff=0.0, **policy))
        self.dead = set()
        if torchft:
            self.quorum(0)
        self.respond()

    @property
    def state(self):
        return self.supervisor.state

    @property
    def layout(self):
        return {each.id: each.hosts for each in self.state.replicas if each.state is State.TRAINING}

    @property
    def loans(self):
        return [event.data["spare"] for event in self.recorded if "lender" in event.data]

    def respond(self):
        for _ in range(10):
            for number in list(self.steps):
                replica = self.replica(number)
                if self.asked.get(number) == "end":
                    self.exit(number)
                elif self.asked.get(number) == "clear":
                    self.cleared(number)
                elif replica.state is State.LAUNCHING and self.dead.intersection(replica.hosts):
                    self.refused(number)
                elif replica.state is State.LAUNCHING:
                    self.join(number)
                    self.commit(number, 5)
        listed = [*self.state.spares, *(host for each in self.state.replicas for host in each.hosts)]
        assert len(set(listed)) == len(listed)
        self.restart()

    def kill(self, *hosts, removed=True):
        self.dead.update(hosts)
        for replica in self.state.replicas:
            for host in hosts:
                if host in replica.hosts and replica.id in self.steps:
                    self.silent(replica.id, replica.hosts.index(host))
        self.respond()
        if removed:
            self.remove(*hosts)

    def remove(self, *hosts):
        for host in hosts:
            self.take(Kind.HOST_REMOVED, host=host)
        self.respond()

    def revive(self, host):
        self.dead.discard(host)
        self.take(Kind.HOST_RETURNED, host=host)
        self.respond()

    def blame(self, number, host, **data):
        self.take(Kind.RANK_FAILED, number, attempt=self.replica(number).attempt, host=host, **data)
        self.respond()

    def given_up(self):
        state = RunState()
        notices = []
        for event in self.recorded:
            notices.append(notice(event, state))
            state = observe(state, event)
        return [message for kind, message in filter(None, notices) if kind == "given_up"]

    def job_log(self):
        return "\n".join(filter(None, map(EventFormatter().line, self.recorded)))

    def explained(self, number):
        what_next = explain.what_next(self.now, self.replica(number), self.policy, self.state)
        return [self.supervisor.reasons[number], what_next, *explain.lost_host_lines(self.state)]


@pytest.mark.parametrize("min_replicas", [1, 2])
@pytest.mark.parametrize("losses", [[("node3", "node5")], [("node3",), ("node5",)]])
def test_two_halves_form_a_replica(losses, min_replicas):
    world = Nodes(3, min_replicas=min_replicas)
    for hosts in losses:
        world.kill(*hosts)
        world.wait(10_000.0)
    assert world.layout == {0: ("node0", "node1"), 2: ("node4", "node2")}
    assert set(world.state.lost) == set(_unwanted(world.state)) == {"node3", "node5"}
    assert "node2 of the parked replica 1 replaces node5" in world.job_log()
    (message,) = world.given_up()
    assert "without replica 1" in message and message.endswith(ADVICE)
    assert world.job_log().count(ADVICE) == 1


def test_run_that_is_still_too_small_is_requeued():
    world = Nodes(3, min_replicas=3)
    world.kill("node3", "node5")
    code, _, why = ending(world)
    assert code == 75 and "node2" not in why and "node4" not in why
    assert ADVICE not in world.job_log()


def test_nodes_move_only_to_complete_a_replica():
    world = Nodes(4, hosts=3)
    world.kill("node4", "node5", "node7", "node8")
    assert not world.loans
    world.kill("node10", "node11")
    assert world.layout[3] == ("node9", "node3", "node6")


def test_node_whose_link_failed_completes_the_lender_later():
    world = Nodes(3)
    world.blame(1, "node3", what="its link failed", link=True)
    assert all("tried again" in line for line in world.explained(1))
    world.blame(2, "node5", what="its link failed", link=True)
    assert len(world.layout) == 2 and world.state.bad_hosts == {"node3", "node5"}
    world.revive("node3")
    world.revive("node5")
    assert len(world.layout) == 3 and world.loans == ["node2"] and not world.given_up()


def test_lent_node_replaces_one_with_a_gpu_error():
    world = Nodes(3)
    world.kill("node3", removed=False)
    world.blame(2, "node5", what=ECC, code=1)
    world.revive("node3")
    assert world.layout == {0: ("node0", "node1"), 2: ("node4", "node2")}
    assert _unwanted(world.state) == ["node5"]


def test_lent_node_is_not_blamed_for_a_launch_that_another_node_prevents():
    world = Nodes(3)
    world.kill("node3")
    world.dead.add("node4")
    world.kill("node5")
    world.remove("node4")
    assert world.loans == ["node2"] and set(_unwanted(world.state)) == world.dead


def test_drained_node_is_not_lent():
    world = Nodes(3)
    world.take(Kind.HOST_DRAINED, host="node2")
    world.kill("node3", "node5")
    assert "node2" not in world.loans


@pytest.mark.parametrize("torchft", [True, False])
def test_only_copy_of_a_state_stays_together_while_its_node_may_return(torchft):
    world = Nodes(2, torchft=torchft)
    world.kill("node1")
    world.kill("node3", removed=False)
    world.revive("node3")
    assert world.layout == {1: ("node2", "node3")} and not world.loans


def test_separate_training_lends_once_its_node_is_removed():
    world = Nodes(3, torchft=False)
    world.kill("node3", removed=False)
    world.kill("node5")
    world.wait(10_000.0)
    assert not world.loans
    world.remove("node3")
    assert len(world.layout) == 2


@pytest.mark.parametrize("ahead", [0, 1])
@pytest.mark.parametrize("is_removed", [True, False])
def test_without_a_donor_the_newest_state_is_completed(ahead, is_removed):
    world = Nodes(2)
    world.commit(ahead, 9)
    world.kill("node1", "node3", removed=is_removed)
    world.wait(0.0 if is_removed else world.policy.outage_timeout)
    world.respond()
    assert list(world.layout) == [ahead]


@pytest.mark.parametrize("seed", range(20))
def test_as_many_replicas_train_as_the_healthy_nodes_allow(seed):
    rng = random.Random(seed)
    size = rng.randint(1, 4)
    world = Nodes(5, hosts=size, spares=rng.randint(0, 1))
    total = 5 * size + len(world.state.spares)
    for _ in range(15):
        busy = [host for number, hosts in world.layout.items() if number for host in hosts]
        away = sorted(world.dead - world.state.removed)
        if away and rng.random() < 0.4:
            world.revive(rng.choice(away))
        elif busy:
            world.kill(*rng.sample(busy, min(len(busy), rng.randint(1, 3))), removed=rng.random() < 0.3)
        assert len(world.layout) == min(5, (total - len(world.dead)) // size)
        assert set(_unwanted(world.state)) == world.dead


def test_log_of_an_earlier_release_exchanges_no_nodes():
    world = Nodes(3, hosts=1)
    world.kill("node1", "node2", removed=False)
    returned = Event(world.now, Kind.HOST_RETURNED, None, {"host": "node2"})
    taken = Event(world.now, Kind.HOST_REPLACED, 1, {"bad": "node1", "spare": "node2"})
    assert fold([*world.recorded, returned, taken]).replicas[2] == world.replica(2)


def test_removed_node_is_not_promised():
    world = Nodes(2)
    world.kill("node3")
    reason, what_next, node = world.explained(1)
    assert "Slurm has removed node3" in reason and "waits" not in reason
    assert "next job" in what_next and "cannot return" in node


def test_refusal_gets_no_advice_to_regrow():
    world = Nodes(2)
    for number in range(2):
        world.blame(number, world.replica(number).hosts[0], what="refuses to continue: wrong data", refused=True)
    assert ending(world)[0] == 93
    assert ADVICE not in world.job_log() + "".join(world.given_up())


def test_replica_that_fails_before_any_has_trained_gets_no_advice_to_regrow():
    world = World(2, policy=Policy(backoff=0.0))
    world.join(0)
    fail_until_given_up(world, 1, "ImportError")
    assert world.replica(1).is_given_up
    assert not any("advice" in event.data for event in world.recorded)


def test_failed_replica_gets_advice_unless_the_run_ends():
    world = Nodes(2)
    fail_until_given_up(world, 1, "ValueError: " + "x" * 2000)
    (message,) = world.given_up()
    assert message[:MAX_MESSAGE_LENGTH].endswith(ADVICE)
    world.respond()
    world.kill("node1")
    assert world.replica(0).is_given_up
    assert world.job_log().count(ADVICE) == 1


@pytest.mark.parametrize("dead", [("node3", "node5"), ("node0", "node3")])
def test_node_records_blame_only_the_dead_nodes(dead):
    with training(1, 3, 2) as cluster:
        for host in dead:
            cluster.kill_node(host)
        (loan,) = cluster.until(lambda: cluster.events(Kind.HOST_REPLACED), within=400.0)
        cluster.trains(loan.replica, attempt=2)
        assert cluster.finish() == 75  # the lender's separate training needs another job
        assert sorted(failures(cluster)) == [(host, "node_lost", 1) for host in dead]

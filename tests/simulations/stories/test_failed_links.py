"""Links between replicas fail while all processes live. The Supervisor and the LinkMonitor are real."""

import itertools
import math
from types import SimpleNamespace

import pytest

from slurm_ft.controller.detect.links import ABORT_AFTER, FIRST_REPORT_TIMEOUT, LinkMonitor
from slurm_ft.core.events import Kind
from slurm_ft.core.hangs import HangDetector
from slurm_ft.core.link_blame import retry_delay
from slurm_ft.core.link_search import largest_group
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import State
from tests.support.world import World

TIMEOUT = "TimeoutError: timed out: a collective between replicas made no progress for 60 s"
PORT_ERROR = "DistBackendError: ncclSystemError: NET/IB: Got async event: port error"


class Network(World):
    """The nodes in `dead` fail every collective. `errors` has what each node then reports, by default a timeout."""

    def __init__(self, replicas, commits=3, hosts=1, spares=0, **policy):
        super().__init__(replicas, hosts, policy=Policy(**policy), spares=spares)
        self.training = SimpleNamespace(progress=RunProgress(), sample=lambda *_, **__: None)
        self.hangs = HangDetector(300, 1)
        self.monitor = LinkMonitor(self.policy, self.supervisor, self.training, self.hangs)
        self.quorum_ids = itertools.count(1)
        self.dead = set()
        self.errors = {}
        self.step = 0
        self.resumed_step = 0
        self.tests = 0
        self.try_seconds = 1.0
        for number in range(replicas):
            self.join(number)
            self.quorum(number)
            self.training.progress.of(number).member = f"replica_{number}"
        for _ in range(commits):
            self.sync()

    @property
    def state(self):
        return self.supervisor.state

    def events(self, kind):
        return [event for event in self.recorded if event.kind is kind]

    def blamed(self):
        return [event.data["host"] for event in self.events(Kind.RANK_FAILED) if event.data.get("link")]

    def sync(self):
        for number in self.state.running:
            self.commit(number, self.step)
            self.training.progress.of(number).committed.add(self.step)
        self.step += 1
        self.monitor.check(self.now)

    def fail_sync(self, times=1, members=()):
        """Plays the ranks of the members, by default all running replicas, until they may retry."""
        for _ in range(times):
            quorum_id = next(self.quorum_ids)
            waiting = {number: self._report(number, quorum_id, members) for number in members or self.state.running}
            while waiting:
                advice = {n: self.monitor.advise(n, report, self.now) for n, report in waiting.items()}
                self._test_pairs(waiting, {n: each["test"] for n, each in advice.items() if "test" in each})
                self.wait(1.0)
                waiting = {n: waiting[n] for n in waiting if n in self.state.running and not advice[n]["proceed"]}

    def _report(self, number, quorum_id, members=()):
        replica = self.replica(number)
        rank = next((index for index, host in enumerate(replica.hosts) if host in self.dead), 0)
        return {
            "attempt": replica.attempt,
            "quorum_id": quorum_id,
            "members": [f"replica_{member}" for member in members or self.state.running],
            "step": self.step,
            "own_step": replica.sync_steps or self.resumed_step,
            "error": self.errors.get(replica.hosts[rank], TIMEOUT),
            "rank": rank,
            "seconds": self.try_seconds,
            "store": f"store of {number}",
            "round": 0,
            "passed": False,
        }

    def _test_pairs(self, reports, tests):
        for pair in itertools.combinations(tests, 2):
            meetings = {(tests[number]["store"], tests[number]["round"]) for number in pair}
            if len(meetings) == 1:
                self.tests += 1
                passed = all(self.dead.isdisjoint(self.replica(number).hosts) for number in pair)
                for number in pair:
                    reports[number] |= {"round": tests[number]["round"], "passed": passed}

    def save_and_stop(self):
        attempts = {str(number): attempt for number, attempt in self.state.running.items()}
        self.take(Kind.SAVE_REQUESTED, id="save", within=60, attempts=attempts, hosts=dict.fromkeys(attempts, 1))
        self.stop()
        self.monitor.check(self.now)
        self.wait(1)

    def fail_until_stop(self):
        """Returns the seconds that this has taken."""
        began = self.now
        while not self.state.stop:
            assert self.now - began < 2 * self.policy.outage_timeout
            self.fail_sync()
        return self.now - began


def search(count, works):
    rounds = largest_group(range(count))
    working = None
    for number in itertools.count():
        try:
            pairs = rounds.send(working)
        except StopIteration as end:
            return end.value
        assert len(set(itertools.chain(*pairs))) == 2 * len(pairs) > 0
        working = [pair for pair in pairs if works(pair, number)]


@pytest.mark.parametrize("count", range(2, 9))
def test_search_finds_any_healthy_majority(count):
    for size in range(count // 2 + 1, count + 1):
        for healthy in itertools.combinations(range(count), size):
            assert search(count, lambda pair, _, healthy=healthy: set(pair) <= set(healthy)) == list(healthy)


def test_search_takes_the_larger_side_of_a_partition_and_neither_of_two_halves():
    assert search(8, lambda pair, _: (pair[0] in (0, 1, 7)) == (pair[1] in (0, 1, 7))) == [2, 3, 4, 5, 6]
    assert search(4, lambda pair, _: pair[0] // 2 == pair[1] // 2) == []


def test_an_outage_that_ends_during_the_search_counts_against_nobody():
    assert search(5, lambda _, number: number >= 2) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(
    ("replicas", "hosts", "dead"),
    [(3, 1, ["node0"]), (16, 1, ["node9"]), (4, 1, ["node0", "node2"]), (3, 2, ["node3"])],
)
def test_nodes_with_a_silent_link_are_replaced(replicas, hosts, dead):
    world = Network(replicas, hosts=hosts, spares=2, min_replicas=replicas)
    world.dead = set(dead)
    world.fail_sync(2)
    for number in list(world.asked):
        world.exit(number)
    assert [event.data["bad"] for event in world.events(Kind.HOST_REPLACED)] == dead
    assert len(world.state.running) == replicas - len(dead)


def test_a_slow_failure_is_examined_without_a_retry():
    world = Network(16)
    world.dead = {"node0"}
    world.try_seconds = 60
    world.fail_sync()
    assert world.blamed() == ["node0"]


def test_a_first_failure_does_not_wait_long_for_a_hung_member():
    world = Network(3)
    world.try_seconds = 60
    report = world._report(0, 5)
    assert not world.monitor.advise(0, report, world.now)["proceed"]
    assert world.monitor.advise(0, report, world.now + FIRST_REPORT_TIMEOUT + 1)["proceed"]
    assert not world.blamed() and not world.events(Kind.NOTE)


def test_a_pair_retries_with_the_replica_that_has_missed_its_quorum():
    world = Network(3)
    world.dead = {"node2"}
    world.fail_sync()
    world.hangs.waits(0, 0, world.replica(0).ranks)
    world.fail_sync(members=[1, 2])
    assert world.tests == 0 and world.events(Kind.NOTE)[-1].data["regroup"]
    world.fail_sync()
    assert world.blamed() == ["node2"]


@pytest.mark.parametrize(("steps_ahead", "blamed"), [(1, ["node2"]), (2, [])])
def test_one_step_that_only_the_replica_at_fault_has_committed_is_repeated(steps_ahead, blamed):
    world = Network(3)
    for _ in range(steps_ahead):
        world.commit(2, world.step)
        world.step += 1
    world.dead = {"node2"}
    world.fail_sync(2)
    assert world.blamed() == blamed


@pytest.mark.parametrize("returns", [True, False])
def test_a_long_parked_node_is_awaited_when_another_replica_is_given_up(returns):
    world = Network(3, min_replicas=2)
    world.dead = {"node1"}
    world.fail_sync(2)
    world.exit(1)
    world.wait(5000)
    world.take(Kind.STEP_ENDING, 2, step=world.replica(2).step, then="FAILED", why="restart budget exhausted")
    world.exit(2)
    world.wait(30)
    assert world.replica(1).state is State.PARKED and not world.state.stop
    if returns:
        world.take(Kind.HOST_RETURNED, host="node1")
        world.join(1)
        assert list(world.state.running) == [0, 1]
    else:
        world.wait(world.policy.outage_timeout)
        assert world.state.stop


def test_failures_with_commits_between_them_cost_only_a_retry():
    world = Network(3)
    for _ in range(10):
        world.fail_sync()
        world.sync()
    assert world.tests == 0 and not world.events(Kind.NOTE)


@pytest.mark.parametrize("refuser", ["node0", "node2"])
def test_refusals_do_not_count_although_they_abort_the_peers(refuser):
    world = Network(3, outage_timeout=0)
    world.errors[refuser] = ""
    world.fail_sync(20)
    assert world.tests == 0 and not world.state.stop


def test_abort_of_a_silent_member_spares_its_later_quorums():
    """The member may have restarted under the same ID, and be healing."""
    world = Network(2)
    world.monitor.advise(0, world._report(0, 5), world.now)
    commands = world.monitor.take_blocked(world.now + ABORT_AFTER)
    assert commands == {1: {"type": "abort", "member": "replica_1", "quorum_id": 5}}


def test_a_long_pause_between_failures_ends_nothing():
    world = Network(3)
    world.fail_sync(3)
    world.wait(5000)
    world.fail_sync()
    assert not world.state.stop and not world.blamed()


def test_without_a_spare_the_replica_stays_out_until_its_link_works():
    world = Network(3)
    world.dead = {"node1"}
    world.fail_sync()
    for backoff in (20, 300, 1800, math.inf):
        world.fail_sync()
        world.exit(1)
        world.sync()
        assert world.replica(1).state is State.PARKED
        assert retry_delay("node1", world.state, min_replicas=2) == backoff
        assert retry_delay("node1", world.state, min_replicas=3) == 20
        world.take(Kind.HOST_RETURNED, host="node1")
        world.wait(30)
        world.join(1)
    world.sync()
    assert len(world.state.running) == 3 and not world.state.bad_hosts


@pytest.mark.parametrize(("errors", "blamed"), [(["node0"], ["node0"]), (["node0", "node1"], []), ([], [])])
def test_of_two_replicas_only_an_own_error_shows_the_one_at_fault(errors, blamed):
    world = Network(2, spares=1)
    world.dead = {"node0"}
    world.errors = dict.fromkeys(errors, PORT_ERROR)
    world.fail_sync(2)
    assert world.blamed() == blamed


def test_a_replica_that_can_never_heal_leaves_although_its_tests_pass():
    world = Network(3)
    world.crash(1)
    world.fail_sync(5)
    assert world.blamed() == ["node1"]


def test_an_outage_is_waited_out_and_the_next_gets_the_whole_timeout():
    world = Network(3, spares=1, outage_timeout=200)
    world.dead = {"node0", "node1", "node2"}
    world.fail_sync(8)
    world.sync()
    assert 200 < world.fail_until_stop() < 240
    assert list(world.state.running) == [0], "one replica can commit and save"
    world.settle()
    assert world.code == 75 and not world.state.bad_hosts


def test_the_last_holder_is_not_restarted_and_is_the_one_that_saves():
    world = Network(3, spares=1, outage_timeout=60)
    world.crash(0)
    world.crash(1)
    world.dead = {"node2"}
    world.fail_until_stop()
    assert not world.blamed() and world.state.running == {2: 1}
    assert world.state.stop_code == 75 and world.state.bad_hosts == {"node2"}


def test_below_the_minimum_the_healthy_replicas_save_for_a_job_without_that_node():
    world = Network(3, min_replicas=3, outage_timeout=60)
    world.dead = {"node0"}
    assert world.fail_until_stop() > 60
    assert list(world.state.running) == [1, 2] and world.state.bad_hosts == {"node0"}


def test_a_stop_during_an_outage_leaves_one_replica_to_save():
    world = Network(3)
    world.dead = {"node0", "node1", "node2"}
    world.fail_sync(2)
    world.save_and_stop()
    assert list(world.state.running) == [0]


def test_a_stop_during_an_outage_leaves_no_replica_to_save_the_checkpoint_that_it_resumed_from():
    world = Network(3, commits=0)
    world.step = 100
    world.resumed_step = 100
    world.dead = {"node0", "node1", "node2"}
    world.fail_sync(2)
    world.save_and_stop()
    assert not world.state.running


def test_a_stop_during_an_outage_leaves_no_replica_to_save_if_all_have_lost_their_state():
    world = Network(3)
    for number in range(3):
        world.crash(number)
    world.step = 0
    world.dead = {"node0", "node1", "node2"}
    world.fail_sync(2)
    assert list(world.state.running) == [0, 1, 2]

    world.save_and_stop()
    assert not world.state.running


@pytest.mark.parametrize(("error", "savers"), [(TIMEOUT, 1), (PORT_ERROR, 3)])
def test_a_stop_retries_only_a_sync_step_that_has_failed_quickly(error, savers):
    world = Network(3)
    world.save_and_stop()
    world.errors["node0"] = error
    world.fail_sync()
    assert len(world.state.running) == savers


def test_a_stop_does_not_wait_for_a_node_that_is_tried_again():
    world = Network(3)
    world.dead = {"node1"}
    world.fail_sync(2)
    world.exit(1)
    world.take(Kind.HOST_RETURNED, host="node1")
    world.join(1)
    world.save_and_stop()
    assert list(world.state.running) == [0, 2]


@pytest.mark.parametrize("commits_alone", [False, True])
def test_a_run_that_has_never_synced_ends_early_with_the_error_and_the_settings(commits_alone):
    world = Network(3, commits=0, spares=1)
    if commits_alone:
        world.commit(0, 0)
        world.step = 1
    world.dead = {"node0", "node1", "node2"}
    world.errors["node1"] = PORT_ERROR
    assert world.fail_until_stop() < 70
    world.settle()
    why = world.recorded[-1].data["why"]
    assert world.code == 1 and PORT_ERROR in why and "NCCL_IB_HCA" in why
    assert not world.blamed()


def test_one_bad_node_at_the_start_is_no_wrong_setting():
    world = Network(3, commits=0, spares=1)
    world.dead = {"node1"}
    world.fail_sync(2)
    assert world.blamed() == ["node1"] and not world.state.stop

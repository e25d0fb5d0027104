"""The time for the checkpoint before a stop follows the run's progress and the job's time limit."""

import asyncio
import signal
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from slurm_ft.controller.checkpoints.save_budget import SaveBudget
from slurm_ft.controller.checkpoints.save_deadline import SaveDeadline
from slurm_ft.controller.exits import SIGNALS
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.save_requests import save_request
from slurm_ft.controller.stopping import Stopper
from slurm_ft.core.actions import EndSave, LowerQuorum
from slurm_ft.core.checkpoints import Index
from slurm_ft.core.decide import decide
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.save_time import SaveTime
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.results import stop_lines
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.views import Preemption
from slurm_ft.util.io_thread import IOThread
from tests.support.histories import T0, History
from tests.support.waiting import wait_until

STOP = 1000


def make_stopper(supervisor, local=False, job_ends=lambda: None):
    return Stopper(
        policy=Policy(),
        supervisor=supervisor,
        effects=None,
        save_requests=SimpleNamespace(remind=lambda *_: None),
        local=local,
        check_preemption=lambda: None,
        job_ends=job_ends,
        is_job_step=False,
        takes_requests=lambda: False,
    )


class StoppingRun:
    """Replica 0 is still joining. Replica 1 has trained with steps of `step` seconds when the stop is requested."""

    def __init__(self, step=15, code=143, limit=None, index=None, asked="able", trained=True, grace=0, **policy):
        history = History().launch(0, 0).ranks(1, 0).launch(0, 1).ranks(1, 1)
        self.events = (history.joins(2, 1).commit(3, 1, 1).progressed(3, 1) if trained else history).sorted()
        self.t = 0
        self.step = step
        self.policy = Policy(**policy)
        self.progress = RunProgress()
        self.supervisor = supervisor = Supervisor(self.policy, None, self.events.append, lambda: T0 + self.t)
        supervisor.state = Ledger(self.events).state
        spec = RunSpec("r", ReplicaSpec(("true",)), 2, policy=self.policy)
        self.estimate = SaveTime(self.policy, index or Index(), syncs_early=True)
        preemption = Preemption(T0 + STOP + grace) if grace else None
        stopper = SimpleNamespace(supervisor=supervisor, hurried=False, preemption=preemption)
        self.budget = SaveBudget(
            spec,
            self.estimate,
            supervisor.get_state,
            lambda: T0 + self.t,
            takes_requests=lambda: False,
            can_save_just_in_time=lambda: False,
            limit=limit and T0 + STOP + limit,
        )
        self.deadline = SaveDeadline(spec, self.budget, stopper, self, lambda: T0 + self.t, lambda: None)
        self.wait(STOP, training=trained)
        request = save_request(supervisor.state, "stop", self.policy.save_within)
        supervisor.record(Kind.SAVE_REQUESTED, **request | {"id": "s"})
        supervisor.record(Kind.STOP_REQUESTED, why="stop", code=code, within=self.policy.save_within)
        for replica in range(2):
            self.report(Kind.SAVE_ASKED, replica, index=0, **{asked: [0]})

    def report(self, kind, replica=1, **data):
        self.supervisor.record(kind, replica, id="s", attempt=1, **data)

    def actions(self):
        return decide(T0 + self.t, self.supervisor.state, self.policy)[0]

    def wait(self, seconds, training=False):
        """Returns the seconds from the stop to the end of its request, or None if that is still open."""
        for _ in range(seconds // 5):
            self.t += 5
            if training:
                self.progress.of(1).step = self.t // self.step
            self.deadline.check()
            for action in self.actions():
                if isinstance(action, EndSave):
                    self.supervisor.record(Kind.SAVE_ENDED, id="s", **action.outcome.data)
                    return self.t - STOP
        return None


@pytest.mark.parametrize("step", [15, 100])
def test_stop_waits_for_slow_steps_and_a_slow_write_but_not_for_a_joining_replica(step):
    run = StoppingRun(step)
    assert run.wait(600, training=True) is None
    run.report(Kind.CHECKPOINT_STARTED)
    assert run.wait(900) is None
    run.report(Kind.CHECKPOINT_ENDED, complete=True, shared=True, step=7, path="/saved")
    run.report(Kind.SAVED, rank=0, step=7, path="/saved")
    assert run.wait(5) == 1505
    assert stop_lines(Ledger(run.events)) == ["last checkpoint (training step 7): /saved"]


def test_stop_waits_for_a_first_step_that_compiles():
    assert StoppingRun(trained=False).wait(600) == 60 + Policy.hang_after
    assert StoppingRun(trained=False, asked="signalled").wait(600) == 60


@pytest.mark.parametrize(
    ("number", "local", "hurried"),
    [(signal.SIGTERM, True, True), (signal.SIGINT, True, False), (signal.SIGTERM, False, False)],
)
def test_cancelling_a_local_run_does_not_wait_for_slow_steps(number, local, hurried):
    supervisor = Supervisor(Policy(), None, lambda event: None, lambda: T0)
    supervisor.state = Ledger(History().launch(0, 0).ranks(1, 0).sorted()).state
    stopper = make_stopper(supervisor, local)
    stopper._on_signal(*SIGNALS[number])
    assert supervisor.state.save and stopper.hurried is hurried


@pytest.mark.parametrize(("overdue", "words"), [(-60, "SIGTERM"), (25, "time limit"), (600, "SIGTERM")])
def test_sigterm_at_the_time_limit_names_it(overdue, words):
    supervisor = Supervisor(Policy(), None, lambda event: None, lambda: T0)
    supervisor.state = Ledger(History().launch(0, 0).ranks(1, 0).sorted()).state
    stopper = make_stopper(supervisor, job_ends=lambda: time.time() - overdue)
    stopper._on_signal(*SIGNALS[signal.SIGTERM])
    assert words in supervisor.state.stop and supervisor.state.stop_code == 143


def test_a_signal_that_arrives_twice_is_one_stop_request():
    events = []
    supervisor = Supervisor(Policy(), None, events.append, lambda: T0)
    supervisor.state = Ledger(History().launch(0, 0).ranks(1, 0).sorted()).state
    stopper = make_stopper(supervisor)
    for number in (signal.SIGUSR2, signal.SIGTERM, signal.SIGTERM):
        stopper._on_signal(*SIGNALS[number])
    assert [event.data["code"] for event in events if event.kind is Kind.STOP_REQUESTED] == [75, 143]
    assert stopper.hurried


def test_stop_of_stalled_ranks_ends_and_says_that_nothing_was_saved():
    run = StoppingRun(5)
    assert run.wait(600) == 60 + Policy.hang_after
    assert (
        stop_lines(Ledger(run.events))[0]
        == "nothing was saved at this stop: no rank responded before it exited or timed out"
    )


@pytest.mark.parametrize(
    ("options", "seconds"),
    [
        ({"save_timeout": 300}, 300),
        ({"save_within": 100}, 100),
        ({"save_within_given": True}, 60),
        ({"code": 75, "limit": 200}, 200),
        ({"code": 75}, 60),
        ({"code": 75, "grace": 300}, 300),
        ({"code": 75, "grace": 300, "limit": 5000}, 300),
    ],
)
def test_limits_of_a_write_that_never_ends(options, seconds):
    run = StoppingRun(**options)
    run.report(Kind.CHECKPOINT_STARTED)
    assert run.wait(600) == seconds


def test_estimate_follows_the_step_time_and_earlier_writes():
    index = Index([Event(T0, Kind.CHECKPOINT_ENDED, 0, {"complete": True, "step": 1, "seconds": 120})])
    assert StoppingRun(30, index=index).estimate.seconds == 4 * 30 + 3 * 120


@pytest.mark.parametrize(
    ("file", "takes_requests", "timed", "seconds"),
    [
        ("state_bytes", False, 0, 120 + 500),
        ("state_bytes", True, 0, 120 + 500 + 500),
        ("state_bytes", True, 20, 120 + 3 * 20 + 500),
        ("sharded_save_bytes", True, 0, 120 + 500),
        ("sharded_save_bytes", True, 20, 120 + 3 * 20),
    ],
)
def test_estimate_allows_for_a_large_state_before_anything_has_been_written(
    tmp_path, file, takes_requests, timed, seconds
):
    index = Index([Event(T0, Kind.CHECKPOINT_ENDED, 0, {"complete": True, "step": 1, "seconds": timed})])
    budget = StoppingRun(30, index=index).budget
    budget.spec = replace(budget.spec, cluster="slurm")
    budget.takes_requests = lambda: takes_requests
    paths = RunPaths(tmp_path)
    paths.secret.mkdir()
    getattr(paths, file).write_text("100e9")

    async def published():
        exchange = asyncio.create_task(budget.exchange(paths, IOThread("test")))
        await asyncio.to_thread(wait_until, paths.save_seconds.exists)
        exchange.cancel()
        return float(paths.save_seconds.read_text())

    assert asyncio.run(published()) == seconds


@pytest.mark.parametrize(
    ("is_replicated", "steps_left", "first_write"),
    [(True, 99, 0), (False, 99, 500), (False, 9, 0), (False, 20, 500), (False, 0, 0)],
)
def test_time_for_an_untimed_checkpoint_is_reserved_only_if_steps_depend_on_it(is_replicated, steps_left, first_write):
    run = StoppingRun(30, limit=1000)
    run.budget.state_bytes = 100e9
    run.budget.takes_requests = lambda: True
    run.budget.can_save_just_in_time = lambda: is_replicated
    run.progress.of(1).step_facts["total_steps"] = run.progress.of(1).step + steps_left
    run.estimate.sample([(1, run.progress.of(1))], T0 + run.t)
    assert run.budget.needed_seconds() == 120 + first_write + 500


@pytest.mark.parametrize(
    ("options", "seconds"), [({"limit": 300}, 215), ({"grace": 120}, 5), ({"limit": 300, "is_replicated": False}, 300)]
)
def test_slow_checkpoint_leaves_the_keepers_time_for_a_replicated_state(options, seconds):
    is_replicated = options.pop("is_replicated", True)
    run = StoppingRun(code=75, **options)
    run.budget.state_bytes = 20e9  # 100 s
    run.budget.can_save_just_in_time = lambda: is_replicated
    run.report(Kind.CHECKPOINT_STARTED)
    assert run.wait(600) == seconds


def test_minimum_quorum_does_not_wait_for_a_joining_replica():
    assert StoppingRun(min_replicas=2).actions() == [LowerQuorum()]


def test_program_that_got_the_save_signal_is_awaited_while_its_steps_pause():
    assert StoppingRun(5, asked="signalled").wait(600, training=True) == 60
    run = StoppingRun(5, asked="signalled")
    assert run.wait(600) is None
    assert run.wait(600, training=True) <= 660


def test_a_just_in_time_checkpoint_ends_in_time_for_the_requeue():
    run = StoppingRun(code=75, limit=60)
    cancelled = []
    run.deadline.stopper.cancel = cancelled.append
    run.report(Kind.JIT_STARTED)
    for seconds, expected in ((85, 0), (95, 1)):
        run.t = STOP + seconds
        run.deadline.check()
        assert len(cancelled) == expected

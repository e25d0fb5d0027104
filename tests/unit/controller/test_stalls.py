"""Stalls, from a rank's packets through the real controller to status and metrics, on a simulated clock."""

import math
from dataclasses import replace
from types import SimpleNamespace

import pytest

from slurm_ft.agent.aggregator import ReportAggregator
from slurm_ft.controller.agents import AgentRecord
from slurm_ft.controller.controller import Controller
from slurm_ft.controller.history import History as ControllerHistory
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.launch.local.launcher import LocalLauncher
from slurm_ft.observe import goodput, metrics, status
from slurm_ft.observe.ledger import Ledger
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.events import Publisher
from slurm_ft.train.patches import observer
from slurm_ft.train.runtime.monitors import utilization
from tests.support.histories import History


class Training:
    def __init__(self, folder, monkeypatch, replicas=1, **policy):
        history = History(replicas)
        for replica in range(replicas):
            history.launch(0.1, replica).ranks(0.5, replica).progressed(1.0, replica)
        self.events = history.sorted()
        self.events[0] = replace(self.events[0], data={**self.events[0].data, "session": "s"})
        self.now = self.events[-1].t
        clock = SimpleNamespace(monotonic=lambda: self.now, time=lambda: self.now)
        for module in (
            "controller.dispatch",
            "controller.detect.failure_detector",
            "run_folder.event_log",
            "agent.aggregator",
        ):
            monkeypatch.setattr(f"slurm_ft.{module}.time", clock)
        log = SimpleNamespace(append=self.events.append, flush=lambda seconds: True)
        monkeypatch.setattr("slurm_ft.controller.controller.EventWriter", lambda _: log)
        monkeypatch.setattr("slurm_ft.controller.controller.EventLog", lambda _: None)
        self.paths = RunPaths(folder)
        self.spec = RunSpec("run", ReplicaSpec(("true",)), replicas, cluster="local", policy=Policy(**policy))
        self.agents = [AgentRecord(n, 1, 0, "node", 0.0) for n in range(replicas)]
        self.aggregators = [
            ReportAggregator(
                1, lambda message, p=p: self.controller.training.on_progress(p.replica, message, self.now), print
            )
            for p in self.agents
        ]
        self.step = 0
        self.new_controller()

    def new_controller(self):
        history = ControllerHistory()
        for event in self.events:
            history.observe(event)
        self.controller = Controller(self.paths, self.spec, LocalLauncher(), SimpleNamespace(send=print), "s")
        self.controller.steps.adopt = lambda *_: None
        assert self.controller.startup.restore(history)
        self.controller.startup.adopt_steps()

    def run(self, seconds, stepping=(), loss=None, works=False):
        """Replicas in `stepping` step their optimizer every 10 s. With `loss`, replica 0 calls report()."""
        for _ in range(seconds // 10):
            self.now = self.now + 10
            self.step = self.step + 1
            if loss is not None:
                self.aggregators[0].handle_packet(
                    0, {"type": "progress", "m": self.now, "step": self.step, "loss": loss}
                )
            for agent, aggregator in zip(self.agents, self.aggregators, strict=True):
                if agent.replica in stepping:
                    aggregator.handle_packet(0, {"type": "optimizer_steps", "count": 1})
                aggregator.flush()
                self.controller.dispatcher._on_heartbeat(
                    b"agent", agent, {"attempt": 1, "ranks": 1, "works": works, **aggregator.heartbeat_fields()}
                )
            self.controller.scan_replicas(self.now)

    def count(self, flag):
        return sum(bool(e.data.get(flag)) for e in self.events if e.kind in (Kind.NOTE, Kind.RANK_FAILED))

    @property
    def problems(self):
        live = status.from_state(self.controller.state_writer.content())
        logged = status.from_ledger(Ledger(self.events), self.now)
        assert live.problems == logged.problems
        assert metrics.is_healthy(live, None) == (not live.problems)
        return list(live.problems)


@pytest.fixture
def start(tmp_path, monkeypatch):
    return lambda **options: Training(tmp_path, monkeypatch, **options)


@pytest.mark.parametrize("policy", [{}, {"hang_after": 0.0}])
def test_a_stall_without_report_is_reported_once_and_ends_no_rank(start, policy):
    training = start(**policy)
    training.run(100, [0])
    training.run(300)
    assert training.problems == []
    training.run(4000)
    training.new_controller()
    training.run(4000)
    assert training.problems == ["the run is stalled: no progress for 8300 s"]
    training.run(10, [0])
    assert (training.problems, training.count("still"), training.count("hung")) == ([], 1, 0)
    training.run(1000)
    assert training.problems == [], "it has paused for longer before"


@pytest.mark.parametrize("policy", [{"hang_after_given": True}, {"hang_after": 200.0}])
def test_with_hang_after_only_a_stall_ends_the_ranks(start, policy):
    training = start(**policy)
    training.run(4000, [0])
    assert training.count("hung") == 0
    training.new_controller()
    training.run(4000)
    assert training.count("hung") == 1


def test_a_finishing_rank_is_stalled_only_once_it_stops_working(start):
    training = start()
    training.run(100, [0])
    training.run(4000, works=True)
    assert training.problems == []
    training.run(400)
    assert training.problems == ["the run is stalled: no progress for 400 s"]


def test_one_stalled_replica_of_a_sweep_is_named(start):
    training = start(replicas=2)
    training.run(100, [0, 1])
    training.run(400, [0])
    assert training.problems == ["replica 1 is stalled: no progress for 400 s"]


def test_rank_reports_optimizer_steps_that_are_faster_than_its_reports(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: step / 16)
    counts = []
    monkeypatch.setattr(utilization, "time", clock)
    monkeypatch.setattr(utilization, "meter", None)
    monkeypatch.setattr(utilization, "Meter", lambda report: SimpleNamespace(on_optimizer_step=int))
    monkeypatch.setattr(observer, "before_update", Publisher())
    utilization.watch(lambda kind, count: counts.append(count))
    for step in range(1, 8):
        observer.before_update.emit(None, step)
    assert counts == [1, 2, 2, 2]


def test_optimizer_steps_count_between_rare_reports(start):
    training = start()
    training.run(10, [0], loss=1.0)
    training.run(9000, [0])
    assert (training.problems, training.count("hung")) == ([], 0)


def test_new_controller_restores_a_long_step_time(start):
    training = start()
    for _ in range(4):
        training.run(10, loss=1.0)
        training.run(1000)
    training.new_controller()
    training.run(5000)
    assert training.count("hung") == 0
    training.run(20_000)
    assert training.count("hung") == 1


@pytest.mark.parametrize("loss", [math.nan, math.inf])
def test_a_loss_that_is_not_finite_is_reported_once(start, loss):
    training = start()
    training.run(100, loss=1.0)
    training.run(1000, loss=loss)
    training.new_controller()
    training.run(1000, loss=loss)
    assert (training.problems, training.count("bad_loss")) == ([f"the loss is {loss}"], 1)
    training.run(100, loss=1.0)
    assert training.problems == []


def test_status_says_when_nothing_is_watched():
    ledger = Ledger(History(1).launch(0.1, 0).ranks(0.5, 0).sorted())
    assert status.from_ledger(ledger, ledger.last).replicas[0].reason.endswith("not watched for hangs")


@pytest.mark.parametrize("given", [False, True])
@pytest.mark.parametrize("phase", ["eval", "checkpoint", "restore", "finished"])
def test_a_long_phase_is_a_hang_only_with_hang_after(start, phase, given):
    training = start(hang_after_given=given)
    training.run(100, loss=1.0)
    training.controller.supervisor.record(Kind.PHASE, 0, phase=phase)
    training.run(4000)
    training.controller.supervisor.record(Kind.PHASE, 0, phase="train")
    training.run(100)
    assert training.count("hung") == (given and phase != "finished")
    assert training.count("still") == (phase != "finished")
    training.run(3000)
    assert training.count("hung") == 1


def test_a_second_training_from_step_0_is_progress(start):
    training = start()
    training.run(4000, loss=1.0)
    training.step = 0
    training.run(3900, loss=1.0)
    assert (training.count("hung"), training.count("still")) == (0, 0)
    assert goodput.measure(Ledger(training.events)).percent > 98


def test_status_counts_the_optimizer_steps_of_a_program_that_reports_none(start):
    training = start()
    training.run(70, [0])
    assert status.from_state(training.controller.state_writer.content()).replicas[0].step == 7

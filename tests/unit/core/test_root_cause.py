"""Later evidence revises the cause of a failure, for the restart policy and for the incidents."""

from dataclasses import replace

import pytest

from slurm_ft.core import known_errors
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.hang_suspects import RankPosition, locate
from slurm_ft.core.state import State
from slurm_ft.observe import report, story, training
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.status import from_ledger
from tests.support.histories import T0, TRACEBACK, History
from tests.support.rocm_messages import ECC_RESET
from tests.support.world import World

RESET = "RuntimeError: [pair.cc:537] Read error [10.0.0.2]:3767: Connection reset by peer."
SURVIVOR = {"rank": 0, "host": "node1", "code": 1, "what": f"rank 0 exited with code 1: {RESET}"}
CONSEQUENCE = "rank 0 lost contact with another rank (Connection reset by peer)"
KILLED = {"rank": 1, "host": "node2", "code": -9, "signal": "SIGKILL", "what": "rank 1 was killed by SIGKILL"}
RAISED = {"rank": 1, "host": "node2", "code": 1, "what": "rank 1 exited with code 1", "traceback": TRACEBACK}


def two_nodes():
    history = History(1)
    history.events[0] = Event(T0, Kind.RUN_STARTED, None, {**history.events[0].data, "replicas": [["node1", "node2"]]})
    history.launch(0.1, 0).at(0.5, Kind.AGENT_JOINED, 0, step=1, index=1, host="node2", port=1)
    return history.ranks(1, 0).progressed(2, 0)


def failing(*reports):
    history = two_nodes()
    for number, data in enumerate(reports):
        history.at(10 + number, Kind.RANK_FAILED, 0, attempt=1, **data)
        history.at(10.5 + number, Kind.CLEARING, 0)
    return history


@pytest.mark.parametrize("survivor_is_first", [True, False])
@pytest.mark.parametrize(("cause", "signature"), [(KILLED, "SIGKILL"), (RAISED, "ValueError at train.py:7")])
def test_cause_does_not_depend_on_the_order_of_the_reports(cause, signature, survivor_is_first):
    ledger = Ledger(failing(*([SURVIVOR, cause] if survivor_is_first else [cause, SURVIVOR])).events)
    (incident,) = ledger.incidents.all
    assert (incident.what, incident.rank, incident.host) == (cause["what"], 1, "node2")
    assert incident.consequence == CONSEQUENCE
    assert [(past.host, past.signature) for past in ledger.state.failures] == [("node2", signature)]
    assert ledger.state.replicas[0].streak == 1


def test_second_failure_of_its_own_does_not_replace_the_first():
    (incident,) = Ledger(failing(RAISED, {**KILLED, "rank": 0}).events).incidents.all
    assert (incident.rank, incident.consequence) == (1, "")


def test_gpu_error_behind_a_survivor_marks_its_node():
    broken = {**RAISED, "what": "rank 1 exited with code 1: RuntimeError: uncorrectable ECC error"}
    assert Ledger(failing(SURVIVOR, broken).events).state.faulty == {"node2"}


@pytest.mark.parametrize("error", ["ncclSystemError: System call failed", "HIP error: unspecified launch failure"])
def test_gpu_error_explains_the_earlier_error_of_a_peer(error):
    aborted = {**KILLED, "signal": "SIGABRT", "what": ECC_RESET}
    state = Ledger(failing({**SURVIVOR, "what": error}, aborted).events).state
    assert (state.faulty, state.replicas[0].failure.host, state.replicas[0].outage) == ({"node2"}, "node2", None)


def test_gpu_error_does_not_lift_the_verdict_on_a_state():
    aborted = {**KILLED, "signal": "SIGABRT", "what": ECC_RESET}
    diverged = {**SURVIVOR, "what": "its weights differ", "parted": True}
    assert Ledger(failing(diverged, aborted).events).state.replicas[0].failure.diverged


def test_lost_node_and_the_launches_that_lack_it_are_one_incident():
    history = failing(SURVIVOR).at(20, Kind.AGENT_LOST, 0, step=1, host="node2", what="no heartbeat")
    history.at(21, Kind.STEP_ENDING, 0, then="PENDING").at(22, Kind.STEP_EXITED, 0, step=1, code=137)
    history.at(23, Kind.STEP_LAUNCHED, 0, step=2, pid=7).at(24, Kind.STEP_EXITED, 0, step=2, code=97, what="srun: no")
    history.at(25, Kind.STEP_ENDING, 0, then="FAILED", reason_code="nodes_lost").ended(26, 75)
    ledger = Ledger(history.events)
    (incident,) = ledger.incidents.all
    assert (story.cause(incident), incident.cause, incident.consequence) == ("node2 was lost", "host lost", CONSEQUENCE)
    assert not incident.traceback and not any(past.signature for past in ledger.state.failures)
    assert ledger.state.replicas[0].failure.what == "node2 was lost"
    assert "--spares" in report.compute(ledger).advice[0]


def test_exception_is_not_put_down_to_a_node_that_fails_later():
    history = failing(RAISED).at(12, Kind.AGENT_LOST, 0, step=1, host="node1", what="no heartbeat")
    (incident,) = Ledger(history.events).incidents.all
    assert (incident.what, incident.traceback) == (RAISED["what"], TRACEBACK)


@pytest.mark.parametrize(("signal", "is_outage"), [("SIGABRT", True), ("SIGKILL", False)])
def test_network_error_is_an_outage_unless_another_rank_explains_it(signal, is_outage):
    timeout = {**SURVIVOR, "what": "RuntimeError: Watchdog caught collective operation timeout"}
    (replica,) = Ledger(failing(timeout, {**KILLED, "signal": signal}).events).state.replicas
    assert (replica.outage is not None, replica.failure.cause == known_errors.NETWORK) == (is_outage, is_outage)


def test_failure_after_a_long_attempt_stays_no_part_of_a_crash_loop():
    history = two_nodes().at(7200, Kind.RANK_FAILED, 0, attempt=1, **SURVIVOR)
    (past,) = Ledger(history.at(7201, Kind.RANK_FAILED, 0, attempt=1, **KILLED).events).state.failures
    assert (past.host, past.signature) == ("node2", "")


def test_excused_failure_is_still_one_incident():
    history = failing({**KILLED, "oom": True}).at(12, Kind.MEMORY_RELEASED, 0, attempt=1, bytes=10)
    assert [incident.cause for incident in Ledger(history.events).incidents.all] == ["out of memory"]


@pytest.mark.parametrize("stop_is_first", [True, False])
@pytest.mark.parametrize(
    ("kind", "data", "incidents"),
    [
        (Kind.STEP_EXITED, {"step": 1, "code": 143, "what": "srun exited with code 143"}, 0),
        (Kind.RANK_FAILED, {**KILLED, "signal": "SIGTERM"}, 0),
        (Kind.RANK_FAILED, SURVIVOR, 0),
        (Kind.RANK_FAILED, RAISED, 1),
        (Kind.STEP_EXITED, {"step": 1, "code": 1, "what": "srun: error: Node failure on node2"}, 1),
    ],
)
def test_effects_of_a_cancellation_are_no_incidents(kind, data, incidents, stop_is_first):
    history = two_nodes().at(10, kind, 0, **data).at(9 if stop_is_first else 11, Kind.STOP_REQUESTED, why="x", code=143)
    assert len(Ledger(history.sorted()).incidents.all) == incidents


@pytest.mark.parametrize(
    ("error", "is_symptom"),
    [
        (RESET, True),
        ("torch.distributed.DistBackendError: NCCL error\nncclRemoteError: A call failed", True),
        ("terminate called after throwing\n  what():  [pair.cc:534] Connection closed by peer", True),
        ("ConnectionResetError: [Errno 104] Connection reset by peer", False),
        ("RuntimeError: upload failed: [Errno 32] Broken pipe", False),
        ("RuntimeError: shape mismatch", False),
    ],
)
def test_only_errors_between_ranks_are_symptoms(error, is_symptom):
    assert bool(known_errors.lost_contact({"traceback": error})) is is_symptom


WAITS = "all_reduce", True
BUSY = "load", False
READS = "item", False


@pytest.mark.parametrize(
    ("places", "steps", "suspects", "what"),
    [
        ([WAITS, BUSY], [9, 9], [1], "rank 1 on n0 is in load, while rank 0 is in all_reduce"),
        (
            [BUSY, BUSY, BUSY, WAITS],
            [9] * 4,
            [0, 1, 2],
            "ranks 0-2 on n0,n1 are in load, while rank 3 is in all_reduce",
        ),
        ([READS, READS, BUSY, READS], [9] * 4, [2], "rank 2 on n1 is in load, while ranks 0-1,3 are in item"),
        ([READS, READS], [9, 8], [1], "rank 1 on n0 is at step 8 in item, while rank 0 is at step 9 in item"),
        ([READS, WAITS], [9, 8], [], "rank 0 is at step 9 in item, and rank 1 is at step 8 in all_reduce"),
        ([WAITS, WAITS], [9, None], [], "all ranks are in all_reduce"),
        ([READS, BUSY], [9, 9], [], "rank 0 is in item, and rank 1 is in load"),
        ([WAITS, ("", False)], [9, 9], [1], "rank 1 on n0 is without a stack, while rank 0 is in all_reduce"),
    ],
)
def test_hang_names_the_ranks_that_differ(places, steps, suspects, what):
    positions = [
        RankPosition(n, step, *place, f"n{n // 2}") for n, (place, step) in enumerate(zip(places, steps, strict=True))
    ]
    assert locate(positions) == (suspects, what)


def test_located_hang_is_put_down_to_the_node_of_its_suspect():
    history = failing({"hung": True, "what": "hang", "host": ""})
    ledger = Ledger(history.at(11, Kind.HANG_LOCATED, 0, attempt=1, what="rank 1 is late", rank=1, host="node2").events)
    (incident,) = ledger.incidents.all
    assert (incident.what, incident.rank, ledger.state.failures[-1].host) == ("hang; rank 1 is late", 1, "node2")


@pytest.mark.parametrize("spares", [0, 1])
def test_node_that_hangs_after_each_resume_costs_no_state_and_is_replaced(spares):
    world = World(hosts=2, spares=spares)
    if spares:
        world.spare("spare0", "healthy")
    world.supervisor.state = replace(world.supervisor.state, saved_steps={0: 10}, trained=True)
    world.join(0)
    for attempt in (1, 2, 3):
        while world.replica(0).state is not State.RUNNING:
            world.wait(1)
        world.take(Kind.PHASE, 0, attempt=attempt, rank=0, phase="", loads="jit", loads_step=50)
        world.take(Kind.RANK_FAILED, 0, attempt=attempt, rank=None, host="", hung=True, what="hang")
        world.take(Kind.HANG_LOCATED, 0, attempt=attempt, what="rank 1 is late", rank=1, host="node1")
        if world.replica(0).state is State.CLEARING:
            world.cleared(0)
    assert not [event for event in world.recorded if event.kind is Kind.STATE_GIVEN_UP]
    replica = world.replica(0)
    assert (replica.state, replica.then) == (State.ENDING, State.PENDING if spares else State.STOPPED)


def test_loss_keeps_its_step_and_ends_with_its_attempt():
    def shown(history):
        ledger = Ledger(history.events)
        return training.lines(training.summarize(ledger, from_ledger(ledger, T0)))[0]

    history = History(1).launch(0.1, 0).ranks(1, 0).progressed(2, 0)
    for step in range(1, 60):  # the later ones are merged
        history.commit(2 + step, 0, step, loss=float(step // 10), loss_step=step // 10 * 10)
    assert shown(history) == "training step 59, loss 5.0000 at step 50"
    history.killed(70, 0).cleared(71, 0).ranks(72, 0, 2).commit(73, 0, 60, attempt=2, loss=None)
    assert "loss" not in shown(history)

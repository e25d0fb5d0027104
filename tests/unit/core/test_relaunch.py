"""A relaunch follows from the event log alone, so that any controller can finish it."""

from slurm_ft.core.actions import EndRun, EndStep
from slurm_ft.core.decide import decide
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import State
from slurm_ft.core.transitions import fold
from slurm_ft.head.session_ending import summarize_last_session
from slurm_ft.observe.event_lines import EventFormatter

POLICY = Policy(min_replicas=2)
STARTED = Event(0.0, Kind.RUN_STARTED, data={"replicas": [["a"], ["b"]], "ranks_per_host": 1})
ORDERED = [
    STARTED,
    *(Event(1.0, Kind.STEP_LAUNCHED, replica, {"step": 1, "pid": 7}) for replica in (0, 1)),
    Event(2.0, Kind.LAYOUT, data={"relaunch": True, "replicas": 1}),
]


def ended(replica):
    return [
        Event(3.0, Kind.STEP_ENDING, replica, {"step": 1, "then": "STOPPED", "reason_code": "relaunch"}),
        Event(4.0, Kind.STEP_EXITED, replica, {"step": 1}),
    ]


def test_remaining_steps_are_killed_and_the_run_does_not_end():
    state = fold([*ORDERED, *ended(0)])
    (action,), _ = decide(5.0, state, POLICY)
    assert action == EndStep(1, State.STOPPED, action.why, 0.0, Reason.RELAUNCH)
    assert not state.ready_to_relaunch
    state = fold([*ORDERED, *ended(0), *ended(1)])
    assert decide(5.0, state, POLICY)[0] == []
    assert state.ready_to_relaunch
    assert not state.failures


def test_stop_overrides_the_relaunch():
    stop = Event(5.0, Kind.STOP_REQUESTED, data={"why": "time limit", "code": 75})
    state = fold([*ORDERED, *ended(0), *ended(1), stop])
    assert not state.ready_to_relaunch
    assert decide(6.0, state, POLICY)[0] == [EndRun(75, "time limit")]


def test_relaunch_is_not_a_job_without_progress():
    relaunched = Event(5.0, Kind.RUN_STARTED, data={**STARTED.data, "relaunched": True})
    assert summarize_last_session([*ORDERED, relaunched], 75).idle == 1


def test_clock_of_the_job_log_runs_through_a_relaunch():
    formatter = EventFormatter()
    formatter.line(STARTED)
    formatter.line(Event(STARTED.t + 5.0, Kind.RUN_STARTED, data={**STARTED.data, "relaunched": True}))
    assert formatter.line(Event(STARTED.t + 7.0, Kind.NOTE, data={"text": "note"})).split()[0] == "7.0s"

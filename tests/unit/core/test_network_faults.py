"""With default timeouts, ranks without a network run for so long that it could pass for progress."""

import pytest

from slurm_ft.core import network_faults
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.transitions import fold
from slurm_ft.head.session_ending import summarize_last_session

TIMEOUT = {"what": "Watchdog caught collective operation timeout", "signal": "SIGABRT"}
STUCK = {"what": "hang: training did not start", "hung": True}


def job(failure, seconds, attempts=2):
    """Returns the events of a requeued job whose ranks report nothing. It ends where the last test would begin."""
    layout = {"replicas": [["a", "b"]], "ranks_per_host": 1}
    events = [
        Event(0, Kind.RUN_STARTED, None, {**layout, "tests_pairs": True, "trained": True, "restart": 1}),
        Event(0, Kind.STEP_LAUNCHED, 0, {"step": 1, "pid": 1}),
        *(Event(0, Kind.AGENT_JOINED, 0, {"index": index, "port": 1}) for index in (0, 1)),
    ]
    for attempt in range(1, attempts + 1):
        end = attempt * seconds
        if attempt > 2:
            events.append(failed_test(end - seconds))
        events.append(Event(end - seconds, Kind.RANKS_STARTED, 0, {"attempt": attempt}))
        events.append(Event(end, Kind.RANK_FAILED, 0, {"attempt": attempt, **failure}))
        events += [Event(end, Kind.AGENT_CLEARED, 0, {"index": index, "port": 1}) for index in (0, 1)]
    return events


def failed_test(t):
    return Event(t, Kind.NETWORK_TESTED, 0, {"what": "no pair works", "all_fail": True})


@pytest.mark.parametrize(("seconds", "has_trained"), [(610, False), (1850, False), (7200, True)])
def test_wait_for_a_timeout_is_no_training(seconds, has_trained):
    state = fold(job(TIMEOUT, seconds))
    assert state.replicas[0].ever_joined == has_trained
    assert network_faults.needs_test(state.replicas[0], state)


def test_stuck_starts_are_one_outage():
    state = fold([*job(STUCK, 610, attempts=3), failed_test(1830)])
    assert state.replicas[0].outage.seconds == 610


@pytest.mark.parametrize("failure", [TIMEOUT, STUCK])
def test_stuck_jobs_are_not_requeued_for_ever(failure):
    events = [*job(failure, 610), failed_test(1250), Event(1250, Kind.STEP_ENDING, 0, {"then": "FAILED"})]
    assert summarize_last_session(events * 2, 75).futility

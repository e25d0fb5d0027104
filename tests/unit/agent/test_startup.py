"""A start is stuck only if no rank works."""

import os
import signal
import subprocess

import pytest

from slurm_ft.agent.work_watch import ProcessSample, has_worked, sample
from slurm_ft.core.events import Kind
from slurm_ft.core.hangs import HangDetector
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.transitions import fold
from slurm_ft.util.procfs import Usage
from tests.support.histories import History

AT_REST = Usage("python", 5.0, 0, 0, 0, 0, 0, 1000, False)


@pytest.mark.parametrize(
    ("change", "works"),
    [
        ({}, False),
        ({"cpu_seconds": 5.1, "reads": 600, "bytes_read": 30_000}, False),  # polls a lock and reads its holder's PID
        ({"cpu_seconds": 8.0}, True),
        ({"reads": 1, "bytes_read": 4096}, True),
        ({"bytes_written": 100}, True),
        ({"resident_pages": 1001}, True),
        ({"major_faults": 1}, True),
        ({"waits_for_storage": True}, True),
        ({"name": "ninja"}, True),
    ],
)
def test_what_counts_as_work(change, works):
    before = ProcessSample(0.0, {1: AT_REST, 2: AT_REST}, {})
    assert has_worked(before, ProcessSample(30.0, {1: AT_REST, 2: AT_REST._replace(**change)}, {})) == works


@pytest.mark.parametrize(("written", "works"), [(30_000, False), (30_001, True)])
def test_heartbeats_are_no_work(written, works):
    after = ProcessSample(30.0, {1: AT_REST._replace(bytes_written=written)}, {})
    assert has_worked(ProcessSample(0.0, {1: AT_REST}, {}), after, idle_write_rate=1000) == works


WAITING = {"in_collective": True, "python_seconds": 4.0, "tcp_bytes": 0}
BUSY = AT_REST._replace(cpu_seconds=35.0)


@pytest.mark.parametrize(
    ("change", "answer", "works"),
    [
        ({}, {}, False),
        ({}, {"in_collective": False}, True),
        ({}, {"python_seconds": 4.1}, False),
        ({}, {"python_seconds": 8.0}, True),
        ({}, {"tcp_bytes": 1_000_000}, True),
        ({"reads": 1, "bytes_read": 4096}, {}, True),
        ({"writes": 1, "bytes_written": 1}, {}, True),
        # A thousand ranks poll its store. In the second case it also logs a line.
        ({"writes": 30_000, "bytes_written": 30_000}, {"tcp_bytes": 1_500_000}, False),
        ({"writes": 30_001, "bytes_written": 30_020}, {"tcp_bytes": 1_500_000}, True),
    ],
)
def test_what_counts_as_work_in_a_collective(change, answer, works):
    before = ProcessSample(0.0, {1: AT_REST}, {1: WAITING})
    assert has_worked(before, ProcessSample(30.0, {1: BUSY._replace(**change)}, {1: WAITING | answer})) == works


def test_an_answer_holds_only_once_and_for_its_own_process():
    before = ProcessSample(0.0, {1: AT_REST, 2: AT_REST}, {1: WAITING})
    assert has_worked(before, ProcessSample(30.0, {1: BUSY, 2: AT_REST}, before.answers))
    assert has_worked(before, ProcessSample(30.0, {1: BUSY, 2: BUSY}, {1: dict(WAITING)}))


def test_the_work_of_a_grandchild_counts():
    script = "(echo; read -r line; echo done; read -r line); true"
    with subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0) as rank:
        try:
            rank.stdout.readline()
            before = sample([rank.pid], {})
            assert len(before.processes) == 2
            rank.stdin.write(b"\n")
            rank.stdin.flush()
            rank.stdout.readline()
            while not has_worked(before, sample([rank.pid], {})):  # the kernel counts a write after delivering it
                pass
        finally:
            os.killpg(rank.pid, signal.SIGKILL)


def hung(idle, attempt=2, timeout=0.0, phase=None):
    """`idle` has a value for each replica, all of which started long ago."""
    history = History(len(idle))
    detector = HangDetector(300, 1, startup_timeout=timeout)
    for replica, seconds in enumerate(idle):
        history.launch(0, replica).at(1, Kind.RANKS_STARTED, replica, attempt=attempt)
        detector.startups.record(replica, 0, seconds)
    if phase:
        history.at(2, Kind.PHASE, 0, attempt=attempt, rank=0, phase=phase)
    state = fold(history.sorted())
    return [replica for replica, _, _ in detector.find(state, RunProgress(), 0.0, state.replicas[0].since + 9000)]


def test_a_restart_is_ended_only_once_all_starting_ranks_have_idled():
    assert hung([600]) == [0]
    assert hung([599]) == hung([None]) == hung([8000, 0]) == hung([8000], phase="restore") == []


def test_a_restart_with_a_manager_may_idle_only_while_it_waits_for_a_quorum():
    history = History(2)
    detector = HangDetector(300, 2)
    progress = RunProgress()
    for replica in range(2):
        history.launch(0, replica).at(1, Kind.RANKS_STARTED, replica, attempt=2)
        detector.startups.record(replica, 0, 8000)
        progress.of(replica).member = f"replica_{replica}"
    state = fold(history.sorted())

    def hung_at(now):
        return [replica for replica, _, _ in detector.find(state, progress, now, state.replicas[0].since + 9000 + now)]

    detector.waits(1, 0, state.replicas[1].ranks)
    assert hung_at(0) == [0]
    detector.waits(1, 0, 0)  # its agent sees the first work only in the next sample
    assert hung_at(599) == [0]
    assert hung_at(600) == [0, 1]


def test_a_first_attempt_may_wait_unless_the_user_has_set_the_timeout():
    assert hung([8000], attempt=1) == []
    assert hung([20], attempt=1, timeout=20) == [0]


@pytest.mark.parametrize(("pages", "works"), [(32, False), (2000, True)])
def test_a_batch_of_pages_is_no_work_in_a_rank_that_sends_heartbeats(pages, works):
    after = ProcessSample(1.0, {1: AT_REST._replace(resident_pages=AT_REST.resident_pages + pages)}, {})
    assert has_worked(ProcessSample(0.0, {1: AT_REST}, {}), after, idle_write_rate=10_000) == works

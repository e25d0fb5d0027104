"""The Lighthouse's availability, join timeout and quorum IDs."""

from __future__ import annotations

import itertools
import json
import signal
import sys
from pathlib import Path

import pytest

from slurm_ft.controller.lighthouse import quorum_ids
from slurm_ft.controller.lighthouse import server as lighthouse
from slurm_ft.controller.lighthouse.join_timeout import JoinTimeout, uses_sync_intervals
from slurm_ft.core.events import Event, Kind
from slurm_ft.run_folder.paths import RunPaths
from tests.support.requirements import needs_torchft


@pytest.mark.parametrize(
    ("command", "replicas", "warns"),
    [
        (("python", "train.py"), 2, True),
        (("/opt/env/bin/python3.12", "-m", "train"), 16, True),
        (("python", "train.py"), 1, False),
        (("./train.sh",), 2, False),
    ],
)
@needs_torchft
def test_python_replicas_without_a_lighthouse_get_a_warning(
    monkeypatch: pytest.MonkeyPatch, command: tuple[str, ...], replicas: int, warns: bool
) -> None:
    assert lighthouse.missing_warning(command, replicas, {}) == ""
    monkeypatch.setattr(lighthouse, "extension_path", lambda: None)
    monkeypatch.setitem(sys.modules, "torch", None)
    assert ("pip install --no-deps 'torchft" in lighthouse.missing_warning(command, replicas, {})) is warns
    assert lighthouse.missing_warning(command, replicas, {"TORCHFT_LIGHTHOUSE": "http://theirs:1"}) == ""


@pytest.mark.parametrize("has_torch", [False, True])
@needs_torchft
def test_hint_installs_torchfts_dependencies_only_beside_torch(monkeypatch, has_torch):
    monkeypatch.setattr(lighthouse, "extension_path", lambda: None)
    if not has_torch:
        monkeypatch.setitem(sys.modules, "torch", None)
    warning = lighthouse.missing_warning(("python", "train.py"), 2, {})
    assert ("opentelemetry" in warning) is has_torch
    assert ("--no-deps" in warning) is not has_torch


@needs_torchft
def test_an_installation_without_torchft_has_no_extension(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    assert lighthouse.extension_path() is not None
    monkeypatch.setattr("sys.path", [str(tmp_path)])
    monkeypatch.delitem(sys.modules, "torchft", raising=False)
    assert lighthouse.extension_path() is None


@pytest.mark.parametrize(("published", "left"), [("http://own:1\n", ""), ("http://new:1\n", "http://new:1\n")])
def test_outdated_lighthouse_clears_only_its_own_address(monkeypatch, tmp_path, published, left):
    signals = []
    monkeypatch.setattr(lighthouse, "POLL_INTERVAL", 0.0)
    monkeypatch.setattr(lighthouse.os, "kill", lambda pid, signum: signals.append(signum))
    address_file = tmp_path / "lighthouse"
    address_file.write_text(published)
    estimate = JoinTimeout(5.0, 480.0, between=True)
    lighthouse._exit_when_outdated(lambda: None, estimate, 5.0, address_file, "http://own:1")
    assert address_file.read_text() == left
    assert signals == [signal.SIGINT]


MINIMUM = 5.0
MAXIMUM = 480.0


def timeouts_during(intervals, steps=1, between=False, replicas=2):
    """Returns the join timeout of each Lighthouse of a run whose sync steps are these many seconds apart."""
    estimate = JoinTimeout(MINIMUM, MAXIMUM, between)
    now = 0.0
    used = [estimate.seconds]
    provisional = False
    events = [Event(0.0, Kind.MEMBER, replica) for replica in range(replicas)]
    for step, interval in enumerate(intervals):
        events += [Event(now + second, Kind.NOTE) for second in range(int(interval))]
        now += interval
        data = {"committed": True, "lost": steps, "step": step}
        events += [Event(now, Kind.COMMIT, replica, data) for replica in range(replicas)]
    for event in events:
        estimate.observe(event)
        if estimate.is_too_short(used[-1]) or (provisional and estimate.is_too_long(used[-1])):
            used.append(estimate.seconds)
            provisional = estimate.provisional
    return used


@pytest.mark.parametrize(
    ("intervals", "options", "expected"),
    [
        ([0.5] * 20, {}, [5]),
        ([5] * 20, {}, [5, 22]),
        ([180] + [15] * 20, {}, [5, 480, 60]),
        ([180] + [0.5] * 20, {}, [5, 480, 5]),
        ([30] * 20, {}, [5, 480]),
        ([0.3] * 20, {"steps": 10}, [5]),
        ([2] * 20, {"steps": 10}, [5, 22]),
        ([2] * 20, {"steps": 10, "between": True}, [60]),
        ([160] + [100] * 20, {"steps": 20, "between": True}, [60, 480]),
        ([1] * 9 + [90, 1], {"replicas": 100}, [5]),
    ],
)
def test_lighthouse_restarts_rarely(intervals, options, expected):
    assert timeouts_during(intervals, **options) == expected


@pytest.mark.parametrize("interval", [12, 384, 540, 3000])
@pytest.mark.parametrize("syncs", [1, 8])
def test_timeout_exceeds_the_interval_from_the_first_sync_step(interval, syncs):
    assert timeouts_during([interval] * syncs, steps=96)[-1] > 1.4 * interval


def test_restarted_lighthouse_keeps_the_long_timeout_if_the_first_commit_arrives_meanwhile() -> None:
    estimate = JoinTimeout(MINIMUM, MAXIMUM)
    for event in (Event(0.0, Kind.MEMBER, 0), Event(0.0, Kind.MEMBER, 1), Event(11.0, Kind.NOTE)):
        estimate.observe(event)
    assert estimate.is_too_short(MINIMUM)
    estimate.observe(Event(11.5, Kind.COMMIT, 0, {"committed": True, "lost": 1, "step": 0}))
    assert estimate.seconds == MAXIMUM


@pytest.mark.parametrize(("is_constant", "expected"), [(True, [240, 1440, 240]), (False, [240, 240, 240])])
def test_timeout_follows_the_replicas_that_share_a_constant_batch(is_constant, expected):
    estimate = JoinTimeout(MINIMUM, MAXIMUM)
    estimate.observe(Event(0.0, Kind.DATA_MODE, 0, {"exact": is_constant}))

    def commit(steps):
        for step, replica in itertools.product(steps, range(16)):
            estimate.observe(Event(60.0 * step, Kind.COMMIT, replica, {"committed": True, "lost": 1, "step": step}))
        return estimate.seconds

    before = commit(range(9))
    for replica in range(2, 16):
        estimate.observe(Event(490.0, Kind.STEP_ENDING, replica))
    assert [before, estimate.seconds, commit([9])] == expected
    assert estimate.is_too_long(expected[1]) is is_constant


def test_hang_does_not_count_as_training_time() -> None:
    estimate = JoinTimeout(MINIMUM, MAXIMUM)
    for step in range(9):
        estimate.observe(Event(0.3 * step, Kind.COMMIT, 0, {"committed": True, "lost": 5, "step": step}))
    estimate.observe(Event(23.0, Kind.PROGRESS, 0, {"step": 49, "age": 20.0}))
    assert not estimate.is_too_short(MINIMUM)
    estimate.observe(Event(23.0, Kind.PROGRESS, 0, {"step": 50}))  # it has trained all the time
    assert estimate.is_too_short(MINIMUM)


@pytest.mark.parametrize(
    ("command", "between"),
    [
        (("titan", "--steps", "60"), True),
        (("python", "-m", "slurm_ft.train.titan"), True),
        (("titan", "--mode=per-step"), False),
        (("titan", "--mode", "per-step"), False),
        (("python", "train.py"), False),
    ],
)
def test_titan_sync_mode_is_detected(command: tuple[str, ...], between: bool) -> None:
    assert uses_sync_intervals(command) is between


START = Event(1.0, Kind.RUN_STARTED, None, {"session": "a"})


def highest_id(folder: Path, *events: Event) -> int:
    (folder / "events.jsonl").write_text("".join(event.to_line() for event in events))
    return quorum_ids.highest_seen(folder / "events.jsonl")


def test_highest_quorum_id_is_from_the_current_job(tmp_path: Path) -> None:
    quorum = [Event(2.0, Kind.QUORUM, 0, {"quorum_id": number}) for number in (3, 17, 4)]
    assert highest_id(tmp_path, START, *quorum, Event(3.0, Kind.COMMIT, 0, {"quorum_id": 18})) == 18
    assert highest_id(tmp_path, START, *quorum, START) == 0
    assert highest_id(tmp_path, START, *quorum, START, Event(9.0, Kind.QUORUM, 0, {"quorum_id": 2})) == 2


def test_each_lighthouse_of_a_job_gets_new_quorum_ids_also_if_none_is_logged(tmp_path: Path) -> None:
    paths = RunPaths(tmp_path)
    assert [quorum_ids.reserve(paths.events, tmp_path) for _ in range(3)] == [0, 100, 200]
    highest_id(tmp_path, START, Event(2.0, Kind.QUORUM, 0, {"quorum_id": 207}))
    assert quorum_ids.reserve(paths.events, tmp_path) == 307
    highest_id(tmp_path, START)
    paths.session.write_text('{"id": "next job"}')
    assert quorum_ids.reserve(paths.events, tmp_path) == 0


@pytest.mark.parametrize("text", ["", "\n", '{"event":"quorum","quorum_id":5', '{"quorum_id":null}\n'])
def test_highest_quorum_id_tolerates_a_truncated_or_missing_log(tmp_path: Path, text: str) -> None:
    (tmp_path / "events.jsonl").write_text(json.dumps({"quorum_id": 4}, separators=(",", ":")) + "\n" + text)
    assert quorum_ids.highest_seen(tmp_path / "events.jsonl") in (4, 5)
    assert quorum_ids.highest_seen(tmp_path / "none") == 0

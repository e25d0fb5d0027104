"""The Lighthouse's availability, join timeout and quorum IDs."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from slurm_ft.controller import lighthouse, quorum_ids
from slurm_ft.controller.join_timeout import (
    DEFAULT_TIMEOUT,
    INTERVAL_FACTOR,
    SLOWDOWN_FACTOR,
    JoinTimeout,
    trains_between,
)
from slurm_ft.core.events import Event, Kind


@pytest.mark.parametrize(
    ("command", "replicas", "warns"),
    [
        (("python", "train.py"), 2, True),
        (("/opt/env/bin/python3.12", "-m", "train"), 16, True),
        (("python", "train.py"), 1, False),
        (("./train.sh",), 2, False),
    ],
)
def test_python_replicas_without_a_lighthouse_get_a_warning(
    monkeypatch: pytest.MonkeyPatch, command: tuple[str, ...], replicas: int, warns: bool
) -> None:
    assert lighthouse.missing_warning(command, replicas, {}) == ""
    monkeypatch.setattr(lighthouse, "extension_path", lambda: None)
    assert ("pip install --no-deps torchft" in lighthouse.missing_warning(command, replicas, {})) is warns
    assert lighthouse.missing_warning(command, replicas, {"TORCHFT_LIGHTHOUSE": "http://theirs:1"}) == ""


def test_an_installation_without_torchft_has_no_extension(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    assert lighthouse.extension_path() is not None
    monkeypatch.setattr("sys.path", [str(tmp_path)])
    monkeypatch.delitem(__import__("sys").modules, "torchft", raising=False)
    assert lighthouse.extension_path() is None


MINIMUM, MAXIMUM = 5.0, 480.0


def estimate_after(*, interval: float, steps: int, syncs: int = 9, replicas: int = 2) -> JoinTimeout:
    """Returns the estimate after `syncs` sync steps that are `interval` seconds and `steps` training steps apart."""
    estimate = JoinTimeout(MINIMUM, MAXIMUM)
    estimate.observe(Event(0.0, Kind.RUN_STARTED))
    for number in range(1, syncs + 1):
        for replica in range(replicas):
            estimate.observe(Event(number * interval, Kind.COMMIT, replica, {"committed": True, "lost": steps}))
    return estimate


def test_per_step_sync_keeps_the_minimum_timeout_for_short_steps() -> None:
    estimate = estimate_after(interval=0.5, steps=1)
    assert estimate.seconds == MINIMUM
    assert not estimate.is_too_short(MINIMUM)
    assert estimate_after(interval=10.0, steps=1).seconds == INTERVAL_FACTOR * 10.0


def test_infrequent_sync_waits_for_several_intervals() -> None:
    assert estimate_after(interval=0.3, steps=10).seconds == MINIMUM
    assert estimate_after(interval=2.0, steps=10).seconds == SLOWDOWN_FACTOR * 2.0
    assert estimate_after(interval=15.0, steps=10).seconds == DEFAULT_TIMEOUT
    assert estimate_after(interval=100.0, steps=10).seconds == INTERVAL_FACTOR * 100.0
    assert estimate_after(interval=1000.0, steps=10).seconds == MAXIMUM


def test_timeout_grows_with_training_time_before_the_first_sync_step() -> None:
    estimate = JoinTimeout(MINIMUM, MAXIMUM, between=True)
    assert estimate.seconds == DEFAULT_TIMEOUT
    for second in range(0, 61, 5):
        estimate.observe(Event(float(second), Kind.PROGRESS, 0, {"step": second + 1}))
    assert estimate.seconds == INTERVAL_FACTOR * 60.0
    assert estimate.is_too_short(DEFAULT_TIMEOUT)
    estimate.observe(Event(400.0, Kind.NOTE, None, {"text": "they wait for each other"}))
    assert estimate.seconds == INTERVAL_FACTOR * 60.0


def test_hang_does_not_count_as_training_time() -> None:
    estimate = estimate_after(interval=0.3, steps=5)
    estimate.observe(Event(2.9, Kind.PROGRESS, 0, {"step": 48}))
    estimate.observe(Event(23.0, Kind.PROGRESS, 0, {"step": 49, "age": 20.0}))
    assert not estimate.is_too_short(MINIMUM)
    estimate.observe(Event(23.0, Kind.PROGRESS, 0, {"step": 50}))  # it has trained all the time
    assert estimate.is_too_short(MINIMUM)


def test_slow_startup_does_not_raise_the_timeout() -> None:
    assert estimate_after(interval=50.0, steps=1, syncs=2).seconds == MINIMUM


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
    assert trains_between(command) is between


START = Event(1.0, Kind.RUN_STARTED, None, {"session": "a"})


def highest_id(folder: Path, *events: Event) -> int:
    (folder / "events.jsonl").write_text("".join(event.to_line() for event in events))
    return quorum_ids.highest_seen(folder / "events.jsonl")


def test_highest_quorum_id_is_from_the_current_job(tmp_path: Path) -> None:
    quorum = [Event(2.0, Kind.QUORUM, 0, {"quorum_id": number}) for number in (3, 17, 4)]
    assert highest_id(tmp_path, START, *quorum, Event(3.0, Kind.COMMIT, 0, {"quorum_id": 18})) == 18
    assert highest_id(tmp_path, START, *quorum, START) == 0
    assert highest_id(tmp_path, START, *quorum, START, Event(9.0, Kind.QUORUM, 0, {"quorum_id": 2})) == 2


@pytest.mark.parametrize("text", ["", "\n", '{"event":"quorum","quorum_id":5', '{"quorum_id":null}\n'])
def test_highest_quorum_id_tolerates_a_truncated_or_missing_log(tmp_path: Path, text: str) -> None:
    (tmp_path / "events.jsonl").write_text(json.dumps({"quorum_id": 4}, separators=(",", ":")) + "\n" + text)
    assert quorum_ids.highest_seen(tmp_path / "events.jsonl") in (4, 5)
    assert quorum_ids.highest_seen(tmp_path / "none") == 0

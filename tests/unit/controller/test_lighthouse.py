"""When there is a Lighthouse, how long its quorums wait, and which ids they have."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from slurm_ft.controller import lighthouse, quorum_ids
from slurm_ft.controller.join_timeout import BETWEEN, FACTOR, SUDDEN, JoinTimeout, trains_between
from slurm_ft.core.events import Event, Kind


@pytest.mark.parametrize(
    ("command", "replicas", "said"),
    [
        (("python", "train.py"), 2, True),
        (("/opt/env/bin/python3.12", "-m", "train"), 16, True),
        (("python", "train.py"), 1, False),
        (("./train.sh",), 2, False),
    ],
)
def test_python_programs_that_cannot_meet_are_told_of(
    monkeypatch: pytest.MonkeyPatch, command: tuple[str, ...], replicas: int, said: bool
) -> None:
    assert lighthouse.missing_warning(command, replicas, {}) == ""
    monkeypatch.setattr(lighthouse, "extension_path", lambda: None)
    assert ("pip install --no-deps torchft" in lighthouse.missing_warning(command, replicas, {})) is said
    assert lighthouse.missing_warning(command, replicas, {"TORCHFT_LIGHTHOUSE": "http://theirs:1"}) == ""


def test_an_installation_without_torchft_has_no_extension(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    assert lighthouse.extension_path() is not None
    monkeypatch.setattr("sys.path", [str(tmp_path)])
    monkeypatch.delitem(__import__("sys").modules, "torchft", raising=False)
    assert lighthouse.extension_path() is None


LEAST, MOST = 5.0, 480.0


def told(*, interval: float, steps: int, synchronisations: int = 9, replicas: int = 2) -> JoinTimeout:
    """After so many synchronisations, `interval` seconds apart, with this many training steps between two."""
    arrivals = JoinTimeout(LEAST, MOST)
    arrivals.observe(Event(0.0, Kind.RUN_STARTED))
    for number in range(1, synchronisations + 1):
        for replica in range(replicas):
            arrivals.observe(Event(number * interval, Kind.COMMIT, replica, {"committed": True, "lost": steps}))
    return arrivals


def test_a_run_that_asks_at_every_step_keeps_its_time_out_while_its_steps_are_short() -> None:
    arrivals = told(interval=0.5, steps=1)
    assert arrivals.seconds == LEAST
    assert not arrivals.is_too_short(LEAST)
    assert told(interval=10.0, steps=1).seconds == FACTOR * 10.0


def test_a_run_that_trains_on_between_two_synchronisations_waits_for_more_than_one_interval() -> None:
    assert told(interval=0.3, steps=10).seconds == LEAST
    assert told(interval=2.0, steps=10).seconds == SUDDEN * 2.0
    assert told(interval=15.0, steps=10).seconds == BETWEEN
    assert told(interval=100.0, steps=10).seconds == FACTOR * 100.0
    assert told(interval=1000.0, steps=10).seconds == MOST


def test_before_the_first_synchronisation_it_grows_with_what_is_at_stake_and_not_while_all_wait() -> None:
    arrivals = JoinTimeout(LEAST, MOST, between=True)
    assert arrivals.seconds == BETWEEN
    for second in range(0, 61, 5):
        arrivals.observe(Event(float(second), Kind.PROGRESS, 0, {"step": second + 1}))
    assert arrivals.seconds == FACTOR * 60.0
    assert arrivals.is_too_short(BETWEEN)
    arrivals.observe(Event(400.0, Kind.NOTE, None, {"text": "they wait for each other"}))
    assert arrivals.seconds == FACTOR * 60.0


def test_one_that_hangs_has_not_trained_on_until_it_was_found_out() -> None:
    arrivals = told(interval=0.3, steps=5)
    arrivals.observe(Event(2.9, Kind.PROGRESS, 0, {"step": 48}))
    arrivals.observe(Event(23.0, Kind.PROGRESS, 0, {"step": 49, "age": 20.0}))
    assert not arrivals.is_too_short(LEAST)
    arrivals.observe(Event(23.0, Kind.PROGRESS, 0, {"step": 50}))  # it has trained all the time
    assert arrivals.is_too_short(LEAST)


def test_a_slow_start_is_no_pace() -> None:
    assert told(interval=50.0, steps=1, synchronisations=2).seconds == LEAST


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
def test_titan_is_known_to_train_between_synchronisations(command: tuple[str, ...], between: bool) -> None:
    assert trains_between(command) is between


START = Event(1.0, Kind.RUN_STARTED, None, {"session": "a"})


def seen(folder: Path, *events: Event) -> int:
    (folder / "events.jsonl").write_text("".join(event.to_line() for event in events))
    return quorum_ids.highest_seen(folder / "events.jsonl")


def test_the_highest_of_quorums_and_commits_of_this_job(tmp_path: Path) -> None:
    quorum = [Event(2.0, Kind.QUORUM, 0, {"quorum_id": number}) for number in (3, 17, 4)]
    assert seen(tmp_path, START, *quorum, Event(3.0, Kind.COMMIT, 0, {"quorum_id": 18})) == 18
    assert seen(tmp_path, START, *quorum, START) == 0
    assert seen(tmp_path, START, *quorum, START, Event(9.0, Kind.QUORUM, 0, {"quorum_id": 2})) == 2


@pytest.mark.parametrize("text", ["", "\n", '{"event":"quorum","quorum_id":5', '{"quorum_id":null}\n'])
def test_a_log_that_is_empty_cut_off_or_has_none(tmp_path: Path, text: str) -> None:
    (tmp_path / "events.jsonl").write_text(json.dumps({"quorum_id": 4}, separators=(",", ":")) + "\n" + text)
    assert quorum_ids.highest_seen(tmp_path / "events.jsonl") in (4, 5)
    assert quorum_ids.highest_seen(tmp_path / "none") == 0

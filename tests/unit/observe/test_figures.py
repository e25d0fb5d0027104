"""The data series of figures, and the files that are drawn from them."""

from __future__ import annotations

import math
import sys
from pathlib import Path

import matplotlib
import pytest
from matplotlib.figure import Figure

from slurm_ft.core.commits import Commits, to_record
from slurm_ft.core.events import Event, Kind
from slurm_ft.errors import UsageError
from slurm_ft.observe import participation
from slurm_ft.observe.render import figures
from slurm_ft.observe.render.figure_data import MAX_POINTS, PlottedRun, losses, participants, recovery, thin
from tests.support.histories import T0, History, failed_run, healed_run, write_run

MAGIC = {"png": b"\x89PNG", "svg": b"<?xml", "pdf": b"%PDF"}
DAY = 86_400.0


def run_of(events: list[Event]) -> PlottedRun:
    run = PlottedRun()
    run.ledger.take(run.follow(events))
    return run


def counts(events: list[Event]) -> list[tuple[float, float]]:
    """Returns (time, participants) for each change in the number of participants."""
    points = [(round(t, 2), count) for t, count in participants(run_of(events))]
    return [after for before, after in zip([(0.0, 0.0), *points], points, strict=False) if after[1] != before[1]]


def with_donor() -> list[Event]:
    """Returns the events of a run in which replica 2 heals from replica 1."""
    h = History(3)
    h.events = healed_run()
    for replica in range(3):
        h.at(1.9, Kind.MEMBER, replica, attempt=1, id=f"replica_{replica}:a")
    data = {"attempt": 2, "rank": 0, "phase": "healed", "source": "peer", "source_step": 13, "age": 0.0}
    return h.at(17.6, Kind.PHASE, 2, donor="replica_1:a", **data).sorted()


def test_replica_does_not_participate_between_failure_and_next_commit() -> None:
    assert counts(healed_run()) == [(5.0, 3), (15.3, 2), (19.0, 3)]


def test_replica_outside_the_quorum_does_not_participate() -> None:
    h = History(2)
    for replica in range(2):
        h.launch(0.1, replica).ranks(0.5, replica)
        for step in range(1, 10):
            if replica == 0 or step not in (4, 5, 6):
                h.commit(float(step), replica, step)
    assert counts(h.sorted()) == [(1.0, 2), (3.0, 1), (7.0, 2)]
    on_the_page = participation.participants(run_of(h.sorted()).ledger)
    assert [count for _, count in on_the_page] == [2, 1, 2]


def test_axis_of_participants_starts_at_zero():
    """Otherwise the loss of one replica in three looks like the loss of all."""
    axes = Figure().subplots()
    figures.KINDS["participants"].draw(axes, [run_of(healed_run())])
    bottom, top = axes.get_ylim()
    assert bottom == 0 and top > 3


def test_participants_without_torchft() -> None:
    h = History(2)
    for replica in range(2):
        h.launch(0.1, replica).ranks(0.5, replica).progressed(2.0 + replica, replica)
    h.killed(5.02, 1).at(9.0, Kind.PROGRESS, 0, attempt=1, step=50, loss=0.5)
    assert counts(h.sorted()) == [(2.0, 1), (3.0, 2), (5.0, 1)]


def test_loss_is_averaged_and_repeated_steps_replace_earlier_ones() -> None:
    h = History(2)
    for replica in range(2):
        h.launch(0.1, replica).ranks(0.5, replica)
        for step in (1, 2, 3):
            h.commit(float(step), replica, step, loss=4.0 - step + replica)
    again = History(2, session="b", job_id="4712")
    for replica in range(2):
        again.launch(10.1, replica).ranks(10.5, replica, 2)
        for step in (3, 4):  # from the checkpoint of step 2
            again.commit(10.0 + step, replica, step, attempt=2, quorum_id=9, loss=1.0 if step == 4 else math.inf)
    again.events[0] = Event(again.events[0].t + 10, Kind.RUN_STARTED, None, again.events[0].data)
    result = losses(run_of(h.sorted() + again.sorted()))
    assert result[:2] == [(1.0, 3.5), (2.0, 2.5)]
    assert [step for step, _ in result] == [1.0, 2.0, 3.0, 4.0]
    assert math.isnan(result[2][1])  # an infinite loss leaves a gap


def test_replica_restarting_alone_does_not_overwrite_the_loss() -> None:
    """The replica is killed just as its peers finish training."""
    h = History(3)
    for replica in range(3):
        h.launch(0.1, replica).ranks(0.5, replica)
        for step in range(10):
            h.commit(1.0 + step, replica, step, loss=10.0 - step)
    h.killed(10.52, 2).cleared(10.6, 2).ranks(11.0, 2, 2, "in place")
    for step in range(5):
        h.commit(12.0 + step, 2, step, attempt=2, quorum_id=9, loss=99.0)
    assert counts(h.sorted()) == [(1.0, 3), (10.5, 2), (12.0, 3)]
    assert losses(run_of(h.sorted())) == [(step, 10.0 - step) for step in range(10)]


def test_loss_includes_batches_that_end_at_different_steps():
    h = History(4)
    for replicas, first, last, loss in [((0, 1, 2, 3), 0, 10, 4.0), ((0, 1), 11, 21, 2.0), ((2, 3), 11, 20, 3.0)]:
        batch = Commits(first, last, T0 + first, T0 + last, 1, loss=loss, train=(first, last))
        h.at(last + 1, Kind.COMMITS, None, **to_record([(replicas, batch)]))
    assert losses(run_of(h.events)) == [(5, 4.0), (16, 2.5)]


def test_loss_from_before_healing_is_dropped() -> None:
    events = [
        Event(event.t, event.kind, event.replica, {**event.data, "loss": 99.0})
        if event.kind is Kind.COMMIT and event.data["attempt"] == 2 and event.data["step"] == 14
        else event
        for event in healed_run()
    ]
    assert max(loss for _, loss in losses(run_of(events))) < 5.0


def test_a_recovery_names_its_quorums_and_the_donor() -> None:
    result = recovery(run_of(with_donor()))
    assert (result.incident.replica, result.donor) == (2, 1)
    assert [quorum.number for quorum in result.quorums] == [1]
    assert result.start < -0.3 and result.end > result.incident.stages["committed"]
    assert len(result.commits[0]) > len(result.commits[2]) > 0  # the survivors kept committing


def test_thinned_points_keep_the_extremes_and_the_gaps() -> None:
    points = [(float(x), 32.0) for x in range(100_000)]
    points[777] = (777.0, 30.0)
    points[50_001] = (50_001.0, 33.0)
    points[70_003] = (70_003.0, math.nan)
    result = thin(points)
    assert len(result) <= MAX_POINTS + 4
    assert {points[777], points[50_001], points[70_003], points[0], points[-1]} <= set(result)


@pytest.mark.parametrize("kind", MAGIC)
@pytest.mark.parametrize("name", figures.FIGURES)
def test_figures_are_reproducible_in_every_format(tmp_path: Path, name: str, kind: str) -> None:
    paths = write_run(tmp_path / "run", with_donor())
    files = [tmp_path / f"{n}.{kind}" for n in range(2)]
    for file in files:
        figures.draw([paths], file, name)
    first, second = (file.read_bytes() for file in files)
    assert first.startswith(MAGIC[kind]) and first == second


def test_a_week_of_64_replicas_makes_a_small_file(tmp_path: Path) -> None:
    h = History(64)
    for replica in range(64):
        h.launch(0.1, replica).ranks(0.5, replica)
    all_replicas = tuple(range(64))
    minutes = int(7 * DAY / 60)
    for minute in range(minutes):
        step = 60 * minute
        t = h.events[0].t + 60.0 * minute + 60
        commits = Commits(
            step, step + 59, t, t + 59, 1 + minute // 20, loss=2 + math.sin(minute), train=(step, step + 59)
        )
        h.events.append(Event(t + 59.5, Kind.COMMITS, None, to_record([(all_replicas, commits)])))
    for number in range(0, minutes, 20):
        replica = number % 64
        h.killed(60.0 * number + 80, replica, number // 64 + 1)
        h.cleared(60.0 * number + 80.2, replica).ranks(60.0 * number + 81, replica, number // 64 + 2, "in place")
    paths = write_run(tmp_path / "run", h.sorted())
    for name in ("participants", "loss"):
        figures.draw([paths], file := tmp_path / f"{name}.svg", name)
        assert file.stat().st_size < 150_000


def test_run_names_are_not_interpreted_as_tex(tmp_path: Path) -> None:
    name = "_$x^2$_100%_\\frac"
    runs = [write_run(tmp_path / str(n), History(3, name=name).events + healed_run()[1:]) for n in range(2)]
    with matplotlib.rc_context({"svg.fonttype": "none"}):
        figures.draw(runs, tmp_path / "loss.svg", "loss")
    assert f">{name}, 1 failure</text>" in (tmp_path / "loss.svg").read_text()


def test_usage_errors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = write_run(tmp_path / "run", healed_run())
    failed = write_run(tmp_path / "failed", failed_run())
    empty = write_run(tmp_path / "empty", [])
    silent = write_run(tmp_path / "silent", History(1).events)
    cases = [
        ([run], "a.gif", "loss", "unsupported image format"),
        ([run], "a", "loss", "unsupported image format"),
        ([run], "a.png", "losses", "unknown figure `losses`"),
        ([run, run], "a.png", "recovery", "shows 1 run, not 2"),
        ([run], "no/a.png", "loss", "cannot write"),
        ([empty], "a.png", "loss", "has not started"),
        ([silent], "a.png", "loss", "has not reported a loss"),
        ([silent], "a.png", "participants", "has trained yet"),
        ([failed], "a.png", "recovery", "no recovery to draw"),
    ]
    for runs, file, name, message in cases:
        with pytest.raises(UsageError, match=message):
            figures.draw(runs, tmp_path / file, name)
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    with pytest.raises(UsageError, match="not installed") as missing:
        figures.draw([run], tmp_path / "a.png", "loss")
    assert missing.value.hint.endswith("pip install matplotlib")


def test_missing_or_malformed_fields_are_tolerated() -> None:
    events = with_donor()
    read_here = (Kind.COMMIT, Kind.PHASE, Kind.QUORUM, Kind.MEMBER)
    indexes = {event.kind: index for index, event in enumerate(events) if event.kind in read_here}
    for index in indexes.values():
        event = events[index]
        for name in event.data:
            for change in ({}, {name: None}, {name: "?"}, {name: -1}, {name: []}, {name: math.nan}):
                data = {key: value for key, value in event.data.items() if key != name} | change
                run = run_of([*events[:index], Event(event.t, event.kind, event.replica, data), *events[index + 1 :]])
                for read in (participants, losses):
                    read(run)

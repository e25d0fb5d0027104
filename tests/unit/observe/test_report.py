import json
from pathlib import Path

import pytest

from slurm_ft.core.events import Event, Kind
from slurm_ft.observe import report
from slurm_ft.observe.ledger import Ledger
from tests.support.histories import T0, History, failed_run, golden, healed_run


def report_of(events: list[Event]) -> report.Report:
    return report.compute(Ledger(events))


def text_of(events: list[Event]) -> str:
    return "\n".join(report.lines(report_of(events))) + "\n"


def json_of(events: list[Event]) -> str:
    return json.dumps(report.to_json(report_of(events)), indent=1) + "\n"


def test_the_report_of_a_healed_run_as_text_and_json() -> None:
    golden("report_healed.txt", text_of(healed_run()))
    golden("report_healed.json", json_of(healed_run()))


def test_the_report_of_a_failed_run_as_text_and_json() -> None:
    golden("report_failed.txt", text_of(failed_run()))
    golden("report_failed.json", json_of(failed_run()))


def test_active_run_can_be_reported_at_any_point() -> None:
    events = healed_run()
    for count in range(len(events)):
        report.to_json(report_of(events[:count]))
        assert text_of(events[:count])


def test_any_event_may_be_missing() -> None:
    events = healed_run()
    for left_out in range(len(events)):
        assert text_of(events[:left_out] + events[left_out + 1 :])


def test_missing_or_malformed_fields_are_tolerated() -> None:
    events = healed_run()
    indexes = {event.kind: index for index, event in enumerate(events) if event.replica in (2, None)}
    for index in indexes.values():
        event = events[index]
        for name in event.data:
            for change in ({}, {name: None}, {name: "?"}, {name: -1}, {name: []}, {name: float("nan")}):
                data = {key: value for key, value in event.data.items() if key != name} | change
                changed = Event(event.t, event.kind, event.replica, data)
                assert text_of([*events[:index], changed, *events[index + 1 :]])


def test_sync_steps_are_shown_without_training_steps() -> None:
    h = History(1).launch(0.1, 0).ranks(0.5, 0)
    for step in range(3):
        h.commit(2.0 + step, 0, step, committed=step != 1, train_step=None, loss=None, tokens=None)
    assert report_of(h.sorted()).steps == report.StepTotals(2, 3, "torchft")
    assert "committed sync steps 2/3" in text_of(h.sorted())


def test_a_requeued_run_shows_its_newest_tables_and_all_tokens_and_incidents() -> None:
    first = History(2)
    for replica in range(2):
        first.launch(0.1, replica).ranks(0.5, replica).commit(2.0, replica, 1)
    first.killed(3.0, 0)
    second = History(2, session="b", job_id="4712").launch(0.1, 0).ranks(0.5, 0, 3)
    moved = [Event(event.t + 100, event.kind, event.replica, event.data) for event in second.sorted()]
    result = report_of(first.sorted() + moved)
    assert (result.sessions, len(result.incidents), result.tokens) == (2, 1, 2048)
    assert result.status.job_id == "4712"
    assert result.status.started == T0
    assert [row.attempt for row in result.status.replicas] == [3, 0]


def test_control_characters_in_tracebacks_are_replaced() -> None:
    h = History(1).launch(0.1, 0).ranks(0.5, 0).killed(1.0, 0, traceback="\x1b[2Jgone\n  line\n")
    h.at(1.1, Kind.STEP_ENDING, 0, step=1, then="FAILED", why="x").at(1.2, Kind.STEP_EXITED, 0, step=1, code=1)
    assert "\x1b" not in text_of(h.sorted())
    assert "    line" in text_of(h.sorted())


def test_advice_is_limited_and_ignores_injected_faults() -> None:
    assert report_of(healed_run()).advice == ()
    assert 1 <= len(report_of(failed_run()).advice) <= 3


@pytest.mark.parametrize("hosts", [1, 2])
def test_repeatedly_failing_node_is_named_if_there_are_others(hosts: int) -> None:
    h = History(hosts).launch(0.1, 0).ranks(0.5, 0)
    for n in range(3):
        h.killed(10.0 * n + 1, 0, n + 1).cleared(10.0 * n + 1.1, 0, n + 1)
        h.ranks(10.0 * n + 1.3, 0, n + 2, "in place").commit(10.0 * n + 5, 0, n, attempt=n + 2)
    assert any("--exclude=node1" in line for line in report_of(h.sorted()).advice) == (hosts > 1)


def test_the_example_in_the_docs_is_a_real_report() -> None:
    docs = (Path(__file__).parents[3] / "docs" / "monitoring.md").read_text(encoding="utf-8")
    shown = "".join(f"    {line}\n" if line else "\n" for line in text_of(healed_run()).splitlines())
    assert shown in docs


@pytest.mark.parametrize(("finished", "committed"), [(True, 3), (False, 2)])
def test_last_step_counts_if_it_was_reported_after_its_commit(finished, committed):
    h = History().launch(0, 0).ranks(1, 0)
    for step in range(3):
        h.commit(2 + step, 0, step, train_step=step)
    h.at(5, Kind.PROGRESS, 0, attempt=1, step=3)
    h = h.done(6, 0) if finished else h.killed(6, 0)
    assert report_of(h.sorted()).steps == report.StepTotals(committed, 3, "training")


@pytest.mark.parametrize("uses_torchft", [True, False])
def test_only_a_torchft_program_is_advised_to_use_smaller_replicas(uses_torchft):
    history = History(1)
    history.events[0].data["replicas"][0].append("node2")
    history.launch(0.1, 0).at(0.4, Kind.AGENT_JOINED, 0, step=1, index=1, host="node2", address="10.0.0.2", port=5000)
    history.ranks(0.5, 0).progressed(1, 0).killed(10, 0).cleared(11, 0, 1)
    history.at(11.2, Kind.AGENT_CLEARED, 0, attempt=1, index=1, port=5001)
    history.ranks(12, 0, 2, "in place").progressed(100, 0, 2)
    for t, step, attempt in ((2, 1, 1), (9, 2, 1), (101, 3, 2)):
        history.at(t, Kind.PROGRESS, 0, attempt=attempt, step=step)
        if uses_torchft:
            history.commit(t, 0, step, attempt=attempt)
    assert ("a lower --nodes-per-replica" in text_of(history.sorted())) == uses_torchft

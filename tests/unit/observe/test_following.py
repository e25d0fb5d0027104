import io
import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from slurm_ft.api import Run
from slurm_ft.cli import submit, submit_follow
from slurm_ft.core.commits import Commits, to_record
from slurm_ft.core.events import Event, Kind
from slurm_ft.errors import EXIT_LAUNCH, SlurmFTError
from slurm_ft.observe.event_lines import EventFormatter
from slurm_ft.observe.following import choose, follow
from slurm_ft.observe.status import ReplicaRow, RunStatus, with_measured
from slurm_ft.observe.text import width
from slurm_ft.run_folder import event_log
from slurm_ft.run_folder.event_log import log_size
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import write_json
from tests.support.histories import T0, History, failed_run, healed_run, write_run


def growing(paths: RunPaths, events: list[Event], step: int = 3) -> Callable[[float], None]:
    """Returns a `wait` function that appends more events on each call."""
    remaining = list(events)

    def wait(seconds: float) -> None:
        assert remaining, "the live view continued after the run had ended"
        with paths.events.open("a") as file:
            file.writelines(event.to_line() for event in remaining[:step])
        del remaining[:step]

    return wait


def small(columns: int = 60, rows: int = 24) -> Callable[[], os.terminal_size]:
    return lambda: os.terminal_size((columns, rows))


def test_plain_output_and_exit_code_without_a_terminal(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "r", [])
    out = io.StringIO()
    assert follow(paths, out, False, wait=growing(paths, failed_run())) == 1
    lines = out.getvalue().splitlines()
    assert "\x1b" not in out.getvalue()
    assert lines[0] == "    0.0s             run titan in job 4711 started: 2 replicas on 2 nodes"
    assert "    3.3s  replica 1  attempt 2: 1 rank started, restarted in place" in lines
    assert lines[-1].endswith("run ended with exit code 1 (the training failed): 1 of 2 replicas failed")


def test_only_first_and_failed_commits_are_printed(tmp_path: Path) -> None:
    h = History(1).launch(0.1, 0).ranks(0.5, 0).commit(1, 0, 1).commit(2, 0, 2)
    h.commit(3, 0, 3, committed=False, lost=1).ended(4)
    paths = write_run(tmp_path / "r", h.sorted())
    out = io.StringIO()
    follow(paths, out, False, verbose=True)
    assert out.getvalue().count("committed sync step") == 1
    assert "sync step 3 was not committed (1 training step)\n" in out.getvalue()


def test_retried_commit_is_not_reported_as_lost(tmp_path: Path) -> None:
    h = History(1).launch(0.1, 0).ranks(0.5, 0).commit(1, 0, 1)
    h.commit(3, 0, 3, committed=False, lost=20).commit(4, 0, 3, committed=False, lost=20, again=True)
    h.commit(5, 0, 3, lost=20, again=True).ended(6)
    paths = write_run(tmp_path / "r", h.sorted())
    out = io.StringIO()
    follow(paths, out, False, verbose=True)
    assert out.getvalue().count("not committed") == 1
    assert "sync step 3 was not committed (20 training steps)\n" in out.getvalue()
    assert "sync step 3 was committed on a retry\n" in out.getvalue()


def test_survivors_of_one_failure_share_a_message(tmp_path: Path) -> None:
    h = History(4)
    for replica in range(4):
        h.launch(0.1, replica).ranks(0.5, replica).commit(1, replica, 1)
    h.killed(2, 3)
    reset = "RuntimeError: [gloo/transport/tcp/pair.cc:537] Read error [127.0.0.1]:{}: Connection reset by peer"
    errors = [reset.format(5000), reset.format(5001), "out of memory"]
    groups = [
        ((replica,), Commits(2, 2, T0 + 2.1, T0 + 2.1, 1, committed=False, lost=1, error=error))
        for replica, error in enumerate(errors)
    ]
    h.at(2.2, Kind.COMMITS, None, **to_record(groups)).ended(3)
    out = io.StringIO()
    follow(write_run(tmp_path / "r", h.sorted()), out, False)
    assert (
        " sync step 2 was not committed by 2 replicas (1 training step each);"
        " sync step 2 was not committed by replica 2 (1 training step each): out of memory\n"
    ) in out.getvalue()


def test_until_ends_the_view_after_a_final_read(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "r", healed_run()[:4])
    out = io.StringIO()
    assert follow(paths, out, False, lambda: True, verbose=True) is None
    assert len(out.getvalue().splitlines()) == 4


def test_a_run_that_was_requeued_is_followed_into_its_next_job(tmp_path: Path) -> None:
    again = [Event(event.t + 100, event.kind, event.replica, event.data) for event in healed_run()]
    paths = write_run(tmp_path / "r", failed_run() + again[:5])
    out = io.StringIO()
    assert follow(paths, out, False, wait=growing(paths, again[5:])) == 0


def test_resumed_run_ignores_the_previous_exit_code(tmp_path: Path) -> None:
    """The new job may be pending for a long time."""
    again = [Event(event.t + 100, event.kind, event.replica, event.data) for event in healed_run()]
    paths = write_run(tmp_path / "r", failed_run())
    out = io.StringIO()
    since = log_size(paths.events)
    run = Run(paths.root, "4712", since)
    assert run.exit_code is None
    assert follow(paths, out, False, wait=growing(paths, again), since=since) == 0
    assert "exit code 1" not in out.getvalue()
    assert run.wait(0.0) == 0


def test_submit_shows_only_its_own_job(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    again = [Event(event.t + 100, event.kind, event.replica, event.data) for event in healed_run()]
    since = log_size(write_run(tmp_path / "r", failed_run()).events)
    paths = write_run(tmp_path / "r", failed_run() + again)
    assert submit._existing_log_size(str(paths.root)) > since
    assert submit_follow.follow_run(paths, "L1", "local", since=since) == 0
    assert "exit code 1" not in capsys.readouterr().out


def kill_job(paths: RunPaths, monkeypatch: pytest.MonkeyPatch, next_session: list[Event]) -> list[tuple[str, str]]:
    """Makes job 4711 vanish and the next job write `next_session`. Returns the watched (job, cluster) pairs."""
    watched = list[tuple[str, str]]()

    class Watch:
        def __init__(self, paths: RunPaths, job_id: str, notify: object, cluster: str) -> None:
            watched.append((job_id, cluster))

        def __call__(self) -> bool:
            if watched[-1][0] != "4711":
                with paths.events.open("a") as file:
                    file.writelines(event.to_line() for event in next_session)
            return True

    monkeypatch.setattr(submit_follow, "JobWatch", Watch)
    monkeypatch.setenv("PATH", "")  # no Slurm to ask
    return watched


def test_submit_finds_a_local_run_that_its_job_has_started_already(tmp_path, monkeypatch) -> None:
    again = [Event(event.t + 100, event.kind, event.replica, event.data) for event in healed_run()]
    again[0] = replace(again[0], data={**again[0].data, "job_id": "L1", "cluster": "local", "outer_job_id": "75"})
    paths = write_run(tmp_path / "train-L1", failed_run() + again)
    queued = RunPaths(tmp_path / "train-75")
    queued.root.symlink_to(paths.root)
    kill_job(paths, monkeypatch, [])
    assert submit_follow.follow_run(queued, "75", "slurm", is_script=True) == 0


def test_submit_follows_a_chain_past_a_killed_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    again = [Event(event.t + 100, event.kind, event.replica, event.data) for event in healed_run()]
    paths = write_run(tmp_path / "r", failed_run()[:8])
    write_json(paths.chain, {"links": ["4711", "4712"]})
    watched = kill_job(paths, monkeypatch, again)
    assert submit_follow.follow_run(paths, "4711", "slurm", "b") == 0
    assert watched == [("4711", "b"), ("4712", "b")]
    printed = capsys.readouterr().err
    assert "job 4711 ended before its run finished" in printed and "the run continues in job 4712" in printed


def test_submit_fails_if_the_last_job_of_a_chain_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    paths = write_run(tmp_path / "r", failed_run()[:8])
    write_json(paths.chain, {"links": ["4710", "4711"]})
    kill_job(paths, monkeypatch, [])
    with pytest.raises(SlurmFTError, match="ended before its run finished"):
        submit_follow.follow_run(paths, "4711", "slurm")


def test_submit_detaches_while_a_requeued_job_is_pending(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    paths = write_run(
        tmp_path / "r", [*failed_run()[:-1], Event(T0 + 9, Kind.RUN_ENDED, None, {"code": 75, "why": ""})]
    )
    write_json(paths.again, {"after": "4711", "job_id": "4711", "how": "the job is put back"})

    def interrupted(*_: object) -> bool:
        raise KeyboardInterrupt

    monkeypatch.setattr(submit_follow, "wait_for_resume", interrupted)
    try:
        code = submit_follow.follow_run(paths, "4711", "slurm")
    except KeyboardInterrupt:  # it would end pytest
        pytest.fail("the interrupt was not handled")
    assert code == 130
    assert submit_follow.DETACHED in capsys.readouterr().err


def test_history_limits_only_past_events(tmp_path: Path) -> None:
    events = failed_run()
    paths = write_run(tmp_path / "r", events[:-3])
    out = io.StringIO()
    follow(paths, out, False, wait=growing(paths, events[-3:]), history=1, verbose=True)
    assert len(out.getvalue().splitlines()) == 4


def test_history_is_the_same_when_only_the_log_tail_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    h = History(1).launch(0.1, 0).ranks(0.5, 0)
    for step in range(1, 60):
        h.commit(step, 0, step)
    paths = write_run(tmp_path / "r", h.commit(60, 0, 60, committed=False, lost=1).ended(61).sorted())
    outputs = []
    for chunk in (event_log.CHUNK_BYTES, 2000):
        monkeypatch.setattr(event_log, "CHUNK_BYTES", chunk)
        out = io.StringIO()
        assert follow(paths, out, False, history=2) == 0
        outputs.append(out.getvalue())
    assert outputs[0] == outputs[1] and len(outputs[0].splitlines()) == 2


def screen(written: str) -> list[str]:
    """Emulates a terminal, for the escape sequences that the live view uses."""
    lines = [""]
    for part in written.replace("\x1b[J", "\x1b!").split("\x1b"):
        if part.startswith("["):
            number, _, rest = part[1:].partition("A")
            del lines[len(lines) - 1 - int(number) :]
            lines.append("")
            part = rest
        elif part.startswith("!"):
            part = part[1:]
        first, *more = part.split("\n")
        lines[-1] += first
        lines += more
    return lines


def test_terminal_shows_one_table_below_the_events(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NO_COLOR", "1")
    paths = write_run(tmp_path / "r", [])
    out = io.StringIO()
    wait = growing(paths, healed_run(), 5)
    code = follow(paths, out, True, wait=wait, now=lambda: T0 + 30, size=small())
    shown = screen(out.getvalue())
    assert code == 0
    assert sum(line.startswith("REPLICA") for line in shown) == 1
    assert shown[-9].startswith("titan  job 4711  DONE:0")
    assert shown[-8] == "training step 20, loss 3.0000"
    assert shown[-7].startswith("trained 57 of 60 planned")
    assert shown[-5].startswith("REPLICA STATE")
    assert [line.split()[1] for line in shown[-4:-1]] == ["DONE"] * 3
    assert not any("waiting for the run" in line for line in shown)
    assert all(width(line) < 60 for line in shown)


@pytest.mark.parametrize(("is_tty", "columns"), [(True, None), (False, 80), (False, None)])
def test_statement_of_protection_is_shown_once(tmp_path, monkeypatch, is_tty, columns) -> None:
    monkeypatch.setenv("NO_COLOR", "1")
    statement = "protection:" + " word" * 40
    paths = write_run(tmp_path, History(2).at(1, Kind.PROTECTION, lines=[statement]).ended(2).sorted())
    out = io.StringIO()
    follow(paths, out, is_tty, size=small(80), columns=columns)
    shown = screen(out.getvalue())
    assert " ".join(" ".join(shown).split()).count(statement) == 1
    assert (max(map(width, shown)) <= 80) == bool(is_tty or columns)


@pytest.mark.parametrize("run", [healed_run, failed_run])
def test_summary_of_a_successful_run_replaces_the_table(tmp_path, monkeypatch, run) -> None:
    monkeypatch.setenv("NO_COLOR", "1")
    paths = write_run(tmp_path, [])
    out = io.StringIO()
    code = follow(paths, out, True, wait=growing(paths, run(), 5), size=small(), summary_follows=True)
    assert any(line.startswith(("REPLICA", "trained")) for line in screen(out.getvalue())) == bool(code)


def test_small_terminal_prefers_unhealthy_replicas() -> None:
    rows = tuple(ReplicaRow(i, "LOST" if i == 7 else "TRAINING") for i in range(9))
    assert [row.id for row in choose(RunStatus(0.0, replicas=rows), 3)] == [0, 1, 7]


def test_newer_progress_of_the_same_attempt_comes_from_the_state_file() -> None:
    logged = RunStatus(0.0, replicas=(ReplicaRow(0, "TRAINING", step=5, attempt=1), ReplicaRow(1, "READY", attempt=2)))
    state = RunStatus(44.0, replicas=(ReplicaRow(0, "RUNNING", step=9, attempt=1), ReplicaRow(1, step=7, attempt=1)))
    shown = with_measured(logged, state)
    assert [(row.state, row.step) for row in shown.replicas] == [("TRAINING", 9), ("READY", None)]
    assert shown.t == 44.0, "state.json is newer than the last event"


def test_launch_failure_shows_its_cause() -> None:
    data = {"step": 1, "code": EXIT_LAUNCH, "what": "no right to create pods in namespace team"}
    line = EventFormatter().line(Event(10.0, Kind.STEP_EXITED, 0, data))
    assert line is not None and line.endswith(
        "job step 1 exited with code 97: no right to create pods in namespace team"
    )


def test_rank_failure_names_the_node_and_gpu() -> None:
    data = {"attempt": 1, "rank": 3, "host": "node7", "gpu": "0000:c1:00.0", "what": "rank 3 was killed by SIGKILL"}
    line = EventFormatter().line(Event(10.0, Kind.RANK_FAILED, 0, data))
    assert line is not None and line.endswith("rank 3 was killed by SIGKILL on node7, GPU 0000:c1:00.0")

import os
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.errors import RunFolderError
from slurm_ft.observe import listing, liveness, runs
from slurm_ft.observe.status import RunStatus
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import write_json
from tests.support.histories import T0, failed_run, healed_run, write_run


def folders(runs_folder: Path, *names: str) -> None:
    """Run folders, each newer than the one before."""
    for age, name in enumerate(names):
        paths = write_run(runs_folder / name, [], name=name.rpartition("-")[0])
        os.utime(paths.spec, (T0 + age, T0 + age))


@pytest.fixture(autouse=True)
def empty_home(monkeypatch, tmp_path_factory):
    """With an empty environment, `find` reads the records of the user's own jobs."""
    monkeypatch.setenv("HOME", str(tmp_path_factory.mktemp("home")))


@pytest.fixture
def runs_dir(tmp_path: Path) -> Path:
    folders(tmp_path, "titan-11", "titan-12", "other-13_2", "mine-L99")
    return tmp_path


@pytest.mark.parametrize(
    ("run", "folder"),
    [
        ("last", "mine-L99"),
        ("titan-11", "titan-11"),
        ("titan", "titan-12"),
        ("11", "titan-11"),
        ("13_2", "other-13_2"),
        ("L99", "mine-L99"),
    ],
)
def test_a_run_is_found_by_folder_name_job_or_last(runs_dir: Path, run: str, folder: str) -> None:
    assert runs.find(run, runs_dir, {}).root.name == folder


def test_a_run_is_found_by_its_path(runs_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    elsewhere = tmp_path_factory.mktemp("empty")
    assert runs.find(str(runs_dir / "titan-11"), elsewhere, {}).root.name == "titan-11"


def test_default_run_comes_from_the_environment_or_is_the_last(runs_dir: Path) -> None:
    environ = {"SLURM_FT_RUN": str(runs_dir / "titan-11"), "SLURM_JOB_ID": "12"}
    assert runs.find(None, runs_dir, environ).root.name == "titan-11"
    assert runs.find(None, runs_dir, {"SLURM_JOB_ID": "12"}).root.name == "titan-12"
    assert runs.find(None, runs_dir, {"SLURM_JOB_ID": "77"}).root.name == "mine-L99"
    assert runs.find(None, runs_dir, {}).root.name == "mine-L99"


def test_job_id_must_match_completely(tmp_path: Path) -> None:
    folders(tmp_path, "titan-111")
    with pytest.raises(RunFolderError):
        runs.find("11", tmp_path, {})


def test_custom_run_folder_is_found_by_job_id(tmp_path: Path) -> None:
    write_run(tmp_path / "tuesday", [], {"name": "titan", "job_id": "4711"})
    assert runs.find("4711", tmp_path, {}).root.name == "tuesday"


def test_unknown_run_suggests_similar_or_recent_names(runs_dir: Path) -> None:
    with pytest.raises(RunFolderError) as caught:
        runs.find("titan-21", runs_dir, {})
    assert "similar names: titan-" in caught.value.hint
    with pytest.raises(RunFolderError) as caught:
        runs.find("zzz", runs_dir, {})
    assert caught.value.hint.startswith("the newest runs are: mine-L99, other-13_2")
    assert caught.value.exit_code == 2


def test_missing_runs_directory_suggests_the_option(tmp_path: Path) -> None:
    with pytest.raises(RunFolderError) as caught:
        runs.find(None, tmp_path / "none", {})
    assert "--runs" in caught.value.hint


def test_plain_directory_is_not_a_run(runs_dir: Path) -> None:
    (runs_dir / "plain").mkdir()
    with pytest.raises(RunFolderError):
        runs.find(str(runs_dir / "plain"), runs_dir, {})
    assert "plain" not in [folder.name for folder in runs.all_runs(runs_dir)]


@pytest.mark.parametrize(
    ("given", "split"),
    [
        ((None, None), (None, None)),
        (("titan", None), ("titan", None)),
        (("12", None), ("12", None)),
        (("2", None), (None, "2")),
        (("1,3-5", None), (None, "1,3-5")),
        (("titan", "2"), ("titan", "2")),
    ],
)
def test_single_argument_is_a_run_or_a_selector(
    runs_dir: Path, given: tuple[str | None, str | None], split: tuple[str | None, str | None]
) -> None:
    assert runs.split_arguments(*given, runs_dir) == split


def test_damaged_state_file_falls_back_to_the_event_log(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "r", healed_run())
    paths.state.write_text('{"t": 1, "replicas": [{"id"')
    reading = runs.read(paths, T0 + 100)
    assert "computed from events.jsonl" in reading.warnings[0]
    assert reading.status.state() == "DONE:0"
    assert len(reading.status.replicas) == 3


def test_partial_and_binary_lines_are_skipped(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "r", healed_run()[:-1])
    with paths.events.open("ab") as file:
        file.write(b'\xff\xfe\n{"t":1700000026.5,"event":"run_end')
    assert runs.read(paths, T0 + 100).status.ended is None


def test_newer_events_override_a_stale_state_file(tmp_path: Path) -> None:
    state = {"t": T0 + 1, "started": T0, "ended": None, "replicas": []}
    paths = write_run(tmp_path / "r", failed_run(), state)
    assert runs.read(paths, T0 + 1000).status.ended == 1


def test_a_run_that_has_only_a_spec_is_waiting(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "r", [])
    reading = runs.read(paths, T0)
    assert reading.warnings == ()
    assert reading.status.name == "titan"
    assert reading.status.state(liveness.is_alive(paths, reading.status, T0)) == "WAITING"


def test_damaged_spec_gives_the_default_policy_and_a_warning(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "r", [])
    paths.spec.write_text("{")
    policy, warning = runs.policy_of(paths)
    assert policy.min_replicas == 1
    assert "default policy" in warning


def hold_lease(paths: RunPaths, **claim: Any) -> lease.Lease:
    """Acquires the run's lease for this process."""
    epoch = lease.newest_epoch(paths.lease) + 1
    mine = lease.Claim(epoch, "here", lease.machine(), os.getpid(), "L1")
    assert lease.take(paths.lease, replace(mine, **claim))
    return lease.Lease(paths.lease, replace(mine, **claim))


def test_lease_distinguishes_live_and_dead_runs(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "r", [])
    far = time.time() + 1e6
    assert not liveness.is_held(paths, far)
    with closing(hold_lease(paths)) as mine:
        assert liveness.is_held(paths, far)
        mine.release(0)
        assert not liveness.is_held(paths, far)
    hold_lease(paths).close()
    assert not liveness.is_held(paths, far)


def test_lease_counts_as_held_during_failover(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "r", [])
    hold_lease(paths, machine="another", pid=1).close()
    assert liveness.is_held(paths, time.time() + liveness.FAILOVER_SECONDS / 2)
    assert not liveness.is_held(paths, time.time() + 2 * liveness.FAILOVER_SECONDS)


def test_lease_is_not_read_while_the_status_is_recent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def read(paths: RunPaths, now: float) -> bool:
        raise AssertionError("the state is a second old")

    monkeypatch.setattr(liveness, "is_held", read)
    paths = write_run(tmp_path / "r", [])
    assert liveness.is_alive(paths, RunStatus(T0, started=T0), T0 + 2) is None
    assert liveness.is_alive(paths, RunStatus(T0, started=T0, ended=0), T0 + 1000) is None


def test_idle_run_without_a_head_is_abandoned(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "r", [])
    assert not liveness.AbandonedCheck(paths, lambda: T0 + 1e9)()
    paths.events.write_text("")
    os.utime(paths.events, (T0, T0))
    assert not liveness.AbandonedCheck(paths, lambda: T0 + 5)()
    assert liveness.AbandonedCheck(paths, lambda: T0 + 60)()
    with closing(hold_lease(paths)):
        assert not liveness.AbandonedCheck(paths, lambda: T0 + 60)()


def test_run_whose_head_exited_before_any_event_is_abandoned(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "r", [])
    with closing(hold_lease(paths)) as lease:
        assert not liveness.AbandonedCheck(paths)()
        lease.release(97)
    assert liveness.AbandonedCheck(paths)()


def test_ended_check_resets_when_the_run_resumes(tmp_path: Path) -> None:
    events = failed_run()
    paths = write_run(tmp_path / "r", events)
    over = liveness.EndedCheck(paths, is_gone=lambda: False)
    assert over()
    with paths.events.open("a") as file:
        file.write(next(event for event in events if event.kind is Kind.RUN_STARTED).to_line())
    assert not over()


def test_the_list_shows_ended_dead_waiting_and_damaged_runs(tmp_path: Path) -> None:
    write_run(tmp_path / "well-1", healed_run())
    write_run(tmp_path / "bad-2", failed_run(), name="bad")
    write_run(tmp_path / "left-3", healed_run()[:30], name="left")
    write_run(tmp_path / "queue-4", [], name="queue")
    damaged = write_run(tmp_path / "odd-5", [])
    damaged.spec.write_text("\x00")
    write_json(damaged.state, {"replicas": "?"})
    for age, name in enumerate(("well-1", "bad-2", "left-3", "queue-4", "odd-5")):
        os.utime(tmp_path / name / "run.json", (T0 - age, T0 - age))
    result = listing.entries(tmp_path, T0 + 3600)
    assert [entry.state for entry in result] == ["DONE:0", "FAILED:1", "DEAD", "WAITING", "WAITING"]
    lines = listing.lines(result, T0 + 3600)
    assert lines[0].split() == list(listing.COLUMNS)
    assert lines[1].split()[:8] == ["titan", "4711", "DONE:0", "3", "1", "20", "2023-11-14T22:13:20Z", "0:26"]
    assert lines[1].split()[8:] == [str(result[0].folder), "-"]
    assert lines[4].split()[:8] == ["queue", "4", "WAITING", "0", "0", "-", "-", "-"]
    assert [run["exit_code"] for run in listing.to_json(result, T0)["runs"]] == [0, 1, None, None, None]


@pytest.mark.parametrize(
    ("age", "alive", "ended", "warns"),
    [(60.0, True, None, True), (5.0, True, None, False), (60.0, False, None, False), (60.0, True, 0, False)],
)
def test_stale_status_of_a_live_run_gets_a_warning(
    tmp_path: Path, age: float, alive: bool, ended: int | None, warns: bool
) -> None:
    status = RunStatus(t=1000.0, ended=ended)
    warning = liveness.stale_warning(RunPaths(tmp_path), status, 1000.0 + age, alive)
    assert ("60 s old" in warning) is warns


def test_a_full_file_system_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    result = os.statvfs_result((4096, 4096, 256, 0, 0, 100, 50, 50, 0, 255))
    monkeypatch.setattr("os.statvfs", lambda path: result)
    warning = liveness.stale_warning(RunPaths(tmp_path), RunStatus(t=1000.0), 1060.0, True)
    assert warning.endswith("the file system of the run folder is full")


def test_submitted_run_does_not_count_inside_a_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_json(RunPaths(tmp_path).submitted, {"job_id": "2", "name": "chain"})
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    assert runs.is_run(tmp_path)
    monkeypatch.setenv("SLURM_JOB_ID", "2")
    assert not runs.is_run(tmp_path)


def test_array_task_is_found_by_its_slurm_name(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "titan-15", [], name="titan")
    write_json(paths.session, {"job_id": "15", "task": "12_3"})
    assert runs.find("12_3", tmp_path, {}).root.name == "titan-15"


@pytest.mark.parametrize(("pause", "noticed_at"), [(0, int(liveness.STALE_SECONDS) + 1), (100, 191)])
def test_run_is_not_abandoned_right_after_a_pause_of_the_file_server(tmp_path, monkeypatch, pause, noticed_at):
    paths = RunPaths(tmp_path)
    paths.create()
    paths.events.touch()
    os.utime(paths.events, (0, 0))
    now = 0
    monkeypatch.setattr(liveness, "time", SimpleNamespace(monotonic=lambda: now))
    is_abandoned = liveness.AbandonedCheck(paths, lambda: now)
    assert not is_abandoned()
    now += pause + 1
    while not is_abandoned() and now < 1000:
        now += 1
    assert now == noticed_at

"""Intervals, the completion of checkpoints across hosts, the periodic schedule, and retention."""

import asyncio
import errno
import os
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from slurm_ft.agent.checkpoints import NodeCheckpoints
from slurm_ft.controller.checkpoints import retention
from slurm_ft.controller.checkpoints.catalog import CheckpointIndex
from slurm_ft.controller.checkpoints.collector import Collector
from slurm_ft.controller.checkpoints.retention import delete_files, expired
from slurm_ft.controller.checkpoints.schedule import Schedule
from slurm_ft.controller.checkpoints.stalled_writes import HungWrites
from slurm_ft.core.checkpoints import MAX_OPEN, SHARED, Checkpoint, Index
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.save_interval import parse_interval
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.core.state import Replica, RunState, State
from slurm_ft.core.transitions import observe
from slurm_ft.errors import SpecError
from slurm_ft.observe.ledger import Ledger
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.settings import config
from slurm_ft.submitit_plugin.parameters import build_spec
from slurm_ft.train.recovery.last_save import last_save
from slurm_ft.train.recovery.saver import Saver
from slurm_ft.train.runtime import progress
from tests.unit.train.fake_store import Store


@pytest.mark.parametrize(
    ("text", "expected"),
    [("30m", (1800, 0)), ("1h30m", (5400, 0)), ("1.5 min", (90, 0)), ("500", (0, 500)), ("5steps", (0, 5)),
     ("off", (0, 0)), ("0", (0, 0))],
)  # fmt: skip
def test_interval(text, expected):
    assert parse_interval(text) == expected


@pytest.mark.parametrize("text", ["-5", "1.5", "30mb", "1h30", "often", "nan"])
def test_bad_interval_is_refused(text):
    with pytest.raises(SpecError, match="--save-every"):
        RunSpec("x", ReplicaSpec(("x",)), policy=Policy(save_every=text)).validate()


def test_step_count_as_a_number_in_settings_and_submitit():
    assert config.parse("save_every = 500", "file").values == {"save_every": "500"}
    spec = RunSpec.from_json(build_spec({"save_every": 500, "keep_saves": 3}, "python", "/x").to_json())
    assert (spec.policy.save_every, spec.policy.keep_saves) == ("500", 3)
    assert not spec.replica.periodic_signal  # submitit's signal ends the task


class Cluster:
    """The controller's checkpoint handling for replicas of two hosts, on a manual clock."""

    def __init__(self, replicas=2, save_every="", note=pytest.fail):
        running = tuple(Replica(n, ("a", "b"), state=State.TRAINING, attempt=1) for n in range(replicas))
        self.state = RunState(running, uses_torchft=True)
        self.now = 0
        self.events = []
        self.asked = []
        self.index = Index()
        self.collector = Collector(lambda: self.state, self.record)
        spec = RunSpec("x", ReplicaSpec(("x",)), policy=Policy(save_every=save_every))
        self.schedule = Schedule(
            spec, self.index, lambda *_: self.asked.append(self.now), note, self.collector.lacks_saver
        )

    def record(self, kind, replica, **data):
        event = Event(self.now, kind, replica, data)
        self.events.append(event)
        self.state = observe(self.state, event)
        for observer in (self.index, self.collector, self.schedule):
            observer.observe(event)

    def report(self, replica=0, hosts=(0, 1), id="a", ended=True, own=False, final=False, **result):
        message = {
            "attempt": 1,
            "id": id,
            "step": 7,
            "all_ranks": own,
            "final": final,
            "files": [],
            "format": "",
            "age": 0,
            "timed": True,
        }
        for host in hosts:
            results = [{"rank": host, "step": 7, "wrote": True, "error": "", "final": final, **result}]
            self.collector.report(replica, host, message | ({"results": results} if ended else {}), True, self.now)

    def first_request(self, until):
        self.asked.clear()
        while self.now < until and not self.asked:
            self.now += 1
            self.schedule.tick(self.state, {"every": "30m"}, self.now)
        return self.asked[0] if self.asked else None


def test_checkpoint_of_1024_replicas_is_two_events():
    cluster = Cluster(1024)
    cluster.report(ended=False)
    for replica in range(1, 1024):
        cluster.report(replica, wrote=False)
    cluster.report(hosts=[0])
    assert cluster.index.newest(SHARED) is None
    cluster.report(hosts=[1])
    cluster.report()  # repeated after a reconnect
    assert cluster.index.newest(SHARED).step == 7 and len(cluster.events) == 2


@pytest.mark.parametrize(("peer_committed", "newest"), [(49, 50), (14, 15)], ids=["behind", "rollback"])
def test_late_checkpoint_of_an_earlier_step_is_the_newest_only_after_a_rollback(peer_committed, newest):
    cluster = Cluster()
    cluster.report(1, id="stop", step=50, path="step-50")
    for replica, committed in zip(cluster.state.replicas, (14, peer_committed), strict=True):
        cluster.state = cluster.state.with_replica(replace(replica, committed=committed))
    for name in ("best", "step-15"):
        cluster.now += 10
        cluster.report(0, id=name, step=15, path=name)
    assert cluster.index.newest(SHARED).step == newest


@pytest.mark.parametrize(
    ("path", "errors"), [("best", []), ("out", ["replica 0 has overwritten it with training step 30"])]
)
def test_late_write_over_the_final_model_fails_the_run(path, errors):
    cluster = Cluster()
    cluster.state = cluster.state.with_replica(replace(cluster.state.replicas[1], committed=39))
    cluster.report(0, id="own", ended=False)
    cluster.report(1, id="final-40.1", step=40, path="out", final=True)
    cluster.report(0, id="own", step=30, path=path)
    assert list(cluster.state.writes.final_error.values()) == errors


def test_reports_name_the_checkpoints_of_a_moved_run_folder():
    ledger = Ledger()
    start = {"session": "a", "replicas": [["node"]], "ranks_per_host": 1}
    ledger.add(Event(0, Kind.RUN_STARTED, None, start | {"folder": "/old"}))
    for path in ("/old/a", "/older/a"):
        ledger.add(Event(1, Kind.CHECKPOINT_ENDED, 0, {"complete": True, "shared": True, "step": 1, "path": path}))
    ledger.add(Event(2, Kind.RUN_STARTED, None, start | {"folder": "/new"}))
    assert [each.path for each in ledger.checkpoints.owners[SHARED].values()] == ["/new/a", "/older/a"]


def test_host_without_a_saving_rank_is_awaited_only_for_unrequested_checkpoints():
    cluster = Cluster()
    cluster.collector.heartbeat(0, 1, {"attempt": 1})
    for number in range(MAX_OPEN + 1):
        cluster.report(hosts=[0], id=f"own-{number}", own=True)
    [failed] = cluster.events
    assert "every rank" in failed.data["error"]
    cluster.report(hosts=[0])
    assert cluster.events[-1].data["complete"]


def test_final_checkpoint_is_missed_when_its_writer_never_began():
    cluster = Cluster()
    cluster.report(1, final=True, wrote=False)
    assert cluster.state.writes.final_error == {SHARED: "no replica wrote it"}
    cluster.report(0, final=True)
    assert not cluster.state.writes.final_error


def test_schedule_waits_for_a_slow_write_and_backs_off_after_errors():
    cluster = Cluster()
    assert cluster.first_request(9000) == 1800
    assert cluster.first_request(9000) == 1810
    cluster.report(ended=False)
    assert cluster.first_request(3000) is None
    cluster.report(error="full")
    assert cluster.first_request(9000) == 3020
    cluster.report(id="b", error="full")
    assert cluster.first_request(9000) == 3060
    cluster.report(id="c")
    assert cluster.first_request(9000) == 3060 + 1800


def test_new_controller_warns_of_a_missing_saver_only_after_a_heartbeat():
    notes = []
    cluster = Cluster(save_every="30m", note=notes.append)
    cluster.schedule.tick(cluster.state, cluster.collector.defaults, 9000)
    assert not notes
    cluster.collector.heartbeat(0, 0, {"attempt": 1})
    cluster.schedule.tick(cluster.state, cluster.collector.defaults, 9001)
    [note] = notes
    assert note.startswith("--save-every has no effect")


@pytest.mark.parametrize(("seconds", "warns"), [(60, False), (130, True)])
def test_torchft_script_may_evaluate_before_its_first_poll(seconds, warns):
    notes = []
    cluster = Cluster(save_every="50", note=notes.append)
    cluster.collector.heartbeat(0, 0, {"attempt": 1})
    state = replace(cluster.state, uses_torchft=True)
    cluster.schedule.tick(state, cluster.collector.defaults, state.replicas[0].since + seconds)
    assert bool(notes) is warns


def test_periodic_request_neither_hides_a_stop_nor_causes_a_second_checkpoint():
    saver = Saver(0, 1)
    saver.receive_request({"id": "stop"})
    saver.receive_request({"id": "tick", "periodic": True})
    assert saver.waiting == "stop"
    saver.begin(1, "stop")
    assert saver.waiting == ""


def test_polling_ranks_agree_on_steps_and_on_divergence(monkeypatch):
    """Only rank 0 reports steps, and only rank 1 sees the NaN."""
    store = Store()
    saves = {0: [], 1: []}
    savers = [Saver(rank, 2, lambda: store) for rank in saves]
    monkeypatch.setattr("slurm_ft.train.patches.observer.counter.optimizers", {})
    for step in range(103, 135):
        for rank, saver in enumerate(savers):
            saver.every_steps = 10
            loss = float("nan") if step > 125 else 1.0
            monkeypatch.setattr(progress, "latest", {"loss": loss} if rank else {"step": step})
            if saver.due():
                saves[rank].append(step)
                saver.answer(step, "", True, "")
    assert saves == {0: [110, 120], 1: [110, 120]}


def test_slow_write_of_an_earlier_step_does_not_become_the_resume_point():
    def ended(step, since, t):
        return Event(t, Kind.CHECKPOINT_ENDED, 0, {"complete": True, "shared": True, "step": step, "since": since})

    index = Index([ended(20, since=2, t=3), ended(10, since=1, t=4)])
    assert [entry["step"] for entry in index.to_json()["saves"]] == [10, 20]
    index.observe(ended(5, since=5, t=6))  # the script has gone back on purpose
    assert index.newest(SHARED).step == 5


def test_leftovers_of_a_killed_writer_are_deleted_but_not_a_checkpoint_it_was_to_replace(tmp_path):
    catalog = CheckpointIndex(RunPaths(tmp_path), RunState, lambda: 2, pytest.fail, lambda: True)
    for name, files in (("partial", []), ("pretrained", [".metadata"])):
        begun = written(tmp_path / name, "__0_0.distcp", *files)
        catalog.observe(Event(begun.since, Kind.CHECKPOINT_STARTED, 0, {"files": begun.files}))
    catalog.observe(Event(time.time(), Kind.CHECKPOINT_ENDED, 0, {"complete": True, "step": 2}))
    asyncio.run(catalog.close())
    assert [file.parent.name for file in tmp_path.glob("*/*.distcp")] == ["pretrained"]


def test_saved_json_is_not_ahead_of_the_event_log(tmp_path):
    paths = RunPaths(tmp_path)
    listed = []  # at each flush
    catalog = CheckpointIndex(paths, RunState, lambda: 0, pytest.fail, lambda: listed.append(paths.saved.exists()))
    catalog.observe(Event(time.time(), Kind.CHECKPOINT_ENDED, 0, {"complete": True, "step": 2}))
    asyncio.run(catalog.close())
    assert listed == [False]
    assert paths.saved.exists()


@pytest.mark.parametrize(("listed", "is_written"), [(1, True), (2, False), (3, False)])
def test_new_job_lists_the_logged_checkpoint_only_if_it_is_newer(tmp_path, listed, is_written):
    paths = RunPaths(tmp_path)
    catalog = CheckpointIndex(paths, RunState, lambda: 0, pytest.fail, lambda: True)
    saved = {"complete": True, "shared": True, "step": 2, "path": "last.pt"}
    catalog.observe(Event(2.0, Kind.CHECKPOINT_ENDED, 0, saved), publish=False)
    asyncio.run(catalog.catch_up([{"step": listed, "path": "last.pt", "t": float(listed)}]))
    assert paths.saved.exists() is is_written


@pytest.mark.parametrize("has_index", [True, False])
def test_checkpoint_is_found_although_the_run_folder_is_full(tmp_path, monkeypatch, has_index):
    def full(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    def save(step):
        catalog.observe(Event(time.time(), Kind.CHECKPOINT_ENDED, 0, {"complete": True, "shared": True, "step": step}))
        asyncio.run(catalog.close())

    notes = []
    catalog = CheckpointIndex(RunPaths(tmp_path), RunState, lambda: 0, notes.append, lambda: True)
    if has_index:
        save(20)
    monkeypatch.setattr("slurm_ft.controller.checkpoints.catalog.write_atomic", full)
    save(40)
    if has_index:
        assert (last_save(tmp_path).step, notes) == (40, [])
    else:
        assert "cannot record the newest checkpoint" in notes[0]


def written(folder, *names, **fields):
    since = time.time()
    folder.mkdir(parents=True)
    for name in names:
        (folder / name).touch()
    return replace(Checkpoint(1, str(folder), time.time(), since=since, files=(str(folder),)), **fields)


def test_retention_spares_final_loading_and_the_newest_that_exist(tmp_path):
    known = [written(tmp_path / str(n), step=n, t=10.0 * n, final=n == 1) for n in range(1, 7)]
    (tmp_path / "6").rmdir()
    known.insert(0, written(tmp_path / "best", step=0, t=0.0))
    assert [c.step for c in expired({SHARED: known}, 1, loading={1: 35.0})] == [4, 2]


@pytest.mark.parametrize("case", ["older file", "newer file", "holds kept", "inside kept", "holds run", "link"])
def test_folder_that_is_more_than_the_checkpoint_stays(tmp_path, case):
    folder = tmp_path / "out" / "step"
    checkpoint = written(folder, "weights")
    (tmp_path / "link").symlink_to(folder)
    changes = {
        "older file": {"since": checkpoint.t + 5},
        "newer file": {"t": checkpoint.since - 5},
        "link": {"files": (str(tmp_path / "link"),)},
    }
    needed = {"holds kept": [str(tmp_path / "link" / "weights")], "inside kept": [str(folder.parent)]}
    run = folder / "run" if case == "holds run" else tmp_path
    assert delete_files([replace(checkpoint, **changes.get(case, {}))], needed.get(case, []), run)
    assert (folder / "weights").exists()
    assert not delete_files([checkpoint], [], tmp_path) and not folder.exists()


def test_only_the_files_of_a_dcp_checkpoint_are_deleted(tmp_path):
    checkpoint = written(tmp_path / "step", ".metadata", "__0_0.distcp", "rank-0.pt")
    stored = Event(checkpoint.t, Kind.CHECKPOINT_ENDED, 0, {"files": checkpoint.files, "dcp": True})
    assert not delete_files([Checkpoint.of(stored)], [], tmp_path)
    assert [file.name for file in (tmp_path / "step").iterdir()] == ["rank-0.pt"]


@pytest.mark.parametrize(("keep", "kept"), [(0, "123456"), (1, "456"), (2, "456"), (3, "23456")])
def test_titans_checkpoints_are_deleted_from_the_ranks_reports(tmp_path, monkeypatch, keep, kept):
    """The writers of steps 3 and 5 die before they report. Step 5 may still be one of the newest."""
    cluster = Cluster(1)
    cluster.state = RunState((Replica(0, ("a",), state=State.TRAINING, attempt=1),))
    cluster.now = time.time()

    def report(message):
        cluster.now += 1
        cluster.collector.report(0, 0, message | {"age": 0.0}, True, cluster.now)

    node = NodeCheckpoints(1, 0, (0,), "", pytest.fail, pytest.fail, report)
    channel = SimpleNamespace(send=lambda kind, **fields: node.on_checkpoint(0, {"m": 0.0, **fields}), flush=int)
    monkeypatch.setattr(progress, "channel", lambda: channel)
    for step in range(1, 7):
        folder = tmp_path / "saves" / f"step-{step}"
        pending = Saver(0, 1).begin(step, f"periodic-{step}", titan_folder=str(folder))
        written(folder, "rank-0.pt", "notes.txt")
        if step not in (3, 5):
            pending.finish(folder)
    catalog = CheckpointIndex(RunPaths(tmp_path), RunState, lambda: keep, pytest.fail, lambda: True)
    for event in cluster.events:
        catalog.observe(event)
    asyncio.run(catalog.close())
    assert "".join(sorted(file.parent.name[-1] for file in tmp_path.glob("saves/*/rank-0.pt"))) == kept
    assert len(list(tmp_path.glob("saves/*/notes.txt"))) == 6


def test_hard_link_does_not_keep_a_checkpoint_from_being_deleted(tmp_path):
    """Linking changes a file's ctime, and every restart links the program's checkpoints."""
    checkpoint = written(tmp_path / "old", "model.pt")
    checkpoint = replace(checkpoint, since=checkpoint.since - 3600, t=checkpoint.t - 3600)
    file = tmp_path / "old" / "model.pt"
    os.utime(file, (checkpoint.t, checkpoint.t))
    os.link(file, tmp_path / "preserved")
    assert retention._objection(tmp_path / "old", checkpoint, set(), set()) is None


def test_hung_background_write_restarts_its_replica_and_the_next_gets_twice_the_time():
    cluster = Cluster()
    for replica in cluster.state.replicas:
        cluster.state = cluster.state.with_replica(replace(replica, committed=9))
    cluster.record(Kind.CHECKPOINT_STARTED, 0, id="a", attempt=1, step=7, files=["step-7"])
    failed = []
    hung = HungWrites(Policy(), cluster.index, lambda _, replica, **data: failed.append(replica), pytest.fail)
    for now, expected in [(3600, []), (3601, [0]), (7200, [0]), (7201, [0, 0])]:
        hung.check(cluster.state, now)
        assert failed == expected


@pytest.mark.parametrize(
    ("commits", "files", "hang_after"),
    [([9], ["c"], 300), ([9, 3], ["c"], 300), ([9, 9], [], 300), ([9, 9], ["c"], 0)],
    ids=["alone", "last holder", "the script's own write", "no hang detection"],
)
def test_hung_write_is_only_noted_if_a_restart_could_do_harm(commits, files, hang_after):
    cluster = Cluster(len(commits))
    for replica, committed in zip(cluster.state.replicas, commits, strict=True):
        cluster.state = cluster.state.with_replica(replace(replica, committed=committed))
    cluster.record(Kind.CHECKPOINT_STARTED, 0, id="a", attempt=1, step=7, files=files)
    notes = []
    hung = HungWrites(Policy(hang_after=hang_after), cluster.index, pytest.fail, notes.append)
    hung.check(cluster.state, 3601)
    hung.check(cluster.state, 9000)
    [note] = notes
    assert "step 7 was not written within 3600 s" in note

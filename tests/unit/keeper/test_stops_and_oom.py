"""What the controller has the keepers store at a stop, and store and release after an OOM kill."""

import asyncio
import json
import os
from functools import partial
from types import SimpleNamespace

import pytest

from slurm_ft.controller.checkpoints.last_write import LastWrite
from slurm_ft.controller.checkpoints.memory_release import MemoryRelease
from slurm_ft.controller.checkpoints.write_behind import WriteBehind
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.core.state import Replica, RunState, State
from slurm_ft.head.headless import store_held_states
from slurm_ft.keeper import respawn
from slurm_ft.keeper.protocol import TRAINING
from slurm_ft.observe import report, results
from slurm_ft.observe.event_lines import EventFormatter
from slurm_ft.observe.event_text import describe_jit
from slurm_ft.observe.ledger import Ledger
from slurm_ft.run_folder import jit_files
from slurm_ft.run_folder.event_log import read
from slurm_ft.run_folder.jit_dir import stored_checkpoints
from tests.support.waiting import wait_until
from tests.unit.controller import armed_training
from tests.unit.keeper import storing_cluster
from tests.unit.keeper.storing_cluster import NAMES

cluster = storing_cluster.cluster
full = storing_cluster.full


def controller_of(cluster, replica, stop=""):
    """Returns a WriteBehind, and what else a controller needs for it."""
    events = []

    def record(kind, replica=None, **data):
        events.append(Event(0.0, kind, replica, data))

    state = RunState((replica,), stop=stop)
    supervisor = SimpleNamespace(state=state, record=record, note=lambda text: record(Kind.NOTE, text=text))
    keepers = SimpleNamespace(are_running=True, has_exited=False, copies=1, usable_hosts=lambda state: NAMES)
    agents = SimpleNamespace(jit_states=lambda replica: set())
    list_stored = partial(stored_checkpoints, cluster.paths, RunSpec("r", ReplicaSpec(("true",))))
    return WriteBehind(cluster.paths, Policy(), supervisor, agents, keepers, list_stored), supervisor, keepers, events


def stop(cluster, paused_at):
    """Ends a run whose replicas have paused at these steps, and returns the data of the JIT_ENDED events."""
    replica = Replica(0, ("h0", "h1"), state=State.STOPPED, attempt=1)
    background, supervisor, _, events = controller_of(cluster, replica, stop="the user")
    for number, step in paused_at.items():
        background.observe(Event(0.0, Kind.SAVE_PAUSED, number, {"step": step}))
    stopper = SimpleNamespace(hurried=False, effects=SimpleNamespace(cancelled=False))
    deadline = SimpleNamespace(stopper=stopper, endangers_requeue=lambda: False)
    last = LastWrite(Policy(), supervisor, background, deadline, lambda: None)
    assert not last.may_end(143)
    asyncio.run(last.run())
    return [event.data for event in events if event.kind is Kind.JIT_ENDED]


@pytest.mark.parametrize(("paused_at", "repeats"), [({0: 7}, False), ({}, True), ({0: 9}, True)])
def test_stop_says_if_it_has_stored_an_earlier_snapshot(cluster, paused_at, repeats):
    cluster.snapshot(7, 0)
    cluster.snapshot(7, 1)
    (data,) = stop(cluster, paused_at)
    assert data["complete"] and data["step"] == 7
    assert ("later steps will be repeated" in describe_jit(data)) == repeats


@pytest.mark.parametrize(("writers", "step"), [(1, 5), (2, 7)])
def test_snapshot_that_the_ranks_have_written_counts_only_if_storage_has_all_of_it(cluster, writers, step):
    cluster.snapshot(5, 0)
    cluster.snapshot(5, 1)
    place = cluster.paths.jit / "0/training"
    manifest = cluster.manifest(7)._replace(places=(str(place),))
    jit_files.write_manifest(place, manifest)
    for rank in range(writers):
        (place / manifest.of_rank(rank)).touch()
    (data,) = stop(cluster, {0: 7})
    assert (data["step"], data["complete"]) == (step, True)


def test_last_snapshot_of_running_ranks_is_stored_once_when_time_is_short(cluster):
    manifest = cluster.snapshot(7, 0)
    cluster.snapshot(7, 1)
    replica = Replica(0, ("h0", "h1"), state=State.TRAINING, attempt=1)
    background, _, _, events = controller_of(cluster, replica, stop="preempted")

    async def main():
        await background.start_writes()
        assert not background.writes.latest
        background.hurry()
        await background.start_writes()
        wait_until(lambda: not background.writes.latest[manifest.training].is_running)
        background.check()
        cluster.snapshot(8, 0)
        cluster.snapshot(8, 1)
        await background.start_writes()

    asyncio.run(main())
    assert background.writes.latest[manifest.training].manifest == manifest
    assert jit_files.is_stored(cluster.places, manifest)
    assert "step 7" in events[0].data["text"] and "later steps will be repeated" in events[0].data["text"]


def after_oom_kill(cluster, attempt=1):
    """Returns the data of MEMORY_RELEASED, and the lines of the job log."""
    replica = Replica(0, ("h0", "h1"), state=State.READY, attempt=attempt, awaits_keepers=True)
    background, supervisor, keepers, events = controller_of(cluster, replica)
    tasks = []
    release = MemoryRelease(cluster.paths, Policy(), supervisor, background, keepers, tasks.append)
    release.check()
    release.check()
    asyncio.run(*tasks)
    assert events[-1].kind is Kind.MEMORY_RELEASED
    return events[-1].data, "\n".join(filter(None, map(EventFormatter(verbose=True).line, events)))


def entries(cluster):
    return {name: entry["bytes"] for host in cluster.hosts.values() for name, entry in host.store.names().items()}


def test_oom_kill_stores_the_snapshots_and_releases_them_with_their_copies(cluster):
    manifest = cluster.snapshot(7, 0)
    cluster.snapshot(7, 1)
    for host in cluster.hosts.values():
        for entry in host.store.entries().values():
            entry.meta[TRAINING] = manifest.training
    held = entries(cluster)
    others = {"0-0.live": {}, "0-0.other.snapshot.0": {TRAINING: "no journal"}, "1-0.snapshot.0": {TRAINING: "/other"}}
    store = cluster.hosts["h0"].store
    for name, meta in others.items():
        store.put(name, meta, [store.allocate(4096)], os.getpid())
    result, log = after_oom_kill(cluster)
    assert jit_files.is_stored(cluster.places, manifest)
    assert len(held) == 4 and result["bytes"] == sum(held.values()) and entries(cluster).keys() == others.keys()
    (reason,) = cluster.paths.snapshots_off.read_text().splitlines()
    assert "--mem" in reason and "kB" in reason and reason in log and "step 7 saved" in log


def test_oom_kill_gives_up_a_state_that_storage_does_not_take(cluster, full):
    cluster.hand_over(5, "h0")
    full.update(cluster.places)
    result, log = after_oom_kill(cluster, attempt=2)
    assert result["bytes"] and cluster.stores["h0"].inventory() == ([], {})
    assert "step 5 was given up to free memory" in log and "Disk quota exceeded" in log


@pytest.mark.parametrize("has_finished", [False, True])
def test_pieces_that_were_handed_over_after_an_oom_kill_stay(cluster, has_finished):
    manifest = cluster.hand_over(5, "h0")
    cluster.places[0].mkdir()
    notes = {"format": 2, "identity": {"name": ""}, "finished": 5 if has_finished else None}
    (cluster.places[0] / jit_files.TRAINING_NOTES).write_text(json.dumps(notes))
    result, _ = after_oom_kill(cluster)
    assert ("bytes" in result) == cluster.paths.snapshots_off.exists() == has_finished
    assert cluster.stores["h0"].has(manifest.training, manifest.record) != has_finished


@pytest.mark.parametrize("cause", ["first snapshot", "keeper", None])
def test_oom_kill_without_a_complete_snapshot(cluster, monkeypatch, cause):
    store = cluster.hosts["h0"].store
    if cause == "first snapshot":
        store.put("0-0.snapshot.0", {TRAINING: str(cluster.places[0])}, [store.allocate(4096)], os.getpid())
    monkeypatch.setattr(respawn, "follows_oom_kill", cause == "keeper")
    result, log = after_oom_kill(cluster)
    assert ("bytes" in result) == cluster.paths.snapshots_off.exists() == bool(log) == bool(cause)
    assert not entries(cluster)


def stopped_run(cluster, before_end):
    """Stops a run whose ranks report a checkpoint of step 7, and returns the ledger after its end."""
    world = armed_training.Training()
    world.stop()
    world.take(Kind.SAVE_ENDED, id="s", complete=False, why="no rank responded")
    keepers = SimpleNamespace(are_running=True, copies=1, usable_hosts=lambda state: NAMES)
    spec = RunSpec("r", ReplicaSpec(("true",)), policy=Policy(outage_timeout=0.0))
    supervisor = SimpleNamespace(state=world.supervisor.state, note=print)
    list_stored = partial(stored_checkpoints, cluster.paths, spec)
    background = WriteBehind(cluster.paths, spec.policy, supervisor, world.agents, keepers, list_stored)
    world.tracker.uses_keepers = lambda: background.is_needed
    cluster.places = [cluster.paths.jit / "0/training"]
    before_end(keepers)

    def record(*event, **data):
        world.supervisor.record(*event, **data)
        background.observe(world.recorded[-1])

    supervisor.record = record
    world.report(0, "")
    background.observe(world.recorded[-1])
    assert ("saved" in describe_jit(world.recorded[-1].data)) != keepers.are_running
    stopper = SimpleNamespace(hurried=False, effects=SimpleNamespace(cancelled=False))
    deadline = SimpleNamespace(stopper=stopper, endangers_requeue=lambda: False)
    last = LastWrite(spec.policy, supervisor, background, deadline, lambda: None)
    assert not last.may_end(143)
    asyncio.run(last.run())
    return Ledger(world.recorded)


@pytest.mark.parametrize("fate", ["stored", "keeper dies", "written by ranks", "torn without keepers"])
def test_stop_names_a_checkpoint_only_if_storage_has_it(cluster, fate):
    def before_end(keepers):
        manifest = cluster.hand_over(7, "h0")
        if fate in ("written by ranks", "torn without keepers"):
            cluster.store(manifest)
        if fate == "torn without keepers":
            (cluster.places[0] / manifest.of_rank(1)).unlink()
            keepers.are_running = False
        if fate != "stored":
            cluster.hosts["h0"].die()

    ledger = stopped_run(cluster, before_end)
    first, *_ = results.stop_lines(ledger)
    if fate in ("stored", "written by ranks"):
        assert first.startswith("just-in-time checkpoint (training step 7): to resume")
        assert "just-in-time checkpoints: 1 of 1 complete" in report.lines(report.compute(ledger))
    else:
        assert first.startswith("nothing was saved at this stop: the ") and "training step 7" in first
        assert not results.jit_lines(ledger)
        assert "just-in-time checkpoints: 0 of 1 complete" in report.lines(report.compute(ledger))


@pytest.mark.parametrize("has_room", [True, False])
def test_keepers_write_for_a_run_that_ends_without_a_controller(cluster, full, has_room):
    manifest = cluster.hand_over(5, "h0")
    full.update([] if has_room else cluster.places)
    store_held_states(cluster.paths, Policy())
    (event,) = read(cluster.paths.events)
    assert event.data["step"] == 5
    assert event.data["complete"] == jit_files.is_stored(cluster.places, manifest) == has_room

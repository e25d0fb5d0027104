"""The snapshots of several ranks: when they are taken, what memory they use, and which of them must stay."""

import gc
import os
import zlib
from pathlib import Path
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

import torch
from snapshot_job import SECONDS, Job, Threads

from slurm_ft.keeper import memory_format, neighbor_choice
from slurm_ft.keeper.memory_format import RECORD, WORD, Parts
from slurm_ft.run_folder import jit_files
from slurm_ft.train import notices
from slurm_ft.train.recovery.candidate import JIT, NEIGHBOR, SNAPSHOT
from slurm_ft.train.single_replica.catalog import Catalog
from slurm_ft.train.single_replica.journal import JournaledTraining
from slurm_ft.train.single_replica.memory import contents, snapshot_store, snapshots, stored
from slurm_ft.train.single_replica.memory.contents import Slices
from slurm_ft.train.single_replica.memory.snapshot_store import SnapshotPolicy
from slurm_ft.train.single_replica.memory.snapshots import SnapshotBuffer
from slurm_ft.train.single_replica.state import parallelism
from slurm_ft.train.single_replica.state.checksums import checksum
from slurm_ft.train.state.codec import encode
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.tensor_layout import plan
from tests.support.waiting import wait_until
from tests.unit.keeper.nodes import Gate, refuse
from tests.unit.keeper.storing_cluster import cluster  # noqa: F401

PACED = SnapshotPolicy()
EVERY_STEP = SnapshotPolicy(every=1, is_requested=True)
SHARE = 4 * (128 * 256 + 256)
"""The bytes of one rank's tensors."""


@pytest.fixture
def job(cluster, monkeypatch, tmp_path_factory):  # noqa: F811
    monkeypatch.setattr(neighbor_choice, "PROBE_INTERVAL", 0.01)
    job = Job(cluster, monkeypatch, tmp_path_factory.mktemp("k"))
    yield job
    job.close()


def steps_until_snapshot(job, limit=50, **options):
    for steps in range(1, limit):
        job.train(**options)
        if job.stores[0]._last_step == job.step:
            return steps
    return None


def start_paced(job, copy_seconds):
    """Trains until the first snapshot is safe."""
    job.copy_seconds = copy_seconds
    job.start(PACED)
    assert steps_until_snapshot(job) == 3  # the memory is allocated in the second step
    job.train()


# --- time ----------------------------------------------------------------------------------------------------


def test_duration_of_the_slowest_rank_sets_the_pause_and_the_statement(job):
    start_paced(job, copy_seconds=0.0625)  # for a pause of 15.6 s
    assert [steps_until_snapshot(job), steps_until_snapshot(job)] == [15, 16]
    assert job.on_both_nodes() == [19, 35]
    assert job.statement.snapshots and not job.statement.snapshot_steps and not job.statement.reason
    assert 16 <= job.statement.snapshot_seconds <= 21


def test_no_step_waits_for_a_slow_neighbor_and_the_safe_snapshot_stays(job):
    start_paced(job, copy_seconds=0.01)
    gate = Gate(job.cluster.hosts["h1"])
    job.train(20, settles=False)
    assert job.complete() == [3, 6] and job.on_both_nodes() == [3]
    gate.opened.set()
    wait_until(lambda: job.on_both_nodes() == [3, 6])


def test_restart_keeps_the_interval(job):
    start_paced(job, copy_seconds=0.0625)
    assert job.start(PACED) == 3
    assert steps_until_snapshot(job) == 18  # the pause follows the first step, and the allocation takes another


def test_ranks_meet_at_the_same_steps_if_their_journals_differ(job):
    start_paced(job, copy_seconds=0.0625)
    job.start(PACED)
    job.stores[1]._training.entry.snapshot_seconds = None
    assert steps_until_snapshot(job) == 18


def test_snapshots_whose_copies_fail_are_paced_too(job, monkeypatch):
    job.operations("h1")["hold"] = refuse
    commit = snapshots.SnapshotBuffer.commit
    monkeypatch.setattr(snapshots.SnapshotBuffer, "commit", lambda *given: (job.spend(0.0625), commit(*given)))
    start_paced(job, copy_seconds=10.0)
    assert steps_until_snapshot(job) == 10 + 15  # the wait for a timeout does not lengthen the pause


def test_frequent_checkpoints_leave_the_memory_free(job):
    job.start(PACED)
    for _ in range(20):
        job.train(seconds=0.002)  # the pause is estimated at 0.017 s
        job.checkpoint()
    assert job.memory() == [0, 0]
    assert not job.statement.snapshots and "rarer than the checkpoints" in job.statement.reason


def test_checkpoints_that_the_script_never_loads_displace_no_snapshot(job):
    job.start(PACED)
    job.in_ranks(lambda snapshots: snapshots.disregard_checkpoints())
    for _ in range(20):
        job.train(seconds=0.002)
        job.checkpoint()
    assert job.complete() and job.statement.snapshots


def test_memory_is_released_after_the_second_checkpoint_and_taken_again_when_they_end(job):
    start_paced(job, copy_seconds=0.0625)
    assert steps_until_snapshot(job)
    job.train()
    job.checkpoint()
    job.train(15)
    assert job.on_both_nodes() == [3, 19]  # that checkpoint may be incomplete
    job.checkpoint()
    job.train(2)
    assert job.memory() == [0, 0] and not job.statement.snapshots
    assert steps_until_snapshot(job) == 15
    assert job.statement.snapshots and not job.statement.reason


def test_memory_of_an_earlier_attempt_is_released_for_frequent_checkpoints(job):
    start_paced(job, copy_seconds=0.0625)
    job.start(PACED)
    job.in_ranks(lambda each: each.invalidate())  # it resumes from a checkpoint
    for _ in range(30):
        job.train()
        job.checkpoint()
    assert job.memory() == [0, 0]


def test_requested_snapshots_are_on_two_nodes_before_the_next_update_ends(job):
    job.start(EVERY_STEP)
    for step in range(1, 6):
        job.train(settles=False)
        job.checkpoint()
        assert step - 1 in [0, *job.on_both_nodes()] and job.complete()[-1] == step
    assert job.statement.snapshot_steps == 1 and not job.statement.one_copy


# --- memory --------------------------------------------------------------------------------------------------


def test_memory_does_not_grow_after_the_allocation(job):
    job.start(PACED)
    job.train(2)
    allocated = job.memory()
    assert job.complete() == [] and all(4 * SHARE < size < 8 * SHARE for size in allocated)
    job.train(5)
    assert job.start(PACED) == 7
    job.train(5)
    assert job.memory() == allocated


def test_snapshots_stay_on_their_node_if_copies_do_not_fit(job):
    job.free_memory = 16 * SHARE - 1  # both nodes are on one machine
    job.start(EVERY_STEP)
    job.train(3)
    assert job.complete() == [2, 3] and job.on_both_nodes() == []
    assert job.statement.snapshot_steps == 1 and job.statement.one_copy and "more than half" in job.statement.reason
    assert "stay on its node" in job.stores[0].wait_for_copy()


def test_no_rank_allocates_if_snapshots_do_not_fit(job):
    job.free_memory = 8 * SHARE - 1
    job.start(EVERY_STEP)
    job.train(3)
    assert job.memory() == [0, 0]
    assert not job.statement.snapshots and "--mem" in job.statement.remedy


def test_ranks_that_cannot_meet_have_each_step_safe_before_the_next(job):
    job.start(EVERY_STEP._replace(can_meet=False))
    job.train(3, settles=False)
    assert [store._slots.running for store in job.stores] == [None, None]
    assert job.on_both_nodes() == [2, 3]


def test_snapshot_of_weights_that_change_during_the_copy_is_dropped(job, monkeypatch):
    def fill_while_script_writes(buffer, tensors):
        tensors["model.0.bias"].add_(100)
        fill(buffer, tensors)

    job.start(EVERY_STEP)
    job.train()
    fill = SnapshotBuffer.fill
    with monkeypatch.context() as patch:
        patch.setattr(SnapshotBuffer, "fill", fill_while_script_writes)
        job.train()
    assert job.complete() == [1]
    job.train()
    assert job.on_both_nodes() == [1, 3]
    assert all(store._slots._must_copy_at_once for store in job.stores)


def test_restart_counts_the_memory_that_the_keepers_hold(job):
    job.start(EVERY_STEP)
    job.train(2)
    job.free_memory = sum(job.memory()) + SHARE  # alone, that is not twice what they need
    job.start(EVERY_STEP)
    job.train(2)
    assert job.on_both_nodes() == [3, 4]


@pytest.mark.parametrize("policy", [PACED, EVERY_STEP])
def test_integrated_gpu_gets_snapshots_only_on_request(job, monkeypatch, policy):
    job.start(policy)
    monkeypatch.setattr(snapshot_store, "_gpu_of", lambda sources: torch.device("cuda", 0))
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda gpu: SimpleNamespace(is_integrated=1))
    job.train(4)
    assert job.complete() == ([3, 4] if policy.is_requested else [])
    assert policy.is_requested or (job.memory() == [0, 0] and "shares its memory" in job.statement.reason)


def test_run_that_has_turned_snapshots_off_takes_no_memory(job):
    job.cluster.paths.snapshots_off.parent.mkdir(exist_ok=True)
    job.cluster.paths.snapshots_off.write_text("a rank was killed for lack of memory\n")
    job.start(EVERY_STEP)
    job.train(2)
    assert job.statement.reason == "snapshots are off: a rank was killed for lack of memory"
    assert [each.save(2) for each in job.stores] == ["", ""]
    assert job.memory() == [0, 0]
    assert job.start(EVERY_STEP) == 2 and job.sources == [JIT, JIT]


def kept_memory():
    """Returns the inodes of the keepers' memory that this process has open or mapped."""
    mapped = (line.split()[4] for line in Path("/proc/self/maps").read_text().splitlines() if "slurm-ft-kept" in line)
    inodes = set(map(int, mapped))
    for path in Path("/proc/self/fd").iterdir():
        try:
            inodes |= {path.stat().st_ino} if "slurm-ft-kept" in os.readlink(path) else set()
        except FileNotFoundError:
            continue
    return inodes


def test_grown_record_replaces_one_buffer_at_a_time(job, monkeypatch):
    gc.collect()
    others = kept_memory()
    job.start(EVERY_STEP)
    job.train(2)
    seen = []
    for host in job.cluster.hosts.values():

        def allocate(size, is_snapshot, original=host.store.allocate):
            seen.append((len(kept_memory() - others), job.step - 1 in job.on_both_nodes()))
            return original(size, is_snapshot)

        monkeypatch.setattr(host.store, "allocate", allocate)
    job.logs[0].text = "x" * 300_000
    job.train(4)
    assert seen == [(6, True), (7, True)] * 2  # of eight buffers
    assert job.start(EVERY_STEP) == 6 and len(job.logs[0].text) == 300_000
    job.close(drop=True)
    wait_until(lambda: not kept_memory() - others)


# --- the safe snapshot ---------------------------------------------------------------------------------------


def test_last_snapshot_on_two_nodes_stays_while_copies_fail(job):
    job.start(EVERY_STEP)
    job.train(3)
    hold = job.operations("h1")["hold"]
    job.operations("h1")["hold"] = refuse
    job.train(4)
    assert job.complete() == [3, 7] and job.on_both_nodes() == [3]
    assert job.statement.one_copy and not job.statement.snapshot_steps and "out of order" in job.statement.reason
    job.operations("h1")["hold"] = hold
    wait_until(lambda: not job.cluster.hosts["h0"].copies._neighbors.failures)
    job.train(2)
    assert job.on_both_nodes() == [8, 9]
    assert job.statement.snapshot_steps == 1 and not job.statement.one_copy and not job.statement.reason


def test_snapshots_alternate_if_no_copy_has_ever_arrived(job):
    job.operations("h1")["hold"] = refuse
    job.start(EVERY_STEP)
    job.train(4)
    assert job.complete() == [3, 4]


def test_spare_resumes_from_the_copy_which_stays_until_the_next_is_safe(job):
    job.start(EVERY_STEP)
    job.train(3)
    job.cluster.hosts["h0"].die()
    job.use_nodes("h2", "h1")
    assert job.start(PACED) == 3 and job.sources == [NEIGHBOR, SNAPSHOT]
    job.train(2)  # allocates
    assert job.complete("h1") == [3]
    job.train()
    assert job.complete("h1") == [3, 6] and job.complete("h2") == [6]


def test_resumed_snapshot_gets_its_copy_before_the_older_copy_is_overwritten(job):
    job.start(EVERY_STEP)
    job.train(2)
    hold = job.operations("h1")["hold"]
    job.operations("h1")["hold"] = refuse
    job.train()
    job.operations("h1")["hold"] = hold
    wait_until(lambda: not job.cluster.hosts["h0"].copies._neighbors.failures)
    assert job.start(EVERY_STEP) == 3
    job.train()
    assert job.on_both_nodes() == [3, 4]


def test_other_snapshot_in_the_slot_of_the_resumed_one_does_not_replace_its_copy(job):
    job.start(EVERY_STEP)
    job.train(3)
    job.close()
    job.use_nodes("h2", "h1")
    job.start(EVERY_STEP)
    job.train(2)
    job.cluster.hosts["h2"].die()
    job.use_nodes("h0", "h1")  # it still has step 3 where step 5 belongs
    assert job.start(EVERY_STEP) == 5
    job.train()
    assert job.complete("h1") == [5, 6]


def test_corrupt_snapshot_is_replaced_by_its_copy(job):
    job.start(EVERY_STEP)
    job.train(3)
    job.stores[0]._slots._buffer(0).memory.tensor_bytes()[5] ^= 1
    assert job.start(EVERY_STEP) == 3 and job.sources == [NEIGHBOR, SNAPSHOT]


def test_error_in_one_rank_ends_the_snapshots_of_all_and_leaves_the_safe_one(job):
    job.start(EVERY_STEP)
    job.train(3)
    job.stores[1]._slots._fill = lambda *_: 1 / 0
    job.train(3)
    assert job.on_both_nodes() == [3]
    assert all(len(job.cluster.hosts[node].store.names()) == 2 for node in job.nodes)
    assert not job.statement.snapshots and "ZeroDivisionError" in job.statement.reason


def test_close_waits_for_the_running_snapshot_but_not_for_its_copy(job):
    job.start(EVERY_STEP)
    job.train(2)
    gate = Gate(job.cluster.hosts["h1"])
    job.train(settles=False)
    job.close()
    assert 3 in job.complete()
    wait_until(lambda: 1 not in job.complete())  # its copies last until those of step 3 begin
    assert job.complete() == [2, 3] and job.on_both_nodes() == [2]
    gate.opened.set()
    wait_until(lambda: job.on_both_nodes() == [2, 3])


@pytest.mark.parametrize("is_first", [False, True])
def test_save_in_one_rank_leaves_a_snapshot_of_all(job, is_first):
    job.copy_seconds = 0.01
    job.start(PACED)
    job.train(2 if is_first else 5)
    gate = Gate(job.cluster.hosts["h1"])
    job.train(2, settles=False)
    assert job.stores[0].save(job.step) == ""
    assert job.complete() == [3]
    assert job.stores[1].save(job.step) == ""
    assert job.complete() == [3, job.step]
    gate.opened.set()
    assert [each.wait_for_copy() for each in job.stores] == ["", ""]
    assert job.step in job.on_both_nodes()


def test_training_goes_on_after_a_save(job):
    start_paced(job, copy_seconds=0.01)
    assert [each.save(4) or each.wait_for_copy() for each in job.stores] == ["", ""]
    assert steps_until_snapshot(job)
    assert job.on_both_nodes() == [4, job.step]


# --- the final state -----------------------------------------------------------------------------------------


def finish(job):
    job.start(PACED)
    job.train(2, seconds=0.001)
    assert job.memory() == [0, 0]
    assert [each.save(2) for each in job.stores] == ["", ""]
    job.training.finish(2)


def stored_steps(job):
    return [manifest.step for manifest in jit_files.read_manifests(job.training.places).values()]


def test_final_state_stays_in_the_keepers(job):
    finish(job)
    job.close()
    wait_until(lambda: job.on_both_nodes() == [2])
    assert stored_steps(job) == []
    assert job.start(PACED) == 2 and job.sources == [SNAPSHOT, SNAPSHOT]


@pytest.mark.parametrize(("full", "sources"), [(["h0", "h1"], [JIT, JIT]), (["h1"], [SNAPSHOT, JIT])])
def test_final_state_goes_to_storage_where_it_does_not_fit(job, full, sources):
    for node in full:
        job.cluster.hosts[node].store._limit = 0
    finish(job)
    assert job.start(PACED) == 2 and job.sources == sources


def test_save_says_if_there_is_no_room_anywhere(job, monkeypatch):
    job.free_memory = 0
    monkeypatch.setattr(stored, "free_bytes", lambda place: 0)
    job.start(PACED)
    job.train()
    assert job.stores[0].save(1) == "there is no room for it in memory or in storage"


def begin_next_training(job):
    following = JournaledTraining(job.cluster.places[1])
    following.hosts = job.nodes
    following.others = [JournaledTraining(job.training.folder)]
    Catalog(following).store_earlier_results()


def test_final_state_is_stored_and_released_before_the_next_training(job):
    finish(job)
    assert [each.wait_for_copy() for each in job.stores] == ["", ""]
    job.close()
    begin_next_training(job)
    assert job.memory() == [0, 0] and stored_steps(job) == [2]
    assert job.start(PACED) == 2 and job.sources == [JIT, JIT]


def test_copy_that_is_under_way_does_not_outlast_the_release(job):
    gate = Gate(job.cluster.hosts["h1"])
    finish(job)
    job.close()
    assert gate.reached.wait(SECONDS)
    (transfer,) = job.cluster.hosts["h0"].copies._transfers.values()
    wait_until(lambda: job.complete("h0") == [2])
    begin_next_training(job)
    gate.opened.set()
    assert transfer.done.wait(SECONDS)
    wait_until(lambda: job.memory() == [0, 0])


def test_final_state_stays_in_memory_if_storage_is_full(job, monkeypatch):
    finish(job)
    job.close()
    monkeypatch.setattr("slurm_ft.keeper.write_behind.free_bytes", lambda place: 0)
    begin_next_training(job)
    assert job.complete() == [2] and "stays in memory" in notices._warnings["final_state"]


def test_snapshot_with_the_two_records_of_earlier_releases_is_restored(job):
    job.start(PACED)
    job.train(seconds=0.001)
    for each in job.stores:
        manifest = each._stored.new_manifest(1, SHARE)
        tensors = each._sources.tensors()
        layout = plan(tensors)
        data = b"".join(stored._tensor_bytes(layout, {name: tensor.detach() for name, tensor in tensors.items()}))
        fields = {"sources": each._sources.record(), "checksum": checksum(memoryview(data))}
        record = encode(each._stored.label(manifest) | fields)
        parts = Parts.of(layout.to_bytes(), RECORD.size + len(record), ring=2)
        header = RECORD.pack(2, len(record), zlib.crc32(record), 0)
        head = memory_format.stored_head(parts, layout.to_bytes(), header[WORD.size :] + record)
        assert head[memory_format.PAGE] == 2
        jit_files.write_manifest(job.training.folder, manifest)
        with jit_files.writing(job.training.folder, manifest.of_rank(each._stored._rank)) as file:
            file.write(head + data)
    assert job.start(EVERY_STEP) == 1 and job.sources == [JIT, JIT]
    job.train(3)
    assert job.on_both_nodes() == [3, 4]


# --- slices --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ranks", [2, 3, 7])
@pytest.mark.parametrize("scale", [1, 101])
def test_each_replicated_byte_is_in_one_rank_and_returns_to_all(monkeypatch, ranks, scale):
    monkeypatch.setattr(contents, "MIN_SLICED_BYTES", 1)
    monkeypatch.setattr(contents, "BROADCAST_BYTES", 1000)
    threads = Threads(ranks)
    group = threads.stand_in(monkeypatch)
    tensors = {
        "odd": torch.randn(scale * 3).bfloat16(),
        "transposed": torch.randn(scale, 5, dtype=torch.float64).T,
        "bytes": torch.randint(1, 255, (scale,), dtype=torch.uint8),
        "complex": torch.randn(scale, dtype=torch.complex128),
    }
    shard = {"shard": torch.ones(3)}

    def cut_and_fill(rank):
        own = Slices.plan(tensors | shard, set(), dict.fromkeys(tensors, group))
        kept = {name: tensor.clone() for name, tensor in own.cut(tensors | shard).items()}
        assert kept.pop("shard").shape == (3,)
        restored = {name: torch.zeros_like(tensor) for name, tensor in tensors.items()}
        own.fill(restored, kept, torch.device("cpu"))
        assert all(torch.equal(restored[name], tensor) for name, tensor in tensors.items())
        return sum(tensor.nbytes for tensor in kept.values())

    sizes = threads.run(cut_and_fill)
    assert sum(sizes) == sum(tensor.nbytes for tensor in tensors.values())
    assert 0 in sizes or (ranks, scale) != (7, 1)


@pytest.fixture
def replicated(job, monkeypatch):
    """A job whose ranks have the same weight. The bias is too small to be sliced."""
    monkeypatch.setattr(parallelism, "replica_groups", lambda sources, tensors: dict.fromkeys(tensors, job.group))
    job.start(EVERY_STEP)
    return job


def tensor_bytes(job):
    return [sum(entry.size for entry in each._contents.list().layout.entries) for each in job.stores]


def test_replicated_weight_is_restored_from_its_slices_after_the_loss_of_a_node(replicated):
    replicated.train(2)
    assert tensor_bytes(replicated) == [4 * (64 * 256 + 256)] * 2
    replicated.cluster.hosts["h1"].die()
    replicated.use_nodes("h0", "h2")
    assert replicated.start(EVERY_STEP) == 2


def test_replicas_that_differ_are_not_sliced(replicated):
    replicated.train(2, drift=1)
    assert tensor_bytes(replicated) == [SHARE] * 2


def test_replicas_that_drift_apart_later_get_whole_tensors(replicated):
    replicated.train()
    replicated.train(3, drift=1)
    assert tensor_bytes(replicated) == [SHARE] * 2
    assert replicated.on_both_nodes() == [3, 4]


def test_slices_of_replicas_that_have_drifted_apart_are_not_joined(replicated):
    replicated.train()
    replicated.train(drift=1)
    with pytest.raises(InvalidState, match="differed between the ranks"):
        replicated.start(EVERY_STEP)

"""The parts of just-in-time checkpoints, in one process."""

import contextlib
import errno
import itertools
import json
import pickle
import random
import shutil
import signal
import sys

import pytest

torch = pytest.importorskip("torch")

from torch.utils.data import DataLoader  # noqa: E402

from slurm_ft.run_folder import jit_files  # noqa: E402
from slurm_ft.train import notices  # noqa: E402
from slurm_ft.train.recovery import resume, trigger  # noqa: E402
from slurm_ft.train.recovery.candidate import Candidate  # noqa: E402
from slurm_ft.train.runtime import progress  # noqa: E402
from slurm_ft.train.single_replica import catalog, journal, room  # noqa: E402
from slurm_ft.train.single_replica.adapters import checkpoint_files, protector  # noqa: E402
from slurm_ft.train.single_replica.jit import shares, store  # noqa: E402
from slurm_ft.train.single_replica.jit.store import JitStore  # noqa: E402
from slurm_ft.train.single_replica.loop_recovery import StoredStates  # noqa: E402
from slurm_ft.train.single_replica.memory import snapshots  # noqa: E402
from slurm_ft.train.single_replica.patches import ddp  # noqa: E402
from slurm_ft.train.single_replica.state import rank_state  # noqa: E402
from slurm_ft.train.single_replica.state.parallelism import find_sources  # noqa: E402
from slurm_ft.train.state import data_position  # noqa: E402
from slurm_ft.train.state.errors import InvalidState  # noqa: E402


@pytest.fixture(autouse=True)
def isolated(monkeypatch, tmp_path):
    monkeypatch.setattr(notices, "_warnings", {})
    monkeypatch.setattr(shares, "SHARE_BYTES", 4096)
    monkeypatch.setenv("SLURM_FT_JIT_DIR", str(tmp_path))


class Training:
    def __init__(self, folder, seed):
        torch.manual_seed(seed)
        self.model = torch.nn.Sequential(torch.nn.Conv2d(8, 32, 3), torch.nn.BatchNorm2d(32))
        self.model.to(memory_format=torch.channels_last)
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.large = torch.nn.Linear(513, 512)
        self.schedule = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda step: 1 / (1 + step))
        self.sources = find_sources([self.model], [self.optimizer], {"large": self.large, "schedule": self.schedule})
        self.store = JitStore(self.sources, catalog.Catalog(journal.JournaledTraining(folder)), [], strict=True)

    def step(self, number):
        self.model(torch.randn(2, 8, 4, 4)).exp().sum().backward()
        with self.store.update(number):
            self.optimizer.step()
            self.schedule.step()
        self.optimizer.zero_grad()

    def write(self):
        return self.store.write(lambda: None, stop=False)

    def restore(self):
        self.store.restore(*self.store.catalog.prune_and_list())


@pytest.fixture
def trainings(tmp_path):
    """A training that has made one update, and its restart."""
    handler = signal.getsignal(signal.SIGTERM)
    first = Training(tmp_path, 1)
    second = Training(tmp_path, 2)
    first.step(1)
    yield first, second
    first.store.close()
    second.store.close()
    assert signal.getsignal(signal.SIGTERM) is handler


def test_tensors_that_span_shares_are_restored(trainings):
    first, second = trainings
    first.write()
    first.step(2)
    second.restore()
    second.step(2)
    for name in ("model", "large"):
        torch.testing.assert_close(
            getattr(second, name).state_dict(), getattr(first, name).state_dict(), rtol=0, atol=0
        )


def test_schedule_and_data_position_are_restored(trainings):
    first, second = trainings
    position = first.sources.position
    position.start_epoch([range(10)], fetched=4)
    position.fetch(lambda: 4)
    first.step(2)
    first.write()
    second.restore()
    assert second.schedule.last_epoch == 2
    assert second.sources.position.restored.get("fetched") == 5


@pytest.mark.parametrize(("ordinary_step", "expected"), [(0, ("jit", 10)), (10, ("jit", 10)), (11, ("disk", 11))])
def test_newest_complete_checkpoint_is_chosen_unless_an_ordinary_one_is_newer(tmp_path, ordinary_step, expected):
    checkpoints = catalog.Catalog(journal.JournaledTraining(tmp_path))
    for step in (9, 10, 11):
        manifest = checkpoints.describe(f"step-{step}", step, 0, shares=2, exchange=f"exchange-{step}")
        jit_files.write_manifest(tmp_path, manifest)
        for piece in manifest.pieces()[step == 11 :]:  # the last one's writers have died
            (tmp_path / piece).touch(0o600)
    chosen = resume.newest([Candidate("disk", ordinary_step), *checkpoints.prune_and_list()])
    assert chosen[:2] == expected


def test_command_of_the_agent_writes_the_checkpoint_once(monkeypatch):
    monkeypatch.setattr(trigger, "_result", {})
    monkeypatch.setattr(progress, "COMMANDS", {})
    stops = []

    def write(tick, stop):
        stops.append(stop)

    trigger.arm(write)
    try:
        for _ in range(2):
            progress.COMMANDS["jit"]({})
    finally:
        trigger.disarm(write)
    assert len(stops) == 1


def test_corrupt_checkpoint_is_set_aside(trainings, tmp_path):
    first, second = trainings
    first.write()
    (share,) = tmp_path.glob("step-*/1")
    share.write_bytes(share.read_bytes()[:-4] + b"flip")
    training = journal.JournaledTraining(tmp_path)
    stored = StoredStates(training, second.store).store
    recovery = resume.Recovery(training)
    recovery.offer(stored)
    recovery.choose()
    with pytest.raises(RuntimeError, match="corrupt"):
        recovery.restore()
    assert stored.candidates() == [] and list(tmp_path.glob("set-aside/step-1*"))


@pytest.mark.parametrize(("blocked", "written"), [((), 2), ((2,), 1), ((1, 2), 0), ((0, 1, 2), None)])
def test_stage_that_the_device_has_not_finished_is_not_written(trainings, monkeypatch, blocked, written):
    """A commit does not wait for the device, where a hook's collective with a dead rank may precede it."""
    monkeypatch.setattr(store, "UPDATE_TIMEOUT", 0)
    monkeypatch.setattr(store, "HOOK_TIMEOUT", 0)
    jit = trainings[0].store
    jit.begin()
    for stage in range(3):
        jit.commit(2, stage)
        jit.last_commit().captured.has_arrived = lambda stage=stage: stage not in blocked
    with pytest.raises(InvalidState, match="interrupted") if written is None else contextlib.nullcontext():
        trainings[0].write()
    assert [each.stage for each in jit.catalog.prune_and_list()] == ([] if written is None else [written])


def interrupt_update(training):
    with pytest.raises(ZeroDivisionError), training.store.update(2):
        raise ZeroDivisionError


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda training: training.model[0].weight.data.mul_(2), "outside of the optimizer step"),
        (lambda training: next(iter(training.optimizer.state.values()))["exp_avg"].fill_(torch.nan), "NaN"),
        (interrupt_update, "interrupted"),
    ],
)
def test_invalid_state_is_not_offered(trainings, damage, message):
    damage(trainings[0])
    with pytest.raises(InvalidState, match=message):
        trainings[0].write()
    assert trainings[1].store.catalog.prune_and_list() == []


def test_checkpoint_of_an_earlier_release_is_restored(trainings, tmp_path):
    first, second = trainings
    first.write()
    (folder,) = tmp_path.glob("step-*")
    record = pickle.loads((folder / "record").read_bytes().partition(b"\n")[2])
    record["ranks"] = [record.pop("writer")[1]]
    data = pickle.dumps(record)
    (folder / "record").write_bytes(f"{snapshots.checksum(memoryview(data))}\n".encode() + data)
    (folder / "manifest.json").unlink()
    (folder / "complete.json").write_text(json.dumps({"format": 1, "step": 1, "stage": 0, "ranks": 1}))
    for exchange in tmp_path.glob("exchange-*"):
        shutil.rmtree(exchange)
    second.restore()
    assert second.schedule.last_epoch == 1
    torch.testing.assert_close(second.model.state_dict(), first.model.state_dict(), rtol=0, atol=0)


def test_checkpoint_goes_to_the_output_directory_if_the_run_folder_fails(trainings, tmp_path, monkeypatch):
    first, second = trainings
    for training in trainings:
        training.store.catalog.training.add_places(str(tmp_path / "output"))
    write_manifest = jit_files.write_manifest

    def full(place, manifest):
        if place == tmp_path:
            raise OSError(errno.ENOSPC, "No space left on device")
        write_manifest(place, manifest)

    monkeypatch.setattr(jit_files, "write_manifest", full)
    first.write()
    assert not list(tmp_path.glob("step-*")) and list(tmp_path.glob("output/_slurm-ft/*/step-1*"))
    second.restore()
    torch.testing.assert_close(second.model.state_dict(), first.model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("free", "memory", "expected"),
    [((100, 0), 100, ""), ((10, 100), 100, "will be written to"), ((10, 10), 100, "cannot outlast the job"),
     ((100, 0), 10, "request more with --mem")],
)  # fmt: skip
def test_state_is_compared_with_memory_and_free_space(tmp_path, monkeypatch, capsys, free, memory, expected):
    training = journal.JournaledTraining(tmp_path)
    training.add_places(str(tmp_path / "output"))
    monkeypatch.setattr(room, "free_bytes", dict(zip(training.places, free, strict=True)).get)
    monkeypatch.setattr(room, "available_memory", lambda: memory)
    monkeypatch.setenv("SLURM_FT_RUN", str(tmp_path))
    (tmp_path / "secret").mkdir()
    room.check(training, size=50, memory_needed=25)
    assert (tmp_path / "secret" / "state_bytes").read_text() == "50"
    warnings = capsys.readouterr().err
    assert expected in warnings and bool(warnings) == bool(expected)


def test_own_state_that_an_update_changes_is_not_copied_to_other_ranks():
    ranks = [{"rng": b"a", "extra.cursor": b"0", "groups": b"x"}, {"rng": b"b", "extra.cursor": b"5", "groups": b"x"}]
    assert rank_state.advance(ranks[1], ranks[0], ranks[0] | {"groups": b"y"}, True) == ranks[1] | {"groups": b"y"}
    with pytest.raises(InvalidState, match="cursor"):
        rank_state.advance(ranks[1], ranks[0], ranks[0] | {"extra.cursor": b"1"}, True)


def test_loss_scale_is_restored_from_tensors():
    def scaler_after(steps):
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=2)
        optimizer = torch.optim.SGD([weight := torch.ones(1, requires_grad=True)])
        for _ in range(steps):
            scaler.scale(weight.sum()).backward()
            scaler.step(optimizer)
            scaler.update()
        optimizer.scaler = scaler
        return scaler, find_sources([], [optimizer], {}).extra["scaler.0"]

    trained, saved = scaler_after(3)
    assert torch.is_tensor(saved.state_dict()["scale"])
    for state in (saved.state_dict(), trained.state_dict()):  # earlier releases have stored the latter
        restarted, part = scaler_after(0)
        part.load_state_dict(state)
        assert repr(restarted.state_dict()) == repr(trained.state_dict())
        assert (restarted.get_scale(), restarted.state_dict()["_growth_tracker"]) == (8.0, 1)


class Noisy(torch.utils.data.Dataset):
    def __init__(self, noise):
        self.noise = noise
        self.loaded = 0

    def __len__(self):
        return 40

    def __getitem__(self, index):
        self.loaded += 1
        return torch.tensor(index + self.noise())


@pytest.mark.parametrize("exact", [True, False])
@pytest.mark.parametrize("fetched", [1, 2, 3, 15, 20])
def test_loader_skips_by_index_and_reports_an_inexact_resume(capsys, fetched, exact):
    def loader(seed):
        data = Noisy(random.random if exact else random.Random(seed).random)
        return DataLoader(data, 2, shuffle=True, generator=torch.Generator().manual_seed(seed))

    before = data_position.DataPosition()
    after = data_position.DataPosition()
    first = loader(1)
    second = loader(2)
    before.start_epoch([first])
    batches = before.track(iter(first))
    last = [next(batches) for _ in range(fetched)][-1]
    after.load_state_dict(before.state_dict())
    expected = torch.cat([last, *batches])
    rewound = after.rewind([second], second.__iter__)
    assert second.dataset.loaded <= 4
    resumed = torch.cat(list(after.track(rewound)))
    assert resumed.equal(expected) if exact else resumed.long().equal(expected.long())
    assert ("did not resume exactly" in capsys.readouterr().err) != exact
    assert len(list(second)) == 20


@pytest.mark.parametrize("name", ["model.safetensors", "rng_state_1.pth", "trainer_state.json"])
@pytest.mark.parametrize("fraction", [0, 0.05, 0.9])
def test_truncated_file_makes_a_checkpoint_torn(tmp_path, name, fraction):
    pytest.importorskip("safetensors.torch").save_file({"w": torch.ones(100)}, tmp_path / "model.safetensors")
    torch.save(torch.ones(100), tmp_path / "rng_state_1.pth")
    torch.save({}, tmp_path / "optimizer.pt")
    (tmp_path / "trainer_state.json").write_text(json.dumps({"global_step": 7}))
    assert checkpoint_files.trainer_step(tmp_path) == 7
    data = (tmp_path / name).read_bytes()
    (tmp_path / name).write_bytes(data[: int(fraction * len(data))])
    assert checkpoint_files.trainer_step(tmp_path) is None


@pytest.mark.parametrize(("replicas", "job", "is_refused"), [(2, 1, True), (1, 1, False), (2, 2, False)])
def test_replicated_optimizer_is_refused_in_a_new_run(capsys, monkeypatch, tmp_path, replicas, job, is_refused):
    replicated = pytest.importorskip("slurm_ft.train.replicas.optimizer.replicated")
    optimizer = object.__new__(replicated.ReplicatedOptimizer)
    monkeypatch.setattr(protector.managers, "replicated_optimizers", [optimizer])
    monkeypatch.setattr(protector.refusal, "refuse", lambda cause, hint: sys.exit(hint))
    monkeypatch.setattr(notices, "_warnings", {})
    monkeypatch.setenv("NUM_REPLICA_GROUPS", str(replicas))
    monkeypatch.setenv("SLURM_FT_RUN", str(tmp_path))
    (tmp_path / "secret").mkdir()
    for turn in (job, job + 1):  # a resubmission changes nothing
        (tmp_path / "submission.json").write_text(json.dumps({"turn": turn}))
        with pytest.raises(SystemExit, match="--replicas 1") if is_refused else contextlib.nullcontext():
            assert protector.has_replicated_optimizer("Trainer", [optimizer])
    assert ("--replicas 1" in capsys.readouterr().err) != is_refused


def test_gradient_order_is_replayed_for_each_training_of_a_model():
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
        for _ in ("a finished training", "the interrupted one"):
            order = ddp.GradientOrder(model)
            order.stop()
            order.replay([1, 0])
        model(torch.full([1], 3.0)).backward()
        assert model.module.weight.grad.item() == 3
    finally:
        torch.distributed.destroy_process_group()


@pytest.mark.filterwarnings("ignore:.set_vital. is deprecated")
def test_epoch_after_the_resumed_one_reads_a_stream_from_its_start(monkeypatch):
    datasets = pytest.importorskip("datasets")
    stateful = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader
    monkeypatch.setattr(datasets.IterableDataset, "__iter__", datasets.IterableDataset.__iter__)  # undoes the patch

    def new_loader():
        return stateful(datasets.Dataset.from_dict({"x": range(6)}).to_iterable_dataset(), batch_size=1)

    first, second = data_position.DataPosition(), data_position.DataPosition()
    loader = new_loader()
    first.start_epoch([loader])
    list(itertools.islice(first.track(iter(loader)), 4))
    second.load_state_dict(first.state_dict())
    loader = new_loader()
    assert [int(batch["x"]) for batch in second.rewind([loader], loader.__iter__)] == [3, 4, 5]
    assert [int(batch["x"]) for batch in loader] == list(range(6))

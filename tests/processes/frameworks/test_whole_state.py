"""A state has all that the modules' `state_dict()` has, and survivors cannot mix their versions of it."""

import copy
import pickle
import shutil
import sys
import types

import pytest

torch = pytest.importorskip("torch")

from slurm_ft.run_folder import jit_files  # noqa: E402
from slurm_ft.train import notices  # noqa: E402
from slurm_ft.train.single_replica import catalog, journal, step_state  # noqa: E402
from slurm_ft.train.single_replica.adapters import trainer_log  # noqa: E402
from slurm_ft.train.single_replica.adapters.protector import StatefulFunctions  # noqa: E402
from slurm_ft.train.single_replica.jit import shares, store  # noqa: E402
from slurm_ft.train.single_replica.state import rank_state  # noqa: E402
from slurm_ft.train.single_replica.state.parallelism import find_sources  # noqa: E402
from slurm_ft.train.state import codec, module_state  # noqa: E402


@pytest.fixture(autouse=True)
def isolated(monkeypatch, tmp_path):
    monkeypatch.setattr(notices, "_warnings", {})
    monkeypatch.setattr(shares, "SHARE_BYTES", 64)
    monkeypatch.setattr(rank_state, "MAX_BYTES", 1000)
    monkeypatch.setenv("SLURM_FT_JIT_DIR", str(tmp_path))


class Counting(torch.nn.Linear):
    """Counts its forward passes in place."""

    size = 1

    def __init__(self):
        super().__init__(4, 4)
        self.count = torch.zeros(self.size)

    def forward(self, batch):
        self.count += 1
        return super().forward(batch)


class WithTensor(Counting):
    def get_extra_state(self):
        return self.count

    def set_extra_state(self, state):
        self.count = state


class WithLargeTensor(WithTensor):
    size = 1000


class WithObject(Counting):
    def get_extra_state(self):
        return types.SimpleNamespace(count=self.count)

    def set_extra_state(self, state):
        self.count = state.count


class Loading(Counting):
    def _load_from_state_dict(self, state, prefix, *args):
        self.count = state.pop(prefix + "count")
        assert prefix + "weight" in state
        super()._load_from_state_dict(state, prefix, *args)


class WithOverride(Loading):
    def _save_to_state_dict(self, destination, prefix, keep_vars):
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[prefix + "count"] = self.count


class WithHook(Loading):
    def __init__(self):
        super().__init__()
        self.register_state_dict_post_hook(
            lambda module, state, prefix, _: state.update({prefix + "count": module.count})
        )


class Converting(Counting):
    def state_dict(self, *args, **kwargs):
        return {"half": self.weight.half(), "count": self.count}


KINDS = [WithTensor, WithLargeTensor, WithObject, WithOverride, WithHook]


class Training:
    def __init__(self, kind):
        torch.manual_seed(0)
        self.layer = kind()
        self.model = torch.nn.Sequential(self.layer)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        self.schedule = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        self.sources = find_sources([self.model], [self.optimizer], {"schedule": self.schedule})

    def forward(self):
        self.model(torch.ones(4)).sum().backward()

    def update(self):
        self.optimizer.step()
        self.schedule.step()
        self.layer.count += 10

    def has_count(self, count):
        return bool((self.layer.count == count).all())


@pytest.fixture
def open_store(tmp_path):
    stores = []

    def open_store(training, folder=tmp_path):
        folder.mkdir(mode=0o700, exist_ok=True)
        entry = journal.JournaledTraining(folder)
        entry.token = "token"
        stores.append(store.JitStore(training.sources, catalog.Catalog(entry), [], strict=True))
        return stores[-1]

    yield open_store
    for each in stores:
        each.close()


def write(jit):
    jit.write(lambda: None, stop=False)


def restored(kind, open_store, *folder):
    training = Training(kind)
    jit = open_store(training, *folder)
    jit.restore(*jit.catalog.prune_and_list())
    return training


@pytest.mark.parametrize("kind", KINDS)
def test_just_in_time_checkpoint_has_the_module_state_of_its_commit(kind, open_store):
    first = Training(kind)
    jit = open_store(first)
    first.forward()
    with jit.update(1):
        first.update()
    first.forward()
    write(jit)
    second = restored(kind, open_store)
    assert second.has_count(11)
    assert torch.equal(second.layer.weight, first.layer.weight)


def snapshot_record(training):
    return {"sources": training.sources.record()}


def final_record(training):
    state = step_state.StepState(training.sources, None)
    state.mark(1, 0)
    return state.record(1)


@pytest.mark.parametrize("make_record", [snapshot_record, final_record])
@pytest.mark.parametrize("kind", KINDS)
def test_record_in_memory_has_the_module_state(kind, make_record):
    first = Training(kind)
    first.forward()
    second = Training(kind)
    step_state.load_record(second.sources, codec.decode(codec.encode(make_record(first))))
    assert second.has_count(1)


@pytest.mark.parametrize("kind", KINDS)
def test_replayed_forward_pass_is_undone(kind):
    training = Training(kind)
    state = rank_state.RankState(training.sources)
    items = state.capture()
    training.forward()
    state.load(items)
    assert training.has_count(0)


@pytest.mark.parametrize("kind", [Counting, WithTensor])
def test_small_state_beside_a_checkpoint_fits_with_or_without_module_state(kind):
    first = Training(kind)
    first.forward()
    state = step_state.StepState(first.sources, None)
    state.mark(1, 0)
    second = Training(WithTensor)
    restarted = step_state.StepState(second.sources, None)
    assert restarted.fits(state.pack(1))
    restarted.restore(state.pack(1))
    assert second.has_count(kind is WithTensor)


def test_record_of_an_earlier_release_loads():
    step_state.load_record(Training(WithTensor).sources, snapshot_record(Training(Counting)))


def change_in_place(model):
    model[0].running_mean += 1


def assign_buffer(model):
    model[0].running_mean = torch.ones(4)


def repoint_buffer(model):
    model[0].running_mean.data = torch.ones(4)


def replace_module(model):
    model[0] = torch.nn.BatchNorm1d(4)
    change_in_place(model)


@pytest.mark.parametrize("change", [change_in_place, assign_buffer, repoint_buffer, replace_module])
def test_capture_follows_a_buffer_however_it_changes(change):
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(4))
    state = rank_state.RankState(find_sources([model], [], {}))
    state.capture()
    change(model)
    items = state.capture()
    model[0].running_mean.zero_()
    state.load(items)
    assert model[0].running_mean.tolist() == [1, 1, 1, 1]


class Entry(dict):
    pickled = 0

    def __reduce__(self):
        Entry.pickled += 1
        return dict, (dict(self),)


@pytest.mark.parametrize("removed", [slice(0), slice(300, 301), slice(700, None)])
def test_snapshot_pickles_only_the_end_of_a_long_log(removed, monkeypatch):
    history = [Entry(step=step) for step in range(5000)]
    loaded = []
    log = trainer_log.PackedLog()
    sources = Training(Counting).sources
    sources.framework = StatefulFunctions(
        lambda: log.pack(history, 5001), lambda saved: loaded.extend(trainer_log.unpack(saved))
    )
    state = step_state.StepState(sources, None)
    state.capture_record()
    history[-1]["loss"] = 1.0
    history += [Entry(step=5000), Entry(step=5001)]
    monkeypatch.setattr(Entry, "pickled", 0)
    state.capture_record()
    assert Entry.pickled < 2 * trainer_log.CHUNK_ENTRIES
    del history[removed]
    step_state.load_record(sources, codec.decode(codec.encode(state.capture_record())))
    assert loaded == history[:5001]


def test_log_of_an_earlier_release_loads():
    assert trainer_log.unpack([{"step": 1}]) == [{"step": 1}]


class Unknown:
    pass


class WithUnsafeObject(WithTensor):
    def get_extra_state(self):
        return Unknown()


@pytest.mark.parametrize("kind", [WithTensor, WithOverride, WithUnsafeObject])
def test_peer_gets_the_module_state_or_the_log_says_why_not(kind, capsys):
    ReplicatedState = pytest.importorskip("slurm_ft.train.replicas.optimizer.state").ReplicatedState
    donor = Training(kind)
    donor.forward()
    skeleton, tensors = codec.flatten(ReplicatedState(donor.model, [donor.optimizer], {}).for_peer())
    donor.forward()
    state, targets = codec.unflatten(copy.deepcopy(skeleton))
    for target, tensor in zip(targets, tensors, strict=True):
        target.copy_(tensor)
    healed = Training(kind)
    ReplicatedState(healed.model, [healed.optimizer], {}).load_from_peer(state)
    is_safe = kind is not WithUnsafeObject
    assert healed.has_count(is_safe)
    assert ("add_safe_globals" in capsys.readouterr().err) != is_safe


def test_harmless_hooks_cost_nothing_and_a_conversion_is_reported(capsys):
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

    class Filtering(torch.nn.Linear):
        def state_dict(self, *args, **kwargs):
            return {"renamed": self.weight.detach()}

    layers = [checkpoint_wrapper(Counting()), torch.nn.utils.spectral_norm(Counting()), Filtering(2, 2)]
    assert find_sources(layers, [], {}).module_state.names == []
    assert capsys.readouterr().err == ""
    assert Training(Converting).sources.module_state.names == []
    assert "Converting has its own state_dict()" in capsys.readouterr().err


def test_module_state_that_outgrows_its_item_in_an_update_is_not_set_back():
    small = {"extra.module:0": b"old"}
    large = {"large.module:0": b""}
    assert rank_state.advance(small, small, large, strict=True) == large


def test_each_commit_exchanges_the_module_state(open_store):
    """Otherwise all ranks would get the writer's after a framework's update."""
    training = Training(WithTensor)
    jit = open_store(training)
    jit.begin()
    training.layer.count += 1
    jit.commit(1)
    commit = jit.last_commit()
    assert pickle.loads(jit.serve_payloads().of_all_ranks(commit.exchange)[0]) == commit.own


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_survivors_at_two_exchanges_write_two_whole_checkpoints(open_store, tmp_path, order):
    folders = [tmp_path / "behind", tmp_path / "ahead"]
    for folder in folders:
        training = Training(Counting)
        jit = open_store(training, folder)
        jit.begin()
        training.update()
        jit.commit(1)
        if folder.name == "ahead":
            jit.exchange_again()
        write(jit)
        assert restored(Counting, open_store, folder).schedule.last_epoch == 1
    manifests = [next(iter(jit_files.read_manifests([folder]).values())) for folder in folders]
    assert manifests[0].name != manifests[1].name

    both = tmp_path / "both"
    for index in order:
        shutil.copytree(folders[index], both, dirs_exist_ok=True)
        jit_files.finish(manifests[index]._replace(places=(str(both),)))
    jit = open_store(Training(Counting), both)
    assert [each.name for each in jit.catalog.prune_and_list()] == [manifests[1].name]
    assert restored(Counting, open_store, both).schedule.last_epoch == 1


class WithQueue(WithLargeTensor):
    def __init__(self):
        super().__init__()
        self.register_buffer("queue", torch.zeros(300))
        self.register_buffer("pointer", torch.zeros(1))


@pytest.mark.parametrize("fits_in_record", [True, False])
def test_survivors_with_different_buffers_never_mix_them(open_store, tmp_path, monkeypatch, fits_in_record):
    if not fits_in_record:
        monkeypatch.setattr(store, "MAX_RECORD_BYTES", 4)
    written = []
    for rank in (1, 2):
        training = Training(WithQueue)
        jit = open_store(training, tmp_path / str(rank))
        with jit.update(1):
            for tensor in (training.layer.queue, training.layer.pointer, training.layer.count):
                tensor.fill_(rank)
        write(jit)
        paths = (tmp_path / str(rank)).glob("step-*/[0-9]*")
        written.append({(path.parent.name, path.name): path.read_bytes() for path in paths})
    common = written[0].keys() & written[1].keys()
    assert bool(common) == fits_in_record
    assert all(written[0][piece] == written[1][piece] for piece in common)
    second = restored(WithQueue, open_store, tmp_path / "2")
    assert second.has_count(2) and (second.layer.queue == 2).all()


@pytest.mark.skipif(sys.version_info < (3, 14), reason="needs Python 3.14")
def test_annotations_of_load_state_dict_are_not_evaluated():
    class Net(torch.nn.Linear):
        def load_state_dict(self, state: OnlyForTypeCheckers, strict=True):  # noqa: F821
            self.loaded = state["count"], strict

    net = Net(1, 1)
    module_state._AddedEntries(net).load({"count": 3})
    assert net.loaded == (3, False)

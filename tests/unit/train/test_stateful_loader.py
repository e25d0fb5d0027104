"""A loader continues at the right batch, however often it is resumed."""

import copy
from unittest import mock

import pytest

pytest.importorskip("torchdata")

import numpy
import torch
from torchdata.stateful_dataloader import StatefulDataLoader

from slurm_ft.train import StreamLoader, notices
from slurm_ft.train.patches.torchdata_internals import correct_next_resume
from slurm_ft.train.state.data_position import DataPosition
from slurm_ft.train.titan.data.readers import START, ShardReader


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        yield from range(100)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("data", [Stream(), range(100)], ids=["stream without a state", "map-style"])
@pytest.mark.parametrize("options", [{}, {"num_workers": 1}, {"num_workers": 1, "snapshot_every_n_steps": 2}], ids=str)
def test_repeated_resumes_skip_no_batch(data, options):
    loader = StatefulDataLoader(data, batch_size=None, **options)
    batches = iter(loader)
    read = []
    for count in (5, 3, 0, 1, 4):
        read += [next(batches) for _ in range(count)]
        loader.load_state_dict(copy.deepcopy(loader.state_dict()))
        correct_next_resume(loader)
        batches = iter(loader)
    assert read == list(range(13))


@pytest.mark.filterwarnings("ignore")
def test_each_restart_of_a_kept_loop_begins_with_its_last_batch():
    loader = StatefulDataLoader(Stream(), batch_size=None)
    position = DataPosition()
    position.start_epoch([loader])
    batches = iter(loader)
    firsts = []
    for _ in range(4):
        read = [position.fetch(batches.__next__) for _ in range(6)]
        firsts.append(read[0])
        state = copy.deepcopy(position.state_dict())
        loader = StatefulDataLoader(Stream(), batch_size=None)
        position = DataPosition()
        position.load_state_dict(state)
        batches = position.rewind([loader], loader.__iter__)
    assert firsts == [0, 5, 10, 15]


@pytest.mark.parametrize(("value", "warns"), [(3, False), (numpy.int64(3), True)])
def test_stream_warns_in_its_first_step_of_a_state_that_it_cannot_load(monkeypatch, value, warns):
    monkeypatch.setattr(notices, "_warnings", {})
    loader = mock.MagicMock(spec=["__iter__", "state_dict", "load_state_dict"])
    loader.__iter__.return_value = [0]
    loader.state_dict.return_value = {"position": value}
    stream = StreamLoader(loader, mock.Mock(**{"sync.stream": None, "sync.state.data": {}}))
    next(stream)
    stream.attachment()
    assert ("stream_state" in notices._warnings) is warns


@pytest.mark.filterwarnings("ignore")
def test_stream_loader_skips_no_batch_after_failed_steps():
    optimizer = mock.Mock(**{"sync.stream": None, "sync.state.data": {}})
    stream = StreamLoader(StatefulDataLoader(Stream(), batch_size=None), optimizer)
    trained = []
    for _ in range(4):
        trained.append(next(stream))
        stream.end_step([stream.attachment()], rewind=False)
        next(stream)
        stream.end_step([], rewind=True)
    assert trained == [0, 1, 2, 3]


@pytest.mark.filterwarnings("ignore")
def test_reopened_shard_of_titan_skips_no_batch():
    bookmark = START
    for index in range(4):
        reader = ShardReader(StatefulDataLoader(Stream(), batch_size=None), bookmark)
        assert reader.get(index) == index
        bookmark = reader.bookmark()

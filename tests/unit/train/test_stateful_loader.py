"""A loader continues at the right batch, however often it is resumed."""

import copy

import pytest

pytest.importorskip("torchdata")

import torch
from torchdata.stateful_dataloader import StatefulDataLoader

from slurm_ft.train.patches.torchdata_internals import iterate_from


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
        batches = iterate_from(loader, copy.deepcopy(loader.state_dict()))
    assert read == list(range(13))

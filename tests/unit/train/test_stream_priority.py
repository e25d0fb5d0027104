"""The group between replicas and every stream that waits for it have one priority: the user's, or the best for HIP."""

import contextlib
import os
from unittest.mock import Mock

import pytest
import torch

pytest.importorskip("torchft")

from slurm_ft.train.replicas import nccl, streams, watchdog
from slurm_ft.train.replicas.group_setup import SetupLimit

VARIABLE = "TORCH_NCCL_HIGH_PRIORITY"

ROCM_7_2 = "7.2.26015"
ROCM_10_2 = "7.17.26434"

pytestmark = pytest.mark.parametrize(
    ("hip", "value", "expected"),
    [
        (None, None, -1),
        (None, "0", 0),
        (ROCM_7_2, None, -1),
        (ROCM_7_2, "False", 0),
        (ROCM_7_2, "n", 0),
        (ROCM_10_2, None, 0),
        (ROCM_10_2, "1", -1),
        (ROCM_10_2, "True", -1),
    ],
)


@pytest.fixture
def priorities(monkeypatch, hip, value):
    """Sets the variable, and returns the priorities of the streams that are created from then on."""
    created = []

    def create_stream(device=None, priority=0):
        created.append(priority)
        return Mock()

    monkeypatch.setattr(torch.version, "hip", hip)
    monkeypatch.delenv(VARIABLE, raising=False)
    if value is not None:
        monkeypatch.setenv(VARIABLE, value)
    monkeypatch.setattr(torch.cuda, "Stream", create_stream)
    monkeypatch.setattr(torch.cuda, "stream", contextlib.nullcontext)
    return created


def test_group_between_replicas(monkeypatch, priorities, value, expected):
    seen_by_torch = []

    def create_group():
        seen_by_torch.append(os.environ[VARIABLE])
        return Mock()

    monkeypatch.setenv(nccl.SETUP_TIMEOUT, "60")
    monkeypatch.setattr(nccl, "uses_nccl2", lambda: False)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 0)
    monkeypatch.setattr(torch.cuda, "set_device", Mock())
    monkeypatch.setattr(torch, "zeros", Mock())

    nccl._set_up(create_group, lambda: False, SetupLimit())

    assert seen_by_torch == ["1" if expected else "0"]
    assert priorities == [expected]
    assert os.environ.get(VARIABLE) == value


def test_stream_of_the_gradients(priorities, expected):
    streams.SideStream(torch.device("cuda", 0))
    assert priorities == [expected]


def test_stream_of_the_watchdog(priorities, expected):
    watchdog.Watchdog._track(Mock(_gloo=False, _side_stream=None), work=Mock())
    assert priorities == [expected]

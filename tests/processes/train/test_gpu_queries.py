"""The zygote answers `torch.cuda.is_available` as HIP would, in an installation whose amdsmi counts no GPU."""

import os

import torch

from slurm_ft.agent.zygote import gpu_queries

VARIABLE = "PYTORCH_NVML_BASED_CUDA_CHECK"


def test_gpus_are_found_without_starting_the_driver_or_setting_a_variable(monkeypatch):
    driver_calls = []

    def count_with_hip():
        driver_calls.append(os.getpid())
        return 8

    monkeypatch.delenv(VARIABLE, raising=False)
    monkeypatch.setattr(torch.version, "hip", "7.2")
    monkeypatch.setattr(torch._C, "_cuda_getDeviceCount", count_with_hip, raising=False)
    monkeypatch.setattr(torch.cuda, "_device_count_amdsmi", lambda: 0)
    with gpu_queries.answered():
        assert torch.cuda.is_available()
    assert not driver_calls
    assert VARIABLE not in os.environ

    assert torch.cuda.is_available()
    assert driver_calls == [os.getpid()]

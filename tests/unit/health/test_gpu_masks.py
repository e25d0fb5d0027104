"""Checks see the GPUs that a rank would, although Slurm has written one list to several masks."""

import os

import pytest
from click.testing import CliRunner

from slurm_ft import native
from slurm_ft.cli.check import check_command
from slurm_ft.health.collectives import collective_faults


@pytest.fixture(autouse=True)
def duplicate_masks(monkeypatch):
    def name_the_mask():
        raise native.NativeError(f"inner mask: {os.environ.get('CUDA_VISIBLE_DEVICES')}")

    monkeypatch.setattr("slurm_ft.node.gpu_visibility.amd_gpus", lambda: ["MI300X"])
    monkeypatch.setattr(native, "load", name_the_mask)
    monkeypatch.setattr(native, "report", name_the_mask)
    monkeypatch.setenv("ROCR_VISIBLE_DEVICES", "2,3")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,3")


def test_collectives_start_without_the_duplicate():
    assert collective_faults(2) == ["cannot test the GPUs: inner mask: None"]


def test_native_report_starts_without_the_duplicate():
    result = CliRunner().invoke(check_command, ["--native"])
    assert "inner mask: None" in f"{result.output}{result.exception}"

"""Marks for tests that cannot run in the environment of scripts/dev/python_check."""

import importlib.util

import pytest

needs_torchft = pytest.mark.skipif(importlib.util.find_spec("torchft") is None, reason="needs slurm-ft[train]")
needs_monarch = pytest.mark.skipif(
    not all(map(importlib.util.find_spec, ("monarch", "trustme"))),
    reason="Monarch is not installed here (slurm-ft[monarch])",
)

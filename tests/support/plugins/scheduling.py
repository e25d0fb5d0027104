"""Divides the tests into stages, and a stage into batches. runner.py gives each batch a process of its own."""

import enum
import os
from collections import defaultdict
from typing import NamedTuple

import pytest

from tests.support.plugins.tiers import GATE_PROCESS_TESTS, covers, file_of, is_in_gate, is_long, is_unit_test, name_of

GROUPS = {
    # These create bridges and remove stale ones, which is not safe concurrently.
    "network": (
        "clusters/kubernetes/",
        "clusters/slurm/test_network.py",
        "clusters/slurm/test_keeper_copies.py",
        "clusters/slurm/test_rehearsal.py",
        "clusters/slurm/test_front_ends.py",
        "clusters/slurm/test_fast_links.py",
        "clusters/slurm/test_site_check.py",
        "processes/train/test_cards.py",
        "gpus/cuda/test_programs.py::test_replica_with_a_dead_link",
    ),
    # These share a build or an installation.
    "native": (
        "gpus/native/",
        "gpus/emulated/",
        "gpus/cuda/test_scenarios.py",
        "clusters/slurm/test_fault_experiment.py",
    ),
    "centre": ("clusters/centre/",),
    # The long tests of each file share a slow fixture or import.
    "oracle": ("processes/same_training/test_search.py",),
    "partial checkpoints": ("processes/frameworks/test_partial_checkpoints.py",),
    "restored mesh": ("processes/mesh/test_restore.py",),
    # These share a forkserver, which takes 15 s to import torchtitan. Each of their ranks is a new process.
    "titan": ("processes/train/test_titan",),
    "replicas": (
        "processes/train/test_exchange.py",
        "processes/train/test_ft.py",
        "processes/train/test_jit_trigger.py",
        "processes/train/test_kept.py",
        "processes/train/test_local_sgd.py",
        "processes/train/test_loop_order.py",
        "processes/train/test_nonfinite.py",
        "processes/train/test_replicated.py",
        "processes/train/test_same_model.py",
        "processes/train/test_transport.py",
        "processes/train/test_verified_checkpoints.py",
        "processes/train/test_watchdog.py",
    ),
}
"""Files that form one batch. Any other file, or long test, is a batch by itself."""


class Stage(enum.Enum):
    UNIT = "unit tests and stories"
    GATE = "process tests of tiers.toml"
    REST = "other process tests"
    LONG = "long tests"


class Batch(NamedTuple):
    items: list[pytest.Item]
    alone: bool
    """Whether nothing else may run at the same time."""


def stage_of(item):
    is_check = os.environ.get("SLURM_FT_TEST_REAL_ROCM") or item.config.getoption("--cuda-stack", "")
    if is_check:  # rocm_check and cuda_check have no tiers, and stages would idle workers
        return Stage.REST
    if is_long(item):
        return Stage.LONG
    if is_unit_test(name_of(item)):
        return Stage.UNIT
    return Stage.GATE if is_in_gate(name_of(item)) else Stage.REST


def group_of(item):
    return next((group for group, prefixes in GROUPS.items() if name_of(item).startswith(prefixes)), None)


def position_in_gate(item):
    positions = (number for number, entry in enumerate(GATE_PROCESS_TESTS) if covers(entry, name_of(item)))
    return next(positions, len(GATE_PROCESS_TESTS))


def priority(batch):
    """Long batches start first, so that all workers finish together. Serial tests then have nothing to wait for."""
    is_one_file = group_of(batch.items[0]) is None
    return batch.alone, min(map(position_in_gate, batch.items)), is_one_file


def batches_of(stage, items):
    """Returns the batches of one stage, in the order in which they start."""
    members = defaultdict(list)
    for item in items:
        if stage_of(item) is not stage:
            continue
        alone = item.get_closest_marker("serial") is not None
        # A long test has its own turn, whatever its file: see long_tier.py.
        own_batch = name_of(item) if stage is Stage.LONG else file_of(name_of(item))
        members[group_of(item) or own_batch, alone].append(item)

    batches = [Batch(tests, alone) for (_, alone), tests in members.items()]
    return batches if stage is Stage.LONG else sorted(batches, key=priority)

"""Replicas have a digest in common exactly if they train the same batches."""

import pkgutil

import pytest


def _call(name, *arguments):
    pkgutil.resolve_name(f"digest_workers:{name}")(*arguments)


@pytest.mark.parametrize("loop", ["kept_sampler", "seed_plus_rank", "late_start", "augmented", "with_evaluation"])
def test_same_batches_are_noticed(in_fork, loop):
    in_fork(_call, "compare", loop, True)


@pytest.mark.parametrize("loop", ["divided", "own_shard", "sliced", "constant_input", "shared_evaluation", "sparse"])
def test_different_batches_are_not(in_fork, loop):
    in_fork(_call, "compare", loop, False)


def test_nothing_is_compiled_again(in_fork):
    in_fork(_call, "compiled")

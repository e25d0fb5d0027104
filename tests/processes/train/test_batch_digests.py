"""Replicas have a digest in common exactly if they train the same batches."""

import pkgutil

import pytest


def _call(name, *arguments):
    pkgutil.resolve_name(f"digest_workers:{name}")(*arguments)


@pytest.mark.parametrize("loop", ["kept_sampler", "seed_plus_rank", "late_start", "with_evaluation"])
def test_same_batches_are_conclusive(in_fork, loop):
    in_fork(_call, "compare", loop, "refusal")


@pytest.mark.parametrize("loop", ["augmented", "same_coordinates", "opaque_data"])
def test_equal_parts_of_batches_only_get_a_warning(in_fork, loop):
    in_fork(_call, "compare", loop, "warning")


def test_later_join_only_gets_a_warning(in_fork):
    in_fork(_call, "compare", "kept_sampler", "warning", False)


def test_same_batches_can_be_allowed(in_fork):
    in_fork(_call, "compare", "kept_sampler", "nothing", True, True)


@pytest.mark.parametrize(
    "loop", ["divided", "own_shard", "sliced", "constant_input", "shared_evaluation", "sparse", "shared_prefix"]
)
def test_different_batches_are_not_noticed(in_fork, loop):
    in_fork(_call, "compare", loop, "nothing")


def test_nothing_is_compiled_again(in_fork):
    in_fork(_call, "compiled")

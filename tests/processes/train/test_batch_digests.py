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


@pytest.mark.parametrize(("first_commit", "expected"), [(5, "refusal"), (500, "warning")])
def test_slow_start_is_no_later_join(in_fork, first_commit, expected):
    in_fork(_call, "compare", "kept_sampler", expected, first_commit)


def test_same_batches_can_be_allowed(in_fork):
    in_fork(_call, "compare", "kept_sampler", "nothing", 1, True)


@pytest.mark.parametrize(
    "loop", ["divided", "own_shard", "sliced", "constant_input", "shared_evaluation", "sparse", "shared_prefix"]
)
def test_different_batches_are_not_noticed(in_fork, loop):
    in_fork(_call, "compare", loop, "nothing")


def test_nothing_is_compiled_again(in_fork):
    in_fork(_call, "compiled")

"""The checkpoint transport: real sockets on loopback, a donor that really dies. Each promise is a function of
transport_workers.py, and runs in a process of its own that has torch."""

from __future__ import annotations

import ctypes.util
import os

import pytest

from tests.native import toolchain

PROMISES = [
    "any_state_arrives",
    "rows_are_cut_exactly",
    "written_in_place",
    "nothing_without_the_secret",
    "a_donor_that_repeats_our_proof_is_refused",
    "only_the_step_that_was_asked_for",
    "a_donor_dies_and_another_goes_on",
    "what_was_kept_is_not_taken_for_another_steps",
    "a_broken_connection_goes_on",
    "a_donor_that_is_slow_to_greet_is_asked_again",
    "a_damaged_chunk_is_noticed",
    "the_donor_waits_for_its_readers_but_not_for_ever",
    "a_donor_cannot_run_code_here",
    "damaged_skeletons_are_errors",
    "dtensors_arrive",
]
THROUGH_STAGES = [
    "any_state_arrives",
    "rows_are_cut_exactly",
    "written_in_place",
    "a_donor_dies_and_another_goes_on",
    "a_broken_connection_goes_on",
    "a_damaged_chunk_is_noticed",
]
BY_FABRIC = [
    "a_state_is_put_into_place",
    "a_donor_dies_and_another_goes_on",
    "a_receiver_dies_and_its_donor_goes_on",
    "what_cannot_be_opened_comes_by_tcp",
    "gpu_memory_comes_by_tcp_where_it_cannot_be_registered",
    "a_state_that_changes_on_its_way_never_arrives",
    "training_goes_on_when_the_last_byte_has_left",
]


def _by_fabric(name: str, libraries: str) -> None:
    import fabric_workers

    os.environ["SLURM_FT_NATIVE_LIB"] = libraries
    getattr(fabric_workers, name)()


def _promise(name: str, *arguments: object) -> None:
    import transport_workers  # in the forked process: this one has no torch

    getattr(transport_workers, name)(*arguments)


@pytest.mark.parametrize("promise", PROMISES)
def test_transport(in_fork, promise):
    in_fork(_promise, promise)


def _through_stages(name: str) -> None:
    import transport_workers

    transport_workers.pretend_a_gpu()
    getattr(transport_workers, name)()


@pytest.mark.parametrize("promise", THROUGH_STAGES)
def test_transport_of_memory_that_is_only_copied(in_fork, promise):
    in_fork(_through_stages, promise)


@pytest.mark.parametrize("promise", ["secrets_are_read_with_care", "a_manager_commits_nothing_on_a_torn_state"])
def test_transport_in_a_run(in_fork, promise, tmp_path):
    in_fork(_promise, promise, str(tmp_path))


@pytest.mark.skipif(ctypes.util.find_library("fabric") is None, reason="libfabric is not installed")
@pytest.mark.parametrize("promise", BY_FABRIC)
def test_transport_over_libfabric(in_fork, promise):
    in_fork(_by_fabric, promise, str(toolchain.library("fabric").parent))

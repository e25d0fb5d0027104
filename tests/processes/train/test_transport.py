"""The checkpoint transport over loopback. Each scenario is a function of transport_workers.py or fabric_workers.py."""

from __future__ import annotations

import ctypes.util
import os

import pytest

from tests.gpus.native import toolchain

SCENARIOS = [
    "any_state_arrives",
    "chunks_cover_all_bytes",
    "written_in_place",
    "peers_without_the_secret_are_rejected",
    "a_donor_that_repeats_our_proof_is_refused",
    "only_the_requested_step_is_served",
    "transfer_resumes_from_another_donor",
    "stale_chunks_are_fetched_again",
    "broken_connection_resumes",
    "slow_handshake_is_retried",
    "a_damaged_chunk_is_noticed",
    "donor_disconnects_a_stalled_receiver",
    "a_donor_cannot_run_code_here",
    "damaged_skeletons_are_errors",
    "dtensors_arrive",
    "heals_where_interfaces_cannot_be_listed",
    "collectives_in_a_state_dict_are_noticed",
    "aborted_quorum_ends_the_wait_for_the_donor",
    "failed_donor_refuses_only_the_receivers_of_that_quorum",
    "moving_transfer_outlasts_the_timeout",
    "heal_corrects_a_striped_prefetch",
    "local_tensors_are_left_out",
    "frozen_weights_move_only_if_they_differ",
    "other_weights_may_be_frozen_after_a_prefetch",
    "trained_weights_are_checksummed_once",
    "pause_excludes_the_pass_of_the_peers",
]
THROUGH_STAGES = [
    "any_state_arrives",
    "chunks_cover_all_bytes",
    "written_in_place",
    "transfer_resumes_from_another_donor",
    "broken_connection_resumes",
    "a_damaged_chunk_is_noticed",
    "frozen_weights_move_only_if_they_differ",
]
BY_FABRIC = [
    "fabric_writes_in_place",
    "frozen_weights_move_only_if_they_differ",
    "transfer_resumes_from_another_donor",
    "donor_survives_a_killed_receiver",
    "unavailable_fabric_falls_back_to_tcp",
    "unregistered_gpu_memory_passes_through_the_host",
    "gpu_memory_is_staged",
    "host_state_uses_the_card_of_the_ranks_gpu",
    "state_modified_in_transit_is_rejected",
    "disallow_waits_for_the_transfer",
]


def _by_fabric(name: str, libraries: str, *arguments: str) -> None:
    import fabric_workers

    os.environ["SLURM_FT_NATIVE_LIB"] = libraries
    getattr(fabric_workers, name)(*arguments)


def _scenario(name: str, *arguments: object) -> None:
    import transport_workers  # in the forked process: this one has no torch

    getattr(transport_workers, name)(*arguments)


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_transport(in_fork, scenario):
    in_fork(_scenario, scenario)


def _through_stages(name: str) -> None:
    import transport_workers

    transport_workers.simulate_gpu()
    getattr(transport_workers, name)()


@pytest.mark.parametrize("scenario", THROUGH_STAGES)
def test_transport_through_staging_buffers(in_fork, scenario):
    in_fork(_through_stages, scenario)


@pytest.mark.parametrize("scenario", ["secret_file_is_validated", "a_manager_commits_nothing_on_a_torn_state"])
def test_transport_in_a_run(in_fork, scenario, tmp_path):
    in_fork(_scenario, scenario, str(tmp_path))


@pytest.mark.skipif(ctypes.util.find_library("fabric") is None, reason="libfabric is not installed")
@pytest.mark.parametrize("scenario", BY_FABRIC)
def test_transport_over_libfabric(in_fork, scenario):
    in_fork(_by_fabric, scenario, str(toolchain.library("fabric").parent))


@pytest.mark.parametrize("scenario", ["software_provider_is_reported", "hung_close_stops_only_the_receiver"])
def test_transport_over_fake_libfabric(in_fork, scenario):
    in_fork(_by_fabric, scenario, str(toolchain.library("fabric").parent), str(toolchain.fake_fabric()))

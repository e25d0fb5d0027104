"""The keeper, the transports and ROCm's queues on the emulated GPU. Each scenario runs in one personality."""

import contextlib
import functools

import pytest

from tests.gpus.emulated.environment import VIOLATION, emulated_gpu
from tests.gpus.emulated.fork_server import Server
from tests.gpus.native import toolchain
from tests.processes.local.running import environment


@pytest.fixture(scope="module")
def server():
    with contextlib.ExitStack() as stack:

        @functools.cache
        def start(personality):
            environ = environment() | emulated_gpu(personality, driver=True)
            toolchain.library("fabric")
            return stack.enter_context(Server("tests.gpus.emulated.scenarios", environ))

        yield start


@pytest.fixture
def run(server, tmp_path):
    def run(personality, *scenario):
        return server(personality).run(tmp_path / "scenario.log", scenario)

    return run


@pytest.mark.parametrize(
    "scenario",
    [
        ("rocm", "device_is_strict"),
        ("cuda", "device_is_strict"),
        ("rocm", "device_lags"),
        ("rocm", "gpu_follows_the_model", "plain"),
        ("rocm", "gpu_follows_the_model", "fsdp1"),
        ("rocm", "gpu_follows_the_model", "fsdp2"),
        ("cuda", "transfer_survives_a_killed_donor", "tcp"),
        ("rocm", "transfer_survives_a_killed_donor", "fabric:tcp"),
        ("rocm", "keeper_resumes_exactly", "live"),
        ("rocm", "keeper_resumes_exactly", "snapshot"),
        ("cuda", "keeper_resumes_exactly", "both"),
        ("rocm", "memory_estimate_matches", "diloco", 1),
        ("cuda", "memory_estimate_matches", "diloco", 2),
        ("cuda", "memory_estimate_matches", "local-sgd", 1),
        ("rocm", "sync_step_saves_an_upload_in_the_same_memory"),
        ("rocm", "donor_copies_into_pinned_memory"),
        ("rocm", "offer_has_the_newest_shared_weights"),
        ("cuda", "exchange_selects_its_gpu"),
        ("cuda", "small_state_takes_one_copy"),
        ("rocm", "late_quorum_keeps_the_launch_order", True),
        ("rocm", "streams_share_queues", [True, False, True]),
        ("cuda", "streams_share_queues", [True, True, True]),
        ("rocm", "heal_passes_the_queue", "sync"),
        ("rocm", "heal_passes_the_queue", "async"),
        ("rocm", "heal_passes_the_queue", "init-sync"),
        ("rocm", "heal_passes_the_queue", "local-sgd"),
        ("rocm", "heal_passes_the_queue", "diloco"),
        ("rocm", "heal_passes_the_queue", "replicated"),
        ("rocm", "wait_for_a_heal_ends", "failure"),
        ("rocm", "wait_for_a_heal_ends", "abort"),
        ("rocm", "wait_for_a_heal_ends", "lost-store"),
        ("rocm", "wait_for_a_heal_ends", "timeout"),
        ("rocm", "wait_for_a_heal_ends", "timeout-without-watchdog"),
        ("rocm", "moving_heal_outlasts_the_timeout"),
        ("rocm", "survivor_finds_a_free_queue"),
        ("rocm", "survivor_frees_its_queues", "last"),
        ("rocm", "survivor_frees_its_queues", "after-early"),
        ("rocm", "survivor_frees_its_queues", "sigterm-handler"),
        ("rocm", "blocked_survivor_gives_up", "early"),
        ("rocm", "blocked_survivor_gives_up", "uncopied-buffers"),
    ],
    ids=lambda scenario: "-".join(map(str, scenario)),
)
def test_scenario(run, scenario):
    code, log = run(*scenario)
    assert code == 0 and VIOLATION not in log, log


@pytest.mark.parametrize(
    ("scenario", "message"),
    [
        ("copy_overtakes_a_kernel", "a copy to the host does not wait"),
        ("copy_outlives_its_source", "a tensor is freed"),
    ],
)
def test_race_of_a_copy_is_a_violation(run, scenario, message):
    code, log = run("rocm", scenario)
    assert code == 0 and f"{VIOLATION}: {message}" in log, log


def test_ranks_launch_in_different_orders_without_the_patch(run):
    code, log = run("rocm", "late_quorum_keeps_the_launch_order", False)
    assert code != 0 and "in different places" in log, log

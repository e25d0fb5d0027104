"""The keeper, the transports and ROCm's shared queues, in small trainings without an agent."""

import pytest
from cuda_rig import findings

from tests.gpus.cuda.fork_server import Server
from tests.gpus.cuda.rig import Rig
from tests.gpus.native import toolchain
from tests.processes.local.running import environment

pytestmark = pytest.mark.compares

SETTINGS = {"RIG_COPY_RATE": "5000000"}
"""A copy to the host is still on its way if the program does not wait for it."""


@pytest.fixture(scope="module")
def server(rig_variables, tmp_path_factory):
    toolchain.library("fabric")
    native = {"SLURM_FT_NATIVE_LIB": str(toolchain.library("cuda").parent)}
    rig = Rig(rig_variables | SETTINGS | native, tmp_path_factory.mktemp("server"))
    with Server("tests.gpus.cuda.state_scenarios", rig.environ(environment()), python="python") as server:
        yield server
    assert rig.take_findings() == []


@pytest.fixture
def run(server, rig):
    def run(*scenario):
        return server.run(rig.folder / "scenario.log", scenario, {findings.VARIABLE: str(rig.log)})

    return run


@pytest.mark.parametrize(
    "scenario",
    [
        ("gpu_follows_the_model", "plain"),
        ("gpu_follows_the_model", "fsdp1"),
        ("gpu_follows_the_model", "fsdp2"),
        ("transfer_survives_a_killed_donor", "tcp"),
        ("transfer_survives_a_killed_donor", "fabric:tcp"),
        ("keeper_resumes_exactly", "live"),
        ("keeper_resumes_exactly", "snapshot"),
        ("keeper_resumes_exactly", "both"),
        ("memory_estimate_matches", "diloco", 1),
        ("memory_estimate_matches", "diloco", 2),
        ("memory_estimate_matches", "local-sgd", 1),
        ("sync_step_saves_an_upload_in_the_same_memory",),
        ("donor_copies_into_pinned_memory",),
        ("offer_has_the_newest_shared_weights",),
        ("exchange_selects_its_gpu",),
        ("small_state_takes_one_copy",),
        ("late_quorum_keeps_the_launch_order", True),
        ("heal_passes_the_queue", "sync"),
        ("heal_passes_the_queue", "async"),
        ("heal_passes_the_queue", "init-sync"),
        ("heal_passes_the_queue", "local-sgd"),
        ("heal_passes_the_queue", "diloco"),
        ("heal_passes_the_queue", "replicated"),
        ("wait_for_a_heal_ends", "failure"),
        ("wait_for_a_heal_ends", "abort"),
        ("wait_for_a_heal_ends", "lost-store"),
        ("wait_for_a_heal_ends", "timeout"),
        ("wait_for_a_heal_ends", "timeout-without-watchdog"),
        ("moving_heal_outlasts_the_timeout",),
        ("survivor_finds_a_free_queue",),
        ("survivor_frees_its_queues", "last"),
        ("survivor_frees_its_queues", "after-early"),
        ("survivor_frees_its_queues", "sigterm-handler"),
        ("blocked_survivor_gives_up", "early"),
        ("blocked_survivor_gives_up", "uncopied-buffers"),
    ],
    ids=lambda scenario: "-".join(map(str, scenario)),
)
def test_scenario(run, scenario):
    code, log = run(*scenario)
    assert code == 0, log


def test_ranks_launch_in_different_orders_without_the_patch(run):
    code, log = run("late_quorum_keeps_the_launch_order", False)
    assert code != 0 and "in different places" in log, log

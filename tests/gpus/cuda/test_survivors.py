"""The survivors of a failed collective, with torch's real NCCL backends, watchdogs and heartbeat monitor."""

import re
import signal

import pytest
from cuda_rig import findings

from slurm_ft.agent.environ import rank_environment
from slurm_ft.core import known_errors
from tests.gpus.cuda.fork_server import Server
from tests.gpus.cuda.rig import Rig
from tests.processes.local.running import environment
from tests.unit.agent.rank_environments import CONTEXT

needs_legacy = pytest.mark.skipif("config.getoption('--cuda-stack') == 'newest'", reason="torch 2.16 has only nccl2")
BACKENDS = (pytest.param("legacy", marks=needs_legacy), "nccl2")
MONITORING_IN_A_RANK = rank_environment({}, CONTEXT, {}).get("TORCH_NCCL_ENABLE_MONITORING", "1")
SETTINGS = {
    "MALLOC_PERTURB_": "165",  # freed memory becomes garbage
    "RIG_PEER_ERRORS": "1",  # as over sockets, NCCL reports a lost peer
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "0",  # torch and slurm-ft would both delay the end of a rank
}
WATCHDOG_ENDS_THE_PROCESS = {"legacy": "taking the entire process down", "nccl2": "Aborting process on rank 1"}
MONITOR_ENDS_THE_PROCESS = "Terminating the process after attempting to dump debug info, due to collective timeout or"


@pytest.fixture(scope="module")
def server(rig_variables, tmp_path_factory):
    rig = Rig(rig_variables | SETTINGS, tmp_path_factory.mktemp("server"))
    with Server("tests.gpus.cuda.survivor_scenarios", rig.environ(environment()), python="python") as server:
        yield server
    assert rig.take_findings() == []


@pytest.fixture
def run(server, rig):
    def run(*scenario, code=0):
        """Returns the scenario's output."""
        variables = {findings.VARIABLE: str(rig.log), "TORCH_FR_DUMP_TEMP_FILE": str(rig.folder / "flight_record")}
        actual_code, log = server.run(rig.folder / "scenario.log", scenario, variables)
        assert actual_code == code, log
        return log

    return run


# Within a replica


@pytest.mark.parametrize("place", ["forward", "backward"])
@pytest.mark.parametrize("backend", BACKENDS)
def test_survivor_saves_although_it_aborts(run, backend, place):
    log = run("survivor_outlives_nccl", backend, place)
    assert "so those are aborted" in log, log
    assert "a peer or the network has failed; this rank ends" in log, log


@pytest.mark.parametrize("backend", BACKENDS)
def test_torch_kills_a_survivor_of_its_own_replica_without_the_patch(run, backend):
    log = run("torch_ends_an_unpatched_survivor", backend)
    assert WATCHDOG_ENDS_THE_PROCESS[backend] in log, log


@needs_legacy
def test_uncopied_buffers_are_not_exposed_to_an_abort(run):
    run("uncopied_buffers_are_not_exposed_to_an_abort")


def test_early_write_lets_training_continue(run):
    run("early_write_lets_training_continue")


@pytest.mark.parametrize("backend", BACKENDS)
def test_hang_ends_a_rank_that_cannot_save_and_counts_as_a_network_failure(run, backend):
    log = run("hang_ends_a_rank_that_cannot_save", backend)
    assert "continued with garbage" not in log, log
    assert log.endswith("a collective has timed out; this rank ends\n"), log
    assert known_errors.classify({"traceback": log.splitlines()[-1]}) == known_errors.NETWORK


# Between replicas


@needs_legacy
def test_survivor_outlives_another_replica(run):
    run("peer_dies", True, MONITORING_IN_A_RANK)


@needs_legacy
@pytest.mark.parametrize(
    ("patched", "monitoring", "message"),
    [
        pytest.param(False, "0", WATCHDOG_ENDS_THE_PROCESS["legacy"], id="watchdog"),
        pytest.param(True, "1", MONITOR_ENDS_THE_PROCESS, id="monitor"),
    ],
)
def test_torch_kills_a_survivor_without_either_protection(run, patched, monitoring, message):
    log = run("peer_dies", patched, monitoring, code=-signal.SIGABRT)
    assert message in log, log


def test_abort_reaches_the_peers(run):
    run("abort_reaches_the_peers")


def test_network_error_is_retried(run):
    log = run("network_error_is_retried")
    assert "remote process exited or there was a network error" in log, log
    assert re.search("replica_1.* made no progress", log), log


def test_abort_is_safe_from_any_thread(run):
    run("launches_race_with_two_aborts")


def test_abort_leaves_no_launch_spinning(run):
    run("abort_comes_during_a_launch")


def test_work_outlives_its_aborted_group(run):
    run("work_outlives_its_group")


def test_failed_collective_leaves_no_timer(run):
    run("failed_collective_leaves_no_timer")


def test_setup_with_a_lost_member_is_abandoned(run):
    run("setup_with_a_lost_member_is_abandoned")

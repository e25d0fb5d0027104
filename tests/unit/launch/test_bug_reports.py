"""Regression tests for problems from public bug reports about supervision, signals, environment and job status.

The RW numbers identify the cases. Those that need Slurm or real processes are in tests/clusters/slurm and
tests/processes/local.
"""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft import env
from slurm_ft.agent.environ import RankContext, rank_environment
from slurm_ft.agent.network import PORTS, free_port
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Budget, Policy
from slurm_ft.core.state import State
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.launch.base import JobAllocation, StepRequest
from slurm_ft.launch.slurm.srun_command import step_argv, step_environment
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.postmortem import tail
from slurm_ft.slurm.client import JobView, SlurmClient, Unknown, Unreachable
from slurm_ft.slurm.states import JobPhase, parse_state
from slurm_ft.slurm.units import NoTime, read_time
from tests.support.world import World

QUICK = Policy(in_place=Budget(1, 600.0), step=Budget(2, 1800.0), backoff=0.0)
STEP = step_argv(StepRequest(RunPaths("/r"), 3, 2, ("n1", "n2")), JobAllocation("7", 8))


def rank_context(**changes: object) -> RankContext:
    defaults: dict[str, object] = {
        "run": "/r", "replica": 0, "replicas": 2, "min_replicas": 1, "attempt": 1, "rank": 0, "local_rank": 0,
        "ranks": 1, "ranks_per_host": 1, "first_host": "n1", "port": 20000, "socket": "@s", "lighthouse": "",
        "error_file": "/r/e",
    }  # fmt: skip
    return RankContext(**(defaults | changes))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("text", "name", "uid"),
    [
        ("CANCELLED by 1000", "CANCELLED", 1000),
        ("CANCELLED by 0", "CANCELLED", 0),
        ("CANCELLED+", "CANCELLED", None),
        ("OUT_OF_ME+", "OUT_OF_MEMORY", None),
        ("CA", "CANCELLED", None),
        ("OOM", "OUT_OF_MEMORY", None),
        ("NF", "NODE_FAIL", None),
        ("PR", "PREEMPTED", None),
        ("RQ", "REQUEUED", None),
        ("CG", "COMPLETING", None),
    ],
)
def test_rw_01_state_with_a_suffix(text: str, name: str, uid: int | None) -> None:
    parsed = parse_state(text)
    assert (parsed.state.name, parsed.cancelled_by) == (name, uid)


def test_rw_01_unknown_state_is_not_running() -> None:
    parsed = parse_state("BRAND_NEW")
    assert parsed.state.phase is JobPhase.UNKNOWN and not parsed.state.running and "BRAND_NEW" in parsed.description


def test_rw_04_first_error_is_the_root_cause() -> None:
    world = World(hosts=2, ranks=16, policy=QUICK)
    world.up(0)
    world.fail(0, "rank 13 exited with code 134: HIP failure: 'invalid device pointer'", rank=13)
    for rank in (0, 1, 31):
        world.fail(0, f"rank {rank} was killed by SIGABRT", rank=rank)
    failure = world.replica(0).failure
    assert failure is not None and failure.rank == 13 and "HIP failure" in failure.what
    assert len(world.supervisor.state.failures) == 1


def test_rw_13_site_defaults_do_not_affect_task_cleanup() -> None:
    assert "--wait=0" in STEP and "--kill-on-bad-exit=0" in STEP
    assert not {"SLURM_WAIT", "SLURM_KILL_BAD_EXIT"} & step_environment({"SLURM_WAIT": "30"}, "/r").keys()


def test_rw_20_unfinished_run_exits_nonzero() -> None:
    world = World(policy=QUICK)
    while world.steps:
        # Srun exits with 0 despite the failure.
        world.exit(0, "srun exited with code 0: srun: error: Node failure on node0")
    world.settle()
    assert world.code == EXIT_TRY_AGAIN


def test_rw_30_logs_are_unbuffered_and_per_attempt() -> None:
    assert rank_environment({}, rank_context(), {})["PYTHONUNBUFFERED"] == "1"
    assert (
        rank_environment({"PYTHONUNBUFFERED": ""}, rank_context(), {})["PYTHONUNBUFFERED"] == ""
    )  # the user's value wins
    assert "--unbuffered" in STEP
    paths = RunPaths("/r")
    assert len({paths.rank_log(0, attempt, rank) for attempt in (1, 2) for rank in (0, 1)}) == 4


def test_rw_34_a_port_is_outside_the_ephemeral_range_and_free() -> None:
    low = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    assert PORTS.stop <= max(low, 32_000)
    with socket.socket() as taken:
        port = free_port()
        taken.bind(("", port))
        taken.listen()
        assert all(free_port() != port for _ in range(20))


def test_rw_35_no_restart_near_the_time_limit() -> None:
    world = World(replicas=2, policy=QUICK)
    world.up(0), world.up(1)
    world.fail(0)
    before = len(world.effects)
    world.stop(75)  # the job's shutdown has already killed replica 0
    world.settle()
    assert not [effect for effect in world.effects[before:] if effect.startswith(("launch", "start"))]
    assert world.code == 75


def test_rw_40_new_job_step_waits_for_the_old_one() -> None:
    world = World(policy=QUICK)
    world.up(0)
    world.silent(0)
    world.wait(100.0)
    assert world.effects.count("launch 0.2") == 0  # the old ranks may still be running
    world.exit(0)
    world.up(0)
    assert (world.replica(0).step, world.replica(0).attempt) == (2, 2)


@pytest.mark.parametrize(
    "message",
    [
        "srun: error: Task launch for StepId=55.4 failed on node n07: Job credential expired",
        "srun: error: Unable to create step for job 7: Memory required by task is not available",
    ],
    ids=["RW-41 clock skew", "RW-48 the step cannot be made"],
)
def test_rw_41_rw_48_launch_failure_is_not_a_program_failure(message: str) -> None:
    world = World(replicas=2, spares=1, policy=QUICK)
    world.up(0)
    world.exit(1, f"srun exited with code 97: {message}")
    failure = world.replica(1).failure
    assert failure is not None and failure.launch and message in failure.what
    assert world.effects[-1] == "launch 1.2"  # once more on the same host, then elsewhere
    world.exit(1, f"srun exited with code 97: {message}")
    assert world.effects[-1] == "launch 1.3 with spare0"
    assert world.replica(0).state is State.TRAINING


def test_rw_46_job_step_has_a_node_list_and_a_launch_timeout() -> None:
    assert "--nodelist=n[1-2]" in STEP and "--nodes=2" in STEP
    world = World(policy=Policy(launch_timeout=50.0, backoff=0.0))
    world.wait(51.0)
    assert world.effects[-1].startswith("end 0.1")


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("90", 90 * 60), ("30:00", 1800), ("1:30:00", 5400), ("2-12", 216_000), ("2-12:30", 217_800),
     ("1-00:00:00", 86_400)],
)  # fmt: skip
def test_rw_47_time_limit_formats(text: str, seconds: int) -> None:
    assert read_time(text) == seconds


@pytest.mark.parametrize("text", ["UNLIMITED", "INVALID", "NOT_SET", "N/A", ""])
def test_rw_47_special_time_values(text: str) -> None:
    assert isinstance(read_time(text), NoTime)


def query_job(out: bytes = b"", err: bytes = b"", code: int = 0) -> object:
    client = SlurmClient(lambda argv, **_: subprocess.CompletedProcess(argv, code, out, err))
    return client.job("7")


def test_rw_52_unknown_job_differs_from_unreachable_slurm() -> None:
    assert isinstance(query_job(err=b"slurm_load_jobs error: Invalid job id specified", code=1), Unknown)
    for message in (
        b"Socket timed out on send/recv operation",
        b"Unable to contact slurm controller (connect failure)",
    ):
        assert isinstance(query_job(err=b"slurm_load_jobs error: " + message, code=1), Unreachable)


def test_rw_54_invalid_utf8_is_tolerated(tmp_path: Path) -> None:
    row = b"7|7|RUNNING|d\xe9j\xe0|1|n1|30:00|29:59|0|1|0|\n"
    assert isinstance(query_job(row), JobView)
    (tmp_path / "0.log").write_bytes("Öl".encode()[:1] + b"\nlast line\n")
    assert tail(tmp_path / "0.log").endswith("last line")


def test_rw_55_restarted_controller_adopts_running_job_steps() -> None:
    world = World(replicas=3, policy=QUICK)
    world.up(0), world.up(1), world.up(2)
    before = list(world.effects)
    world.restart()
    world.wait(60.0)
    assert world.effects == before
    world.supervisor.highest_steps[1] = 9  # an agent of an unrecorded job step connected and was rejected
    world.exit(1)
    assert world.effects[-1] == "launch 1.10"


def test_rw_58_job_step_ignores_export_none() -> None:
    assert "--export=ALL" in STEP and sys.executable in STEP
    environ = step_environment({"SLURM_EXPORT_ENV": "NONE", "SLURM_CONF": "/cm/slurm.conf", "PATH": "/bin"}, "/r")
    assert "SLURM_EXPORT_ENV" not in environ and environ["SLURM_CONF"] == "/cm/slurm.conf" and environ["PATH"] == "/bin"


def test_rw_31_rw_44_user_variables_are_kept_and_nodes_bypass_the_proxy() -> None:
    given = {"NCCL_SOCKET_IFNAME": "hsn0", "http_proxy": "http://proxy:3128", "no_proxy": "10.0.0.0/8"}
    environ = rank_environment(given, rank_context(), {}, ["n1", "10.1.2.3"])
    assert environ["NCCL_SOCKET_IFNAME"] == "hsn0"
    assert {"10.0.0.0/8", "localhost", "n1", "10.1.2.3"} <= set(environ["no_proxy"].split(","))


def test_rank_environment_identifies_leftover_processes() -> None:
    """Covers case RW-14."""
    environ = rank_environment({}, rank_context(host="n1", attempt=4), {})
    assert (environ[env.RUN], environ[env.HOST], environ[env.ATTEMPT]) == ("/r", "n1", "4")


def test_stalled_run_folder_delays_only_new_job_steps() -> None:
    world = World(replicas=2, policy=QUICK)
    world.up(0), world.up(1)
    world.held = "the run folder's file system does not answer"
    world.exit(1)
    world.wait(10.0)
    assert "the launch is on hold: the run folder's file system" in world.supervisor.reasons[1]
    world.fail(0)
    world.cleared(0)  # an in-place restart needs no file
    assert world.replica(0).attempt == 2
    world.held = ""
    world.wait(1.0)
    assert [e.kind for e in world.recorded][-1] is Kind.STEP_LAUNCHED

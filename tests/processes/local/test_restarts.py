"""Kills each kind of process in a local run, and checks that only the affected part restarts."""

from __future__ import annotations

import os
import signal
import socket
from dataclasses import replace

import pytest

from slurm_ft.controller.lighthouse.server import extension_path
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Budget, Policy
from slurm_ft.launch.local import launcher as local
from tests.processes.local.running import Run

QUICK = Policy(kill_grace=0.3, stop_grace=0.5, backoff=0.1)

needs_torchft = pytest.mark.skipif(extension_path() is None, reason="torchft is not installed here")


def test_killed_rank_restarts_in_place_without_affecting_its_peer(run: Run) -> None:
    run.start("--replicas=2")
    peer = run.trains(0)
    dead = run.trains(1)
    run.inject(1, "kill")
    assert run.trains(1, attempt=2) != dead
    failed = run.until(Kind.RANK_FAILED, 1).data
    assert (failed["what"], failed["rank"]) == ("rank 0 was killed by SIGKILL", 0)
    run.inject(1, "exit:7")
    run.trains(1, attempt=3)
    assert run.until(Kind.RANK_FAILED, 1, count=2).data["what"] == "rank 0 exited with code 7"
    assert run.trains(0) == peer
    assert run.finished() == 0
    assert run.attempts(0) == [(1, "")]
    assert run.attempts(1) == [(1, ""), (2, "in place"), (3, "in place")]
    assert len(run.events(Kind.STEP_LAUNCHED)) == 2


def test_rank_failure_kills_sibling_ranks_that_ignore_sigterm(run: Run) -> None:
    run.start_with(QUICK, ranks=2, command=(*_command_ignoring_sigterm(run),))
    old = [run.trains(0, rank=rank) for rank in (0, 1)]
    os.kill(old[1], signal.SIGSEGV)
    new = [run.trains(0, 2, rank) for rank in (0, 1)]
    assert not {*old} & {*new}
    assert run.until(Kind.RANK_FAILED).data["what"] == "rank 1 was killed by SIGSEGV"
    assert run.finished() == 0
    assert run.attempts(0) == [(1, ""), (2, "in place")]


def _command_ignoring_sigterm(run: Run) -> list[str]:
    return [*run.argv()[-2:], "stubborn"]


def test_killed_agent_ends_its_ranks_and_gets_a_new_job_step(run: Run) -> None:
    run.start("--replicas=2")
    peer = run.trains(0)
    dead = run.trains(1)
    os.kill(run.agent(1), signal.SIGKILL)
    assert run.trains(1, attempt=2) != dead
    run.wait_until(lambda: not os.path.exists(f"/proc/{dead}"))
    assert run.trains(0) == peer
    assert run.finished() == 0
    assert [event.data["step"] for event in run.events(Kind.STEP_LAUNCHED, 1)] == [1, 2]
    assert run.attempts(1) == [(1, ""), (2, "")]
    assert run.attempts(0) == [(1, "")]


def test_controller_restart_does_not_affect_ranks(run: Run) -> None:
    run.start("--replicas=2")
    before = [run.trains(0), run.trains(1)]
    endpoint = run.paths.endpoint.read_text()
    os.kill(run.controller(), signal.SIGKILL)
    restarted = run.until(Kind.CONTROLLER_STARTED, count=2).data
    assert restarted["adopted"]
    assert (restarted["endpoint"], run.paths.endpoint.read_text()) == (endpoint, endpoint)
    run.inject(1, "kill")  # the new controller must handle failures too
    run.trains(1, attempt=2)
    assert run.trains(0) == before[0]
    assert os.path.exists(f"/proc/{before[0]}")
    assert run.finished() == 0
    assert run.attempts(0) == [(1, "")]
    assert run.attempts(1) == [(1, ""), (2, "in place")]
    assert len(run.events(Kind.RUN_STARTED)) == 1
    assert len(run.events(Kind.STEP_LAUNCHED)) == 2


def test_agents_find_a_controller_that_restarted_on_another_port(run: Run) -> None:
    run.start_with(Policy(kill_grace=0.5))
    before = run.trains(0)
    endpoint = run.paths.endpoint.read_text()
    os.kill(run.head.pid, signal.SIGSTOP)  # delay the restart until the port is taken
    os.kill(run.controller(), signal.SIGKILL)
    with socket.socket() as other_socket:
        address, port = endpoint.removeprefix("tcp://").split(":")
        other_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        run.wait_until(lambda: _binds(other_socket, address, int(port)))
        other_socket.listen()
        os.kill(run.head.pid, signal.SIGCONT)
        assert run.until(Kind.CONTROLLER_STARTED, count=2).data["endpoint"] != endpoint
        run.inject(0, "kill")
        assert run.trains(0, attempt=2) != before
        assert run.finished() == 0
    assert run.attempts(0) == [(1, ""), (2, "in place")]


def _binds(other_socket: socket.socket, address: str, port: int) -> bool:
    try:
        other_socket.bind((address, port))
    except OSError:
        return False
    return True


def test_failure_without_a_controller_is_reported_to_the_next_one(run: Run) -> None:
    run.start_with(Policy(kill_grace=0.5), replicas=2)
    run.trains(0)
    victim = run.trains(1)
    os.kill(run.head.pid, signal.SIGSTOP)
    os.kill(run.controller(), signal.SIGKILL)
    os.kill(victim, signal.SIGKILL)
    run.wait_until(lambda: not os.path.exists(f"/proc/{victim}"))
    os.kill(run.head.pid, signal.SIGCONT)
    run.trains(1, attempt=2)
    assert run.finished() == 0
    assert run.attempts(1) == [(1, ""), (2, "in place")]


def test_head_exits_on_a_controller_crash_loop(run: Run) -> None:
    # The controller may die before each heartbeat. Long timeouts keep the agent from starting a failover.
    run.start_with(replace(QUICK, head_timeout=600.0, orphan_timeout=3600.0))
    run.trains(0)
    for count in range(1, 7):
        os.kill(int(run.until(Kind.CONTROLLER_STARTED, count=count).data["pid"]), signal.SIGKILL)
    code, stderr = run.ended()
    assert code == 1
    assert "the controller is in a crash loop" in stderr
    assert "controller.log" in stderr


@needs_torchft
def test_killed_lighthouse_restarts_at_the_same_address(run: Run) -> None:
    run.start()
    run.trains(0)
    dead = run.lighthouse()
    address = run.paths.lighthouse.read_text()
    os.kill(dead, signal.SIGKILL)
    run.wait_until(lambda: run.lighthouse() != dead)
    host, port = address.strip().removeprefix("http://").split(":")
    run.wait_until(lambda: _accepts_connections(host, int(port)))
    run.wait_until(lambda: run.paths.lighthouse.read_text() == address)
    assert run.finished() == 0


def _accepts_connections(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), 1).close()
    except OSError:
        return False
    return True


# --- stopping a run ---


def test_killed_head_stops_the_run_gracefully(run: Run) -> None:
    run.start("--replicas=2")
    run.trains(0)
    run.trains(1)
    run.head.kill()
    run.all_gone()
    assert run.until(Kind.RUN_ENDED).data["code"] == 143


@pytest.mark.parametrize(
    ("number", "code"),
    [
        (signal.SIGTERM, 143),
        pytest.param(signal.SIGINT, 130, marks=pytest.mark.long),
        pytest.param(signal.SIGHUP, 129, marks=pytest.mark.long),
        (signal.SIGUSR2, 75),
    ],
)
def test_signal_to_the_head_stops_the_run_gracefully(run: Run, number: int, code: int) -> None:
    run.start("--replicas=2")
    run.trains(0)
    run.trains(1)
    run.head.send_signal(number)
    assert run.ended()[0] == code
    assert run.until(Kind.RUN_ENDED).data["code"] == code
    assert [row["state"] for row in run.state()["replicas"]] == ["STOPPED", "STOPPED"]


@pytest.mark.parametrize("filename", ["secret", "controller.log", "events.jsonl"])
def test_stop_during_startup_is_not_lost(run: Run, filename: str) -> None:
    run.start()
    run.wait_until((run.paths.root / filename).exists)
    run.head.terminate()
    code, _ = run.ended()
    assert code in (143, -15)
    assert code == 143 or not run.events(Kind.RUN_STARTED)


def test_stop_kills_a_rank_that_ignores_sigterm(run: Run) -> None:
    run.start_with(QUICK, command=_command_ignoring_sigterm(run))
    run.trains(0)
    assert run.call("stop", str(run.paths.root)).returncode == 0
    assert run.ended()[0] == 143


def test_children_of_a_rank_do_not_outlive_its_job_step(run: Run) -> None:
    script = "setsid sleep 600 & exit 0"
    run.start(command=("sh", "-c", script))
    assert run.ended()[0] == 0
    assert local.members(f"{run.paths.root}#") == []


def test_too_few_replicas_end_the_run(run: Run) -> None:
    policy = Policy(min_replicas=2, in_place=Budget(0, 1.0), step=Budget(0, 1.0), kill_grace=0.5)
    run.start_with(policy, replicas=2)
    run.trains(0)
    run.trains(1)
    run.inject(1, "kill")
    assert run.ended()[0] == 1
    assert [row["state"] for row in run.state()["replicas"]] == ["STOPPED", "FAILED"]

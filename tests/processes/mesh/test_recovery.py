"""Kills real workers, host processes and clients. Calls must always return, and nothing may be left behind."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from slurm_ft.core.spec import Budget, Policy
from slurm_ft.launch.local.launcher import members
from slurm_ft.mesh import Action, Actor, MeshFailure, ProcessMesh, SupervisionError, ValueMesh, context, endpoint
from tests.processes.mesh.conftest import MakeMesh
from tests.support.processes import parent
from tests.support.rocm_messages import PAGE_FAULT, POISON, faulting_program
from tests.support.waiting import STARTUP, wait_until

pytestmark = pytest.mark.usefixtures("pickled_by_value")
TIMEOUT = STARTUP
NO_RESTARTS = Policy(in_place=Budget(0, 600.0), step=Budget(0, 600.0))


class Holder(Actor):
    def __init__(self, items: list[int]) -> None:
        self.items = items

    @endpoint
    def keep(self, value: int) -> list[int]:
        self.items.append(value)
        return self.items

    @endpoint
    async def show(self) -> list[int]:
        return self.items


def wait_for(file: str) -> int:
    while not os.path.exists(file):
        time.sleep(0.01)
    return context().rank.index


def pids(mesh: ProcessMesh) -> list[int]:
    return list(mesh.call(os.getpid).get(TIMEOUT).values())


def kill(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)


def host_process(pid: int) -> int:
    """The host process of a worker: the zygote's parent."""
    return parent(parent(pid))


def failed(values: ValueMesh[object]) -> list[int]:
    return [point.rank for point, _ in values.failed()]


def test_killed_process_fails_only_its_rank(make_mesh: MakeMesh, tmp_path: Path) -> None:
    mesh = make_mesh(2, 2)
    victim = pids(mesh)[1]
    future = mesh.call(wait_for, str(tmp_path / "go"))
    kill(victim)
    (tmp_path / "go").touch()
    values = future.get(TIMEOUT)
    assert [value for _, value in values.ok()] == [0, 2, 3]
    ((point, error),) = values.failed()
    assert point.rank == 1 and isinstance(error, SupervisionError)
    failure = error.failure
    assert failure.signal == signal.SIGKILL and failure.host == "local0" and failure.point == mesh.point(1)
    assert "killed by SIGKILL" in str(error)


@pytest.mark.compares
def test_restarted_process_has_its_actors_and_coordinates(make_mesh: MakeMesh) -> None:
    mesh = make_mesh(1, 3)
    holder = mesh.spawn("holder", Holder, [7])
    holder.keep.call(8).get(TIMEOUT).check()
    before = pids(mesh)
    kill(before[2])
    wait_until(lambda: mesh.generation == 1 and mesh.states().flatten("rank").item(rank=2) == "up")
    assert list(holder.show.call().get(TIMEOUT).values()) == [[7, 8], [7, 8], [7]]
    after = pids(mesh)
    assert after[:2] == before[:2] and after[2] != before[2]
    assert mesh.slice(replica=0, host=0, gpu=2).call_one(lambda: context().incarnation).get(TIMEOUT) == 1


def test_call_during_recovery_honors_wait_and_timeout(make_mesh: MakeMesh) -> None:
    mesh = make_mesh(1, 2)
    asked = threading.Event()
    decide = threading.Event()

    @mesh.on_failure
    def slow(failure: MeshFailure) -> Action:
        asked.set()
        decide.wait(TIMEOUT)
        return Action.RESTART

    kill(pids(mesh)[0])
    assert asked.wait(TIMEOUT)
    waiting = mesh.call(lambda: context().incarnation)
    at_once = mesh.options(wait=False).call(os.getpid).get(TIMEOUT)
    assert failed(at_once) == [0] and isinstance(at_once.failed()[0][1], SupervisionError)
    bounded = mesh.options(timeout=5).call(os.getpid).get(TIMEOUT)
    assert failed(bounded) == [0] and isinstance(bounded.failed()[0][1], TimeoutError)
    cancelled = mesh.call(os.getpid)
    assert not waiting.done() and cancelled.cancel()
    decide.set()
    assert list(waiting.get(TIMEOUT).values()) == [1, 0]


def test_no_call_hangs_while_processes_are_killed(make_mesh: MakeMesh) -> None:
    mesh = make_mesh(2, 2, policy=Policy(backoff=0.05, backoff_max=0.05, in_place=Budget(50, 600.0)))
    answered = 0
    for victim in (0, 1, 2, 3) * 2:
        before = mesh.call(os.getpid).get(TIMEOUT)
        calls = [mesh.call(time.sleep, 0.002) for _ in range(10)]
        for point, pid in before.ok():
            if point.rank == victim:
                kill(pid)
        for values in [call.get(TIMEOUT) for call in calls]:
            assert set(failed(values)) <= {victim}
            answered += len(values.ok())
    assert answered >= 8 * 10 * 3
    wait_until(lambda: mesh.generation >= 8, TIMEOUT)  # the last victim may have answered all its calls
    assert mesh.call(os.getpid).get(TIMEOUT).check()


def test_sys_exit_reports_the_exit_code(make_mesh: MakeMesh) -> None:
    mesh = make_mesh(1, 1)
    ((_, error),) = mesh.call(sys.exit, 5).get(TIMEOUT).failed()
    assert isinstance(error, SupervisionError) and error.failure.code == 5
    assert pids(mesh)


def test_handled_failure_leaves_the_process_down_until_restart(make_mesh: MakeMesh) -> None:
    seen: list[MeshFailure] = []

    class Owner:
        def __supervise__(self, failure: MeshFailure) -> bool:
            seen.append(failure)
            return True

    mesh = make_mesh(1, 2, owner=Owner())
    kill(pids(mesh)[1])
    wait_until(lambda: mesh.states().item(gpu=1) == "lost, handled")
    assert [failure.point.rank for failure in seen] == [1] and "killed by SIGKILL" in seen[0].report()
    values = mesh.call(os.getpid).get(TIMEOUT)
    assert failed(values) == [1] and len(values.ok()) == 1
    assert {mesh.choose(os.getpid).get(TIMEOUT) for _ in range(8)} == {values.item(gpu=0)}
    mesh.slice(gpu=1).restart().get(TIMEOUT).check()
    assert len(pids(mesh)) == 2


def test_call_after_restart_waits_for_the_new_processes(make_mesh: MakeMesh) -> None:
    mesh = make_mesh(1, 2)
    holder = mesh.spawn("holder", Holder, [])
    before = pids(mesh)
    for _ in range(3):
        restarted = mesh.restart()
        after = pids(mesh)
        assert set(after).isdisjoint(before)
        assert list(holder.keep.call(1).get(TIMEOUT).values()) == [[1], [1]]
        restarted.get(TIMEOUT).check()
        before = after


def test_call_without_wait_fails_during_restart(make_mesh: MakeMesh) -> None:
    mesh = make_mesh(1, 1)
    host = host_process(pids(mesh)[0])
    os.kill(host, signal.SIGSTOP)  # or the restart may be over before the call
    try:
        mesh.restart()
        with pytest.raises(SupervisionError, match="restarted on request"):
            mesh.options(wait=False).call_one(os.getpid).get(TIMEOUT)
    finally:
        os.kill(host, signal.SIGCONT)


def test_propagated_failure_raises_only_in_affected_slices(make_mesh: MakeMesh) -> None:
    notified: list[MeshFailure] = []
    mesh = make_mesh(2, 1, fault_hook=notified.append)
    holder = mesh.spawn("holder", Holder, [1])
    mesh.on_failure(lambda failure: Action.PROPAGATE)
    kill(pids(mesh)[1])
    wait_until(lambda: notified)
    with pytest.raises(MeshFailure, match="killed by SIGKILL"):
        mesh.call(os.getpid)
    with pytest.raises(MeshFailure):
        holder.show.call()
    with pytest.raises(MeshFailure):
        mesh.spawn("more", Holder, [2])
    assert holder.slice(host=0).show.call().get(TIMEOUT).item() == [1]
    assert len(pids(mesh.slice(host=slice(0, 1)))) == 1
    mesh.slice(host=1).restart().get(TIMEOUT).check()
    assert list(holder.show.call().get(TIMEOUT).values()) == [[1], [1]]


@pytest.mark.parametrize("lost", [2, 3])
def test_shrink_removes_the_replica(make_mesh: MakeMesh, lost: int) -> None:
    mesh = make_mesh(3, 2, replicas=3)
    mesh.on_failure(lambda failure: Action.SHRINK)
    kill(pids(mesh)[lost])
    wait_until(lambda: list(mesh.slice(replica=1).states().values()) == ["taken out"] * 2)
    values = mesh.call(lambda: context().rank["replica"]).get(TIMEOUT).check()
    assert list(values.values()) == [0, 0, 2, 2]
    assert [point["replica"] for point, _ in values.items()] == [0, 0, 2, 2]
    with pytest.raises(KeyError):
        values.item(replica=1, gpu=0)
    assert len(list(mesh.stream(os.getpid))) == 4
    mesh.slice(replica=1).restart().get(TIMEOUT).check()
    assert len(pids(mesh)) == 6


@pytest.mark.compares
def test_killed_node_restarts_while_others_respond(make_mesh: MakeMesh, tmp_path: Path) -> None:
    mesh = make_mesh(2, 2)
    holder = mesh.spawn("holder", Holder, [5])
    before = pids(mesh)
    future = mesh.call(wait_for, str(tmp_path / "go"))
    kill(host_process(before[0]))
    (tmp_path / "go").touch()
    values = future.get(TIMEOUT)
    assert failed(values) == [0, 1] and [value for _, value in values.ok()] == [2, 3]
    assert all("node local0" in str(error) for _, error in values.failed())
    after = pids(mesh)
    assert after[2:] == before[2:] and not set(after[:2]) & set(before)
    assert list(holder.show.call().get(TIMEOUT).values()) == [[5]] * 4


def test_spare_replaces_a_node_after_an_ecc_error_but_not_after_a_page_fault(make_mesh: MakeMesh, monkeypatch) -> None:
    monkeypatch.setattr("slurm_ft.mesh.actors.recorder.LOG_READ_TIMEOUT", TIMEOUT)
    mesh = make_mesh(2, 1, spares=1)
    for line, host in ((PAGE_FAULT, "local0"), (POISON, "local1")):
        with pytest.raises(SupervisionError, match="SIGABRT"):
            mesh.call_one(exec, faulting_program(line), {}).get(TIMEOUT)
        assert mesh.call_one(lambda: context().host).get(TIMEOUT) == host


def test_spare_replaces_a_node_without_restart_budget(make_mesh: MakeMesh) -> None:
    mesh = make_mesh(3, 1, spares=1, policy=NO_RESTARTS)
    assert mesh.hosts() == ["local0", "local1"] and mesh.size == 2
    kill(pids(mesh)[1])
    wait_until(lambda: mesh.generation)
    assert list(mesh.call(lambda: context().host).get(TIMEOUT).values()) == ["local0", "local2"]
    assert mesh.hosts() == ["local0", "local2"]
    notified = threading.Event()
    mesh.on_failure(lambda failure: notified.set())  # returns None, so the restart policy decides
    kill(pids(mesh)[0])
    assert notified.wait(TIMEOUT)
    wait_until(lambda: mesh.states().item(host=0) == "failed")
    with pytest.raises(MeshFailure, match="no spare"):
        mesh.call(os.getpid)


def test_heartbeat_timeout_fails_the_node(make_mesh: MakeMesh) -> None:
    mesh = make_mesh(2, 1, spares=1, policy=Policy(agent_timeout=6.0))
    stopped = host_process(pids(mesh)[0])
    os.kill(stopped, signal.SIGSTOP)
    values = mesh.call(os.getpid).get(TIMEOUT)
    assert isinstance(values.failed()[0][1], SupervisionError) and "no heartbeat" in str(values.failed()[0][1])
    assert mesh.call(lambda: context().host).get(TIMEOUT).item() == "local1"


def test_restart_policy_applies_if_a_handler_raises(make_mesh: MakeMesh, caplog: pytest.LogCaptureFixture) -> None:
    mesh = make_mesh(1, 1)
    mesh.on_failure(lambda failure: 1 / 0)
    kill(pids(mesh)[0])
    wait_until(lambda: mesh.generation == 1)
    assert pids(mesh)
    assert "a failure handler raised an exception" in caplog.text


def test_startup_failure_reports_its_cause(make_mesh: MakeMesh) -> None:
    environment = {"PYTHONHOME": "/nowhere"}
    mesh = make_mesh(1, 1, environment=environment, policy=Policy(step=Budget(1, 600.0)))
    values = mesh.call(os.getpid).get(TIMEOUT)
    assert isinstance(values.failed()[0][1], SupervisionError)
    with pytest.raises(MeshFailure, match="the zygote exited unexpectedly"):
        mesh.call(os.getpid)
    assert len(mesh.initialized.get(TIMEOUT).failed()) == 1


def test_stop_fails_pending_calls(make_mesh: MakeMesh, tmp_path: Path) -> None:
    mesh = make_mesh(1, 2)
    pids(mesh)
    calls = [mesh.call(wait_for, str(tmp_path / "never")) for _ in range(3)]
    mesh.stop(grace=0.1)
    for call in calls:
        assert all("was stopped" in str(error) or "killed" in str(error) for _, error in call.get(TIMEOUT).failed())


CLIENT = """
import os, sys, time
from slurm_ft import Allocation
mesh = Allocation.local(hosts=2).processes(per_host={"gpu": 2})
mesh.broadcast(time.sleep, 600)
mesh.slice(host=0).call(os.getpid)
mesh.initialized.get(30).check()
print(mesh.folder, flush=True)
"""


@pytest.mark.parametrize("end", ["time.sleep(600)", "raise SystemExit(3)"])
def test_client_exit_leaves_nothing_behind(end: str) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", CLIENT + end], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ) as client:
        assert client.stdout is not None
        folder = client.stdout.readline().strip()
        assert folder
        if "sleep" in end:
            assert len(members(f"{folder}#")) >= 8
            client.kill()
        client.wait(TIMEOUT)
    wait_until(lambda: not members(f"{folder}#"), TIMEOUT)
    wait_until(lambda: not Path(folder).exists(), TIMEOUT)


CLIENT_DROPPING_ITS_MESH = """
import gc, sys
from slurm_ft import Allocation
mesh = Allocation.local(hosts=1).processes(folder=sys.argv[1])
mesh.initialized.get(30).check()
print(mesh.folder)
del mesh
gc.collect()
"""


def test_unreferenced_mesh_is_stopped_at_exit(tmp_path: Path) -> None:
    out = subprocess.run(
        [sys.executable, "-c", CLIENT_DROPPING_ITS_MESH, str(tmp_path)],
        stdout=subprocess.PIPE,
        text=True,
        timeout=60,
        check=True,
    ).stdout
    (folder,) = tmp_path.iterdir()
    assert out == f"{folder}\n"
    assert not (folder / "secret").exists() and members(f"{folder}#") == []


def test_suspended_client_recovers_its_mesh(tmp_path: Path) -> None:
    """The host processes time out and exit. Calls in flight fail, and later calls wait for the restart."""
    (tmp_path / "sitecustomize.py").write_text(
        "from slurm_ft.mesh.transport import sockets\nsockets.PEER_TIMEOUT_MS = 5000"
    )
    then = """
sys.stdin.readline()
while (values := mesh.call(os.getpid).get(60)).failed():
    print(values.failed()[0][1], file=sys.stderr)
print(values.size, flush=True)
"""
    with subprocess.Popen(
        [sys.executable, "-c", CLIENT + then],
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    ) as client:
        assert client.stdin is not None and client.stdout is not None
        folder = client.stdout.readline().strip()
        client.send_signal(signal.SIGSTOP)
        try:
            wait_until(lambda: not members(f"{folder}#"), TIMEOUT)
            assert Path(folder).exists()
        finally:
            client.send_signal(signal.SIGCONT)
        client.stdin.write("\n")
        client.stdin.flush()
        assert client.stdout.readline() == "4\n"
        client.wait(TIMEOUT)
    wait_until(lambda: not members(f"{folder}#"), TIMEOUT)
    wait_until(lambda: not Path(folder).exists(), TIMEOUT)


def test_keys_are_private_and_required(make_mesh: MakeMesh, tmp_path: Path) -> None:
    import zmq

    mesh = make_mesh(1, 1)
    pids(mesh)
    secret = mesh.folder / "secret"
    assert secret.stat().st_mode & 0o077 == 0
    endpoint_of_mesh = (secret / "endpoint").read_text()
    marker = tmp_path / "came-through"

    class Evil:
        def __reduce__(self) -> object:
            return marker.touch, ()

    import pickle

    with zmq.Context() as ctx, ctx.socket(zmq.DEALER) as plain, ctx.socket(zmq.DEALER) as stranger:
        stranger.curve_publickey, stranger.curve_secretkey = zmq.curve_keypair()
        stranger.curve_serverkey = next(
            line.split('"')[1].encode()
            for line in (secret / "controller.key").read_text().splitlines()
            if "public-key" in line
        )
        for socket in (plain, stranger):
            socket.setsockopt(zmq.LINGER, 0)
            monitor = socket.get_monitor_socket(
                zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
                | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_DISCONNECTED
            )  # fmt: skip
            socket.connect(endpoint_of_mesh)
            socket.send_multipart([b'{"k": "rs", "rs": [{"i": 1, "local": 0}]}', pickle.dumps(Evil())])
            assert monitor.poll(10_000)
            assert int.from_bytes(monitor.recv_multipart()[0][:2], sys.byteorder) != zmq.EVENT_HANDSHAKE_SUCCEEDED
            socket.disable_monitor()
            monitor.close()
    assert pids(mesh) and not marker.exists()


def test_one_spare_recovers_one_of_two_failed_nodes(make_mesh: MakeMesh) -> None:
    mesh = make_mesh(3, 2, spares=1, policy=NO_RESTARTS)
    before = pids(mesh)
    for victim in {host_process(pid) for pid in before}:
        kill(victim)
    wait_until(lambda: mesh.generation and "failed" in list(mesh.states().values()), TIMEOUT)
    wait_until(lambda: sorted(set(mesh.states().values())) == ["failed", "up"], TIMEOUT)
    states = [mesh.slice(host=host).states() for host in (0, 1)]
    good = next(host for host, state in enumerate(states) if set(state.values()) == {"up"})
    assert list(mesh.slice(host=good).call(lambda: context().host).get(TIMEOUT).values()) == ["local2"] * 2
    with pytest.raises(MeshFailure):
        mesh.call(os.getpid)


def test_manual_restart_uses_no_budget(make_mesh: MakeMesh) -> None:
    mesh = make_mesh(1, 2, policy=Policy(in_place=Budget(1, 600.0), step=Budget(0, 600.0)))
    pids(mesh)
    for _ in range(3):
        mesh.slice(gpu=0).restart().get(TIMEOUT).check()
    before = pids(mesh)
    kill(before[0])
    wait_until(lambda: mesh.states().flatten("rank").item(rank=0) == "up" and mesh.generation == 4, TIMEOUT)
    assert pids(mesh)[1] == before[1]


def test_overlapping_restarts_complete(make_mesh: MakeMesh) -> None:
    mesh = make_mesh(1, 3)
    before = pids(mesh)
    futures = [mesh.slice(gpu=slice(0, 2)).restart() for _ in range(3)]
    for future in futures:
        future.get(TIMEOUT).check()
    after = pids(mesh)
    assert after[2] == before[2] and not set(after[:2]) & set(before)
    assert mesh.call(os.getpid).get(TIMEOUT).check()

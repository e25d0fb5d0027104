"""Tests a real agent and real ranks against a scripted controller."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from slurm_ft.agent.attempt import ExitReports
from slurm_ft.agent.network import PORTS
from slurm_ft.agent.ranks import Exit
from slurm_ft.core.spec import HostSpec, Policy, ReplicaSpec, RunSpec
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import write_json
from slurm_ft.wire.channel import Server, make_keys
from tests.support.waiting import until

SLEEP = ("sh", "-c", "echo runs; exec sleep 60")
POLICY = Policy(kill_grace=0.5, orphan_timeout=60.0)
PAUSE = 2.5


class Controller:
    """Starts an agent and lets the test send it one command at a time."""

    def __init__(self, paths: RunPaths, agent_args: tuple[str, ...]) -> None:
        self.paths = paths
        self.received: list[dict] = []
        self.server = Server(paths, "127.0.0.1")
        self.replies = True
        argv = ["--run-dir", paths.root, "--hosts=here", "--host=here", *agent_args]
        self.agent = subprocess.Popen([sys.executable, "-m", "slurm_ft.agent.main", *argv])

    async def listen(self) -> None:
        async for peer, message in self.server.messages():
            self.peer = peer
            self.received.append(message)
            if message["type"] == "alive" and self.replies:
                self.send("alive")

    def send(self, kind: str, /, **fields: Any) -> None:
        self.server.send(self.peer, {"type": kind, **fields})

    def start(self, attempt: int = 1, every: float = 1.0, **fields: Any) -> None:
        self.send("start", attempt=attempt, first_host="127.0.0.1", port=23456, every=every, kept=True, **fields)

    def clear(self, attempt: int = 1, stacks: bool = False) -> None:
        self.send("clear", attempt=attempt, grace=0.5, stacks=stacks)

    def inject(self, kind: str, rank: int = 0) -> None:
        self.send("inject", id="i", rank=rank, kind=kind)

    async def wait_for(self, kind: str, count: int = 1) -> dict:
        await until(lambda: len(self.all(kind)) >= count, what=f"{count} {kind} of {self.received}")
        return self.all(kind)[count - 1]

    def all(self, kind: str) -> list[dict]:
        return [message for message in self.received if message["type"] == kind]

    async def wait_running(self, attempt: int = 1) -> None:
        """Waits until rank 0 has logged that it is running."""
        log = self.paths.rank_log(1, attempt, 0)
        await until(lambda: log.exists() and log.read_text().startswith("runs\n"))

    async def wait_exit(self) -> int:
        return int(await until(lambda: self.agent.poll() is not None and f"{self.agent.returncode}"))


def with_agent(
    folder: Path,
    scenario: Callable[[Controller], Awaitable[None]],
    command: tuple[str, ...] = SLEEP,
    ranks: int = 1,
    policy: Policy = POLICY,
    host: HostSpec | None = None,
    first_message: str = "hello",
    keeper: str = "off",
    agent_args: tuple[str, ...] = ("--replica=1", "--step=2"),
) -> int:
    """Runs the scenario, shuts the agent down and returns its exit code."""
    paths = RunPaths(folder / "run")
    paths.create()
    make_keys(paths)
    replica = ReplicaSpec(command, 1, ranks, keeper=keeper)
    spec = RunSpec("x", replica, replicas=3, cluster="local", policy=policy, host=host or HostSpec())
    write_json(paths.spec, spec.to_json())

    async def main() -> int:
        async with asyncio.timeout(30):
            controller = Controller(paths, agent_args)
            listening = asyncio.ensure_future(controller.listen())
            try:
                await controller.wait_for(first_message)
                await scenario(controller)
                controller.send("shutdown", grace=0.1)
                return await controller.wait_exit()
            finally:
                controller.agent.kill()
                controller.agent.wait()
                listening.cancel()
                await asyncio.gather(listening, return_exceptions=True)
                controller.server.close()

    return asyncio.run(main())


def test_hello_identifies_the_agent(tmp_path: Path) -> None:
    async def scenario(controller: Controller) -> None:
        hello = await controller.wait_for("hello")
        names = ("replica", "index", "step", "host", "address", "attempt", "first", "agent_pid")
        assert [hello[name] for name in names] == [1, 0, 2, "here", "127.0.0.1", 0, 1, controller.agent.pid]
        assert hello["port"] in PORTS

    assert with_agent(tmp_path, scenario) == 0


def test_standby_agent_keeps_its_zygote_when_assigned(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text("import os, time\nimport numpy\nprint('runs', os.getppid(), flush=True)\ntime.sleep(60)\n")

    async def scenario(controller: Controller) -> None:
        ready = Path(f"/proc/{controller.agent.pid}/task/{controller.agent.pid}/children")
        zygote = await until(ready.read_text)
        controller.send("take", replica=1, step=7)
        hello = await controller.wait_for("hello")
        assert [hello[name] for name in ("replica", "step", "agent_pid")] == [1, 7, controller.agent.pid]
        controller.start()
        log = controller.paths.rank_log(1, 1, 0)
        await until(lambda: log.exists() and log.read_text().endswith("\n"))
        assert log.read_text().split() == ["runs", *zygote.split()]

    with_agent(tmp_path, scenario, (sys.executable, str(program)), first_message="ready", agent_args=())


def test_standby_agent_exits_on_shutdown(tmp_path: Path) -> None:
    async def scenario(controller: Controller) -> None:
        pass

    assert with_agent(tmp_path, scenario, first_message="ready", agent_args=()) == 0


def test_rank_exits_are_reported_with_details(tmp_path: Path) -> None:
    script = 'if [ $RANK = 0 ]; then exit 0; fi; echo "the last words"; sleep 0.01; exit 3'

    async def scenario(controller: Controller) -> None:
        controller.start()
        assert (await controller.wait_for("rank_done"))["rank"] == 0
        failed = await controller.wait_for("rank_failed")
        expected = {"attempt": 1, "rank": 1, "host": "here", "code": 3, "signal": None, "traceback": "the last words",
                    "what": "rank 1 exited with code 3", "log": str(controller.paths.rank_log(1, 1, 1))}  # fmt: skip
        assert failed.items() >= expected.items()
        assert 0 <= failed["age"] < 5

    with_agent(tmp_path, scenario, ("sh", "-c", script), ranks=2)


@pytest.mark.parametrize(("code", "oom"), [(-signal.SIGKILL, True), (128 + signal.SIGKILL, True), (1, False)])
def test_killed_rank_is_reported_as_out_of_memory_after_an_oom_kill(tmp_path: Path, code: int, oom: bool) -> None:
    watch = SimpleNamespace(describe_kill=lambda: "by the OOM killer", has_hit_job=lambda: True)
    report = ExitReports(RunPaths(tmp_path), 0, 1, "here", (), watch, None).failure(Exit(0, code, time.monotonic()), 0)
    assert report.get("oom", False) is report.get("job_oom", False) is oom
    assert ("by the OOM killer" in report["what"]) is oom


def test_oom_kill_in_another_job_does_not_turn_snapshots_off(tmp_path: Path) -> None:
    watch = SimpleNamespace(describe_kill=lambda: "possibly by the OOM killer", has_hit_job=lambda: False)
    killed = Exit(0, -signal.SIGKILL, time.monotonic())
    assert "job_oom" not in ExitReports(RunPaths(tmp_path), 0, 1, "here", (), watch, None).failure(killed, 0)


COMMITS = """
from slurm_ft.train.runtime.progress import channel

for step in range(1, 31):
    channel().send("commit", step=step, committed=True, quorum_id=1)
"""


def test_commits_are_batched(tmp_path: Path) -> None:
    async def scenario(controller: Controller) -> None:
        controller.start()
        await controller.wait_for("rank_done")
        assert len(controller.all("commit")) == 16
        steps = [step for message in controller.all("commits") for step in range(*message["steps"])]
        assert len(steps) + len(controller.all("commits")) == 14

    with_agent(tmp_path, scenario, (sys.executable, "-c", COMMITS))


def test_batched_commits_are_sent_before_the_agent_exits(tmp_path: Path) -> None:
    async def scenario(controller: Controller) -> None:
        controller.start(every=60.0)
        await controller.wait_running()
        controller.send("shutdown", grace=30.0)
        await controller.wait_for("leaving")
        batched = sum(last - first + 1 for first, last in (message["steps"] for message in controller.all("commits")))
        assert len(controller.all("commit")) + batched == 30

    wait = "import os, signal\nr, w = os.pipe()\nsignal.signal(15, lambda *_: os.close(w))\nprint('runs', flush=True)\n"
    with_agent(tmp_path, scenario, (sys.executable, "-c", f"{wait}os.read(r, 1)\n{COMMITS}"))


def test_failure_report_includes_the_error_file(tmp_path: Path) -> None:
    async def scenario(controller: Controller) -> None:
        controller.start()
        failed = await controller.wait_for("rank_failed")
        assert failed["what"] == "rank 0 exited with code 1: ValueError: no such data"
        assert failed["traceback"].startswith("Traceback")
        assert failed["traceback"].rstrip().endswith("ValueError: no such data")

    with_agent(tmp_path, scenario, (sys.executable, "-c", "raise ValueError('no such data')"))


def test_duplicate_start_is_ignored(tmp_path: Path) -> None:
    async def scenario(controller: Controller) -> None:
        controller.start()
        controller.start()
        await controller.wait_running()
        controller.send("who")
        assert (await controller.wait_for("hello", 2))["attempt"] == 1

    with_agent(tmp_path, scenario)
    assert (tmp_path / "run/replicas/1/attempt_1/0.log").read_text() == "runs\n"


def test_cleared_ranks_are_not_reported_as_failed(tmp_path: Path) -> None:
    async def scenario(controller: Controller) -> None:
        controller.start()
        await controller.wait_running()
        controller.clear()
        cleared = await controller.wait_for("cleared")
        assert (cleared["attempt"], cleared["index"]) == (1, 0)
        assert cleared["port"] in PORTS
        controller.start(2)
        await controller.wait_running(2)
        assert not controller.all("rank_failed")

    with_agent(tmp_path, scenario)


@pytest.mark.parametrize("stacks", [False, True])
def test_late_clear_does_not_stop_the_next_attempt(tmp_path: Path, stacks: bool) -> None:
    """A restarted controller may repeat `clear` just before `start`."""

    async def scenario(controller: Controller) -> None:
        controller.start()
        await controller.wait_running()
        controller.clear()
        await controller.wait_for("cleared")
        controller.clear(stacks=stacks)
        controller.start(2)
        controller.inject("term")  # handled after both commands
        assert (await controller.wait_for("injected"))["error"] == ""
        assert (await controller.wait_for("rank_failed"))["attempt"] == 2

    with_agent(tmp_path, scenario)


def test_unacknowledged_reports_are_resent(tmp_path: Path) -> None:
    async def scenario(controller: Controller) -> None:
        controller.start()
        end = await controller.wait_for("rank_failed")
        controller.send("who")
        assert (await controller.wait_for("hello", 2))["first"] == 1
        resent = await controller.wait_for("rank_failed", 2)
        assert (resent["n"], resent["rank"], resent["attempt"]) == (1, 0, 1) and resent["age"] > end["age"]
        controller.send("alive", got=1)
        controller.send("who")
        assert (await controller.wait_for("hello", 3))["first"] == 2
        assert len(controller.all("rank_failed")) == 2

    with_agent(tmp_path, scenario, ("false",))


def test_commands_from_older_epochs_are_rejected(tmp_path: Path) -> None:
    async def scenario(controller: Controller) -> None:
        controller.send("alive", epoch=3)
        controller.send("shutdown", epoch=2, grace=0.1)
        assert (await controller.wait_for("deposed"))["epoch"] == 3
        controller.start()  # from a controller that knows of no epochs at all
        await controller.wait_for("deposed", 2)
        controller.start(epoch=3)
        await controller.wait_running()
        controller.server._stamp = {"epoch": 3}

    assert with_agent(tmp_path, scenario) == 0


def test_progress_is_sent_after_earlier_commits(tmp_path: Path) -> None:
    """Otherwise committed training steps would appear to be uncommitted."""
    program = f"{COMMITS}\nchannel().send('progress', step=31)\nimport time\ntime.sleep(60)"

    async def scenario(controller: Controller) -> None:
        controller.start(every=1.0)
        progress = await controller.wait_for("progress")
        before = controller.received[: controller.received.index(progress)]
        steps = [message["steps"][1] if message["type"] == "commits" else message.get("step") for message in before]
        assert (progress["step"], max(filter(None, steps))) == (31, 30)

    with_agent(tmp_path, scenario, (sys.executable, "-c", program))


def test_phase_is_reported_under_the_first_local_rank(tmp_path: Path) -> None:
    program = "from slurm_ft.train import report_phase\nreport_phase('checkpoint')\nimport time\ntime.sleep(60)"

    async def scenario(controller: Controller) -> None:
        controller.start()
        assert (await controller.wait_for("phase"))["rank"] == 1

    with_agent(
        tmp_path,
        scenario,
        (sys.executable, "-c", program),
        agent_args=("--replica=1", "--step=2", "--hosts=first,here"),
    )


def test_quorum_wait_triggers_an_early_heartbeat(tmp_path: Path) -> None:
    """Large runs have long heartbeat intervals, which must not delay this report."""
    go = tmp_path / "go"
    os.mkfifo(go)
    waits = f"open({str(go)!r}).read()\nchannel().send('waits')\nopen({str(go)!r})"
    program = f"from slurm_ft.train.runtime.progress import channel\n{waits}"

    async def scenario(controller: Controller) -> None:
        controller.start(every=60.0)
        # The next regular heartbeat is due in a minute.
        await until(lambda: any(beat["attempt"] == 1 for beat in controller.all("alive")))
        await asyncio.to_thread(go.write_text, "")
        await until(lambda: controller.all("alive")[-1]["waits"] == 1)

    with_agent(tmp_path, scenario, (sys.executable, "-c", program))


ASKS_UNTIL_ANSWERED = """
import os, socket
from urllib.parse import urlsplit

place = urlsplit(os.environ["TORCHFT_LIGHTHOUSE"])
answer = b""
while not answer:
    with socket.create_connection((place.hostname, place.port)) as lighthouse:
        answer = lighthouse.recv(100)
print(answer.decode(), flush=True)
"""


def test_ranks_leave_a_frozen_lighthouse_after_failover(tmp_path: Path) -> None:
    """A frozen node still accepts connections, and a dead one never closes them."""
    program = tmp_path / "asks.py"
    program.write_text(ASKS_UNTIL_ANSWERED)
    file = RunPaths(tmp_path / "run").lighthouse
    file.parent.mkdir(parents=True)

    async def scenario(controller: Controller) -> None:
        controller.start(epoch=1)
        silent, _ = await asyncio.to_thread(frozen.accept)
        with silent, socket.create_server(("127.0.0.1", 0)) as serving:
            file.write_text(f"http://127.0.0.1:{serving.getsockname()[1]}")
            controller.send("alive", epoch=2)
            connection, _ = await asyncio.to_thread(serving.accept)
            with connection:
                connection.send(b"quorum")
                log = controller.paths.rank_log(1, 1, 0)
                await until(lambda: log.read_text() == "quorum\n")
        controller.server._stamp = {"epoch": 2}

    with socket.create_server(("127.0.0.1", 0)) as frozen:
        file.write_text(f"http://127.0.0.1:{frozen.getsockname()[1]}")
        with_agent(tmp_path, scenario, (sys.executable, str(program)))


@pytest.mark.parametrize(
    ("kind", "rank", "error", "what"),
    [
        ("kill", 0, "", "rank 0 was killed by SIGKILL"),
        ("segv", 0, "", "rank 0 was killed by SIGSEGV"),
        ("kill", 7, "rank 7 is not running", ""),
        ("poke", 0, "`poke` is not a known fault kind", ""),
        ("exit:3", 0, "rank 0 is not a Python process that slurm-ft instruments; use kill, term or segv", ""),
    ],
)
def test_fault_injection_reports_success_or_error(tmp_path: Path, kind: str, rank: int, error: str, what: str) -> None:
    async def scenario(controller: Controller) -> None:
        controller.start()
        await controller.wait_running()
        controller.inject(kind, rank)
        answer = await controller.wait_for("injected")
        assert (answer["id"], answer["kind"], answer["rank"], answer["error"]) == ("i", kind, rank, error)
        if what:
            failed = await controller.wait_for("rank_failed")
            assert (failed["what"], failed["injected"]) == (what, True)

    with_agent(tmp_path, scenario)


def test_attempt_cleared_while_opening_logs_never_starts(tmp_path: Path) -> None:
    log = tmp_path / "run/replicas/1/attempt_1/0.log"
    log.parent.mkdir(parents=True)
    os.mkfifo(log)  # opening it for writing blocks

    async def scenario(controller: Controller) -> None:
        controller.start()
        controller.clear()
        await controller.wait_for("cleared")
        reader = os.open(log, os.O_RDONLY | os.O_NONBLOCK)
        controller.inject("kill")  # waits until the start has completed or been canceled
        assert (await controller.wait_for("injected"))["error"] == "rank 0 is not running"
        os.close(reader)

    with_agent(tmp_path, scenario)


def test_shutdown_stops_ranks_gracefully(tmp_path: Path) -> None:
    async def scenario(controller: Controller) -> None:
        controller.start()
        await controller.wait_running()
        controller.send("shutdown", grace=5.0)
        await controller.wait_for("leaving")
        assert not controller.all("rank_failed")

    script = "trap 'echo saved; exit 0' TERM; echo runs; while :; do sleep 0.01; done"
    assert with_agent(tmp_path, scenario, ("sh", "-c", script)) == 0
    assert (tmp_path / "run/replicas/1/attempt_1/0.log").read_text() == "runs\nsaved\n"


def test_sigterm_shuts_the_agent_down(tmp_path: Path) -> None:
    async def scenario(controller: Controller) -> None:
        controller.start()
        await controller.wait_running()
        controller.agent.terminate()
        assert (await controller.wait_for("leaving"))["code"] == 143

    assert with_agent(tmp_path, scenario) == 143


def test_agent_exits_after_orphan_timeout(tmp_path: Path) -> None:
    async def scenario(controller: Controller) -> None:
        controller.start()
        await controller.wait_running()
        controller.replies = False
        await controller.wait_for("leaving")

    assert with_agent(tmp_path, scenario, policy=Policy(kill_grace=0.1, orphan_timeout=3.0)) == 1


def test_agent_survives_job_suspension(tmp_path: Path) -> None:
    """After `scontrol resume`, the agent cannot distinguish its own pause from a silent controller."""

    async def scenario(controller: Controller) -> None:
        controller.start()
        await controller.wait_running()
        os.kill(controller.agent.pid, signal.SIGSTOP)
        at = time.monotonic()
        await until(lambda: time.monotonic() - at > PAUSE)  # longer than its orphan_timeout
        received = len(controller.all("alive"))
        os.kill(controller.agent.pid, signal.SIGCONT)
        await controller.wait_for("alive", received + 5)
        assert not controller.all("leaving")

    assert with_agent(tmp_path, scenario, policy=Policy(kill_grace=0.1, orphan_timeout=PAUSE - 0.5)) == 0


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGUSR2])
def test_agent_survives_time_limit_signals(tmp_path: Path, number: signal.Signals) -> None:
    async def scenario(controller: Controller) -> None:
        controller.start()
        await controller.wait_running()
        os.kill(controller.agent.pid, number)
        controller.clear()
        await controller.wait_for("cleared")

    assert with_agent(tmp_path, scenario) == 0


def test_injection_waits_for_the_zygote_to_fork(tmp_path: Path) -> None:
    packages = tmp_path / "packages"
    gate = tmp_path / "gate"
    packages.mkdir()
    os.mkfifo(gate)
    (packages / "tokenizers.py").write_text(f"open({str(gate)!r}).read()")
    program = tmp_path / "program.py"
    program.write_text("import tokenizers, time\nprint('runs', flush=True)\ntime.sleep(60)\n")

    async def scenario(controller: Controller) -> None:
        controller.start()
        controller.inject("kill")
        await controller.wait_for("alive", len(controller.all("alive")) + 2)
        assert not controller.all("injected")
        with open(os.open(gate, os.O_WRONLY), "w"):
            pass
        assert (await controller.wait_for("injected"))["error"] == ""
        assert (await controller.wait_for("rank_failed"))["injected"] is True

    with_environment = pytest.MonkeyPatch()
    with_environment.setenv("PYTHONPATH", f"{packages}:{os.environ.get('PYTHONPATH', '')}".rstrip(":"))
    try:
        with_agent(tmp_path, scenario, (sys.executable, str(program)))
    finally:
        with_environment.undo()


def file_health_check(folder: Path) -> HostSpec:
    """Returns a health check that fails while the file `sick` exists in `folder`."""
    return HostSpec(health_check=f"test ! -e {folder}/sick || {{ echo ERROR: $SLURM_FT_HOST is sick; exit 1; }}")


def test_failed_health_check_fails_the_launch(tmp_path: Path) -> None:
    (tmp_path / "sick").touch()

    async def scenario(controller: Controller) -> None:
        report = await controller.wait_for("unfit")
        names = ("replica", "step", "index", "host", "what")
        assert [report[name] for name in names] == [1, 2, 0, "here", "here is sick"]
        await controller.wait_for("leaving")
        assert not controller.all("hello")

    policy = Policy(agent_timeout=2.0)
    assert with_agent(tmp_path, scenario, policy=policy, host=file_health_check(tmp_path), first_message="unfit") == 97


def test_health_check_receives_the_keeper_mode(tmp_path: Path) -> None:
    async def scenario(controller: Controller) -> None:
        await controller.wait_for("hello")

    check = HostSpec(health_check='test "$SLURM_FT_KEEPER_MODE" = live')
    policy = Policy(kill_grace=0.5, agent_timeout=10.0)
    assert with_agent(tmp_path, scenario, policy=policy, host=check, keeper="live") == 0


def test_health_check_runs_before_an_in_place_restart(tmp_path: Path) -> None:
    async def scenario(controller: Controller) -> None:
        controller.start()
        await controller.wait_running()
        controller.clear()
        await controller.wait_for("cleared")
        controller.start(2)
        await controller.wait_running(2)
        (tmp_path / "sick").touch()
        controller.clear(2)
        await controller.wait_for("unfit")
        await controller.wait_for("leaving")
        assert len(controller.all("cleared")) == 1

    assert (
        with_agent(
            tmp_path, scenario, policy=Policy(kill_grace=0.5, agent_timeout=8.0), host=file_health_check(tmp_path)
        )
        == 97
    )


def test_ranks_are_bound_to_cpus_near_their_gpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only nvidia-smi is faked."""
    cpus = sorted(os.sched_getaffinity(0))[:2]
    if len(cpus) < 2:
        pytest.skip("this machine has one CPU")
    smi = tmp_path / "nvidia-smi"
    smi.write_text("#!/bin/sh\necho 00000000:C1:00.0, GPU, 100, 0\necho 00000000:C2:00.0, GPU, 100, 0\n")
    smi.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)

    async def scenario(controller: Controller) -> None:
        controller.start()
        await controller.wait_for("rank_done", 2)

    show = ("sh", "-c", "grep Cpus_allowed_list /proc/self/status | cut -f2")
    with_agent(tmp_path, scenario, show, ranks=2, host=HostSpec(gpu_cpus=f"{cpus[1]} {cpus[0]}"))
    logs = [(tmp_path / f"run/replicas/1/attempt_1/{rank}.log").read_text() for rank in (0, 1)]
    assert logs == [f"{cpus[1]}\n", f"{cpus[0]}\n"]


def test_agent_rejects_a_node_outside_its_replica() -> None:
    argv = [sys.executable, "-m", "slurm_ft.agent.main", "--run-dir=/x", "--replica=0", "--step=1", "--hosts=node[1-2]"]
    out = subprocess.run([*argv, "--host=node9"], capture_output=True, text=True, timeout=20)
    assert out.returncode == 2
    assert "this node (node9) is not in --hosts=node[1-2]" in out.stderr

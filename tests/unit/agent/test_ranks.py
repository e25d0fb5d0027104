"""Tests starting and stopping ranks, with real processes."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from slurm_ft.agent.planner import RankPlan
from slurm_ft.agent.ranks import Exit, Ranks
from tests.support.processes import lives, state
from tests.support.waiting import until, wait_until

ALL = frozenset(os.sched_getaffinity(0))
SLEEP = "exec sleep 60"


class Host:
    """The ranks of a node and their exits so far."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.exits: list[Exit] = []
        self.ranks = Ranks(self.exits.append)

    def plan(self, rank: int, *argv: str, attempt: int = 1, **environment: str) -> RankPlan:
        log = self.folder / f"attempt_{attempt}" / f"{rank}.log"
        return RankPlan(rank, rank, argv, {"PATH": os.environ["PATH"], **environment}, log, ALL)

    def start(self, *scripts: str) -> None:
        """One rank for each shell script."""
        self.ranks.start([self.plan(rank, "sh", "-c", script) for rank, script in enumerate(scripts)])

    def log(self, rank: int) -> str:
        return (self.folder / "attempt_1" / f"{rank}.log").read_text()

    async def read_pid(self, name: str) -> int:
        """Waits for a script to write a PID to the file `name`, and returns it."""
        file = self.folder / name
        return int(await until(lambda: file.exists() and file.read_text().strip()))


def on_a_host(folder: Path, scenario: Callable[[Host], Awaitable[None]]) -> Host:
    host = Host(folder)

    async def main() -> None:
        async with asyncio.timeout(20):
            try:
                await scenario(host)
            finally:
                await host.ranks.clear(0.0)
                host.ranks.close()
                await host.ranks.logs.flush()

    asyncio.run(main())
    return host


@pytest.mark.parametrize(
    ("script", "code", "description"),
    [
        ("exit 0", 0, "rank 0 exited with code 0"),
        ("exit 3", 3, "rank 0 exited with code 3"),
        ("kill -KILL $$", -9, "rank 0 was killed by SIGKILL"),
        ("kill -SEGV $$", -11, "rank 0 was killed by SIGSEGV"),
        ("kill -TERM $$", -15, "rank 0 was killed by SIGTERM"),
        ("kill -40 $$", -40, "rank 0 was killed by signal 40"),
    ],
)
def test_exit_description(tmp_path: Path, script: str, code: int, description: str) -> None:
    async def scenario(host: Host) -> None:
        host.start(script)
        await until(lambda: host.exits)

    (end,) = on_a_host(tmp_path, scenario).exits
    assert (end.rank, end.code, end.description) == (0, code, description)


STOPS_ITSELF = """
import faulthandler, os, signal, threading
faulthandler.register(signal.SIGUSR1, all_threads=False)
for _ in range(8):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
while True:
    os.kill(os.getpid(), signal.SIGSTOP)
"""


def test_the_main_thread_of_a_stopped_rank_handles_the_stack_signal(tmp_path: Path) -> None:
    async def scenario(host: Host) -> None:
        host.ranks.start([host.plan(0, sys.executable, "-c", STOPS_ITSELF)])
        await host.ranks.logs.flush()  # a thread creates the file
        for count in range(1, 21):
            await until(lambda: state(host.ranks.pids[0]) == "T")
            host.ranks.interrupt(signal.SIGUSR1, 0)
            await until(lambda count=count: host.log(0).count("Stack (most recent") == count)

    assert "threading.py" not in on_a_host(tmp_path, scenario).log(0)


def test_exits_are_reported_in_order(tmp_path: Path) -> None:
    async def scenario(host: Host) -> None:
        host.start(f"cd {tmp_path}; until test -e go; do sleep 0.01; done; exit 1", "exit 2")
        await until(lambda: host.exits)
        (tmp_path / "go").touch()
        await until(lambda: len(host.exits) == 2)
        assert not host.ranks

    exits = on_a_host(tmp_path, scenario).exits
    assert [end.rank for end in exits] == [1, 0]
    assert exits[0].at <= exits[1].at


def test_output_is_appended_to_the_rank_log(tmp_path: Path) -> None:
    async def scenario(host: Host) -> None:
        for _ in range(2):
            host.exits.clear()
            host.start("echo out; echo err >&2", "echo other")
            await until(lambda: len(host.exits) == 2)
            await host.ranks.logs.flush()  # as the agent does between attempts

    host = on_a_host(tmp_path, scenario)
    assert host.log(0) == "out\nerr\n" * 2
    assert host.log(1) == "other\n" * 2


def test_arguments_and_environment_are_passed_literally(tmp_path: Path) -> None:
    args = ["it's 50% done", "$HOME", "`id`", "a\nb", "", 'say "no"', "*", "ü"]

    async def scenario(host: Host) -> None:
        code = "import os, sys; print(sys.argv[1:], os.environ['NOTE'])"
        host.ranks.start([host.plan(0, sys.executable, "-c", code, *args, NOTE="$HOME it's", PYTHONUTF8="1")])
        await until(lambda: host.exits)

    assert on_a_host(tmp_path, scenario).log(0) == f"{args} $HOME it's\n"


@pytest.mark.parametrize(
    ("program", "code", "why"),
    [("no-such-program", 127, "No such file"), ("/no/such/program", 127, "No such file"),
     ("/etc/passwd", 126, "Permission"), ("/", 126, "Permission")],
)  # fmt: skip
def test_start_failure_is_reported_and_logged(tmp_path: Path, program: str, code: int, why: str) -> None:
    async def scenario(host: Host) -> None:
        host.ranks.start([host.plan(0, program), host.plan(1, "sh", "-c", "exit 0")])
        await until(lambda: len(host.exits) == 2)

    host = on_a_host(tmp_path, scenario)
    assert {end.rank: end.code for end in host.exits} == {0: code, 1: 0}
    assert host.log(0).startswith(f"slurm-ft: cannot start `{program}`: {why}")


def test_process_group_of_a_dead_rank_is_killed(tmp_path: Path) -> None:
    async def scenario(host: Host) -> None:
        host.start(f"sleep 60 & echo $! > {tmp_path}/worker; kill -KILL $$")
        await until(lambda: host.exits)
        worker = await host.read_pid("worker")
        await until(lambda: not lives(worker))

    on_a_host(tmp_path, scenario)


def test_filter_of_a_successful_command_finishes_its_output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("slurm_ft.agent.rank_processes.FILTER_TIMEOUT", 60.0)
    after_exit = "until grep -q zombie /proc/$$/status; do sleep 0.01; done; sleep 0.2"

    async def scenario(host: Host) -> None:
        host.ranks.start([host.plan(0, "bash", "-c", f"exec > >({after_exit}; tee {tmp_path}/copy); echo result")])
        await until(lambda: host.exits)

    assert on_a_host(tmp_path, scenario).log(0) == (tmp_path / "copy").read_text() == "result\n"


def test_background_process_of_a_successful_command_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("slurm_ft.agent.rank_processes.FILTER_TIMEOUT", 0.1)

    async def scenario(host: Host) -> None:
        host.start(f"sleep 60 & echo $! > {tmp_path}/monitor")
        await until(lambda: host.exits)
        monitor = await host.read_pid("monitor")
        await until(lambda: not lives(monitor))

    assert [each.code for each in on_a_host(tmp_path, scenario).exits] == [0]


def test_rank_leads_its_own_process_group(tmp_path: Path) -> None:
    async def scenario(host: Host) -> None:
        host.start(f"echo $$ > {tmp_path}/0; {SLEEP}", f"echo $$ > {tmp_path}/1; {SLEEP}")
        for name in "01":
            pid = await host.read_pid(name)
            assert os.getpgid(pid) == pid

    on_a_host(tmp_path, scenario)


def test_clear_sends_sigterm_and_reports_no_exits(tmp_path: Path) -> None:
    async def scenario(host: Host) -> None:
        host.start(f"trap 'echo saved; exit 0' TERM; echo > {tmp_path}/ready; while :; do sleep 0.01; done")
        await until((tmp_path / "ready").exists)
        await host.ranks.clear(10.0)
        assert not host.ranks

    host = on_a_host(tmp_path, scenario)
    assert host.log(0) == "saved\n"
    assert host.exits == []


def test_clear_kills_a_rank_that_ignores_sigterm(tmp_path: Path) -> None:
    async def scenario(host: Host) -> None:
        host.start(f"trap '' TERM; echo $$ > {tmp_path}/pid; {SLEEP}", "exit 0")
        pid = await host.read_pid("pid")
        await host.ranks.clear(0.1)
        assert not lives(pid)
        assert not host.ranks

    on_a_host(tmp_path, scenario)


@pytest.mark.parametrize("listens", [True, False])
def test_clear_terminates_a_stopped_rank(tmp_path: Path, listens: bool) -> None:
    trap = "trap 'echo saved; exit 0' TERM" if listens else "trap '' TERM"

    async def scenario(host: Host) -> None:
        host.start(f"{trap}; echo $$ > {tmp_path}/pid; while :; do sleep 0.01; done")
        pid = await host.read_pid("pid")
        assert host.ranks.signal(signal.SIGSTOP, 0)
        await until(lambda: state(pid) == "T")
        await host.ranks.clear(10.0 if listens else 0.1)
        assert not lives(pid)

    assert on_a_host(tmp_path, scenario).log(0) == ("saved\n" if listens else "")


def test_exits_are_reported_again_after_clear(tmp_path: Path) -> None:
    async def scenario(host: Host) -> None:
        host.start(SLEEP)
        await host.ranks.clear(5.0)
        await host.ranks.clear(5.0)  # nothing is left: it returns at once
        host.ranks.start([host.plan(0, "sh", "-c", "exit 4", attempt=2)])
        await until(lambda: host.exits)

    assert [end.code for end in on_a_host(tmp_path, scenario).exits] == [4]


def test_signal_returns_whether_it_reached_a_rank(tmp_path: Path) -> None:
    async def scenario(host: Host) -> None:
        host.start(SLEEP, SLEEP)
        assert host.ranks.signal(signal.SIGKILL, 1)
        await until(lambda: host.exits)
        assert not host.ranks.signal(signal.SIGKILL, 1)
        assert not host.ranks.signal(signal.SIGKILL, 7)
        assert host.ranks.signal(signal.SIGTERM)
        await until(lambda: len(host.exits) == 2)
        assert not host.ranks.signal(signal.SIGTERM)

    assert [(end.rank, end.code) for end in on_a_host(tmp_path, scenario).exits] == [(1, -9), (0, -15)]


AGENT = """
import asyncio, os, sys
from pathlib import Path
from slurm_ft.agent.planner import RankPlan
from slurm_ft.agent.ranks import Ranks

async def main():
    ranks = Ranks(print)
    script = f"trap '' TERM; echo $$ > {sys.argv[1]}/pid; exec sleep 60"
    log, cpus = Path(sys.argv[1]) / "log", os.sched_getaffinity(0)
    ranks.start([RankPlan(0, 0, ("sh", "-c", script), dict(os.environ), log, cpus)])
    await asyncio.sleep(60)

asyncio.run(main())
"""


def test_a_rank_dies_with_its_agent(tmp_path: Path) -> None:
    agent = subprocess.Popen([sys.executable, "-c", textwrap.dedent(AGENT), str(tmp_path)])
    try:
        file = tmp_path / "pid"
        rank = int(wait_until(lambda: file.exists() and file.read_text().strip()))
        assert lives(rank)
    finally:
        agent.kill()
        agent.wait()
    wait_until(lambda: not lives(rank))


def test_a_rank_runs_on_the_cpus_of_its_plan(tmp_path: Path) -> None:
    first = frozenset([min(ALL)])

    async def scenario(host: Host) -> None:
        plan = host.plan(0, sys.executable, "-c", "import os; print(os.sched_getaffinity(0))")
        host.ranks.start([RankPlan(plan.rank, 0, plan.argv, plan.environment, plan.log, first)])
        await until(lambda: host.exits)

    assert on_a_host(tmp_path, scenario).log(0).strip() == str(set(first))

"""Ranks forked from a zygote behave like fresh interpreters. Uses real processes, without torch."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path

import pytest

from slurm_ft.agent.planner import RankPlan
from slurm_ft.agent.ranks import Exit, Ranks
from slurm_ft.agent.zygote.client import ZygoteSpec
from tests.support.processes import lives
from tests.support.waiting import until

Scenario = Callable[["Host"], Coroutine[None, None, None]]


class Host:
    """The ranks of one node, which run the given script."""

    def __init__(self, folder: Path, script: str, modules: str = "json,decimal", flags: tuple[str, ...] = ()) -> None:
        self.folder = folder
        self.script = folder / "program.py"
        self.script.write_text(script)
        self.command = (sys.executable, *flags, str(self.script), "one", "it's 50% done")
        self.environment = {"PATH": os.environ["PATH"], "COLOUR": "red", "PYTHONPATH": str(folder)}
        self.exits: list[Exit] = []
        self.ranks = Ranks(self.exits.append, ZygoteSpec(self.command, modules.split(","), self.environment))

    def plan(self, rank: int = 0, **environment: str) -> RankPlan:
        cpus = frozenset(os.sched_getaffinity(0))
        log = self.folder / f"{rank}.log"
        return RankPlan(rank, rank, self.command, {**self.environment, **environment}, log, cpus)

    def log(self, rank: int = 0) -> str:
        path = self.folder / f"{rank}.log"
        return path.read_text() if path.exists() else ""

    async def wait_exits(self, count: int = 1) -> list[Exit]:
        await until(lambda: len(self.exits) >= count, what=f"{count} ranks have ended; logs: {self.log()}")
        await self.ranks.logs.flush()
        return self.exits

    def zygote(self) -> int:
        """Returns the zygote's PID."""
        children = Path(f"/proc/{os.getpid()}/task/{os.getpid()}/children").read_text().split()
        return next(int(pid) for pid in children if b"zygote/server.py" in Path(f"/proc/{pid}/cmdline").read_bytes())


def run_scenario(
    folder: Path, script: str, scenario: Scenario, modules: str = "json,decimal", flags: tuple[str, ...] = ()
) -> Host:
    async def main() -> Host:
        host = Host(folder, script, modules, flags)
        try:
            await asyncio.wait_for(scenario(host), 30)
        finally:
            await host.ranks.clear(0.1)
            host.ranks.close()
            await host.ranks.logs.flush()
        return host

    return asyncio.run(main())


def test_a_forked_rank_sees_what_a_fresh_python_sees(tmp_path: Path) -> None:
    script = """
import sys, os, pickle
class Thing: pass
print(__name__, __file__ == sys.argv[0], sys.argv[1:], sys.path[0] == os.path.dirname(__file__))
print(os.environ["COLOUR"], os.environ["RANK"], "decimal" in sys.modules, sys.flags.optimize)
print(type(pickle.loads(pickle.dumps(Thing()))) is Thing, os.getpgid(0) == os.getpid(), sys.stdin.read() == "")
"""

    async def scenario(host: Host) -> None:
        host.ranks.start([host.plan(RANK="0", COLOUR="blue")])
        assert [end.code for end in await host.wait_exits()] == [0]

    log = run_scenario(tmp_path, script, scenario, flags=("-O",)).log()
    assert log.splitlines() == [
        """__main__ True ['one', "it's 50% done"] True""",
        "blue 0 True 1",
        "True True True",
    ]


@pytest.mark.parametrize(
    ("body", "code", "output"),
    [
        ("raise SystemExit(7)", 7, ""),
        ("raise SystemExit('no more data')", 1, "no more data"),
        ("import os; os.kill(os.getpid(), 15)", -15, ""),
        ("import os; os.abort()", -6, "Fatal Python error"),
        ("import atexit; atexit.register(print, 'last words')", 0, "last words"),
        ("import threading, time; threading.Thread(target=lambda: print('thread done')).start()", 0, "thread done"),
        ("log = open(1, 'w', closefd=False)\ndef write(): log.write('never flushed')\nwrite()", 0, "never flushed"),
    ],
)
def test_forked_rank_exits_like_a_fresh_python(tmp_path: Path, body: str, code: int, output: str) -> None:
    async def scenario(host: Host) -> None:
        host.ranks.start([host.plan()])
        assert [end.code for end in await host.wait_exits()] == [code]

    assert output in run_scenario(tmp_path, body, scenario).log()


def test_a_traceback_shows_only_the_programs_own_frames(tmp_path: Path) -> None:
    async def scenario(host: Host) -> None:
        host.ranks.start([host.plan()])
        assert [end.code for end in await host.wait_exits()] == [1]

    log = run_scenario(tmp_path, "def f():\n    raise KeyError('lr')\nf()\n", scenario).log()
    assert log.startswith("Traceback (most recent call last):\n  File ")
    assert "program.py" in log and "zygote/server.py" not in log and "bootstrap.py" not in log


def test_ranks_and_attempts_have_different_random_numbers(tmp_path: Path) -> None:
    async def scenario(host: Host) -> None:
        host.ranks.start([host.plan(0), host.plan(1)])
        await host.wait_exits(2)
        host.ranks.start([host.plan(2)])
        await host.wait_exits(3)

    host = run_scenario(tmp_path, "import random; print(random.random())", scenario, modules="random")
    assert len({host.log(rank) for rank in range(3)}) == 3


def test_a_killed_rank_is_reported_and_its_workers_are_gone(tmp_path: Path) -> None:
    script = "import subprocess, time\nprint(subprocess.Popen(['sleep', '100']).pid, flush=True)\ntime.sleep(100)\n"

    async def scenario(host: Host) -> None:
        host.ranks.start([host.plan()])
        worker = int(await until(lambda: host.log().strip()))
        host.ranks.signal(signal.SIGKILL, 0)
        assert [end.signal_name for end in await host.wait_exits()] == ["SIGKILL"]
        await until(lambda: not lives(worker))

    run_scenario(tmp_path, script, scenario)


def test_dead_zygote_fails_its_ranks_and_is_restarted(tmp_path: Path) -> None:
    async def scenario(host: Host) -> None:
        host.ranks.start([host.plan()])
        rank = int(await until(lambda: host.log().strip()))
        os.kill(host.zygote(), signal.SIGKILL)
        assert [end.code for end in await host.wait_exits()] == [-signal.SIGKILL]
        await until(lambda: not lives(rank))
        (host.folder / "0.log").unlink()
        host.ranks.start([host.plan()])
        await until(lambda: host.log().strip())

    run_scenario(tmp_path, "import os, time\nprint(os.getpid(), flush=True)\ntime.sleep(100)\n", scenario)


def test_clear_during_imports_leaves_no_rank(tmp_path: Path) -> None:
    (tmp_path / "slow_import.py").write_text("import time\ntime.sleep(100)\n")

    async def scenario(host: Host) -> None:
        host.ranks.start([host.plan()])
        await host.ranks.clear(0.05)
        assert not host.ranks
        assert not host.exits

    assert run_scenario(tmp_path, "print('I run')", scenario, modules="slow_import").log() == ""


def test_preload_failure_is_not_fatal(tmp_path: Path) -> None:
    async def scenario(host: Host) -> None:
        host.ranks.start([host.plan()])
        assert [end.code for end in await host.wait_exits()] == [0]

    assert run_scenario(tmp_path, "print('I run')", scenario, modules="no_such_module").log() == "I run\n"


async def run_two_ranks(host: Host) -> None:
    host.ranks.start([host.plan(rank, RANK=str(rank)) for rank in range(2)])
    assert [end.code for end in await host.wait_exits(2)] == [0, 0], host.log()


@pytest.mark.parametrize(
    ("step", "source", "output", "reason"),
    [
        ("A=1", "value = os.environ['A']", "True 1", ""),
        ("COLOUR?=blue", "value = os.environ['COLOUR']", "True red", ""),
        ("?COLOUR", "value = os.environ.copy() == dict(os.environ.items()) == {**os.environ}", "True True", ""),
        ("?A", "value = os.getenv('A')", "False 1", "reads A"),
        ("A=1", "value = os.environ.get('RANK')", "False 1", "reads RANK"),
        ("?", "value = random.randrange(1000)", "False 864", "draws random numbers"),
        ("os", "value = threading.Thread(target=signal.pause, daemon=True).start()", "False None", "starts a thread"),
    ],
)
def test_only_safe_imports_are_preloaded(tmp_path, capfd, step, source, output, reason):
    (tmp_path / "library.py").write_text(f"import os, random, signal, threading\n{source}")
    script = """
import os, random, sys
assert "colorsys" in sys.modules and "A" not in os.environ
os.environ["A"] = "1"
random.seed(0)
print("library" in sys.modules, __import__("library").value)
"""
    assert run_scenario(tmp_path, script, run_two_ranks, f"colorsys,{step},library").log(1).strip() == output
    assert reason in capfd.readouterr().err


def test_generators_of_preloaded_modules_are_reseeded_unless_they_have_a_seed(tmp_path):
    (tmp_path / "library.py").write_text("from random import Random\nfree, fixed = Random(), Random(1)")
    script = "from library import *\nprint(free.random(), fixed.random())"
    host = run_scenario(tmp_path, script, run_two_ranks, "library")
    first = host.log(0).split()
    second = host.log(1).split()
    assert first[0] != second[0] and first[1] == second[1]

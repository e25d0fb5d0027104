"""Ranks in a container, with real processes: the container is one that has mounts and an
environment of its own and nothing else. tests/local/test_containers.py has real ones."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path

import pytest

from slurm_ft import env
from slurm_ft.agent.planner import RankPlan
from slurm_ft.agent.ranks import Exit, Ranks
from slurm_ft.agent.zygote_client import ZygoteSpec
from slurm_ft.containers.diagnosis import explain_start_failure
from slurm_ft.containers.probe import probe_container
from slurm_ft.containers.process import ENTRYPOINT
from slurm_ft.containers.runtimes import Container
from slurm_ft.errors import UsageError
from slurm_ft.processes import find_host_pid
from tests.waiting import until

PATH = f"{Path(sys.executable).parent}:/usr/bin:/bin"
UNSHARE = ("unshare", "--mount") if os.getuid() == 0 else ("unshare", "--map-current-user", "--mount")
INSIDE = Container((*UNSHARE, "env", "-i", f"PATH={PATH}", "COLOUR=green", "SHAPE=round", "RANK=image"))
NONE = Container(("sh", "-c", "echo 'Error: x: image not known' >&2; exit 125"))


class Host:
    """The ranks of a host, which run `command` in a container."""

    def __init__(self, folder: Path, command: tuple[str, ...], inside: Container = INSIDE, modules: str = "") -> None:
        self.folder = folder
        self.environment = {"COLOUR": "red", "SIZE": "small", "RANK": "0", "SHAPE": "flat"}
        self.ends: list[Exit] = []
        preload = ZygoteSpec(
            command, modules.split(",") if modules else (), self.environment, {"SHAPE": "flat"}, inside
        )
        self.ranks = Ranks(self.ends.append, preload)

    def start(self, *ranks: int) -> None:
        cpus = frozenset(os.sched_getaffinity(0))
        environment = {**self.environment, env.ERROR_FILE: str(self.folder / "e")}
        self.ranks.start([
            RankPlan(rank, rank, ("x",), {**environment, "RANK": str(rank)}, self.folder / f"{rank}.log", cpus)
            for rank in ranks
        ])  # fmt: skip

    def log(self, rank: int = 0) -> str:
        path = self.folder / f"{rank}.log"
        return path.read_text() if path.exists() else ""

    async def ended(self, count: int = 1) -> list[int]:
        await until(lambda: len(self.ends) >= count, what=f"{count} ranks have ended; log: {self.log()}")
        return [end.code for end in self.ends]


def tell(host: Callable[[], Host], story: Callable[[Host], Coroutine[None, None, None]]) -> Host:
    async def main() -> Host:
        here = host()
        try:
            await asyncio.wait_for(story(here), 30)
        finally:
            await here.ranks.clear(0.1)
            here.ranks.close()
        return here

    return asyncio.run(main())


def test_a_program_sees_the_images_variables_below_those_of_its_rank_and_the_users(tmp_path: Path) -> None:
    show = ("sh", "-c", "echo $COLOUR $SIZE $RANK $SHAPE")

    async def story(host: Host) -> None:
        host.start(0, 1)
        assert await host.ended(2) == [0, 0]

    host = tell(lambda: Host(tmp_path, show), story)
    assert (host.log(0), host.log(1)) == ("green small 0 flat\n", "green small 1 flat\n")


@pytest.mark.parametrize(
    ("command", "code", "words"),
    [
        (("sh", "-c", "exit 3"), 3, ""),
        (("sh", "-c", "kill -SEGV $$"), -signal.SIGSEGV, ""),
        (("no-such-program",), 127, "cannot start `no-such-program`: No such file"),
        (("/etc/passwd",), 126, "Permission denied"),
        (("python", "-c", "import os, sys; print(sys.argv, os.environ['RANK'])", "x y"), 0, "['-c', 'x y'] 0"),
    ],
)
def test_the_end_of_a_rank_is_told_as_without_a_container(
    tmp_path: Path, command: tuple[str, ...], code: int, words: str
) -> None:
    async def story(host: Host) -> None:
        host.start(0)
        assert await host.ended() == [code]

    assert words in tell(lambda: Host(tmp_path, command), story).log()


def test_ranks_are_forked_from_a_python_that_has_done_their_imports(tmp_path: Path) -> None:
    script = tmp_path / "program.py"
    script.write_text("import os, sys; print(os.environ['COLOUR'], 'decimal' in sys.modules)")

    async def story(host: Host) -> None:
        host.start(0)
        assert await host.ended() == [0]

    host = tell(lambda: Host(tmp_path, ("python", str(script)), modules="decimal"), story)
    assert host.log() == "green True\n"


def test_a_rank_can_be_killed_and_the_next_attempt_uses_the_same_container(tmp_path: Path) -> None:
    command = ("sh", "-c", "echo $PPID; exec sleep 60")

    async def story(host: Host) -> None:
        for attempt in (1, 2):
            host.start(0)
            await until(lambda lines=attempt: host.log().count("\n") == lines and host.ranks.pids)
            assert host.ranks.signal(signal.SIGKILL, 0)
            assert (await host.ended(attempt))[-1] == -signal.SIGKILL
        first, second = host.log().split()
        assert first == second

    tell(lambda: Host(tmp_path, command), story)


def test_a_container_that_does_not_come_up_ends_each_attempt_with_the_reason(tmp_path: Path) -> None:
    async def story(host: Host) -> None:
        for attempt in (1, 2):
            host.start(0)
            assert await host.ended(attempt) == [127] * attempt

    host = tell(lambda: Host(tmp_path, ("true",), NONE), story)
    why = "the container has not come up: the image cannot be had: x: image not known"
    assert host.log() == f"slurm-ft: {why}\n" * 2
    assert json.loads((tmp_path / "e").read_text())["message"]["message"] == why


def test_a_stop_while_the_container_comes_up_leaves_no_rank_behind(tmp_path: Path) -> None:
    async def story(host: Host) -> None:
        host.start(0)
        await host.ranks.clear(0.05)
        assert not host.ranks and not host.ends

    tell(lambda: Host(tmp_path, ("true",), Container(("sleep", "60"))), story)


@pytest.mark.parametrize(
    ("inside", "why"),
    [
        (NONE, "the image cannot be had"),
        (Container(why="this host has no podman"), "this host has no podman"),
        (Container(("no-such-runtime",)), "`no-such-runtime` cannot be started: No such file"),
    ],
)
def test_a_container_is_looked_at_before_there_are_ranks(inside: Container, why: str) -> None:
    asyncio.run(probe_container(INSIDE, "python3"))
    with pytest.raises(UsageError, match=why):
        asyncio.run(probe_container(inside, "python3"))


def test_a_child_is_known_by_the_number_that_it_has_in_its_container(tmp_path: Path) -> None:
    (tmp_path / "7/task/7").mkdir(parents=True)
    (tmp_path / "7/task/7/children").write_text("8 9 10 ")
    for pid, names in (("9", "9\t2"), ("10", "10\t3")):  # 8 has just ended
        (tmp_path / pid).mkdir()
        (tmp_path / pid / "status").write_text(f"Pid:\t{pid}\nNSpid:\t{names}\nNSpgid:\t0\n")
    assert [find_host_pid(7, inner, tmp_path) for inner in (2, 3, 4)] == [9, 10, 0]


def test_a_container_without_the_hosts_network_says_so() -> None:
    done = subprocess.run(
        [sys.executable, "-I", "-S", ENTRYPOINT, "@nobody"], capture_output=True, text=True, timeout=30
    )
    assert explain_start_failure(done.stderr, done.returncode) == "the container hides the host's network"

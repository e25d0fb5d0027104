"""Tests ranks in a minimal container: a mount namespace with its own environment.

See tests/processes/local/test_containers.py for real runtimes.
"""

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
from slurm_ft.agent.containers.probe import probe_container
from slurm_ft.agent.containers.process import ENTRYPOINT, explain_start_failure
from slurm_ft.agent.containers.runtimes import Container
from slurm_ft.agent.planner import RankPlan
from slurm_ft.agent.ranks import Exit, Ranks
from slurm_ft.agent.zygote.client import ZygoteSpec
from slurm_ft.errors import UsageError
from slurm_ft.util.processes import find_host_pid
from tests.support.waiting import until

PATH = f"{Path(sys.executable).parent}:/usr/bin:/bin"
UNSHARE = ("unshare", "--mount") if os.getuid() == 0 else ("unshare", "--map-current-user", "--mount")
WORKING = Container((*UNSHARE, "env", "-i", f"PATH={PATH}", "COLOUR=green", "SHAPE=round", "RANK=image"))
MISSING_IMAGE = Container(("sh", "-c", "echo 'Error: x: image not known' >&2; exit 125"))


class Host:
    """The ranks of a host, which run `command` in a container."""

    def __init__(
        self, folder: Path, command: tuple[str, ...], container: Container = WORKING, modules: str = ""
    ) -> None:
        self.folder = folder
        self.environment = {"COLOUR": "red", "SIZE": "small", "RANK": "0", "SHAPE": "flat"}
        self.exits: list[Exit] = []
        preload = ZygoteSpec(
            command, modules.split(",") if modules else (), self.environment, {"SHAPE": "flat"}, container
        )
        self.ranks = Ranks(self.exits.append, preload)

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

    async def wait_exits(self, count: int = 1) -> list[int]:
        await until(lambda: len(self.exits) >= count, what=f"{count} ranks have ended; log: {self.log()}")
        await self.ranks.logs.flush()
        return [end.code for end in self.exits]


def run_scenario(host: Callable[[], Host], scenario: Callable[[Host], Coroutine[None, None, None]]) -> Host:
    async def main() -> Host:
        node = host()
        try:
            await asyncio.wait_for(scenario(node), 30)
        finally:
            await node.ranks.clear(0.1)
            node.ranks.close()
            await node.ranks.logs.flush()
        return node

    return asyncio.run(main())


def test_rank_and_user_variables_override_the_image(tmp_path: Path) -> None:
    show = ("sh", "-c", "echo $COLOUR $SIZE $RANK $SHAPE")

    async def scenario(host: Host) -> None:
        host.start(0, 1)
        assert await host.wait_exits(2) == [0, 0]

    host = run_scenario(lambda: Host(tmp_path, show), scenario)
    assert (host.log(0), host.log(1)) == ("green small 0 flat\n", "green small 1 flat\n")


@pytest.mark.parametrize(
    ("command", "code", "output"),
    [
        (("sh", "-c", "exit 3"), 3, ""),
        (("sh", "-c", "kill -SEGV $$"), -signal.SIGSEGV, ""),
        (("no-such-program",), 127, "cannot start `no-such-program`: No such file"),
        (("/etc/passwd",), 126, "Permission denied"),
        (("python", "-c", "import os, sys; print(sys.argv, os.environ['RANK'])", "x y"), 0, "['-c', 'x y'] 0"),
    ],
)
def test_exit_codes_match_those_without_a_container(
    tmp_path: Path, command: tuple[str, ...], code: int, output: str
) -> None:
    async def scenario(host: Host) -> None:
        host.start(0)
        assert await host.wait_exits() == [code]

    assert output in run_scenario(lambda: Host(tmp_path, command), scenario).log()


def test_modules_are_preloaded_in_the_container(tmp_path: Path) -> None:
    script = tmp_path / "program.py"
    script.write_text("import os, sys; print(os.environ['COLOUR'], 'decimal' in sys.modules)")

    async def scenario(host: Host) -> None:
        host.start(0)
        assert await host.wait_exits() == [0]

    host = run_scenario(lambda: Host(tmp_path, ("python", str(script)), modules="decimal"), scenario)
    assert host.log() == "green True\n"


def test_restart_reuses_the_container(tmp_path: Path) -> None:
    command = ("sh", "-c", "echo $PPID; exec sleep 60")

    async def scenario(host: Host) -> None:
        for attempt in (1, 2):
            host.start(0)
            await until(lambda lines=attempt: host.log().count("\n") == lines and host.ranks.pids)
            assert host.ranks.signal(signal.SIGKILL, 0)
            assert (await host.wait_exits(attempt))[-1] == -signal.SIGKILL
        first, second = host.log().split()
        assert first == second

    run_scenario(lambda: Host(tmp_path, command), scenario)


def test_start_failure_is_reported_for_each_attempt(tmp_path: Path) -> None:
    async def scenario(host: Host) -> None:
        for attempt in (1, 2):
            host.start(0)
            assert await host.wait_exits(attempt) == [127] * attempt

    host = run_scenario(lambda: Host(tmp_path, ("true",), MISSING_IMAGE), scenario)
    error = "the container failed to start: cannot load the image: x: image not known"
    assert host.log() == f"slurm-ft: {error}\n" * 2
    assert json.loads((tmp_path / "e").read_text())["message"]["message"] == error


def test_clear_during_startup_leaves_no_rank(tmp_path: Path) -> None:
    async def scenario(host: Host) -> None:
        host.start(0)
        await host.ranks.clear(0.05)
        assert not host.ranks and not host.exits

    run_scenario(lambda: Host(tmp_path, ("true",), Container(("sleep", "60"))), scenario)


@pytest.mark.parametrize(
    ("container", "error"),
    [
        (MISSING_IMAGE, "cannot load the image"),
        (Container(error="cannot find podman"), "cannot find podman"),
        (Container(("no-such-runtime",)), "cannot start `no-such-runtime`: No such file"),
    ],
)
def test_probe_rejects_unusable_containers(container: Container, error: str) -> None:
    asyncio.run(probe_container(WORKING, "python3"))
    with pytest.raises(UsageError, match=error):
        asyncio.run(probe_container(container, "python3"))


def test_container_pid_maps_to_host_pid(tmp_path: Path) -> None:
    (tmp_path / "7/task/7").mkdir(parents=True)
    (tmp_path / "7/task/7/children").write_text("8 9 10 ")
    for pid, names in (("9", "9\t2"), ("10", "10\t3")):  # 8 has just ended
        (tmp_path / pid).mkdir()
        (tmp_path / pid / "status").write_text(f"Pid:\t{pid}\nNSpid:\t{names}\nNSpgid:\t0\n")
    assert [find_host_pid(7, inner, tmp_path) for inner in (2, 3, 4)] == [9, 10, 0]


def test_isolated_network_is_reported() -> None:
    done = subprocess.run(
        [sys.executable, "-I", "-S", ENTRYPOINT, "@nobody"], capture_output=True, text=True, timeout=30
    )
    assert explain_start_failure(done.stderr, done.returncode) == "the container does not share the host's network"

"""Runs with ranks in real containers recover as usual and leave nothing behind."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from slurm_ft import env
from slurm_ft.core.events import Kind
from tests.processes.local.running import Run
from tests.support import images
from tests.support.images import Image
from tests.support.processes import lives
from tests.support.waiting import STARTUP, wait_until


@pytest.fixture(scope="module", params=["podman", "apptainer"])
def image(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Image:
    if why := images.unavailable_reason(request.param):
        pytest.skip(why)
    return images.make(request.param, tmp_path_factory.mktemp(request.param))


@pytest.fixture
def inside(run: Run, image: Image) -> Iterator[Run]:
    """A run with ranks in containers. Checks afterwards that no container remains."""
    run.environment |= image.environ
    yield run
    wait_until(lambda: not _processes_with(run), STARTUP, "no process in a container is left")
    if image.runtime == "podman":
        wait_until(lambda: not _podman(run, "ps", "--all", "--quiet"), STARTUP, "no container is left")


def _podman(run: Run, *arguments: str) -> str:
    result = subprocess.run(
        ["podman", *arguments], env=run.environment, capture_output=True, text=True, timeout=STARTUP
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def _processes_with(run: Run, *variables: str) -> list[int]:
    """Returns the run's processes, in containers or not, whose environment has these NAME=VALUE entries."""
    pids = []
    wanted = {f"{env.RUN}={run.paths.root}", *variables}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            if wanted <= set(Path("/proc", name, "environ").read_bytes().decode(errors="replace").split("\0")):
                pids.append(int(name))
    return pids


def test_rank_and_agent_recover_and_no_container_remains(inside: Run, image: Image) -> None:
    run = inside.start("--replicas=2", *image.options, command=("python", str(inside.program)))
    run.trains(0)
    run.inject(0, "kill")
    run.trains(0, 2)
    killed = run.until(Kind.RANK_FAILED, 0).data
    assert (killed["signal"], killed["what"]) == ("SIGKILL", "rank 0 was killed by SIGKILL")
    assert run.attempts(0) == [(1, ""), (2, "in place")]
    run.trains(1)
    ranks = _processes_with(run, f"{env.REPLICA}=1", f"{env.ATTEMPT}=1")
    assert {Path(f"/proc/{pid}/cgroup").read_text() for pid in ranks} == {Path("/proc/self/cgroup").read_text()}
    os.kill(run.agent(1), signal.SIGKILL)
    run.trains(1, 2)
    assert ranks and not any(lives(pid) for pid in ranks)
    assert [event.data["step"] for event in run.events(Kind.STEP_LAUNCHED, 1)] == [1, 2]
    assert run.finished() == 0

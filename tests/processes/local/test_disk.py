"""Training continues while the run folder's file system is full or frozen."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy
from tests.processes.local.running import PYTHON, Run, a_run
from tests.support.processes import stat

PROGRAM = """
import os, time
from pathlib import Path
from slurm_ft.train import report

folder, step = Path(os.environ["RUN_TEST"]), 0
alive = folder / f"alive-{os.environ['SLURM_FT_REPLICA']}"
while not (folder / "finish").exists():
    step += 1
    alive.with_suffix(".new").write_text(str(step))
    alive.with_suffix(".new").replace(alive)
    report(step=step)
    time.sleep(0.02)
"""


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 1 MB."""
    mount_point = tmp_path / "disk"
    mount_point.mkdir()
    result = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=1m,mode=700", "slurm-ft-test", str(mount_point)],
        capture_output=True,
        text=True,
    )
    if result.returncode:
        pytest.skip(f"no file system can be mounted here: {result.stderr.strip()}")
    try:
        yield mount_point
    finally:
        subprocess.run(["umount", "-l", str(mount_point)], check=True)


def step_of(run: Run, replica: int) -> int:
    return int((run.folder / f"alive-{replica}").read_text())


def test_full_disk_delays_events_but_not_training_or_restarts(tmp_path: Path, small_disk: Path) -> None:
    with a_run(tmp_path) as run:
        run.paths = type(run.paths)(small_disk / "run")
        run.program.write_text(PROGRAM)
        run.start("--replicas=2", command=(PYTHON, str(run.program)))
        for replica in (0, 1):
            run.until(Kind.PROGRESSED, replica)
        # The restart deletes the dead rank's records. Their blocks must not become free.
        for number, record in enumerate((run.paths.root / "holdings").glob("*/*")):
            os.link(record, small_disk / f"held-{number}")
        fill = small_disk / "fill"
        with pytest.raises(OSError, match="No space"), open(fill, "wb", buffering=0) as file:
            while True:
                file.write(b"x" * 4096)
        agent = run.agent(1)
        # Fill the last block, to which the controller still appends. Readers skip empty lines.
        with pytest.raises(OSError, match="No space"), open(run.paths.events, "ab", buffering=0) as events:
            while True:
                events.write(b"\n")
        before = len(run.paths.events.read_bytes())
        rank = _rank_of(run, agent)
        os.kill(rank, signal.SIGKILL)
        run.wait_until(lambda: _rank_of(run, agent) not in (0, rank), "the rank restarts on a full disk")
        earlier = step_of(run, 0), step_of(run, 1)
        run.wait_until(lambda: step_of(run, 0) > earlier[0] and step_of(run, 1) != earlier[1], "both train")
        assert len(run.paths.events.read_bytes()) == before
        fill.unlink()
        run.noted("No space left on device")
        assert run.attempts(1) == [(1, ""), (2, "in place")]
        assert run.finished() == 0
        json.loads(run.paths.state.read_text())


def _rank_of(run: Run, agent: int) -> int:
    """Returns the pid of the agent's rank, or 0 if there is none."""
    for pid, _ in run.ours():
        try:
            state, parent = stat(pid)[:2]
            variables = Path(f"/proc/{pid}/environ").read_bytes()
        except OSError:
            continue
        is_rank = b"SLURM_FT_ATTEMPT=" in variables and b"SLURM_FT_ATTEMPT=0" not in variables
        if is_rank and int(parent) == agent and state not in "ZX":
            return pid
    return 0


@pytest.fixture
def frozen(tmp_path: Path) -> Iterator[Freezer]:
    freezer = Freezer(tmp_path)
    try:
        yield freezer
    finally:
        freezer.close()


class Freezer:
    """An ext4 file system on a loop device. While it is frozen, writes block."""

    def __init__(self, folder: Path) -> None:
        image = folder / "image"
        self.mount_point = folder / "disk"
        self.mount_point.mkdir()
        image.write_bytes(b"")
        os.truncate(image, 16 << 20)
        self._frozen = False
        for argv in (["mkfs.ext4", "-q", "-F", str(image)], ["mount", "-o", "loop", str(image), str(self.mount_point)]):
            try:
                result = subprocess.run(argv, capture_output=True, text=True, timeout=30)
            except FileNotFoundError:
                pytest.skip(f"there is no {argv[0]} here")
            if result.returncode:
                pytest.skip(f"no file system can be mounted here: {result.stderr.strip()}")

    def freeze(self) -> None:
        subprocess.run(["fsfreeze", "-f", str(self.mount_point)], check=True, timeout=30)
        self._frozen = True

    def thaw(self) -> None:
        if self._frozen:
            subprocess.run(["fsfreeze", "-u", str(self.mount_point)], check=True, timeout=30)
            self._frozen = False

    def close(self) -> None:
        self.thaw()
        subprocess.run(["umount", "-l", str(self.mount_point)], check=True, timeout=30)


def test_frozen_file_system_delays_restarts_but_not_training(tmp_path: Path, frozen: Freezer) -> None:
    """Heartbeats and failure detection need no disk, so the stall must not mark any agent as lost."""
    with a_run(tmp_path) as run:
        run.paths = type(run.paths)(frozen.mount_point / "run")
        run.program.write_text(PROGRAM)
        try:
            run.start_with(Policy(agent_timeout=5.0), replicas=2, command=(PYTHON, str(run.program)))
            for replica in (0, 1):
                run.until(Kind.PROGRESSED, replica)
            agent = run.agent(1)
            frozen.freeze()
            os.kill(_rank_of(run, agent), signal.SIGKILL)
            earlier = step_of(run, 0)
            # At 0.02 s per training step, this exceeds the agent timeout.
            run.wait_until(lambda: step_of(run, 0) > earlier + 350, "the other replica keeps training")
        finally:
            frozen.thaw()
        run.noted("is not responding")
        run.wait_until(lambda: run.attempts(1) == [(1, ""), (2, "in place")])
        assert not run.events(Kind.AGENT_LOST)
        assert len(run.events(Kind.STEP_LAUNCHED)) == 2
        assert run.finished() == 0

"""`titan` writes requested checkpoints, and a later session resumes from them."""

from __future__ import annotations

import itertools
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import titan_workers

from slurm_ft.core.events import Event, Kind
from tests.event_logs import logged
from tests.waiting import STARTUP, wait_until

SLURM_FT = str(Path(sys.executable).with_name("slurm-ft"))


def start(folder: Path, *titan: str) -> subprocess.Popen[bytes]:
    argv = [SLURM_FT, "run", "--cluster=local", f"--run-dir={folder}", "--replicas=2", "--min-replicas=2"]
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("SLURM_", "TORCHFT_"))}
    environ["PYTHONPATH"] = str(Path(__file__).parent)
    return subprocess.Popen([*argv, "--", "titan", *titan], env=environ, stderr=subprocess.DEVNULL)


def events(folder: Path, kind: Kind) -> list[Event]:
    return logged(folder / "events.jsonl", kind)


def until(true: Any, process: subprocess.Popen[bytes], seconds: float = 90.0) -> Any:
    return wait_until(true, seconds, exited=lambda: process.poll() is not None)


def until_commit(folder: Path, process: subprocess.Popen[bytes], step: int) -> None:
    """Waits for a new run to commit this sync step."""
    until(
        lambda: [e for e in events(folder, Kind.COMMIT) if e.data["committed"] and e.data["step"] >= step],
        process,
        STARTUP,
    )


def test_resume_after_a_time_limit_warning(tmp_path: Path) -> None:
    """No regular sync step is in reach, so each checkpoint needs an early one."""
    folder = tmp_path / "run"
    titan = (
        "--config=uneven_titan:config",
        "--steps=60000",
        "--sync-steps=20000",
        "--fragments=2",
        "--fault_tolerance.fragment_sync_delay=1",
    )
    first = start(folder, *titan)
    try:
        until(
            lambda: [e for e in events(folder, Kind.PROGRESS) if e.replica == 1 and e.data["step"] > 2], first, STARTUP
        )
        first.send_signal(signal.SIGUSR2)
        assert first.wait(60) == 75
    finally:
        first.kill()
        first.wait()
    [ended] = events(folder, Kind.SAVE_ENDED)
    assert ended.data["complete"], ended.data
    step = ended.data["step"]
    path = Path(ended.data["path"])
    assert path.name == f"step-{step}" and (path / "rank-0.pt").exists()
    assert json.loads((folder / "saved.json").read_text())["saves"][0]["step"] == step
    (folder / "titan" / "saves" / "step-9999").mkdir()  # begun and never finished: not to be taken

    second = start(folder, *titan)
    try:
        until(lambda: len(events(folder, Kind.PROGRESSED)) == 4, second, STARTUP)
        stop = subprocess.run([SLURM_FT, "stop", str(folder)], capture_output=True, text=True)
        assert second.wait(60) == 143
    finally:
        second.kill()
        second.wait()
    commits = [e for e in events(folder, Kind.COMMIT) if e.data["attempt"] == 2]
    assert min(e.data["train_step"] for e in commits) > step
    logs = "".join(path.read_text() for path in folder.glob("replicas/*/attempt_2/0.log"))
    assert logs.count(f"resumed from the checkpoint of step {step}") == 2
    assert "healed" not in logs
    traces = [list(map(json.loads, (folder / f"trace.{replica}").read_text().splitlines())) for replica in range(2)]
    for _, saved, resumed, stopped in traces:
        assert resumed == saved | {"at": "_load"} and saved["step"] == step
        assert f"last checkpoint (training step {stopped['step']})" in stop.stderr
    assert min(trace[1]["batches"] for trace in traces) == step
    for fast, slow in zip(*traces, strict=True):
        assert (fast["step"], fast["weights"]) == (slow["step"], slow["weights"])


def test_losing_all_replicas_without_a_checkpoint_skips_no_steps(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    run = start(folder, "--config=titan_workers:llama", "--steps", "60000", "--sync-steps", "6")
    try:
        until_commit(folder, run, 3)
        argv = [SLURM_FT, "inject", str(folder), "--kind", "kill", "--replica"]
        for kill in [subprocess.Popen([*argv, str(replica)], stdout=subprocess.DEVNULL) for replica in range(2)]:
            assert kill.wait(30) == 0

        def later(replica: int) -> list[int]:
            commits = [e.data for e in events(folder, Kind.COMMIT) if e.replica == replica]
            return [data["train_step"] for data in commits if data["committed"] and data["attempt"] == 2]

        until(lambda: min(len(later(0)), len(later(1))) > 3, run)
        (folder / "stop").touch()
        assert run.wait(60) == 143
    finally:
        run.kill()
        run.wait()
    for steps in map(later, range(2)):
        assert max(b - a for a, b in itertools.pairwise(steps)) <= 6, steps


@pytest.mark.long
def test_losing_all_replicas_resumes_from_the_checkpoint(tmp_path: Path) -> None:
    """Each replica restarts while the last quorum still lists its peer's previous attempt."""
    folder = tmp_path / "run"
    run = start(folder, "--steps", "60000", "--sync-steps", "6")
    try:
        until_commit(folder, run, 6)
        (folder / "save").touch()
        [saved] = until(lambda: events(folder, Kind.SAVE_ENDED), run)
        step = saved.data["step"]
        assert saved.data["complete"] and step > 0
        argv = [SLURM_FT, "inject", str(folder), "--kind", "kill", "--replica"]
        for kill in [subprocess.Popen([*argv, str(replica)], stdout=subprocess.DEVNULL) for replica in range(2)]:
            assert kill.wait(30) == 0

        def later(replica: int) -> list[Event]:
            commits = [e for e in events(folder, Kind.COMMIT) if e.replica == replica and e.data["committed"]]
            return [e for e in commits if e.data["attempt"] == 2 and e.data["train_step"] > step + 6]

        until(lambda: later(0) and later(1), run)
        (folder / "stop").touch()
        assert run.wait(60) == 143
    finally:
        run.kill()
        run.wait()
    logs = [path.read_text() for path in folder.glob("replicas/*/attempt_2/0.log")]
    assert len(logs) == 2 and all(f"resumed from the checkpoint of step {step}" in log for log in logs), logs


def test_full_disk_raises_oserror_and_leaves_no_file(in_fork: Any, tmp_path: Path) -> None:
    """After a failed write, torch closes its archive, which raises a less helpful error."""
    in_fork(titan_workers.write_to_a_full_disk, tmp_path)
    assert list(tmp_path.iterdir()) == []

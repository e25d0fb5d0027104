"""Kept state with a real keeper and SIGKILL."""

from __future__ import annotations

import itertools
import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import kept_workers
import pytest
import replicas

from slurm_ft import env
from slurm_ft.keeper.address import socket_path
from slurm_ft.keeper.client import KeeperClient
from slurm_ft.util.processes import die_with_parent
from tests.support.waiting import STARTUP, wait_until


def exit_code(process: Any) -> int:
    wait_until(lambda: not process.is_alive(), STARTUP, "the training exits")
    return process.exitcode


class Trial:
    """One training in a folder, with a keeper that outlives its processes."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        argv = [sys.executable, "-m", "slurm_ft.keeper.server", f"--run-dir={folder}", "--host=h"]
        self.keeper = subprocess.Popen(argv, preexec_fn=die_with_parent(os.getpid()))
        self.path = socket_path(folder, "h")
        KeeperClient.connect(self.path, STARTUP).close()  # It has a pid before it listens.
        self.environment = {env.KEEPER: str(self.path), env.REPLICA: "0", "RANK": "0", "WORLD_SIZE": "1"}

    def start(self, mode: str, work: Any = kept_workers.train, **options: Any) -> Any:
        arguments = (str(self.folder), self.environment, mode, options)
        process = replicas.CONTEXT.Process(target=work, args=arguments, daemon=True)
        process.start()
        return process

    def run(self, mode: str, **options: Any) -> dict[str, Any]:
        """Trains to the end, and returns the merged start and end reports."""
        process = self.start(mode, **options)
        assert exit_code(process) == 0, self.reports
        return self.reports[-2] | self.reports[-1]

    def run_with_kills(self, mode: str, seed: int, max_kills: int, **options: Any) -> dict[str, Any]:
        """The first kill is at a fixed step. On a busy machine, the timed ones may all miss the training."""
        first = self.start(mode, dies_at=11, **options)
        assert exit_code(first) == -signal.SIGKILL, self.reports
        rng = random.Random(seed)
        for _ in range(max_kills - 1):
            before = len(self.reports)
            process = self.start(mode, **options)
            wait_until(lambda before=before: len(self.reports) > before, STARTUP)
            process.join(rng.uniform(0.01, 0.2))
            if process.exitcode == 0:
                return self.reports[-1]
            process.kill()
            process.join()
        self.run(mode, **options)
        return self.reports[-1]

    @property
    def reports(self) -> list[dict[str, Any]]:
        file = self.folder / "reports"
        return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []

    @property
    def starts(self) -> list[dict[str, Any]]:
        return [line for line in self.reports if "source" in line]

    def close(self) -> None:
        self.keeper.terminate()
        self.keeper.wait(STARTUP)


@pytest.fixture
def trial(tmp_path: Path) -> Iterator[Trial]:
    result = Trial(tmp_path)
    yield result
    result.close()


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """The training without any keeper."""
    folder = tmp_path_factory.mktemp("undisturbed")
    process = replicas.CONTEXT.Process(target=kept_workers.train, args=(str(folder), {}, "off", {}))
    process.start()
    assert exit_code(process) == 0
    value: dict[str, Any] = json.loads((folder / "reports").read_text().splitlines()[-1])
    return value


@pytest.mark.long
def test_repeated_kills_give_the_undisturbed_result(trial: Trial, undisturbed: dict[str, Any]) -> None:
    """Weights, moments, buffers, schedule and RNG states are restored. A kill during an optimizer step falls back to
    the last snapshot."""
    assert trial.run_with_kills("both", 1, 12, every=5) == undisturbed
    assert any(start["source"] == "live" for start in trial.starts)


def test_resumes_from_the_newest_valid_snapshot(trial: Trial, undisturbed: dict[str, Any]) -> None:
    assert trial.run_with_kills("snapshot", 3, 12, every=3) == undisturbed
    sources = [start["source"] for start in trial.starts]
    assert "snapshot" in sources and set(sources) <= {"snapshot", "none"}
    steps = [start["step"] for start in trial.starts]
    # The first step of each process gets a snapshot too.
    assert all(step % 3 == 0 or step - before in (0, 1) for before, step in itertools.pairwise(steps)), steps


def test_live_state_is_the_last_completed_step(trial: Trial) -> None:
    first = trial.run("live", steps=17, drop=False)
    again = trial.run("live", steps=17, drop=False)
    assert (first["source"], first["step"], first["why"]) == ("none", 0, "the keeper has no live state")
    assert (again["source"], again["step"]) == ("live", 17)
    assert again["end"] == first["end"] and again["random"] == first["random"]


def test_state_of_another_model_is_dropped(trial: Trial) -> None:
    trial.run("both", steps=3, drop=False)
    result = trial.run("both", steps=3, width=24)
    assert result["source"] == "none"
    assert "the kept live state belongs to another model" in result["why"]
    with KeeperClient.connect(trial.path) as client:
        assert client.names() == {}


def test_training_continues_without_a_keeper(trial: Trial, undisturbed: dict[str, Any]) -> None:
    trial.close()
    result = trial.run("both")
    assert "cannot connect to the keeper" in result["why"]
    assert result["end"] == undisturbed["end"]

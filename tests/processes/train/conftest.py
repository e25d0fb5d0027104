"""Fixtures that run replicas as local processes. Tests are skipped without the packages that they need."""

from __future__ import annotations

import importlib.util
import multiprocessing
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.waiting import WaitTimeout

NEEDED = ("torch", "torchft", "torchtitan", "tokenizers")
MISSING = [name for name in NEEDED if importlib.util.find_spec(name) is None]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    if MISSING:
        reason = f"needs {', '.join(MISSING)}: pip install 'slurm-ft[train]'"
        for item in items:
            if Path(__file__).parent in item.path.parents and ("torchft" in MISSING or "titan" in item.path.name):
                item.add_marker(pytest.mark.skip(reason=reason))


@pytest.fixture
def start_run(tmp_path: Path) -> Iterator[Callable[..., Any]]:
    """Creates a `replicas.Run` in its own directory, and kills its processes after the test."""
    import replicas

    runs: list[Any] = []

    def make(count: int, **lighthouse: int) -> Any:
        folder = tmp_path / f"run{len(runs)}"
        folder.mkdir()
        runs.append(replicas.Run(folder, count, **lighthouse))
        return runs[-1]

    yield make
    for run in runs:
        run.close()


@pytest.fixture
def in_fork() -> Callable[..., None]:
    """Runs a function in a forked process that has torch, and fails with its traceback."""
    import replicas

    def call(function: Callable[..., None], *arguments: Any) -> None:
        receiver, sender = multiprocessing.Pipe(duplex=False)
        process = replicas.CONTEXT.Process(target=replicas.call_and_report, args=(sender, function, arguments))
        process.start()
        sender.close()
        if not receiver.poll(replicas.DEADLINE):
            process.kill()
            process.join()
            raise WaitTimeout(f"{function.__name__} has not returned within {replicas.DEADLINE:g} s")
        failure = receiver.recv()
        process.kill() if failure else process.join()
        process.join()
        if failure:
            pytest.fail(failure, pytrace=False)

    return call

"""`titan` writes requested checkpoints, and a later session resumes from them."""

from __future__ import annotations

import itertools
import json
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import narrow_llama
import pytest
import titan_workers

from slurm_ft.core.events import Kind
from tests.processes.local.running import Run, a_run


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    with a_run(tmp_path) as run:
        run.environment["PYTHONPATH"] = narrow_llama.FOLDER
        yield run


def start(run: Run, *titan: str) -> None:
    run.start("--replicas=2", "--min-replicas=2", command=("titan", *titan))


def committed_steps(run: Run, replica: int, attempt: int) -> list[int]:
    votes = [event.data for event in run.events(Kind.COMMIT, replica)]
    return [vote["train_step"] for vote in votes if vote["committed"] and vote["attempt"] == attempt]


def until_both_commit(run: Run, attempt: int, count: int) -> None:
    for replica in range(2):
        run.until(Kind.COMMIT, replica, lambda e: e.data["committed"] and e.data["attempt"] == attempt, count=count)


def kill_both(run: Run) -> None:
    """Kills them at the same time, so that neither heals the other."""
    with ThreadPoolExecutor() as pool:
        kills = [pool.submit(run.inject, replica, "kill") for replica in range(2)]
    for kill in kills:
        kill.result()


def test_resume_after_a_time_limit_warning(run: Run) -> None:
    """No regular sync step is in reach, so each checkpoint needs an early one."""
    folder = run.paths.root
    titan = (
        "--config=uneven_titan:config",
        "--steps=60000",
        "--sync-steps=20000",
        "--fragments=2",
        "--fault_tolerance.fragment_sync_delay=1",
    )
    start(run, *titan)
    run.until(Kind.PROGRESS, 1, lambda event: event.data["step"] > 2)
    run.head.send_signal(signal.SIGUSR2)
    assert run.ended()[0] == 75
    [ended] = run.events(Kind.SAVE_ENDED)
    assert ended.data["complete"], ended.data
    step = ended.data["step"]
    path = Path(ended.data["path"])
    assert path.name == f"step-{step}" and (path / "rank-0.pt").exists()
    assert json.loads((folder / "saved.json").read_text())["saves"][0]["step"] == step
    (folder / "titan" / "saves" / "step-9999").mkdir()  # begun and never finished: not to be taken

    start(run, *titan)
    run.until(Kind.PROGRESSED, count=4)
    stop = run.call("stop", str(folder))
    assert run.ended()[0] == 143
    commits = [e for e in run.events(Kind.COMMIT) if e.data["attempt"] == 2]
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


def test_losing_all_replicas_skips_no_steps_and_resumes_once_there_is_a_checkpoint(run: Run) -> None:
    """Each replica restarts while the last quorum still lists its peer's previous attempt."""
    sync_steps = 3
    start(run, "--config=narrow_llama:paced_debugmodel", "--steps=60000", f"--sync-steps={sync_steps}")
    until_both_commit(run, attempt=1, count=4)
    kill_both(run)
    until_both_commit(run, attempt=2, count=4)
    for replica in range(2):
        steps = committed_steps(run, replica, attempt=2)
        assert max(b - a for a, b in itertools.pairwise(steps)) <= sync_steps, steps

    (run.paths.root / "save").touch()
    saved = run.until(Kind.SAVE_ENDED).data
    assert saved["complete"]
    kill_both(run)
    until_both_commit(run, attempt=3, count=3)
    (run.paths.root / "stop").touch()
    assert run.ended()[0] == 143
    for replica in range(2):
        assert f"resumed from the checkpoint of step {saved['step']}" in run.log(replica, 3)
        assert max(committed_steps(run, replica, attempt=3)) > saved["step"] + sync_steps


def test_full_disk_raises_oserror(in_fork: Any, tmp_path: Path) -> None:
    """After a failed write, torch closes its archive, which raises a less helpful error."""
    in_fork(titan_workers.write_to_a_full_disk, tmp_path)


@pytest.mark.parametrize(("written", "rank", "ranks"), [(1, 0, 2), (1, 1, 2), (2, 0, 1)])
def test_each_rank_names_another_number_of_ranks(in_fork, tmp_path, written, rank, ranks):
    in_fork(titan_workers.read_with_other_ranks, tmp_path, written, rank, ranks)


def final_writes(run: Run) -> list[Any]:
    """Leaves out the last state, which is reported ahead of the final model."""
    return [event for event in run.events(Kind.CHECKPOINT_ENDED) if event.data.get("final")]


def start_with_bad_mount(run: Run, fault: str, steps: int, suffixes: str = ".pt .distcp") -> None:
    run.environment.update(MOUNT_FAULT=fault, MOUNT_SUFFIXES=suffixes)
    command = ("titan", "--config=bad_mount_titan:config", f"--steps={steps}", "--sync-steps=3")
    run.start("--replicas=2", "--min-replicas=2", "--ranks-per-node=2", command=command)


def test_a_peer_saves_for_a_stop_if_a_mount_hangs(run: Run) -> None:
    start_with_bad_mount(run, "hang", steps=60000)
    until_both_commit(run, attempt=1, count=2)
    (run.paths.root / "stop").touch()
    assert run.ended()[0] == 143
    [ended] = run.events(Kind.SAVE_ENDED)
    assert ended.data["complete"]
    path = Path(ended.data["path"])
    assert sorted(path.parent.rglob("*")) == [path, path / "rank-0.pt", path / "rank-1.pt"]


def test_a_peer_writes_the_final_model_if_a_mount_returns_errors(run: Run) -> None:
    start_with_bad_mount(run, "error", steps=6)
    assert run.ended()[0] == 0
    results = [(event.replica, "error" in event.data) for event in final_writes(run)]
    assert results == [(0, True), (1, False)]
    assert not run.events(Kind.RANK_FAILED)
    assert (run.paths.root / "titan/final/step-6/.metadata").exists()
    assert not list(run.paths.root.rglob(".draft*"))


@pytest.mark.parametrize("fault", ["error", "kill"])
def test_a_failed_export_repeats_no_training(run: Run, fault: str) -> None:
    run.environment.update(MOUNT_FAULT=f"{fault} in the first attempt", MOUNT_SUFFIXES=".distcp")
    command = ("titan", "--config=bad_mount_titan:config", "--steps=6", "--sync-steps=3")
    run.start("--replicas=1", "--ranks-per-node=2", command=command)
    assert run.ended()[0] == 0
    errors = [event.data["error"] for event in run.events(Kind.CHECKPOINT_ENDED) if "error" in event.data]
    assert fault == "kill" or errors == ["rank 0: OSError: [Errno 5] Input/output error (in rank 1)"]
    assert committed_steps(run, 0, attempt=1) == [3, 6]
    assert committed_steps(run, 0, attempt=2) == []
    assert (run.paths.root / "titan/final/step-6/.metadata").exists()


def test_a_peer_writes_the_final_model_for_a_stop_if_the_export_hangs(run: Run) -> None:
    start_with_bad_mount(run, "hang", steps=6, suffixes=".distcp")
    run.wait_until(lambda: list(run.paths.root.glob("titan/final/.draft*/__1_*")))
    (run.paths.root / "stop").touch()
    run.ended()
    assert [event.replica for event in final_writes(run) if event.data.get("complete")] == [1]
    assert (run.paths.root / "titan/final/step-6/.metadata").exists()
    assert not list(run.paths.root.rglob(".draft*"))

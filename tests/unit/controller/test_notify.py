"""What the owner of a run is told, by their own command and by the job's comment, and that nothing waits for it."""

from __future__ import annotations

import asyncio
import json
import logging
import subprocess
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from slurm_ft.controller import job_comment, notify
from slurm_ft.controller.controller import Controller
from slurm_ft.controller.history import History
from slurm_ft.controller.job_comment import JobComment, summary
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.core.state import RunState, State
from slurm_ft.core.transitions import fold
from slurm_ft.launch.base import Allocation
from slurm_ft.launch.local import LocalLauncher
from slurm_ft.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient
from tests.processes import lives
from tests.waiting import run, until

STARTED = {"session": "s", "job_id": "7", "replicas": [["a"], ["b"]], "spares": ["c"], "ranks_per_host": 1}
ODD = 'a "quoted" \\ word\n\x1b[31m'


def controller(tmp_path: Path, command: str) -> Controller:
    paths = RunPaths(tmp_path / "run")
    paths.create()
    spec = RunSpec("titan", ReplicaSpec(("true",)), 2, cluster="local", on_event=command)
    made = Controller(paths, spec, LocalLauncher(), object(), "s")  # type: ignore[arg-type]
    made.supervisor.record(Kind.RUN_STARTED, **STARTED)
    return made


def told(file: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in file.read_text().splitlines()]


def test_the_command_hears_of_what_matters_in_order_and_of_nothing_else(tmp_path: Path) -> None:
    parted = {"step": 5, "odd": [[1, 0]], "clear": True, "within": False, "equal_at": 4, "what": "1 has other weights"}

    async def story() -> None:
        made = controller(tmp_path, f"cat >> {tmp_path}/told; echo $SLURM_FT_RUN >> {tmp_path}/runs")
        take = made.supervisor.record
        take(Kind.HOST_REPLACED, 0, bad="a", spare="c")
        take(Kind.HOST_REPLACED, 0, bad="c", spare="c")  # it is back itself
        take(Kind.STEP_ENDING, 0, step=0, then="PENDING", why="its step is started again")
        take(Kind.WEIGHTS, **parted)
        take(Kind.WEIGHTS, **{**parted, "step": 6})  # known
        take(Kind.NOTE, text="the run stands still", still=True)
        take(Kind.NOTE, text="a word")
        take(Kind.STEP_ENDING, 1, step=0, then="FAILED", why=ODD)
        take(Kind.RUN_ENDED, code=1, why="1 of 2 replicas failed")
        await made.notifier.end()

    run(story())
    found = told(tmp_path / "told")
    kinds = [("spare_used", 0), ("weights_part", None), ("stands_still", None), ("given_up", 1), ("ended", None)]
    assert [(item["kind"], item["replica"]) for item in found] == kinds
    assert {(item["schema"], item["run"], item["job_id"]) for item in found} == {(1, "titan", "7")}
    assert found[3]["what"] == f"replica 1 is given up: {ODD}"
    assert found[0]["what"] == "the spare c takes the place of a in replica 0"
    assert [item["exit_code"] for item in found] == [None, None, None, None, 1] and found[0]["time"].endswith("Z")
    assert set((tmp_path / "runs").read_text().splitlines()) == {str(tmp_path / "run")}


def test_a_command_that_hangs_is_killed_with_its_children_and_the_controller_goes_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(notify, "WITHIN", 0.5)
    pids = tmp_path / "pids"

    async def story() -> None:
        made = controller(tmp_path, f"sleep 1000 & echo $$ $! > {pids}.new; mv {pids}.new {pids}; wait")
        made.supervisor.record(Kind.HOST_REPLACED, 0, bad="a", spare="c")
        await until(pids.exists)  # while it runs this loop does
        await made.notifier.end()

    run(story())
    assert [record.getMessage() for record in caplog.records] == ["on_event did not end within 0.5 s and was killed"]
    run(until(lambda: not any(lives(int(pid)) for pid in pids.read_text().split())))


def test_a_command_that_fails_is_one_line_in_the_log(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def story() -> None:
        made = controller(tmp_path, "yes | head -c 300000; printf 'no\\n\\033[31mroute\\n' >&2; exit 3")
        made.supervisor.record(Kind.RUN_ENDED, code=0, why="x")
        await made.notifier.end()

    run(story())
    assert [record.getMessage() for record in caplog.records] == ["on_event exited with code 3: ?[31mroute"]


def test_of_too_many_notices_the_newest_are_told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    logging.getLogger("slurm_ft.controller").setLevel(logging.CRITICAL)

    async def story() -> None:
        made = controller(tmp_path, f"cat >> {tmp_path}/told")
        for number in range(notify.MOST_WAITING + 5):
            made.supervisor.record(Kind.NOTE, text=str(number), still=True)
        await made.notifier.end()

    run(story())
    assert [item["what"] for item in told(tmp_path / "told")] == [str(n) for n in range(5, notify.MOST_WAITING + 5)]


def test_a_controller_that_takes_over_tells_nothing_that_the_log_has(tmp_path: Path) -> None:
    history = History()
    history.observe(Event(1.0, Kind.RUN_STARTED, None, STARTED))
    history.observe(Event(2.0, Kind.STEP_ENDING, 1, {"step": 0, "then": "FAILED", "why": "x"}))
    history.observe(Event(3.0, Kind.PROGRESS, 0, {"attempt": 1, "step": 9}))
    history.observe(Event(4.0, Kind.NOTE, None, {"text": "the run stands still", "still": True}))

    async def story() -> None:
        made = controller(tmp_path, f"cat >> {tmp_path}/told")
        assert made.startup.restore(history)
        for now in (0.0, 1e5):
            made.scan_replicas(now)
        made.supervisor.record(Kind.STEP_ENDING, 1, step=0, then="FAILED", why="x")
        made.supervisor.record(Kind.RUN_ENDED, code=1, why="x")
        await made.notifier.end()

    run(story())
    assert [item["kind"] for item in told(tmp_path / "told")] == ["ended"]


# --- the job's comment -----------------------------------------------------------------------------------------------


class Slurm:
    """Stands where subprocess.run stands, with one job and its comment."""

    def __init__(self, comment: str, refuses: bool = False) -> None:
        self.comment, self.refuses = comment, refuses
        self.orders = 0

    def __call__(self, argv: Sequence[str], **_: Any) -> subprocess.CompletedProcess[bytes]:
        if argv[0] == "squeue":
            return subprocess.CompletedProcess(argv, 0, f"1:00:00|{self.comment or '(null)'}\n".encode(), b"")
        self.orders += 1
        assert list(argv[:3]) == ["scontrol", "update", "JobId=7_1"]
        if self.refuses:
            return subprocess.CompletedProcess(argv, 1, b"", b"slurm_update error: Access/permission denied\n")
        self.comment = argv[3].removeprefix("Comment=")
        return subprocess.CompletedProcess(argv, 0, b"", b"")


@pytest.mark.parametrize(
    ("before", "refuses", "after", "orders"),
    [
        ("", False, "slurm-ft: exit code 0, 1 restart, step 9", 2),
        ("slurm-ft: exit code 75, 0 restarts, step 3", False, "slurm-ft: exit code 0, 1 restart, step 9", 3),
        ("my best | run", False, "my best | run", 0),
        ("", True, "", 1),
    ],
    ids=["none", "of an earlier session", "the user's", "refused"],
)
def test_a_job_without_a_comment_of_its_own_tells_how_the_run_is(
    monkeypatch: pytest.MonkeyPatch, before: str, refuses: bool, after: str, orders: int
) -> None:
    monkeypatch.setattr(job_comment, "LOOK_EVERY", 0.001)
    monkeypatch.setattr(job_comment, "COMMENT_EVERY", 0.0)
    slurm = Slurm(before, refuses)
    training = RunProgress()
    training.of(0).step = 9
    state = fold([Event(0.0, Kind.RUN_STARTED, None, STARTED)])

    async def story() -> None:
        nonlocal state
        comment = JobComment(Allocation("7", 1, task="7_1"), SlurmClient(slurm))
        work = asyncio.ensure_future(comment.run(lambda: state, lambda: summary(state, training)))
        await until(lambda: comment.ends)
        known = slurm.orders
        restarted = replace(state.replicas[0], restarts=((1.0, "in place"),), state=State.TRAINING)
        state = state.with_replica(restarted)
        if after.startswith("slurm-ft"):
            await until(lambda: slurm.orders > known)
            assert slurm.comment == "slurm-ft: running, 1 restart, step 9"
        work.cancel()
        await asyncio.gather(work, return_exceptions=True)
        state = replace(state, ended=0)
        await comment.end(summary(state, training))

    run(story())
    assert (slurm.comment, slurm.orders) == (after, orders)


def test_without_a_job_nobody_is_asked() -> None:
    async def story() -> None:
        comment = JobComment(None)
        await comment.run(RunState, str)
        await comment.end("x")
        assert comment.ends is None

    run(story())

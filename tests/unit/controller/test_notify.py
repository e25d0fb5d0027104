"""Notifications through `--on-event` and the job's comment."""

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

from slurm_ft.controller.controller import Controller
from slurm_ft.controller.history import History
from slurm_ft.controller.services import job_comment, notify
from slurm_ft.controller.services.job_comment import JobComment, summary
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.core.state import RunState, State
from slurm_ft.core.transitions import fold
from slurm_ft.launch.base import JobAllocation
from slurm_ft.launch.local.launcher import LocalLauncher
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient
from tests.support.processes import lives
from tests.support.waiting import run, until

STARTED = {"session": "s", "job_id": "7", "replicas": [["a"], ["b"]], "spares": ["c"], "ranks_per_host": 1}
SPECIAL_CHARACTERS = 'a "quoted" \\ word\n\x1b[31m'


def make_controller(tmp_path: Path, command: str, timeout: float = 30.0) -> Controller:
    paths = RunPaths(tmp_path / "run")
    paths.create()
    spec = RunSpec(
        "titan", ReplicaSpec(("true",)), 2, cluster="local", on_event=command, policy=Policy(on_event_timeout=timeout)
    )
    controller = Controller(paths, spec, LocalLauncher(), object(), "s")  # type: ignore[arg-type]
    controller.supervisor.record(Kind.RUN_STARTED, **STARTED)
    return controller


def read_notifications(file: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in file.read_text().splitlines()]


def test_command_receives_only_important_events_in_order(tmp_path: Path) -> None:
    diverged = {
        "step": 5,
        "odd": [[1, 0]],
        "clear": True,
        "within": False,
        "equal_at": 4,
        "what": "1 has other weights",
    }

    async def scenario() -> None:
        controller = make_controller(tmp_path, f"cat >> {tmp_path}/received; echo $SLURM_FT_RUN >> {tmp_path}/runs")
        record = controller.supervisor.record
        record(Kind.HOST_REPLACED, 0, bad="a", spare="c")
        record(Kind.HOST_REPLACED, 0, bad="c", spare="c")  # the node itself has returned
        record(Kind.STEP_ENDING, 0, step=0, then="PENDING", why="its step is started again")
        record(Kind.WEIGHTS, **diverged)
        record(Kind.WEIGHTS, **{**diverged, "step": 6})  # already reported
        record(Kind.NOTE, text="the run is stalled", still=True)
        record(Kind.NOTE, text="a word")
        record(Kind.STEP_ENDING, 1, step=0, then="FAILED", why=SPECIAL_CHARACTERS)
        record(Kind.RUN_ENDED, code=1, why="1 of 2 replicas failed")
        await controller.notifier.end()

    run(scenario())
    notifications = read_notifications(tmp_path / "received")
    kinds = [("spare_used", 0), ("weights_part", None), ("stands_still", None), ("given_up", 1), ("ended", None)]
    assert [(item["kind"], item["replica"]) for item in notifications] == kinds
    assert {(item["schema"], item["run"], item["job_id"]) for item in notifications} == {(1, "titan", "7")}
    assert notifications[3]["what"] == f"replica 1 will not be restarted: {SPECIAL_CHARACTERS}"
    assert notifications[0]["what"] == "spare node c replaces a in replica 0"
    assert [item["exit_code"] for item in notifications] == [None, None, None, None, 1] and notifications[0][
        "time"
    ].endswith("Z")
    assert set((tmp_path / "runs").read_text().splitlines()) == {str(tmp_path / "run")}


def test_hung_command_is_killed_with_its_children(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    pids = tmp_path / "pids"

    async def scenario() -> None:
        controller = make_controller(tmp_path, f"sleep 1000 & echo $$ $! > {pids}.new; mv {pids}.new {pids}; wait", 0.5)
        controller.supervisor.record(Kind.HOST_REPLACED, 0, bad="a", spare="c")
        await until(pids.exists)  # the loop keeps running meanwhile
        await controller.notifier.end()

    run(scenario())
    assert [record.getMessage() for record in caplog.records] == ["on_event did not end within 0.5 s and was killed"]
    run(until(lambda: not any(lives(int(pid)) for pid in pids.read_text().split())))


def test_failed_command_logs_one_line(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        controller = make_controller(tmp_path, "yes | head -c 300000; printf 'no\\n\\033[31mroute\\n' >&2; exit 3")
        controller.supervisor.record(Kind.RUN_ENDED, code=0, why="x")
        await controller.notifier.end()

    run(scenario())
    assert [record.getMessage() for record in caplog.records] == ["on_event exited with code 3: ?[31mroute"]


def test_full_queue_drops_the_oldest_notifications(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    logging.getLogger("slurm_ft.controller").setLevel(logging.CRITICAL)

    async def scenario() -> None:
        controller = make_controller(tmp_path, f"cat >> {tmp_path}/received")
        for number in range(notify.MAX_PENDING + 5):
            controller.supervisor.record(Kind.NOTE, text=str(number), still=True)
        await controller.notifier.end()

    run(scenario())
    assert [item["what"] for item in read_notifications(tmp_path / "received")] == [
        str(n) for n in range(5, notify.MAX_PENDING + 5)
    ]


def test_new_controller_repeats_no_notification(tmp_path: Path) -> None:
    history = History()
    history.observe(Event(1.0, Kind.RUN_STARTED, None, STARTED))
    history.observe(Event(2.0, Kind.STEP_ENDING, 1, {"step": 0, "then": "FAILED", "why": "x"}))
    history.observe(Event(3.0, Kind.PROGRESS, 0, {"attempt": 1, "step": 9}))
    history.observe(Event(4.0, Kind.NOTE, None, {"text": "the run is stalled", "still": True}))

    async def scenario() -> None:
        controller = make_controller(tmp_path, f"cat >> {tmp_path}/received")
        assert controller.startup.restore(history)
        for now in (0.0, 1e5):
            controller.scan_replicas(now)
        controller.supervisor.record(Kind.STEP_ENDING, 1, step=0, then="FAILED", why="x")
        controller.supervisor.record(Kind.RUN_ENDED, code=1, why="x")
        await controller.notifier.end()

    run(scenario())
    assert [item["kind"] for item in read_notifications(tmp_path / "received")] == ["ended"]


# --- the job's comment -----------------------------------------------------------------------------------------------


class Slurm:
    """Replaces subprocess.run with a Slurm that has one job."""

    def __init__(self, comment: str, refuses: bool = False) -> None:
        self.comment = comment
        self.refuses = refuses
        self.updates = 0

    def __call__(self, argv: Sequence[str], **_: Any) -> subprocess.CompletedProcess[bytes]:
        if argv[0] == "squeue":
            return subprocess.CompletedProcess(argv, 0, f"1:00:00|{self.comment or '(null)'}\n".encode(), b"")
        self.updates += 1
        assert list(argv[:3]) == ["scontrol", "update", "JobId=7_1"]
        if self.refuses:
            return subprocess.CompletedProcess(argv, 1, b"", b"slurm_update error: Access/permission denied\n")
        self.comment = argv[3].removeprefix("Comment=")
        return subprocess.CompletedProcess(argv, 0, b"", b"")


@pytest.mark.parametrize(
    ("before", "refuses", "after", "updates"),
    [
        ("", False, "slurm-ft: exit code 0, 1 restart, step 9", 2),
        ("slurm-ft: exit code 75, 0 restarts, step 3", False, "slurm-ft: exit code 0, 1 restart, step 9", 3),
        ("my best | run", False, "my best | run", 0),
        ("", True, "", 1),
    ],
    ids=["none", "of an earlier session", "the user's", "refused"],
)
def test_summary_is_written_unless_the_user_set_a_comment(
    monkeypatch: pytest.MonkeyPatch, before: str, refuses: bool, after: str, updates: int
) -> None:
    monkeypatch.setattr(job_comment, "POLL_INTERVAL", 0.001)
    monkeypatch.setattr(job_comment, "UPDATE_INTERVAL", 0.0)
    slurm = Slurm(before, refuses)
    training = RunProgress()
    training.of(0).step = 9
    state = fold([Event(0.0, Kind.RUN_STARTED, None, STARTED)])

    async def scenario() -> None:
        nonlocal state
        comment = JobComment(JobAllocation("7", 1, task="7_1"), SlurmClient(slurm))
        work = asyncio.ensure_future(comment.run(lambda: state, lambda: summary(state, training)))
        await until(lambda: comment.ends)
        known = slurm.updates
        restarted = replace(state.replicas[0], restarts=((1.0, "in place"),), state=State.TRAINING)
        state = state.with_replica(restarted)
        if after.startswith("slurm-ft"):
            await until(lambda: slurm.updates > known)
            assert slurm.comment == "slurm-ft: running, 1 restart, step 9"
        work.cancel()
        await asyncio.gather(work, return_exceptions=True)
        state = replace(state, ended=0)
        await comment.end(summary(state, training))

    run(scenario())
    assert (slurm.comment, slurm.updates) == (after, updates)


def test_comment_is_skipped_without_a_job() -> None:
    async def scenario() -> None:
        comment = JobComment(None)
        await comment.run(RunState, str)
        await comment.end("x")
        assert comment.ends is None

    run(scenario())

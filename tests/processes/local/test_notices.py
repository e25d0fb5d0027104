"""`--on-event` in a real local run."""

from __future__ import annotations

import json

from slurm_ft.core.events import Kind
from tests.processes.local.running import Run


def test_on_event_receives_given_up_and_ended(run: Run) -> None:
    notice_file = run.folder / "user's notices"
    options = ("--replicas=2", "--restarts-in-place=0", "--restarts-by-step=0")
    run.start(*options, "--on-event", f'cat >> "{notice_file}"; exit 7')
    run.trains(0)
    run.trains(1)
    run.inject(1, "kill")
    run.until(Kind.STEP_EXITED, 1)
    run.finish()
    code, stderr = run.ended()
    notices = [json.loads(line) for line in notice_file.read_text().splitlines()]
    assert [(item["kind"], item["replica"], item["exit_code"]) for item in notices] == [
        ("given_up", 1, None),
        ("ended", None, code),
    ], stderr
    assert "rank 0 was killed by SIGKILL" in notices[0]["what"]
    assert {item["job_id"] for item in notices} == {run.events(Kind.RUN_STARTED)[0].data["job_id"]}
    assert run.paths.controller_log.read_text().count("on_event exited with code 7") == 2

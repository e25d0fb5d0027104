"""Runs survive a cancellation while stopping, and a clock that jumps back."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import Policy
from slurm_ft.run_folder.event_log import read
from tests.processes.local.running import PYTHON, a_run


def test_sigterm_while_stopping_cuts_the_grace_period_short(tmp_path: Path) -> None:
    """The ranks ignore SIGTERM, and the grace period is ten minutes."""
    with a_run(tmp_path) as run:
        run.start_with(Policy(stop_grace=600.0, kill_grace=0.5), command=(PYTHON, str(run.program), "stubborn"))
        run.trains(0)
        run.paths.stop.touch()
        run.until(Kind.STEP_ENDING, 0)
        run.head.send_signal(signal.SIGTERM)
        code, _ = run.ended()
        assert code == 143
        assert run.events(Kind.RUN_ENDED)[-1].data["code"] == 143
        assert run.noted("the run received SIGTERM while it was stopping")


def test_new_controller_keeps_event_times_monotonic(tmp_path: Path) -> None:
    """Simulates a clock that was set back by an hour."""
    with a_run(tmp_path) as run:
        run.start()
        run.trains(0)
        later = run.until(Kind.PROGRESSED).t + 3600.0
        controller = run.controller()
        os.kill(controller, signal.SIGSTOP)  # or it may log an event after the note
        with open(run.paths.events, "a") as log:
            log.write(Event(later, Kind.NOTE, None, {"text": "an hour later"}, epoch=1).to_line())
        os.kill(controller, signal.SIGKILL)
        run.until(Kind.CONTROLLER_STARTED, count=2)
        run.inject(0, "kill")
        run.trains(0, attempt=2)
        assert run.finished() == 0
        times = [event.t for event in read(run.paths.events)]
        assert times[times.index(later) :] == sorted(times[times.index(later) :])

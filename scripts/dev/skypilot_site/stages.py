"""The stages of one training. Each returns what it has seen, or raises CheckError."""

from __future__ import annotations

import math
import shutil
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

from skypilot_site.isolation import HOME
from skypilot_site.site import TIMEOUT, WORKDIR, CheckError, Site
from slurm_ft.core.events import Event, Kind
from slurm_ft.errors import EXIT_DONE, EXIT_TRY_AGAIN
from slurm_ft.run_folder import event_log
from slurm_ft.slurm.units import parse_time

SLURM_FT = Path(sys.prefix, "bin", "slurm-ft")
CLUSTER = "train"
TASK = ("--gpus", "MI300X:1", "skypilot.yaml")
"""Eight GPUs per node would mean 24 ranks."""
REPLICAS = 3
OUTPUT = HOME / "slurm-ft/train"
RUN = OUTPUT / "run"
SECONDS_TO_LIMIT = 270
"""Slurm sends the warning 120 to 180 s before the limit. The rest is for `sky exec`."""
TOLERANCE = 1e-12


def environment(site: Site) -> str:
    site.call(SLURM_FT, "templates", "copy", "skypilot.yaml")
    template = WORKDIR / "skypilot.yaml"
    template.write_text(template.read_text().replace("/shared/env", sys.prefix))
    shutil.copy(Path(__file__).with_name("train.py"), WORKDIR)
    _launch(site)
    _train(site, from_step=0)
    return f"{REPLICAS} replicas train in the user's environment"


def kill(site: Site) -> str:
    began = time.time()
    site.call(SLURM_FT, "inject", RUN, "--kind=kill", "--replica=1")
    failed = _until(Kind.RANK_FAILED, began, replica=1)
    restarted = _until(Kind.RANKS_STARTED, failed.t, replica=1)
    healed = _until(Kind.PROGRESSED, restarted.t, replica=1)
    return f"the replica trains again after {healed.t - failed.t:.1f} s"


def cancel(site: Site) -> str:
    began = time.time()
    site.sky("cancel", "--yes", "--all", CLUSTER)
    ended = _until_end(began, 128 + signal.SIGINT)
    _wait(lambda: "sft-" not in site.call("squeue", "--steps"), "the end of the run's job steps")
    return f"saved step {_saved_step(began)}, and ended {ended.t - began:.0f} s after the command began"


def second_exec(site: Site) -> str:
    """Shortens the job first, because a run sets its timer when it starts."""
    job, used = site.call("squeue", "--noheader", "--format=%i %M").split()
    start_up = _events(Kind.PROGRESSED)[0].t - _events(Kind.RUN_STARTED)[0].t
    minutes = math.ceil(((parse_time(used) or 0) + start_up + SECONDS_TO_LIMIT) / 60)
    site.call("scontrol", "update", f"JobId={job}", f"TimeLimit={minutes}")
    step = _saved_step()
    _train(site, step)
    return f"resumed step {step}"


def time_limit(site: Site) -> str:
    began = _events(Kind.RUN_STARTED)[-1].t
    _until_end(began, EXIT_TRY_AGAIN)
    left = site.call("squeue", "--noheader", "--states=running", "--format=%L")
    _require(bool(left), "the job has ended before its time limit")
    site.sky("queue", CLUSTER)  # SkyPilot has survived the signal
    _check_log()
    return f"saved step {_saved_step(began)}, with {left} left"


def second_launch(site: Site) -> str:
    site.sky("down", "--yes", CLUSTER)
    step = _saved_step()
    _launch(site)
    _train(site, step)
    return f"resumed step {step}"


def weights(site: Site) -> str:
    began = time.time()
    (OUTPUT / "hurry").touch()
    _until_end(began, EXIT_DONE)
    site.sky("logs", CLUSTER)  # fails unless the task succeeds
    _check_log()
    difference = float(site.call(sys.executable, "train.py", OUTPUT / "model.pt"))
    details = f"differ from plain PyTorch's by {difference:.1e}"
    _require(difference < TOLERANCE, details)
    return details


STAGES: dict[str, Callable[[Site], str]] = {
    "environment": environment,
    "kill": kill,
    "sky cancel": cancel,
    "second sky exec": second_exec,
    "time limit": time_limit,
    "second sky launch": second_launch,
    "final weights": weights,
}


def _launch(site: Site) -> None:
    site.provide_runtime(CLUSTER)
    site.sky("launch", "--yes", "--cluster", CLUSTER, *TASK)


def _train(site: Site, from_step: int) -> None:
    began = time.time()
    site.sky("exec", "--detach-run", "--num-nodes", "1", CLUSTER, *TASK)
    for replica in range(REPLICAS):
        _until(Kind.PROGRESSED, began, replica)
    _wait(lambda: " starts at step " in _task_log(), "the program's output in SkyPilot's log")
    expected = f"{sys.prefix} starts at step {from_step}."
    _require(expected in _task_log(), f"the task's log lacks `{expected}`")
    _check_log()


def _task_log() -> str:
    """Returns what `sky logs` would show, without the cost of that command."""
    return max(HOME.glob(".sky_clusters/*/sky_logs/[0-9]*/run.log")).read_text()


def _check_log() -> None:
    warnings = [line for line in _task_log().splitlines() if "warning:" in line]
    _require(not warnings, f"the task's log has {warnings}")


def _saved_step(since: float = 0.0) -> int:
    saves = [event for event in _events(Kind.SAVE_ENDED, since) if event.data["complete"]]
    _require(bool(saves), "the run has not saved")
    return int(saves[-1].data["step"])


def _events(kind: Kind, since: float = 0.0, replica: int | None = None) -> list[Event]:
    events = event_log.read(RUN / "events.jsonl")
    return [event for event in events if event.kind is kind and event.t >= since and replica in (None, event.replica)]


def _until(kind: Kind, since: float, replica: int | None = None) -> Event:
    _wait(lambda: _events(kind, since, replica) or _events(Kind.RUN_ENDED, since), f"the event {kind}")
    events = _events(kind, since, replica)
    _require(bool(events), f"the run has ended before the event {kind}")
    return events[0]


def _until_end(since: float, code: int) -> Event:
    ended = _until(Kind.RUN_ENDED, since)
    _require(ended.data["code"] == code, f"expected exit code {code}, but the run has ended with {ended.data}")
    return ended


def _wait(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        _require(time.monotonic() < deadline, f"waited {TIMEOUT:.0f} s for {what}")
        time.sleep(1)


def _require(holds: bool, problem: str) -> None:
    if not holds:
        raise CheckError(problem)

"""Starts one script of the check with `slurm-ft run`, and reads what its run folder says.

These runs ignore the job's `# SLURM_FT` lines and the setting `stage`. Like any run, they write the job's comment,
which therefore shows the status of the last run and not the verdict of the check.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from slurm_ft import env
from slurm_ft.core import commits
from slurm_ft.core.events import Event, Kind
from slurm_ft.errors import RunFailed, without_hints
from slurm_ft.run_folder.event_log import read
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup
from slurm_ft.util.own_python import own_python
from slurm_ft.util.processes import die_with_parent

PROGRAMS = Path(__file__).with_name("programs")
RECORD = re.compile(r"^training check: (\{.*\})$", re.MULTILINE)
"""A line from `record` in programs/workload.py."""
NOTICE = re.compile(r"^slurm-ft(?:: warning| zygote| agent)?: (?!resuming from )(.+)$", re.MULTILINE)
"""Ranks, zygotes and agents write such a line when they take a fallback."""
STOP_TIMEOUT = 120.0

RUN = (*own_python(), "-c", "from slurm_ft.cli import main; main()", "run")
# These runs must not requeue the user's job, send the user's notifications, or copy the environment to each node.
OPTIONS = ("--name=check", "--no-requeue", "--on-event=", "--stage=", "--save-every=off", "--save-within=10s")
PLAIN = ("--no-hooks", "--no-zygote", "--keeper=off", "--restarts-in-place=0", "--restarts-by-step=0")
"""With these, slurm-ft only starts the ranks, and runs no code in them."""
STUCK_HINT = "a GPU or the file system may hang: end this job, and run `slurm-ft check --all --hosts` in a new one"


class StuckRun(RunFailed):
    """A run does not end, so nothing else may start on its GPUs."""


class ScriptRecord(NamedTuple):
    """A line that a script has written, and the rank that has written it."""

    replica: int
    attempt: int
    rank: int
    data: dict[str, Any]


@dataclass(frozen=True)
class ScriptOutcome:
    """What a run has left. `error` is why it has failed, or ""."""

    error: str
    events: Sequence[Event] = ()
    records: Sequence[ScriptRecord] = ()
    notices: Sequence[str] = ()

    def recorded(self, kind: str) -> list[ScriptRecord]:
        """Returns the records in the order of replicas, attempts and ranks."""
        return [each for each in self.records if each.data["kind"] == kind]

    def logged(self, kind: Kind) -> list[Event]:
        return [event for event in self.events if event.kind is kind]


@dataclass(frozen=True)
class ScriptRunner:
    """Runs scripts in `python`, each within `timeout` seconds. `options` are the user's, for `slurm-ft run`."""

    python: str
    options: Sequence[str]
    timeout: float

    def run(self, folder: Path, options: Sequence[str], script: str, *arguments: str) -> ScriptOutcome:
        """Raises StuckRun."""
        command = [self.python, str(PROGRAMS / script), *arguments]
        argv = [*RUN, f"--run-dir={folder}", *OPTIONS, *self.options, *options, "--", *command]
        log = folder.with_name(f"{folder.name}.log")
        with log.open("w") as output:
            head = subprocess.Popen(
                argv,
                env=_environment(),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,  # Ctrl-C reaches it only through `_stop`
                preexec_fn=_interruptible(),
            )
        try:
            code = head.wait(self.timeout)
        except subprocess.TimeoutExpired:
            code = None
        finally:
            _stop(head)
        paths = RunPaths(folder)
        events = list(commits.expand(read(paths.events))) if lookup.exists(paths.events) else []
        error = ""
        if code is None:
            error = f"it has not ended within {self.timeout:g} s"
        elif code:
            error = _cause(events, log) or f"it has ended with exit code {code}"
        return ScriptOutcome(error, events, _records(paths), _notices(paths))


def _environment() -> dict[str, str]:
    """The options in the job's script are those of the user's own run. And these kills say nothing about the nodes."""
    of_submit = env.OPTIONS, env.SIGNAL, env.CHAIN, env.FIRST_JOB, env.QUEUE_FOLDER
    environ = {name: value for name, value in os.environ.items() if name not in of_submit}
    return environ | {env.LINES: "", env.SHARE_RECORDS: "no"}


def _interruptible() -> Callable[[], None]:
    """Returns a `preexec_fn`. A shell starts a background command with SIGINT ignored, which the run would inherit."""
    follow_parent = die_with_parent(os.getpid(), signal.SIGINT)

    def prepare() -> None:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        follow_parent()

    return prepare


def _stop(head: subprocess.Popen[bytes]) -> None:
    """It sends no SIGKILL: another node would take over the run, and cancel the user's job at its end."""
    head.send_signal(signal.SIGINT)
    try:
        head.wait(STOP_TIMEOUT)
    except subprocess.TimeoutExpired:
        raise StuckRun(f"a training has not stopped within {STOP_TIMEOUT:g} s", STUCK_HINT) from None


def _cause(events: Sequence[Event], log: Path) -> str:
    """Prefers a rank's exception to the kills, which are the check's own."""
    failures = [event.data for event in events if event.kind is Kind.RANK_FAILED]
    crashes = [_describe_crash(each) for each in failures if each.get("signal") != "SIGKILL"]
    endings = [str(event.data["why"]) for event in events if event.kind is Kind.RUN_ENDED]
    refusals = re.findall(r"^error: (.+)$", log.read_text(errors="replace"), re.MULTILINE | re.IGNORECASE)
    return next(iter(crashes + endings + refusals), "")


def _describe_crash(failure: Mapping[str, Any]) -> str:
    """Without hooks, only the log has the exception."""
    what = str(failure["what"])
    last_line = without_hints(str(failure.get("traceback") or "")).strip().rpartition("\n")[2]
    exception = re.sub(r"^\[rank\d+\]: ", "", last_line)
    return what if exception[:40] in what else f"{what}: {exception}"


def _records(paths: RunPaths) -> list[ScriptRecord]:
    records = []
    for log in lookup.glob(paths.root, "replicas/*/attempt_*/*.log"):
        if log.stem.isdigit():
            origin = int(log.parents[1].name), int(log.parent.name.removeprefix("attempt_")), int(log.stem)
            records += [
                ScriptRecord(*origin, json.loads(line)) for line in RECORD.findall(log.read_text(errors="replace"))
            ]
    return sorted(records, key=lambda each: each[:3])


def _notices(paths: RunPaths) -> list[str]:
    logs = sorted(lookup.glob(paths.root, "replicas/**/*.log"))
    return list(dict.fromkeys(line for log in logs for line in NOTICE.findall(log.read_text(errors="replace"))))

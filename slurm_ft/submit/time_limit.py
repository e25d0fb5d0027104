"""Where a run happens, and what `slurm-ft run` does in a batch step beside looking after the run.

**The warning before the time limit.** `#SBATCH --signal=B:USR2@120` goes to the process of the batch script alone.
With `exec slurm-ft run` that is slurm-ft. Without it that is bash, which dies of the signal, and the job with it; a
bash with a trap runs it only when its child has ended, unless the child is in the background and bash waits for it
with `wait`. Without `B:` the signal goes to all processes of all steps, and not to the batch script. So the head
looks at the clock as well (`alarm`), and early enough that the run is over before a warning that would end it.

**Several of us.** `srun slurm-ft run` in a script starts one on each host. The first looks after the run, the others
wait: many sites end a step some seconds after its first task has ended.

**The log of the job** is what people follow with `tail -f`: the run tells its events there, by threads that read them
from the run folder. A log that cannot be written, or a run folder that is away, costs lines and never holds the run
up.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
import signal
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from slurm_ft import env
from slurm_ft.controller.head import WarnIn
from slurm_ft.core.spec import Policy
from slurm_ft.errors import TryAgain
from slurm_ft.slurm import job_signals
from slurm_ft.slurm.client import JobView, SlurmClient, Unreachable
from slurm_ft.slurm.job_signals import EARLY_SECONDS, STOP_SIGNALS, JobSignal
from slurm_ft.slurm.units import parse_time

WARNING_SECONDS = 120
"""How long before the time limit Slurm warns the run, at least: more than KillWait, and time to save."""
SLACK_SECONDS = 30
"""Slurm sends the warning up to a minute early and looks at limits every 30 s; and the head has to leave."""


def warning_seconds(policy: Policy) -> int:
    """How long before the time limit a run with this policy is to be warned: to save, to stop, and some slack."""
    return max(WARNING_SECONDS, math.ceil(policy.save_within + policy.stop_grace + SLACK_SECONDS))


def short_limit_warning(time_limit: str | None, warning: int) -> str:
    """Why this limit leaves no time to train, or ''; the run is warned `warning` seconds before it. Raises UsageError
    for what sbatch would not read as a limit."""
    seconds = parse_time(time_limit) if time_limit else None
    if seconds is None or seconds > warning:
        return ""
    return (
        f"the time limit is {seconds} s and the run is warned {warning} s before it, to save and to stop: "
        "it has to end as soon as it has begun"
    )


def is_fatal(asked: JobSignal, surroundings: Mapping[str, str]) -> bool:
    """Does the job's --signal end the run, or the script around it, instead of warning it?"""
    if not asked.batch:
        return asked.number in STOP_SIGNALS  # ranks are deaf to the others
    return "SLURM_STEP_ID" in surroundings or warning_would_kill(surroundings, number=asked.number)


def signal_warning(surroundings: Mapping[str, str] = os.environ) -> str:
    """What to write so that the job's own warning reaches us; '' where it does, or where there is none."""
    asked = job_signals.parse_signal(surroundings.get(env.SIGNAL, ""))
    if asked is None or not asked.number:
        return ""
    name = signal.Signals(asked.number).name
    if not asked.batch:
        word = surroundings[env.SIGNAL].rpartition(":")[2]
        stops = f"{name} would end the ranks before the time limit: write --signal=B:{word}"
        return stops if asked.number in STOP_SIGNALS else ""
    if "SLURM_STEP_ID" in surroundings:
        return (
            f"the time limit's warning ({name}) goes to the shell of this job's script and not to this step: write "
            "`exec slurm-ft run ...` as its last line, without srun in front"
        )
    if warning_would_kill(surroundings, number=asked.number):
        return (
            f"the time limit's warning ({name}) goes to the shell of this job's script, which would die of it: "
            "write `exec slurm-ft run ...` as its last line"
        )
    in_background = signal.getsignal(signal.SIGINT) is signal.SIG_IGN  # a shell has what it starts with `&` ignore it
    if "SLURM_JOB_ID" in surroundings and _is_batch_shell(Path(f"/proc/{os.getppid()}")) and not in_background:
        return (
            f"the time limit's warning ({name}) waits in the shell of this job's script until slurm-ft has ended: "
            "write `exec slurm-ft run ...` as its last line; until then the run is warned by its own clock"
        )
    return ""


def _is_batch_shell(process: Path) -> bool:
    """Slurm starts the script under this name; an `exec` keeps the process and not the name."""
    with contextlib.suppress(OSError):
        return any(word.endswith(b"/slurm_script") for word in (process / "cmdline").read_bytes().split(b"\0"))
    return False


def warning_would_kill(
    surroundings: Mapping[str, str],
    proc: Path = Path("/proc"),
    parent: int | None = None,
    number: int = signal.SIGUSR2,
) -> bool:
    """Is the process above us the job's batch script, and would it die of this signal?"""
    if "SLURM_JOB_ID" not in surroundings or "SLURM_STEP_ID" in surroundings:
        return False
    place = proc / str(os.getppid() if parent is None else parent)
    try:
        status = (place / "status").read_text()
    except OSError:
        return False
    masks = re.findall(r"^Sig(?:Cgt|Ign):\s*([0-9a-f]+)$", status, re.MULTILINE)
    return _is_batch_shell(place) and not any(int(mask, 16) >> (number - 1) & 1 for mask in masks)


def time_limit_alarm(policy: Policy, job_id: str, surroundings: Mapping[str, str] = os.environ) -> tuple[WarnIn, int]:
    """When the first head of a job has to warn its run, and the signal by which Slurm does that, 0 if to the steps. A
    job that has asked for no warning gets none: many a program that cannot save ends just in time."""
    asked = job_signals.parse_signal(surroundings.get(env.SIGNAL, ""))
    if asked is None:
        return lambda: None, 0
    lead = lead_seconds(policy, asked, is_fatal(asked, surroundings))
    return partial(seconds_until_warning, job_id, lead), asked.number if asked.batch else 0


def lead_seconds(policy: Policy, asked: JobSignal, deadly: bool) -> float:
    """How long before the time limit the run has to be warned. Where Slurm's own warning ends the run, the run must be
    over by then."""
    needed = float(warning_seconds(policy))
    return asked.seconds + EARLY_SECONDS + needed if deadly else max(needed, float(asked.seconds))


def seconds_until_warning(job_id: str, lead: float) -> float | None:
    """Seconds until the run must be warned, `lead` seconds before the job's time limit. None without a limit, and with
    one that is no longer than that: the run would end as soon as it has begun. Raises TryAgain when Slurm does not
    answer."""
    view = SlurmClient().job(job_id)
    if isinstance(view, Unreachable):
        raise TryAgain(f"Slurm does not say how much time job {job_id} has: {view.reason}")
    if not isinstance(view, JobView) or not isinstance(view.time_left, int):
        return None
    if isinstance(view.time_limit, int) and max(view.time_limit, view.time_left) <= lead:
        return None
    return max(1.0, float(view.time_left - lead))

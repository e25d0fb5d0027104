"""Warns a run before the job's time limit, early enough to save a checkpoint and stop.

`#SBATCH --signal=B:USR2@120` signals only the batch script's process. With `exec slurm-ft run`, that is slurm-ft.
Without `exec` it is bash, which the signal kills, ending the job. If bash has a trap, it runs the trap only after its
foreground child exits, or while it is in `wait`. Without `B:`, the signal goes to all job steps but not to the batch
script.

The head therefore also sets its own timer. If Slurm's signal would be fatal, the timer stops the run before it arrives.

The signal is fatal with `B:` if the script has neither `exec` nor a trap, or runs slurm-ft under srun. Without `B:`,
TERM, INT and HUP are, because they would kill the ranks.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import NamedTuple

from slurm_ft import env
from slurm_ft.core.spec import Policy
from slurm_ft.errors import TryAgain
from slurm_ft.head.alarm import WarnIn
from slurm_ft.head.head import print_status
from slurm_ft.slurm import job_signals
from slurm_ft.slurm.client import JobView, SlurmClient, Unreachable
from slurm_ft.slurm.job_signals import EARLY_SECONDS, STOP_SIGNALS, JobSignal
from slurm_ft.slurm.units import parse_time
from slurm_ft.util import procfs

WARNING_SECONDS = 120
"""The minimum warning time before the time limit. It exceeds Slurm's usual KillWait and leaves time to save."""
SLACK_SECONDS = 30
"""Extra warning time, because Slurm checks time limits only every 30 s and the head needs time to exit."""


class Alarm(NamedTuple):
    """The head's timer for the time limit, as its arguments `warn_in`, `warning_signal` and `slack`."""

    warn_in: WarnIn
    warning_signal: int
    slack: float


NO_ALARM = Alarm(lambda: None, 0, 0.0)


def warning_seconds(policy: Policy) -> int:
    """Returns how many seconds before the time limit a run must be warned in order to save and stop."""
    return max(WARNING_SECONDS, math.ceil(policy.save_within + policy.stop_grace + SLACK_SECONDS))


def short_limit_warning(time_limit: str | None, warning: int) -> str | None:
    """Returns a message if the time limit is at most `warning` seconds, leaving no time to train.

    Raises UsageError if sbatch would reject `time_limit`.
    """
    seconds = parse_time(time_limit) if time_limit else None
    if seconds is None or seconds > warning:
        return None
    return (
        f"the time limit is {seconds} s and the run is warned {warning} s before it to save and stop, "
        "which leaves no time to train"
    )


def is_fatal(job_signal: JobSignal, environ: Mapping[str, str]) -> bool:
    """Returns whether the job's --signal would kill the ranks or the batch script instead of warning the run."""
    if not job_signal.batch:
        return job_signal.number in STOP_SIGNALS  # ranks ignore the other signals
    return "SLURM_STEP_ID" in environ or warning_would_kill(environ, number=job_signal.number)


def signal_warning(environ: Mapping[str, str] = os.environ, is_shared: bool = False) -> str | None:
    """Returns advice if the job's --signal would not reach slurm-ft."""
    job_signal = job_signals.parse_signal(environ.get(env.SIGNAL, ""))
    if job_signal is None or not job_signal.number:
        return None
    name = signal.Signals(job_signal.number).name
    if not job_signal.batch:
        if job_signal.number not in STOP_SIGNALS:
            return None
        argument = environ[env.SIGNAL].rpartition(":")[2]
        return f"{name} would kill the ranks before the time limit: write --signal=B:{argument}"
    if "SLURM_STEP_ID" in environ:
        return (
            f"the time limit warning ({name}) goes to the batch script, not to this job step: write "
            "`exec slurm-ft run ...` as its last line, without srun in front"
        )
    remedy = "write `exec slurm-ft run ...` as its last line"
    if job_signal.number not in STOP_SIGNALS:
        # A job of a shared run learns of Slurm's SIGTERM from its job steps, so the shell need only survive it.
        names = name.removeprefix("SIG") + (" TERM" if is_shared else "")
        remedy += f", or, if it has more to do, begin it with `trap '' {names}`"
    if warning_would_kill(environ, number=job_signal.number):
        return f"the time limit warning ({name}) would kill the batch script, so the run has to stop earlier: {remedy}"
    if _shell_defers_signal(job_signal.number, environ):
        return (
            f"the batch script does not handle the time limit warning ({name}) until slurm-ft exits: "
            f"{remedy}; this run uses its own timer instead"
        )
    return None


def _shell_defers_signal(number: int, environ: Mapping[str, str]) -> bool:
    """Returns whether the batch shell waits for this process, and so runs its trap for the signal only afterward."""
    if "SLURM_JOB_ID" not in environ or not _is_batch_shell(os.getppid()):
        return False
    # A shell makes commands started with `&` ignore SIGINT.
    in_background = signal.getsignal(signal.SIGINT) is signal.SIG_IGN
    is_ignored = signal.getsignal(number) is signal.SIG_IGN  # inherited from `trap ''`
    return not in_background and not is_ignored


def _is_batch_shell(pid: int, proc: Path = procfs.ROOT) -> bool:
    """Returns whether a process runs `slurm_script`, Slurm's copy of the batch script, and has not called exec."""
    with contextlib.suppress(OSError):
        return any(argument.endswith("/slurm_script") for argument in procfs.argv(pid, proc))
    return False


def batch_shell_arguments(proc: Path = procfs.ROOT) -> list[str] | None:
    """Returns the arguments of the batch script, or None unless that is an ancestor which has not called exec."""
    with contextlib.suppress(OSError):
        argv = procfs.argv(_batch_process(os.getppid(), proc), proc)
        for index, argument in enumerate(argv):
            if argument.endswith("/slurm_script"):
                return list(argv[index + 1 :])
    return None


def warning_would_kill(
    environ: Mapping[str, str],
    proc: Path = procfs.ROOT,
    parent: int | None = None,
    number: int = signal.SIGUSR2,
) -> bool:
    """Returns whether an ancestor is the batch script and neither traps nor ignores signal `number`."""
    if "SLURM_JOB_ID" not in environ or "SLURM_STEP_ID" in environ:
        return False
    try:
        pid = _batch_process(os.getppid() if parent is None else parent, proc)
        return not procfs.catches_signal(pid, number, proc) and not procfs.ignores_signal(pid, number, proc)
    except OSError:
        return False


def _batch_process(pid: int, proc: Path) -> int:
    """Returns the process that gets the batch script's signals: `pid` or an ancestor. Raises OSError if none does."""
    while not _is_batch_shell(pid, proc):  # a wrapper, such as `uv run` or another script
        outer = procfs.stat(pid, proc).parent
        if procfs.name(outer, proc) == "slurmstepd":  # the script has started the wrapper with `exec`
            break
        pid = outer
    while True:  # a subshell lacks the script's traps
        outer = procfs.stat(pid, proc).parent
        if not _is_batch_shell(outer, proc):
            return pid
        pid = outer


def time_limit_alarm(policy: Policy, job_id: str, environ: Mapping[str, str] = os.environ) -> Alarm:
    """Returns the timer with which the head warns the run before the job's time limit.

    The signal is 0 if Slurm sends it to the job steps instead. A job without --signal gets no warning, because a
    program that cannot save may still finish just before the limit.
    """
    job_signal = job_signals.parse_signal(environ.get(env.SIGNAL, ""))
    if job_signal is None:
        return NO_ALARM
    fatal = is_fatal(job_signal, environ)
    lead = lead_seconds(policy, job_signal, fatal)
    slack = 0.0 if fatal else lead - warning_seconds(policy)
    warning_signal = job_signal.number if job_signal.batch else 0
    return Alarm(partial(seconds_until_warning, job_id, lead), warning_signal, slack)


def failover_alarm(policy: Policy, job_id: str, environ: Mapping[str, str] = os.environ) -> Alarm:
    """Like `time_limit_alarm`, for a replacement head. A signal to the batch script neither reaches nor harms it."""
    job_signal = job_signals.parse_signal(environ.get(env.SIGNAL, ""))
    if job_signal is None or job_signal.batch:
        seconds = job_signal.seconds if job_signal else 0
        environ = {env.SIGNAL: f"{job_signals.NO_SIGNAL}@{seconds}"}
    return time_limit_alarm(policy, job_id, environ)


def outlast_signal(policy: Policy, job_id: str, environ: Mapping[str, str] = os.environ) -> None:
    """Waits until Slurm has sent the job's --signal, if the run has stopped just before it.

    Otherwise a script that waits for the run would end without having run its trap for that signal.
    """
    job_signal = job_signals.parse_signal(environ.get(env.SIGNAL, ""))
    view = SlurmClient().job(job_id)
    if job_signal is None or not isinstance(view, JobView) or not isinstance(view.time_left, int):
        return
    seconds = view.time_left - job_signal.seconds
    if 0 < seconds <= warning_seconds(policy):
        signal.signal(job_signal.number, signal.SIG_IGN)  # the trap may forward it, which must not change the exit code
        time.sleep(seconds)


def lead_seconds(policy: Policy, job_signal: JobSignal, fatal: bool) -> float:
    """Returns how many seconds before the time limit to warn the run. It must stop before a `fatal` signal."""
    needed = float(warning_seconds(policy))
    if fatal:
        return job_signal.seconds + EARLY_SECONDS + needed
    return max(needed, float(job_signal.seconds))


def seconds_until_warning(job_id: str, lead: float) -> float | None:
    """Returns the seconds from now until `lead` seconds before the job's time limit.

    Returns None if there is no limit, or if it is so short that the run would stop immediately. Raises TryAgain if
    Slurm is unreachable.
    """
    view = SlurmClient().job(job_id)
    if isinstance(view, Unreachable):
        raise TryAgain(f"cannot get the remaining time of job {job_id} from Slurm: {view.reason}")
    if not isinstance(view, JobView) or not isinstance(view.time_left, int):
        return None
    if isinstance(view.time_limit, int) and max(view.time_limit, view.time_left) <= lead:
        print_status(
            f"the run may not get to save before the time limit of {view.time_limit} s, because it would have to stop "
            f"{lead:.0f} s before it: raise --time"
        )
        return None
    return max(1.0, float(view.time_left - lead))

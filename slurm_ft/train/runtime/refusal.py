"""Gives up a replica whose restart would not continue the same training. Needs only the standard library.

The agent reports a refusal as a failure with the field `refused`, which core/decide.py never restarts.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from typing import NoReturn

from slurm_ft import env
from slurm_ft.errors import EXIT_PERMANENT, UsageError
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.runtime import progress
from slurm_ft.util import lookup, private


def refuse(cause: str, hint: str) -> NoReturn:
    """Ends this rank and its replica. Any thread of any rank may call it; one rank is enough.

    No more of the program runs, because its exception, signal and exit handlers may write a checkpoint. Under an agent
    the process stops itself until it is killed with the rest of the replica. If it exited, a wrapper script could go on
    to its next command, and the other ranks would fail with errors that hide the cause.
    """
    message = f"cannot continue the training: {cause}; {hint}"
    try:
        with contextlib.suppress(OSError, ValueError):  # the log may be on a full disk, or closed
            print(f"slurm-ft: {message}", file=sys.stderr, flush=True)
        agent = progress.channel()
        if agent is not None:
            agent.send("refused", what=message)
            agent.flush()
            if agent.has_sent_all:
                os.kill(os.getpid(), signal.SIGSTOP)
    finally:
        os._exit(EXIT_PERMANENT)


def end_run(cause: str, hint: str) -> None:
    """Has all replicas save, and then fails the run. This rank trains on until then."""
    progress.send("mistake", what=f"{cause}; {hint}")


def raise_and_end_run(cause: str, hint: str) -> NoReturn:
    """Raises UsageError, also without slurm-ft. After a commit, that alone would pass for a crash and be restarted."""
    end_run(cause, hint)
    raise UsageError(cause, hint)


def refuse_new_run(key: str, cause: str, hint: str) -> None:
    """Like `refuse`, but returns in a run that an earlier job has begun without this refusal, which `key` names."""
    from slurm_ft.run_folder.submission import read_submission  # the hooks must load in an old Python

    run = os.environ.get(env.RUN)
    if not run:
        return
    paths = RunPaths(run)
    marker = paths.secret / f"refused_{key}"
    is_first_job = read_submission(paths).turn <= 1
    if is_first_job or lookup.exists(marker):
        with contextlib.suppress(OSError):
            private.write(marker, "")
        refuse(cause, hint)

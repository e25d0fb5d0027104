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
import os
import signal
import time
from collections.abc import Mapping
from pathlib import Path

from slurm_ft import lease
from slurm_ft.controller.requeue import FINISHED
from slurm_ft.controller.spec_changes import program_of
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import RunFolderError, SlurmFTError, TryAgain
from slurm_ft.files import read_json
from slurm_ft.launch.base import Session
from slurm_ft.launch.srun import array_task
from slurm_ft.observe.ledger import ledger_of
from slurm_ft.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit.time_limit import signal_warning


def job_warnings(surroundings: Mapping[str, str] = os.environ) -> list[str]:
    """What the owner of this job should know before its run starts."""
    found = [words] if (words := signal_warning(surroundings)) else []
    if surroundings.get("SLURM_STEPMGR"):
        found.append(
            f"the steps of this job are managed by its first host, {surroundings['SLURM_STEPMGR']} (--stepmgr): "
            "the loss of that host ends the run"
        )
    return found


START_TIMEOUT = 60.0
POLL_INTERVAL = 1.0


def is_secondary_task(surroundings: Mapping[str, str]) -> bool:
    return "SLURM_STEP_ID" in surroundings and surroundings.get("SLURM_PROCID", "0") != "0"


def wait_for_first_task(folder: Path) -> None:
    """Wait until the run that the first task looks after has begun, and then until it is over."""
    latest = time.monotonic() + START_TIMEOUT
    begun = False
    while begun or time.monotonic() < latest:
        with contextlib.suppress(OSError):
            claim = lease.newest(folder)
            if claim is not None and claim.ended is None:
                begun = True
            elif begun:
                return
        time.sleep(POLL_INTERVAL)


STOPPED_EXIT_CODES = frozenset(128 + number for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP))


def cancel_job_if_stopped(code: int, surroundings: Mapping[str, str], proc: Path = Path("/proc")) -> None:
    """Cancel the job around us when its run was stopped and nothing of the job is left to do: we are its batch script,
    by `exec`. Slurm's order to end is not obeyed, so the exit code stays the run's."""
    if code not in STOPPED_EXIT_CODES or not is_batch_script(surroundings, proc):
        return
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    with contextlib.suppress(SlurmFTError):
        SlurmClient(environ=surroundings).cancel(array_task(surroundings) or surroundings["SLURM_JOB_ID"])


def is_batch_script(surroundings: Mapping[str, str], proc: Path = Path("/proc")) -> bool:
    """Has Slurm itself started this process, as the batch script of a job?"""
    if "SLURM_JOB_ID" not in surroundings or "SLURM_STEP_ID" in surroundings:
        return False
    with contextlib.suppress(OSError):
        return (proc / str(os.getppid()) / "comm").read_text().strip() == "slurmstepd"
    return False


def _was_interrupted(paths: RunPaths, spec: RunSpec) -> bool:
    """Whether this job ran the same program here until a requeue or a Ctrl-C. Then `spec` resumes it and is not the
    script's next stage: the node count, or an argument such as a date, may differ after a requeue."""
    ledger, previous = ledger_of(paths), RunSpec.from_json(read_json(paths.spec))
    requeued = ledger.run_info.get("restart", 0) < int(os.environ.get("SLURM_RESTART_COUNT") or 0)
    interrupted = (requeued and ledger.state.ended not in FINISHED) or ledger.state.ended == 128 + signal.SIGINT
    return interrupted and program_of(previous.replica.command) == program_of(spec.replica.command)


def folder_in_job(root: str, spec: RunSpec, job_id: str) -> RunPaths:
    """The folder of a run. Where a script runs several programs one after the other, the later ones have folders of
    their own beside that of the first: `train-12`, `train-12.2` and so on.

    Raises TryAgain when the job is on its way back into the queue: the run before this one goes on in it first.
    """
    number, paths = 1, RunPaths(root)
    while paths.session.exists() and RunSpec.from_json(read_json(paths.spec)) != spec:
        if Session.read(paths).job_id != job_id or _was_interrupted(paths, spec):
            break  # resumed, if `open_run` agrees
        with contextlib.suppress(RunFolderError, KeyError):
            if read_json(paths.again)["job_id"] == job_id:
                raise TryAgain(f"job {job_id} is put back into the queue for run {paths.root.name}", "this one follows")
        number += 1
        paths = RunPaths(f"{root}.{number}")
    return paths

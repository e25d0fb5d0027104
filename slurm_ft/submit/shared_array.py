"""The job array of a run that several jobs share (`--jobs`): its options, and Slurm's refusals of it.

One array rather than several jobs, because Slurm then accepts all of them or none.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from slurm_ft.errors import UsageError

RANGE = re.compile(r"(\d+)(?:-(\d+)(?::([1-9]\d*))?)?")
SUBMIT_LIMIT = re.compile(r"\w*(MaxSubmit|GrpSubmit)\w*")
MINIMUM_SIZE = re.compile(r"QOSMin\w+")
NAMED_LIMIT = re.compile(r"\b(QOS|Assoc)[A-Z]\w+")
PER_TASK_FILE = re.compile(r"%\d*[ajJ]")


def array_options(jobs: int, options: Mapping[str, str]) -> dict[str, str]:
    """Returns the `--array` for a job with these sbatch options, unless they have one. Raises UsageError."""
    if "array" not in options:
        return {"array": f"0-{jobs - 1}"}
    indices, _, throttle = options["array"].partition("%")
    tasks = count_tasks(indices)
    if tasks not in (jobs, None):
        raise UsageError(
            f"--array={options['array']} does not have the {jobs} tasks of --jobs {jobs}",
            f"all tasks train one run: write --array=0-{jobs - 1}, or drop --array",
        )
    check_throttle(throttle)
    return {}


def count_tasks(indices: str) -> int | None:
    """Counts the tasks of `0-7`, `1,3` or `0-14:2`. Returns None for anything else, which is for sbatch to judge."""
    tasks: set[int] = set()
    for part in indices.strip("[]").split(","):
        match = RANGE.fullmatch(part)
        if match is None:
            return None
        first = int(match[1])
        last = int(match[2] or first)
        tasks.update(range(first, last + 1, int(match[3] or 1)))
    return len(tasks)


def check_throttle(throttle: str) -> None:
    """Raises UsageError if the array may run only one task at a time."""
    if throttle == "1":
        raise UsageError(
            "with `%1` in --array only one task runs at a time, but those of --jobs train side by side",
            "drop `%1`, or drop --jobs for tasks that take turns",
        )


def check_no_chain(chain: int) -> None:
    if chain > 1:
        raise UsageError("--jobs rules out --chain", "drop --chain: each of the jobs is requeued by itself")


def common_log_warning(options: Mapping[str, str]) -> str | None:
    """Returns a warning if all tasks write to one log file."""
    for name in ("output", "error"):
        file = options.get(name, "")
        if file not in ("", "/dev/null") and not PER_TASK_FILE.search(file):
            return f"all jobs of the run write to --{name}={file}, and may overwrite each other's lines: add %a to it"
    return None


def limit_error(reason: str, jobs: int) -> UsageError | None:
    """Returns the error for sbatch's refusal, if that is about a limit of the site that concerns `--jobs`."""
    if jobs == 1:
        return None
    refused = f"Slurm has refused all {jobs} jobs"
    if "Invalid job array specification" in reason:
        return UsageError(
            f"{refused}: the site allows no job array of this size",
            "lower --jobs to the MaxArraySize of `scontrol show config`; if that is 0, use `slurm-ft join` instead",
        )
    if minimum := MINIMUM_SIZE.search(reason):
        return UsageError(f"{refused}: each is smaller than the site allows ({minimum[0]})", "lower --jobs")
    hint = "lower --jobs, or wait until other jobs have ended; `sacctmgr show qos` and `show assoc` list MaxSubmit"
    if limit := SUBMIT_LIMIT.search(reason):
        return UsageError(f"{refused}: they exceed the site's limit on submitted jobs ({limit[0]})", hint)
    is_unnamed_limit = "violates accounting/QOS policy" in reason and not NAMED_LIMIT.search(reason)
    if is_unnamed_limit:
        return UsageError(f"{refused}: they exceed a limit of the site on their number, size or time", hint)
    return None

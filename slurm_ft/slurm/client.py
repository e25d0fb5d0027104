"""One polite client of Slurm: each method asks or orders once; nothing waits or repeats.

A question about a job has three answers, and they are three types: a JobView says what Slurm knows of it; Unknown, that
Slurm does not know it (any more: it forgets a job minutes after its end); Unreachable, that there was no answer that
can be read, which says nothing about the job, so change nothing.

Questions go through pyslurm (pyslurm_reader.py) where that is there and fits, else through Slurm's commands: squeue as
text; where a site's wrapper has made that unreadable, scontrol, then squeue --json. Orders and accounting always go
through the commands.
"""

from __future__ import annotations

import dataclasses
import glob
import importlib.metadata
import itertools
import os
import re
import subprocess
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from signal import Signals
from typing import NamedTuple

from slurm_ft.errors import LaunchError, UsageError
from slurm_ft.slurm import json_rows, rows
from slurm_ft.slurm.commands import TIMEOUT, CommandAnswer, Commands, Run
from slurm_ft.slurm.hostlist import compress, expand
from slurm_ft.slurm.reader import CommandReader, SlurmReader, parse_error
from slurm_ft.slurm.units import NoTime, read_time
from slurm_ft.slurm.views import AccountRow, Done, JobView, NoAccounting, StepView, Unknown, Unreachable

__all__ = ["AccountRow", "Done", "JobView", "NoAccounting", "StepView", "Unknown", "Unreachable"]  # handed on


class Choice(NamedTuple):
    """A reader and why it is this one, in a few words."""

    reader: SlurmReader
    why: str


def choose(commands: Commands) -> Choice:
    """pyslurm if it imports and fits the installed Slurm: its layout of Slurm's structures is that of one release."""
    if commands.cluster:
        return Choice(CommandReader(commands), "pyslurm asks only the cluster it is on")
    try:
        own = importlib.metadata.version("pyslurm")
    except importlib.metadata.PackageNotFoundError:
        return Choice(CommandReader(commands), "pyslurm is not installed")
    here = version(commands.ask("squeue", "--version", clustered=False))
    if here is None:
        # Not even tried: the import of pyslurm ends the process where Slurm is not configured.
        why = f"pyslurm {own} is installed, and Slurm's own version cannot be found out"
    elif tuple(map(int, own.split(".")[:2])) != here:
        why = "pyslurm {} does not fit Slurm {}.{:02d}".format(own, *here)
    else:
        try:
            from slurm_ft.slurm.pyslurm_reader import PyslurmReader

            return Choice(PyslurmReader(), "it fits the Slurm here")
        except Exception as error:  # whatever a library that was built for another machine may do
            why = f"pyslurm {own} cannot be imported: {error}"
    return Choice(CommandReader(commands), why)


def version(answer: CommandAnswer | Unreachable) -> tuple[int, int] | None:
    """Slurm's release out of `--version`, such as (22, 5); None where nothing tells it."""
    out = "" if isinstance(answer, Unreachable) else answer.out
    match = re.search(r"slurm\S*\s+([0-9]+)\.([0-9]+)", out, re.IGNORECASE)
    return (int(match[1]), int(match[2])) if match else None


_JOB_ID = re.compile(r"[0-9]+(?:[_+][0-9]+)?")
_NOT_INSTALLED = "is Slurm's client software on PATH? `module load slurm` on some sites"
_NO_ACCOUNTING = re.compile(r"accounting storage is disabled|not running a supported accounting", re.IGNORECASE)


class JobNote(NamedTuple):
    """What only the job's own run asks for."""

    time_left: int | NoTime
    comment: str


@dataclasses.dataclass(frozen=True)
class SubmittedJob:
    """What sbatch answered. `cluster` is empty on sites with one cluster; else give it to the client."""

    job_id: str
    cluster: str = ""


class SlurmClient:
    """Asks and orders. `run` is called as `subprocess.run` is.

    `cluster` goes to every command, on sites with several. The commands' environment is made from `environ`.
    """

    def __init__(
        self,
        run: Run = subprocess.run,
        *,
        cluster: str = "",
        environ: Mapping[str, str] = os.environ,
        timeout: float = TIMEOUT,
        reader: SlurmReader | None = None,
    ) -> None:
        self._commands = Commands(run, cluster, environ, timeout)
        self._reader = reader

    @property
    def reader(self) -> SlurmReader:
        """Who asks; chosen at the first question."""
        if self._reader is None:
            real = self._commands.run is subprocess.run
            self._reader = choose(self._commands).reader if real else CommandReader(self._commands)
        return self._reader

    def job(self, job_id: int | str) -> JobView | Unknown | Unreachable:
        """Ask for one job, also one that ended a short while ago. Raises UsageError if the id is not an id."""
        return self.reader.job(_checked_id(job_id))

    def with_base(self, view: JobView) -> JobView:
        """The same job with the state that it is COMPLETING after. Slurm's text does not say it; --json does from 23.11
        on. Where it is not said the view is given back."""
        if view.state.state.name != "COMPLETING" or view.state.base is not None:
            return view
        other = CommandReader(self._commands).by_json(view.job_id)
        return other if isinstance(other, JobView) else view

    def my_jobs(self) -> list[JobView] | Unreachable:
        return self.reader.my_jobs()

    def steps(self, job_id: int | str) -> list[StepView] | Unknown | Unreachable:
        """Ask for the steps of a job that Slurm lists now; a dead host's are listed for long.

        Raises UsageError if the id is not an id.
        """
        return self.reader.steps(_checked_id(job_id))

    def account(self, job_id: int | str) -> list[AccountRow] | NoAccounting | Unreachable:
        """Ask the accounting for a job and its steps, all its times in the queue. Raises UsageError as `job` does.

        An empty list: the accounting knows nothing of it, which may change within seconds.
        """
        name = _checked_id(job_id)
        asked = ("--duplicates", f"--jobs={name}")
        form = (f"--delimiter={rows.SEPARATOR}", f"--format={','.join(rows.ACCOUNT_FIELDS)}")
        answer = self._commands.ask("sacct", *asked, "--noheader", "--parsable", *form, extra=rows.TIME_FORMAT)
        if isinstance(answer, Unreachable):
            return answer
        if answer.code:
            return NoAccounting(answer.said) if _NO_ACCOUNTING.search(answer.err) else Unreachable(answer.said)
        found = rows.account(answer.out)
        if found is not None:
            return found
        answer = self._commands.ask("sacct", *asked, "--json")
        found = json_rows.account_in_json("" if isinstance(answer, Unreachable) else answer.out)
        return Unreachable("sacct's answer cannot be read") if found is None else found

    def log_files(self, job_id: int | str) -> list[Path]:
        """Returns the job's --output file and, if it differs, its --error file; [] if Slurm does not say."""
        answer = self._commands.ask("scontrol", "show", "job", _checked_id(job_id))
        if isinstance(answer, Unreachable) or answer.code:
            return []
        fields = dict(re.findall(r"^\s*(StdOut|StdErr)=(.+)$", answer.out, re.MULTILINE))
        names = dict.fromkeys(fields[key] for key in ("StdOut", "StdErr") if key in fields)
        return [_log_file(name, str(job_id)) for name in names]

    def gpus_by_host(self, job_id: int | str) -> dict[str, int]:
        """Ask how many GPUs a job has on each of its hosts; {} where Slurm does not say. Raises UsageError if the id is
        not an id."""
        answer = self._commands.ask("scontrol", "--details", "--oneliner", "show", "job", _checked_id(job_id))
        return {} if isinstance(answer, Unreachable) or answer.code else rows.gpus_by_host(answer.out)

    def cancel(self, job_id: int | str) -> Done | Unknown | Unreachable:
        """Cancel a job. One that is already ending is done. Raises UsageError if Slurm does not allow it."""
        name = _checked_id(job_id)
        # Without --verbose, scancel is silent about a job that it does not know, and exits 0.
        return self._order(f"cancel job {name}", name, "scancel", "--verbose", name)

    def requeue(self, job_id: int | str) -> Done | Unknown | Unreachable:
        """Put a running job back into the queue; Slurm ends it. Raises UsageError if Slurm does not allow it."""
        name = _checked_id(job_id)
        answer = self._allowed(f"requeue job {name}", "scontrol", "requeue", name)
        if isinstance(answer, Unreachable):
            return answer
        if not answer.code:
            return Done()
        return Unknown(name) if answer.says_unknown else Unreachable(answer.said)

    def note(self, job_id: int | str) -> JobNote | Unreachable:
        """Ask for a job's time left and its comment, '' for none. Raises UsageError if the id is not an id."""
        answer = self._commands.ask("squeue", "--noheader", f"--jobs={_checked_id(job_id)}", "--format=%L|%k")
        if isinstance(answer, Unreachable):
            return answer
        left, mark, comment = answer.out.strip().partition("|")
        if answer.code or not mark:
            return Unreachable(answer.said if answer.code else parse_error("squeue", answer))
        return JobNote(read_time(left), "" if comment == "(null)" else comment)

    def comment(self, job_id: int | str, text: str) -> Done | Unreachable:
        """Give a job that has not ended this comment. Raises UsageError if Slurm does not allow it."""
        name = _checked_id(job_id)
        answer = self._allowed(f"comment job {name}", "scontrol", "update", f"JobId={name}", f"Comment={text}")
        if isinstance(answer, Unreachable):
            return answer
        return Unreachable(answer.said) if answer.code else Done()

    def exclude(self, job_id: int | str, hosts: Collection[str]) -> Done | Unreachable:
        """Adds hosts to the excluded nodes of a pending job, unless the job could then never start. Raises UsageError
        if Slurm does not allow it."""
        name = _checked_id(job_id)
        job = self._commands.ask("squeue", "--noheader", f"--jobs={name}", "--format=%D|%P|%x|%n")
        if isinstance(job, Unreachable):
            return job
        fields = re.match(r"(\d+)\|(.+)\|(.*)\|(.*)", job.out.replace("(null)", ""))
        if fields is None:
            return Unreachable(job.said)
        nodes = self._commands.ask("sinfo", "--noheader", "--Node", f"--partition={fields[2]}", "--format=%N")
        if isinstance(nodes, Unreachable):
            return nodes
        before, required = (expand(text) if text else [] for text in fields.group(3, 4))
        excluded = {*before, *hosts}
        if len(set(nodes.out.split()) - excluded) < int(fields[1]) or not excluded.isdisjoint(required):
            return Unreachable("it could not start on the other nodes")
        setting = f"ExcNodeList={compress(sorted(excluded))}"
        answer = self._allowed(f"update job {name}", "scontrol", "update", f"JobId={name}", setting)
        if isinstance(answer, Unreachable):
            return answer
        return Unreachable(answer.said) if answer.code else Done()

    def signal_step(self, job_id: int | str, step_id: int, signal: Signals) -> Done | Unknown | Unreachable:
        """Send a signal to all processes of one step. Raises UsageError if Slurm does not allow it.

        Done says only that the job is there: scancel 22.05 is silent about a step that a running job does not have.
        """
        name = f"{_checked_id(job_id)}.{step_id:d}"
        word = signal.name.removeprefix("SIG")
        return self._order(f"signal step {name}", name, "scancel", f"--signal={word}", name)

    def version(self) -> tuple[int, int]:
        """Give Slurm's major and minor version, such as (22, 5). Raises LaunchError if nothing tells it."""
        answer = self._commands.ask("squeue", "--version", clustered=False)
        found = version(answer)
        if found is None:
            said = answer.reason if isinstance(answer, Unreachable) else answer.said
            raise LaunchError(f"Slurm's version could not be found out: {said}.", _NOT_INSTALLED)
        return found

    def _allowed(self, what: str, *argv: str) -> CommandAnswer | Unreachable:
        answer = self._commands.ask(*argv)
        if isinstance(answer, CommandAnswer) and re.search("permission denied", answer.err, re.IGNORECASE):
            hint = "its owner and the administrators of the cluster can"
            raise UsageError(f"Slurm does not allow you to {what}.", hint)
        return answer

    def _order(self, what: str, name: str, *argv: str) -> Done | Unknown | Unreachable:
        answer = self._allowed(what, *argv)
        if isinstance(answer, Unreachable):
            return answer
        if answer.says_unknown and _names(name, answer.err):
            return Unknown(name)
        # For a step on some of its job's hosts, scancel 22.05 delivers the signal and then complains of the other
        # hosts, naming the job and not the step, with exit code 225.
        delivered = not answer.code or answer.says_unknown
        return Done() if delivered else Unreachable(answer.said)


def read_submission(text: str) -> SubmittedJob:
    """Read the answer of sbatch: `812345`, `812345;cluster`, or its sentence, with other lines around it.

    Raises LaunchError that shows the answer if there is no job id in it.
    """
    for line in reversed(text.splitlines()):
        match = re.fullmatch(r"([0-9]+)(?:;(\S+))?", line.strip()) or re.fullmatch(
            r"Submitted batch job ([0-9]+)(?: on cluster (\S+))?", line.strip()
        )
        if match:
            return SubmittedJob(match[1], match[2] or "")
    raise LaunchError(
        f"sbatch gave no job id; its answer was {text.strip()!r}.",
        "look for the job with `squeue --me` before you submit again",
    )


def cluster_of(environ: Mapping[str, str], options: Sequence[str] = ()) -> str:
    """The cluster that a person asks for on a site with several: by sbatch's --clusters or -M, else by a variable.
    Of a job that we submitted sbatch says where it is (`read_submission`), whatever has chosen the cluster.

    It may be several, with commas; Slurm's commands look in all of them.
    """
    words = [word for option in options for word in option.split()]
    for word, after in itertools.pairwise([*words, ""]):
        if match := re.fullmatch(r"(?:--clusters?=|-M=?)(.+)", word):
            return match[1].strip("'\"")
        if word in ("--clusters", "--cluster", "-M"):
            return after.strip("'\"")
    return environ.get("SLURM_CLUSTERS") or environ.get("SBATCH_CLUSTERS", "")


def _log_file(name: str, job_id: str) -> Path:
    """Resolves the filename patterns that scontrol leaves in place, such as %N, to the newest matching file."""
    name = re.sub(r"%(\d*)j", lambda match: job_id.zfill(int(match[1] or 0)), name)
    pattern = re.sub(r"%\d*[A-Za-z]", "*", glob.escape(name).replace("%J", f"{job_id}*"))
    return Path(max(filter(os.path.exists, glob.glob(pattern)), key=os.path.getmtime, default=name))


def _checked_id(job_id: int | str) -> str:
    name = str(job_id)
    if not _JOB_ID.fullmatch(name):
        raise UsageError(f"{name!r} is not a Slurm job id.", "a job id is a number; a task of an array is 123_4")
    return name


def _names(name: str, text: str) -> bool:
    """Whether text names this job or step, and not one whose id only begins or ends in the same way."""
    return re.search(rf"(?<![0-9.]){re.escape(name)}(?![0-9.])", text) is not None

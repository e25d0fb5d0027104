"""The Slurm client. Its methods never poll or retry, to keep the load on slurmctld low.

A job query returns one of three types:

- JobView: what Slurm knows about the job.
- Unknown: Slurm has no such job. It purges a job minutes after its end.
- Unreachable: there was no usable response. This says nothing about the job, so do not act on it.

Queries use pyslurm if it is installed and matches the Slurm version, and Slurm's commands otherwise. Job updates and
accounting always use the commands.
"""

from __future__ import annotations

import dataclasses
import glob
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
from slurm_ft.slurm.commands import TIMEOUT, CommandResult, Commands, Run
from slurm_ft.slurm.hostlist import compress, expand
from slurm_ft.slurm.rate_limit import RateLimit
from slurm_ft.slurm.rate_limit import parse as parse_rate_limit
from slurm_ft.slurm.reader import CommandReader, SlurmReader, parse_error
from slurm_ft.slurm.states import parse_state
from slurm_ft.slurm.units import NoTime, read_time
from slurm_ft.slurm.views import (
    AccountRow,
    Done,
    Drains,
    JobView,
    NoAccounting,
    NodeRequest,
    Preemption,
    QueuedJob,
    StepView,
    Unknown,
    Unreachable,
)

__all__ = ["AccountRow", "Done", "JobView", "NoAccounting", "StepView", "Unknown", "Unreachable"]  # result types
DEFERRED_TIMEOUT = 0.5
OUT_OF_SERVICE = re.compile(r"^(down|drain|fail|future|inval|unknown)|\*\||\+degraded", re.IGNORECASE)
"""Matches sinfo's `StateLong|StateComplete` of a node that gets no job until an administrator acts, or until it
responds again. A degraded node counts too: sinfo lists its drained GPUs as if a job could get them."""


class ReaderChoice(NamedTuple):
    """The selected reader and the reason for selecting it."""

    reader: SlurmReader
    why: str


def choose(commands: Commands) -> ReaderChoice:
    """Selects pyslurm if it imports and matches the installed Slurm; its struct layouts fit only one release."""
    import importlib.metadata  # slow, and most processes never query Slurm

    if commands.cluster:
        return ReaderChoice(CommandReader(commands), "pyslurm can only query the local cluster")
    try:
        pyslurm_version = importlib.metadata.version("pyslurm")
    except importlib.metadata.PackageNotFoundError:
        return ReaderChoice(CommandReader(commands), "pyslurm is not installed")
    slurm_version = version(commands.execute("squeue", "--version", clustered=False))
    if slurm_version is None:
        # Do not try the import: pyslurm exits the process if Slurm is not configured.
        why = f"pyslurm {pyslurm_version} is installed, but the Slurm version is unknown"
    elif tuple(map(int, pyslurm_version.split(".")[:2])) != slurm_version:
        why = "pyslurm {} does not match Slurm {}.{:02d}".format(pyslurm_version, *slurm_version)
    else:
        try:
            from slurm_ft.slurm.pyslurm_reader import PyslurmReader

            return ReaderChoice(PyslurmReader(), "it matches the installed Slurm")
        except Exception as error:  # a library built for another machine may raise anything
            why = f"pyslurm {pyslurm_version} cannot be imported: {error}"
    return ReaderChoice(CommandReader(commands), why)


def version(result: CommandResult | Unreachable) -> tuple[int, int] | None:
    """Returns the release in `--version` output, such as (22, 5), or None."""
    out = "" if isinstance(result, Unreachable) else result.out
    match = re.search(r"slurm\S*\s+([0-9]+)\.([0-9]+)", out, re.IGNORECASE)
    return (int(match[1]), int(match[2])) if match else None


_JOB_ID = re.compile(r"[0-9]+(?:[_+][0-9]+)?")
_NOT_INSTALLED = "is Slurm's client software on PATH? `module load slurm` on some sites"
_NO_ACCOUNTING = re.compile(r"accounting storage is disabled|not running a supported accounting", re.IGNORECASE)


class JobNote(NamedTuple):
    """A job's remaining time and its Comment field."""

    time_left: int | NoTime
    comment: str


@dataclasses.dataclass(frozen=True)
class SubmittedJob:
    """The result of sbatch. `cluster` is set on multi-cluster sites; pass it to SlurmClient."""

    job_id: str
    cluster: str = ""


class SlurmClient:
    """Queries and controls Slurm jobs.

    `run` has the signature of `subprocess.run`, `cluster` is passed as --clusters, and the commands' environment is
    derived from `environ`. Methods raise UsageError for a malformed job ID or if Slurm denies permission.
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
        """The query backend, selected on first use."""
        if self._reader is None:
            real = self._commands.run is subprocess.run
            self._reader = choose(self._commands).reader if real else CommandReader(self._commands)
        return self._reader

    def job(self, job_id: int | str) -> JobView | Unknown | Unreachable:
        """Returns a job's status, also shortly after it has ended."""
        return self.reader.job(_validate_id(job_id))

    def with_base(self, view: JobView) -> JobView:
        """Adds the underlying state (such as CANCELLED) to a COMPLETING job.

        Only `squeue --json` reports it, from Slurm 23.11. Otherwise this returns `view` unchanged.
        """
        if view.state.state.name != "COMPLETING" or view.state.base is not None:
            return view
        other = CommandReader(self._commands).by_json(view.job_id)
        return other if isinstance(other, JobView) else view

    def my_jobs(self) -> list[JobView] | Unreachable:
        return self.reader.my_jobs()

    def array_tasks(self, array: str) -> dict[str, QueuedJob] | Unreachable:
        """Returns the tasks of a job array that have not ended, by IDs such as `100_1`."""
        found = self.queue([array], "--array")
        if isinstance(found, Unreachable):
            return found
        return {name: job for name, job in found.items() if name.startswith(f"{array}_") and not job.state.state.final}

    def queue(self, job_ids: Collection[str], *options: str) -> dict[str, QueuedJob] | Unreachable:
        """Returns those of the jobs that Slurm still lists, with at most one query."""
        names = ",".join(filter(_JOB_ID.fullmatch, job_ids))
        if not names:
            return {}
        selection = (f"--jobs={names}", "--states=all", f"--Format={rows.QUEUE_FORMAT}", *options)
        result = self._commands.execute("squeue", "--noheader", *selection, extra=rows.TIME_FORMAT)
        if isinstance(result, Unreachable):
            return result
        has_failed = result.code and not result.invalid_job_id
        return Unreachable(result.error_line) if has_failed else rows.queue(result.out)

    def steps(self, job_id: int | str) -> list[StepView] | Unknown | Unreachable:
        """Returns the job steps that Slurm lists. Those of a dead node stay listed for a long time."""
        return self.reader.steps(_validate_id(job_id))

    def account(self, job_id: int | str) -> list[AccountRow] | NoAccounting | Unreachable:
        """Returns the sacct rows of a job and its job steps, including those before a requeue.

        The list is empty if accounting has no record yet; that may change within seconds.
        """
        name = _validate_id(job_id)
        selection = ("--duplicates", f"--jobs={name}")
        format_options = (f"--delimiter={rows.SEPARATOR}", f"--format={','.join(rows.ACCOUNT_FIELDS)}")
        result = self._commands.execute(
            "sacct", *selection, "--noheader", "--parsable", *format_options, extra=rows.TIME_FORMAT
        )
        if isinstance(result, Unreachable):
            return result
        if result.code:
            if _NO_ACCOUNTING.search(result.err):
                return NoAccounting(result.error_line)
            return Unreachable(result.error_line)
        records = rows.account(result.out)
        if records is not None:
            return records
        result = self._commands.execute("sacct", *selection, "--json")
        records = json_rows.account_in_json("" if isinstance(result, Unreachable) else result.out)
        return Unreachable("cannot parse the output of sacct") if records is None else records

    def log_files(self, job_id: int | str) -> list[Path]:
        """Returns the job's --output file and, if it differs, its --error file; [] if Slurm does not say."""
        out = self._commands.output("scontrol", "show", "job", _validate_id(job_id))
        if isinstance(out, Unreachable):
            return []
        fields = dict(re.findall(r"^\s*(StdOut|StdErr)=(.+)$", out, re.MULTILINE))
        names = dict.fromkeys(fields[key] for key in ("StdOut", "StdErr") if key in fields)
        return [_log_file(name, str(job_id)) for name in names]

    def gpus_by_host(self, job_id: int | str) -> dict[str, int]:
        """Returns the number of GPUs that the job has on each node, or {} if Slurm does not report it."""
        out = self._job_details(job_id)
        return {} if isinstance(out, Unreachable) else rows.gpus_by_host(out)

    def _job_details(self, job_id: int | str) -> str | Unreachable:
        return self._commands.output("scontrol", "--details", "--oneliner", "show", "job", _validate_id(job_id))

    def job_fields(self, job_id: int | str) -> dict[str, str] | Unreachable:
        """Returns the fields of `scontrol show job`. Those that are not set are ''."""
        out = self._commands.output("scontrol", "show", "job", _validate_id(job_id))
        return out if isinstance(out, Unreachable) else rows.job_fields(out)

    def jobs_named(self, name: str) -> dict[str, int] | Unreachable:
        """Maps each of the user's jobs of this name that has not ended to its number of nodes, the oldest first."""
        out = self._commands.output("squeue", "--noheader", "--me", "--all", f"--name={name}", "--format=%A|%D|")
        if isinstance(out, Unreachable):
            return out
        jobs = re.findall(r"^(\d+)\|(\d\S*)\|$", out, re.MULTILINE)
        return {job_id: rows.count(nodes) for job_id, nodes in sorted(jobs, key=lambda job: int(job[0]))}

    def is_expedited(self, job_id: int | str) -> bool:
        """Returns whether the job is known to have --requeue=expedite."""
        result = self._commands.execute("scontrol", "show", "job", _validate_id(job_id))
        return not isinstance(result, Unreachable) and "ExpeditedRequeue=Yes" in result.out.split()

    def submit_line(self, job_id: int | str) -> str:
        """Returns the command line that has submitted a job, or '' if the accounting does not have it."""
        options = ("--allocations", "--noheader", "--parsable2", "--format=SubmitLine")
        out = self._commands.output("sacct", f"--jobs={_validate_id(job_id)}", *options)
        return "" if isinstance(out, Unreachable) else out.strip().partition("\n")[0]

    def dependencies(self) -> dict[str, str] | Unreachable:
        """Returns the dependency of each of the user's pending jobs that has one, as squeue shows it."""
        out = self._commands.output("squeue", "--noheader", "--me", "--states=PENDING", "--format=%A|%E")
        return out if isinstance(out, Unreachable) else dict(re.findall(r"^(\d+)\|(\w.*)$", out, re.MULTILINE))

    def set_dependency(self, job_id: int | str, dependency: str) -> Done | Unreachable:
        return self._update(job_id, "update", f"Dependency={dependency}")

    def configuration(self) -> dict[str, str] | Unreachable:
        """Returns the settings of slurm.conf and cgroup.conf by name. Those that are not set are ''."""
        result = self._commands.execute("scontrol", "show", "config")
        if isinstance(result, Unreachable):
            return result
        settings = re.findall(r"^(\w+) *= *(.*?) *$", result.out, re.MULTILINE)
        if not settings:
            return Unreachable(result.error_line)
        return {name: "" if value.startswith("(null") else value for name, value in settings}

    def partitions(self) -> list[dict[str, str]] | Unreachable:
        """Returns the fields of each partition. Those that are not set are ''."""
        out = self._commands.output("scontrol", "--all", "--oneliner", "show", "partition")
        if isinstance(out, Unreachable):
            return out
        lines = [line for line in out.replace("=(null)", "=").splitlines() if line.startswith("PartitionName=")]
        return [dict(re.findall(r"(\w+)=(\S*)", line)) for line in lines]

    def qos(self) -> list[dict[str, str]] | Unreachable:
        """Returns the fields of each QOS that concern preemption."""
        fields = ("Name", "GraceTime", "PreemptMode", "Preempt")
        arguments = ("--noheader", "--parsable2", "show", "qos", f"format={','.join(fields)}")
        result = self._commands.execute("sacctmgr", *arguments, clustered=False)
        if isinstance(result, Unreachable):
            return result
        lines = [line.split("|") for line in result.out.splitlines()]
        records = [dict(zip(fields, values, strict=True)) for values in lines if len(values) == len(fields)]
        return records if records and not result.code else Unreachable(result.error_line)

    def rate_limit(self, configuration: dict[str, str] | Unreachable | None = None) -> RateLimit | None:
        """Returns slurmctld's limit on the user's requests, if it has one. Passing `configuration` saves a query."""
        settings = configuration or self.configuration()
        if isinstance(settings, Unreachable):
            is_throttled = "scontrol timed out" in settings.reason  # it gives up sooner on a slurmctld that is down
            return RateLimit() if is_throttled else None
        return parse_rate_limit(settings.get("SlurmctldParameters", ""))

    def node_names(self) -> frozenset[str] | Unreachable:
        """Returns the nodes of all partitions that the user can see."""
        out = self._commands.output("sinfo", "--noheader", "--Node", "--format=%N")
        return out if isinstance(out, Unreachable) else frozenset(out.split())

    def node_addresses(self, partition: str = "") -> list[str]:
        """Returns the NodeAddr of the nodes, by default of all partitions; [] if Slurm does not say."""
        selection = [f"--partition={partition}"] if partition else []
        out = self._commands.output("sinfo", "--noheader", "--Node", *selection, "--format=%o")
        return [] if isinstance(out, Unreachable) else out.split()

    def drains(self, hosts: Collection[str]) -> Drains | Unreachable:
        """Returns which of the nodes Slurm drains, as a whole or in part."""
        nodes = f"--nodes={compress(sorted(hosts))}"
        result = self._commands.execute(
            "sinfo", "--noheader", "--all", "--Node", nodes, f"--Format={rows.DRAIN_FORMAT}"
        )
        if isinstance(result, Unreachable):
            return result
        drains = rows.drains(result.out)
        if result.code or drains is None:
            return Unreachable(result.error_line)
        return drains

    def drained_gpus(self, job_id: int | str, hosts: Collection[str]) -> dict[str, str] | Unreachable:
        """Describes the drained GPUs that the job holds on each of these nodes, if any. Needs Slurm 26.11."""
        nodes = f"NodeName={compress(sorted(hosts))}"
        listing = self._commands.output("scontrol", "--all", "show", "drainedtres", nodes)
        if isinstance(listing, Unreachable):
            return listing
        drained = rows.drained_gpus(listing)
        if not drained:
            return {}
        job = self._job_details(job_id)
        if isinstance(job, Unreachable):
            return job
        held = rows.gpu_indexes_by_host(job)
        found: dict[str, list[str]] = {}
        for host, index, why in drained:
            if index in held.get(host, ()):
                found.setdefault(host, []).append(f"GPU {index}: {why}")
        return {host: "; ".join(gpus) for host, gpus in found.items()}

    def cancel(self, job_id: int | str) -> Done | Unknown | Unreachable:
        """Cancels a job. Returns Done if it is already ending."""
        name = _validate_id(job_id)
        # Without --verbose, scancel is silent about a job that it does not know, and exits 0.
        return self._scancel(f"cancel job {name}", name, "scancel", "--verbose", name)

    def requeue(self, job_id: int | str) -> Done | Unknown | Unreachable:
        """Requeues a running job, which makes Slurm terminate it."""
        name = _validate_id(job_id)
        result = self._execute_permitted(f"requeue job {name}", "scontrol", "requeue", name)
        if isinstance(result, Unreachable):
            return result
        if not result.code:
            return Done()
        return Unknown(name) if result.invalid_job_id else Unreachable(result.error_line)

    def requeue_excluding(self, job_id: int | str, hosts: Collection[str], has_shrunk: bool) -> bool:
        """Requeues this process's job and asks Slurm to replace its excluded nodes. Returns whether it is requeued.

        Only a pending job can be updated, and Slurm may kill this process within milliseconds of the requeue. So one
        scontrol sends both requests. If the job `has_shrunk`, a Slurm without accounting defers the update until the
        job's processes have exited, and drops it after 5 s. So that answer is not awaited.
        """
        name = _validate_id(job_id)
        commands = dataclasses.replace(self._commands, timeout=DEFERRED_TIMEOUT) if has_shrunk else self._commands
        commands.execute(
            "scontrol", stdin=f"requeue {name}\nupdate JobId={name} ExcNodeList={compress(sorted(hosts))}\n"
        )
        return self.is_ending(name)

    def note(self, job_id: int | str) -> JobNote | Unreachable:
        """Returns a job's remaining time and its comment ('' if unset)."""
        result = self._commands.execute("squeue", "--noheader", f"--jobs={_validate_id(job_id)}", "--format=%L|%k")
        if isinstance(result, Unreachable):
            return result
        if result.code:
            return Unreachable(result.error_line)
        left, separator, comment = result.out.strip().partition("|")
        if not separator:
            return Unreachable(parse_error("squeue", result))
        return JobNote(read_time(left), "" if comment == "(null)" else comment)

    def preemption(self, job_id: int | str) -> Preemption | Unreachable | None:
        """Returns the preemption of a job that still has processes, or None if it has not been preempted."""
        selection = (f"--jobs={_validate_id(job_id)}", "--states=all", f"--Format={rows.PREEMPTION_FORMAT}")
        result = self._commands.execute("squeue", "--noheader", *selection, extra=rows.TIME_FORMAT)
        if isinstance(result, Unreachable):
            return result
        if result.code:
            return Unreachable(result.error_line)
        fields = re.search(r"^([A-Z_]+)\|([^|\n]*)\|([^|\n]*)\|", result.out, re.MULTILINE)
        if fields is None:
            return Unreachable(parse_error("squeue", result))
        state, preempted_at, ends = fields.groups()
        if not preempted_at.isdigit():
            return None
        return Preemption(float(ends) if ends.isdigit() else None, parse_state(state).is_ending)

    def is_ending(self, job_id: int | str) -> bool:
        """Returns whether Slurm is known to be cancelling or requeueing the job already."""
        view = self.job(job_id)
        return isinstance(view, JobView) and view.state.is_ending

    def comment(self, job_id: int | str, text: str) -> Done | Unreachable:
        """Sets the Comment field of a pending or running job."""
        return self._update(job_id, "comment", f"Comment={text}")

    def node_request(self, job_id: int | str, like: Collection[str]) -> NodeRequest | Unreachable:
        """Returns which nodes a job asks for and could get. The nodes in `like` are known to suit it."""
        selection = f"--jobs={_validate_id(job_id)}"
        job = self._commands.execute("squeue", "--noheader", selection, "--format=%D|%P|%x|%n|%v|%f")
        if isinstance(job, Unreachable):
            return job
        fields = re.match(r"(\d+)\|([^|]+)\|(.*?)\|(.*?)\|(.*?)\|(.*)", job.out.replace("(null)", ""))
        if fields is None:
            return Unreachable(job.error_line)
        size, partition, excluded, required, reservation, constraint = fields.groups()
        columns = f"--Format={rows.HARDWARE_FORMAT}" + (",features:|" if constraint else "")
        listed = self._commands.execute("sinfo", "--noheader", "--Node", f"--partition={partition}", columns)
        if isinstance(listed, Unreachable):
            return listed
        nodes = re.findall(r"^([^|\s]+)\|([^|\n]+\|[^|\n]+)\|(.*)$", listed.out, re.MULTILINE)
        suitable = {hardware for host, _, hardware in nodes if host in like}
        usable = {host for host, state, hardware in nodes if hardware in suitable and not OUT_OF_SERVICE.search(state)}
        if reservation:
            usable &= self._reserved(reservation)
        return NodeRequest(int(size), _hosts(excluded), _hosts(required), frozenset(usable))

    def _reserved(self, reservation: str) -> frozenset[str]:
        """Returns the nodes of a reservation, or none if Slurm does not say."""
        result = self._commands.execute("scontrol", "--oneliner", "show", "reservation", reservation)
        if isinstance(result, Unreachable):
            return frozenset()
        nodes = re.search(r" Nodes=([^(\s]+)", result.out)
        return _hosts(nodes[1] if nodes else "")

    def exclude(self, job_id: int | str, hosts: Collection[str]) -> Done | Unreachable:
        """Replaces the excluded nodes of a pending job."""
        return self._update(job_id, "update", f"ExcNodeList={compress(sorted(hosts))}")

    def _update(self, job_id: int | str, verb: str, setting: str) -> Done | Unreachable:
        name = _validate_id(job_id)
        result = self._execute_permitted(f"{verb} job {name}", "scontrol", "update", f"JobId={name}", setting)
        if isinstance(result, Unreachable):
            return result
        return Unreachable(result.error_line) if result.code else Done()

    def signal_step(self, job_id: int | str, step_id: int, signal: Signals) -> Done | Unknown | Unreachable:
        """Sends a signal to all processes of a job step.

        Done only proves that the job exists: scancel 22.05 does not report a missing step of a running job.
        """
        name = f"{_validate_id(job_id)}.{step_id:d}"
        signal_name = signal.name.removeprefix("SIG")
        return self._scancel(f"signal step {name}", name, "scancel", f"--signal={signal_name}", name)

    def version(self) -> tuple[int, int]:
        """Returns Slurm's major and minor version, such as (22, 5). Raises LaunchError if it is unknown."""
        result = self._commands.execute("squeue", "--version", clustered=False)
        release = version(result)
        if release is None:
            error_line = result.reason if isinstance(result, Unreachable) else result.error_line
            raise LaunchError(f"cannot determine the Slurm version: {error_line}.", _NOT_INSTALLED)
        return release

    def _execute_permitted(self, action: str, *argv: str) -> CommandResult | Unreachable:
        result = self._commands.execute(*argv)
        if isinstance(result, CommandResult) and re.search("permission denied", result.err, re.IGNORECASE):
            hint = "ask the job's owner or a cluster administrator"
            raise UsageError(f"Slurm does not allow you to {action}.", hint)
        return result

    def _scancel(self, action: str, name: str, *argv: str) -> Done | Unknown | Unreachable:
        result = self._execute_permitted(action, *argv)
        if isinstance(result, Unreachable):
            return result
        if result.invalid_job_id and _mentions_id(name, result.err):
            return Unknown(name)
        # If a job step runs on only some of the job's nodes, scancel 22.05 delivers the signal but exits with 225
        # and reports an invalid job ID (not step ID) for the other nodes.
        delivered = not result.code or result.invalid_job_id
        return Done() if delivered else Unreachable(result.error_line)


def _hosts(hostlist: str) -> frozenset[str]:
    return frozenset(expand(hostlist) if hostlist else ())


def cluster_of(environ: Mapping[str, str], options: Sequence[str] = ()) -> str:
    """Returns the cluster that the user selected with --clusters, -M or an environment variable, or ''.

    This may be a comma-separated list. For a job that slurm-ft submitted, use the cluster that sbatch reported
    (`SubmittedJob.cluster`) instead.
    """
    argv = [argument for option in options for argument in option.split()]
    for argument, following in itertools.pairwise([*argv, ""]):
        if match := re.fullmatch(r"(?:--clusters?=|-M=?)(.+)", argument):
            return match[1].strip("'\"")
        if argument in ("--clusters", "--cluster", "-M"):
            return following.strip("'\"")
    return environ.get("SLURM_CLUSTERS") or environ.get("SBATCH_CLUSTERS", "")


def _log_file(name: str, job_id: str) -> Path:
    """Resolves the filename patterns that scontrol leaves in place, such as %N, to the newest matching file."""
    name = re.sub(r"%(\d*)j", lambda match: job_id.zfill(int(match[1] or 0)), name)
    pattern = re.sub(r"%\d*[A-Za-z]", "*", glob.escape(name).replace("%J", f"{job_id}*"))
    return Path(max(filter(os.path.exists, glob.glob(pattern)), key=os.path.getmtime, default=name))


def _validate_id(job_id: int | str) -> str:
    name = str(job_id)
    if not _JOB_ID.fullmatch(name):
        raise UsageError(f"{name!r} is not a Slurm job id.", "a job id is a number; a task of an array is 123_4")
    return name


def _mentions_id(name: str, text: str) -> bool:
    """Returns whether `text` contains exactly this job or step ID, not just as part of a longer one."""
    return re.search(rf"(?<![0-9.]){re.escape(name)}(?![0-9.])", text) is not None

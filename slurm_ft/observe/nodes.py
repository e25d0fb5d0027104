"""Presents a summary of node records as a table, as JSON or for Prometheus.

Node hours count the time in a replica, not as an idle spare. Lost hours count a replica's nodes from a failure to its
next progress.
"""

from __future__ import annotations

import contextlib
import os
import pwd
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from slurm_ft.errors import RunFolderError
from slurm_ft.launch.base import Session
from slurm_ft.launch.clusters import backend_of
from slurm_ft.node_records import findings
from slurm_ft.node_records.record import NODE_CAUSES, Record
from slurm_ft.node_records.summary import Losses, ReportedFailure, Summary
from slurm_ft.observe import metrics, runs, text
from slurm_ft.observe.metrics import Definition, Sample
from slurm_ft.run_folder.paths import RunPaths

HOUR = 3600.0
MAX_ROWS = 30
MAX_EVIDENCE = 10

METRICS = {
    "slurm_ft_node_failures": Definition("gauge", "Failures that were blamed on a node, by cause"),
    "slurm_ft_node_used_seconds": Definition("gauge", "Time for which runs used a node that has failed"),
    "slurm_ft_node_runs_affected": Definition("gauge", "Runs in which a node failed"),
    "slurm_ft_node_users_affected": Definition("gauge", "Users in whose runs a node failed"),
    "slurm_ft_node_lost_gpu_seconds": Definition("gauge", "GPU-seconds of downtime that a node caused"),
    "slurm_ft_node_bad": Definition("gauge", "1 if a node has failed the runs of several users, and unusually often"),
    "slurm_ft_site_failures": Definition("gauge", "Failures by cause, including those that blame no node"),
    "slurm_ft_site_lost_gpu_seconds": Definition("gauge", "GPU-seconds of downtime, by cause"),
    "slurm_ft_site_used_seconds": Definition("gauge", "Node-seconds of all runs"),
}
"""All are gauges, because they cover a sliding time range."""


def own_records(folder: Path, since: float) -> Iterator[tuple[int, Record]]:
    """Yields the records of the Slurm runs in a runs directory, from their event logs."""
    for root in runs.all_runs(folder):
        paths = RunPaths(root)
        try:
            status = paths.events.stat()
            if status.st_mtime < since or status.st_uid != os.geteuid():
                continue
            jobs = findings.read(paths)[0].jobs.values()
        except OSError:
            continue
        gpus = 0
        with contextlib.suppress(RunFolderError):
            gpus = Session.read(paths).gpus_per_host
        for job in jobs:
            if job.is_slurm:
                yield from ((status.st_uid, record) for record in job.records(gpus))


def user_name(user: int) -> str:
    try:
        return text.clean(pwd.getpwuid(user).pw_name)
    except (KeyError, OverflowError):
        return str(user)


@dataclass(frozen=True)
class FailedNode:
    """A node that has failed. It `is_bad` for everybody, and `is_avoided` by the runs of this user."""

    name: str
    hours: float
    losses: Losses
    is_bad: bool
    is_avoided: bool

    @property
    def evidence(self) -> list[ReportedFailure]:
        """The latest failures, starting with one of each user, so that no user can crowd out the others."""
        newest_first = sorted(self.losses.reports, key=lambda report: report.failure.at, reverse=True)
        latest = list({report.user: report for report in reversed(newest_first)}.values())[:MAX_EVIDENCE]
        more = [report for report in newest_first if report not in latest][: MAX_EVIDENCE - len(latest)]
        return sorted(latest + more, key=lambda report: (report.failure.at, report.user))

    @property
    def drain_command(self) -> str:
        causes = ", ".join(cause for cause, _ in self.losses.causes.most_common())
        reason = f"slurm-ft: failed the runs of {len(self.losses.users)} users ({causes})"
        return backend_of("slurm").drain_command(self.name, reason)


def failed_nodes(summary: Summary) -> list[FailedNode]:
    """Returns the nodes that have failed, worst first."""
    bad = set(summary.bad_nodes())
    avoided = set(summary.bad_nodes(os.geteuid()))
    nodes = [
        FailedNode(name, summary.seconds_on(name) / HOUR, losses, name in bad, name in avoided)
        for name, losses in summary.by_node.items()
    ]
    nodes.sort(
        key=lambda node: (node.is_bad, node.is_avoided, len(node.losses.users), node.losses.failures), reverse=True
    )
    return nodes


def _rate(failures: int, hours: float) -> float | None:
    return failures / hours if hours else None


# --- The table -------------------------------------------------------------------------------------------------------

COLUMNS = ("FAILURES", "PER_1000_H", "RUNS", "USERS", "GPU_H_LOST")


def lines(summary: Summary, source: str, show_all: bool) -> Iterator[str]:
    hours = summary.node_seconds / HOUR
    yield (
        f"{_local_time(summary.since)} to {_local_time(summary.until)}: {text.plural(len(summary.runs), 'run')} of "
        f"{text.plural(len(summary.by_user), 'user')}, {hours:,.1f} node hours ({text.clean(source)})"
    )
    if not summary.by_cause:
        yield "no failures"
        return
    causes = sorted(summary.by_cause.items(), key=lambda item: (item[0] not in NODE_CAUSES, -item[1].failures))
    yield ""
    yield from text.table(("CAUSE", *COLUMNS), ([cause, *_cells(losses, hours)] for cause, losses in causes), COLUMNS)

    nodes = failed_nodes(summary)
    shown = nodes if show_all else nodes[:MAX_ROWS]
    yield ""
    if nodes:
        yield from text.table(("NODE", "STATE", "HOURS", *COLUMNS, "CAUSES"), map(_row, shown), ("HOURS", *COLUMNS))
    else:
        yield "no failure was blamed on a node"
    if len(shown) < len(nodes):
        yield f"and {len(nodes) - len(shown)} more: --all lists them"
    for node in nodes:
        if node.is_bad:
            yield ""
            yield from _case_against(node)


def _cells(losses: Losses, hours: float) -> list[str]:
    return [
        str(losses.failures),
        text.number(_rate(1000 * losses.failures, hours), 2),
        str(len(losses.runs)),
        str(len(losses.users)),
        text.number(losses.gpu_seconds / HOUR, 1),
    ]


def _row(node: FailedNode) -> list[str]:
    state = "bad" if node.is_bad else "suspect" if node.is_avoided else text.NOTHING
    causes = ", ".join(f"{cause} {count}" for cause, count in node.losses.causes.most_common())
    return [node.name, state, text.number(node.hours, 1), *_cells(node.losses, node.hours), causes]


def _case_against(node: FailedNode) -> Iterator[str]:
    yield f"{node.name} has failed {len(node.losses.runs)} runs of {len(node.losses.users)} users:"
    rows = (
        [_local_time(failure.at), user_name(user), f"job {job or '?'}", failure.cause]
        for user, job, failure in node.evidence
    )
    yield from (f"    {line}" for line in text.table(("", "", "", ""), rows, header=False))
    yield f"  to drain it: {node.drain_command}"


def _local_time(t: float) -> str:
    return f"{datetime.fromtimestamp(t):%Y-%m-%d %H:%M}"


# --- JSON and Prometheus ---------------------------------------------------------------------------------------------


def to_json(summary: Summary, source: str, ignored: Mapping[int, int]) -> dict[str, Any]:
    hours = summary.node_seconds / HOUR
    return {
        "schema": 1,
        "source": source,
        "since": text.iso(summary.since),
        "until": text.iso(summary.until),
        "runs": len(summary.runs),
        "users": len(summary.by_user),
        "node_hours": text.rounded(hours),
        "total": _losses_to_json(summary.total, hours),
        "causes": {cause: _losses_to_json(losses, hours) for cause, losses in sorted(summary.by_cause.items())},
        "nodes": [_node_to_json(node) for node in failed_nodes(summary)],
        "ignored_files": {user_name(user): count for user, count in sorted(ignored.items())},
    }


def _losses_to_json(losses: Losses, hours: float) -> dict[str, Any]:
    return {
        "failures": losses.failures,
        "failures_per_node_hour": _rate(losses.failures, hours),
        "runs_affected": len(losses.runs),
        "users_affected": len(losses.users),
        "lost_node_hours": text.rounded(losses.node_seconds / HOUR),
        "lost_gpu_hours": text.rounded(losses.gpu_seconds / HOUR),
    }


def _node_to_json(node: FailedNode) -> dict[str, Any]:
    evidence = [
        {"time": text.iso(failure.at), "user": user_name(user), "job_id": job, "cause": failure.cause}
        for user, job, failure in (node.evidence if node.is_bad else ())
    ]
    return {
        "node": node.name,
        "bad": node.is_bad,
        "avoided": node.is_avoided,
        "node_hours": text.rounded(node.hours),
        **_losses_to_json(node.losses, node.hours),
        "causes": dict(node.losses.causes.most_common()),
        "evidence": evidence,
        "drain_command": node.drain_command if node.is_bad else None,
    }


def to_prometheus(summary: Summary) -> str:
    by_name: dict[str, list[Sample]] = {}
    for sample in _samples(summary):
        by_name.setdefault(sample.name, []).append(sample)
    return metrics.text(by_name, METRICS)


def _samples(summary: Summary) -> Iterator[Sample]:
    yield Sample("slurm_ft_site_used_seconds", {}, summary.node_seconds)
    for cause, losses in sorted(summary.by_cause.items()):
        yield Sample("slurm_ft_site_failures", {"cause": cause}, losses.failures)
        yield Sample("slurm_ft_site_lost_gpu_seconds", {"cause": cause}, losses.gpu_seconds)
    for node in failed_nodes(summary):
        labels = {"node": node.name}
        for cause, count in sorted(node.losses.causes.items()):
            yield Sample("slurm_ft_node_failures", {**labels, "cause": cause}, count)
        yield Sample("slurm_ft_node_used_seconds", labels, node.hours * HOUR)
        yield Sample("slurm_ft_node_runs_affected", labels, len(node.losses.runs))
        yield Sample("slurm_ft_node_users_affected", labels, len(node.losses.users))
        yield Sample("slurm_ft_node_lost_gpu_seconds", labels, node.losses.gpu_seconds)
        yield Sample("slurm_ft_node_bad", labels, int(node.is_bad))

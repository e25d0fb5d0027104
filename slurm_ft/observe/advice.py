"""Part of a split module."""

from __future__ import annotations

from collections import Counter

from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.observe.goodput import Goodput
from slurm_ft.observe.incidents import Incident
from slurm_ft.observe.status import Snapshot

GOOD_ENOUGH = 95.0


def advise(incidents: tuple[Incident, ...], goodput: Goodput, snapshot: Snapshot) -> list[str]:
    """What would have helped, the most useful first."""
    again = "the run can go on: requeue it, or submit it again with the same --run-dir"
    found = [_same_host(incidents, snapshot), _given_up(incidents), _no_start(incidents)]
    found += [again] if snapshot.ended == EXIT_TRY_AGAIN else []
    # What was done on purpose needs no advice, and a replica that was given up has its own.
    if any(not incident.injected for incident in incidents) and not _given_up(incidents):
        found.append(_time(goodput, max((len(row.hosts) for row in snapshot.replicas), default=1)))
    return [words for words in found if words]


def _same_host(incidents: tuple[Incident, ...], snapshot: Snapshot) -> str:
    if snapshot.cluster == "local" or len({host for row in snapshot.replicas for host in row.hosts}) < 2:
        return ""  # there is no other host
    hosts = Counter(incident.host for incident in incidents if incident.host and not incident.injected)
    if len(incidents) < 3 or not hosts:
        return ""
    host, count = hosts.most_common(1)[0]
    if count < 3 or count * 2 <= len(incidents):
        return ""
    return f"{count} of {len(incidents)} incidents were on {host}: leave it out with sbatch's --exclude={host}"


def _given_up(incidents: tuple[Incident, ...]) -> str:
    lost = next((incident for incident in incidents if incident.outcome == "given up"), None)
    if lost is None:
        return ""
    same = [incident for incident in incidents if incident.replica == lost.replica]
    its_own = lost.cause.startswith("exit ")  # though it may have got on for a while in between
    if len({incident.cause for incident in same}) == 1 and (its_own or not any(i.outcome == "healed" for i in same)):
        return f"replica {lost.replica} failed in the same way each time: see `slurm-ft logs {lost.replica}`"
    return f"replica {lost.replica} was given up: --restarts-in-place and --restarts-by-step allow more repairs"


def _no_start(incidents: tuple[Incident, ...]) -> str:
    """A repair that waits for imports can be seen in its time line."""
    shares = []
    for incident in incidents:
        end = incident.repaired_after
        imported, launched = incident.stages.get("imported"), incident.stages.get("relaunched")
        if end and imported is not None and launched is not None:
            shares.append((imported - launched) / end)
    if not shares or max(shares) < 0.5:
        return ""
    return (
        f"importing took up to {100 * max(shares):.0f} % of a repair: keep the environment on the hosts' own disks "
        "(sbatch's --bcast, or sbcast)"
    )


def _time(goodput: Goodput, hosts: int) -> str:
    """`hosts` is how many a replica has."""
    percent = goodput.percent
    if percent is None or percent >= GOOD_ENOUGH:
        return ""
    most = max(goodput.away, goodput.waiting, goodput.lost)
    share = f"{100.0 * most / goodput.possible:.0f} % of the time"
    if most == goodput.away:
        smaller = "smaller ones (--nodes-per-replica) lose fewer hosts with each failure"
        return f"{share} replicas were away: {smaller}" if hosts > 1 else ""
    if most == goodput.waiting:
        return f"{share} healthy replicas waited: see `slurm-ft explain` for the time-outs"
    commits = "commit more often (with DiLoCo, a smaller sync_steps)"
    return (
        f"{share} went into work that did not last: "
        f"{commits if goodput.basis == 'commits' else 'save checkpoints more often'}"
    )

"""Suggests how to avoid a run's failures or reduce their cost."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.launch.clusters import backend_of
from slurm_ft.observe.goodput import Goodput
from slurm_ft.observe.incidents import REFUSED, VOTES, Incident
from slurm_ft.observe.status import RunStatus
from slurm_ft.observe.transfers import Transfer
from slurm_ft.run_folder.preserved import STARTED_OVER

TARGET_GOODPUT = 95.0


def advise(
    incidents: tuple[Incident, ...],
    goodput: Goodput,
    status: RunStatus,
    transfers: Sequence[Transfer],
    warnings: Mapping[str, str],
) -> list[str]:
    """Returns suggestions for the report, the most useful first. `warnings` are those of the ranks, by key."""
    started_over = [text for key, text in warnings.items() if key.startswith(STARTED_OVER)][:1]
    resume = "the run can be resumed: requeue it, or submit it again with the same --run-dir"
    suggestions = [*started_over, _same_host(incidents, status), _given_up(incidents), _slow_imports(incidents)]
    suggestions += [resume] if status.ended == EXIT_TRY_AGAIN else []
    # Injected faults need no advice, a replica that was given up is covered above, and failed votes name their remedy.
    explained = _given_up(incidents) or any(each.replica == VOTES or each.cause == REFUSED for each in incidents)
    if any(not incident.injected for incident in incidents) and not explained and not started_over:
        hosts = max((len(row.hosts) for row in status.replicas), default=1)
        paused = sum(transfer.paused for transfer in transfers) * (len(status.replicas) - 1)
        suggestions.append(_low_goodput(goodput, hosts, paused))
    return [suggestion for suggestion in suggestions if suggestion]


def _same_host(incidents: tuple[Incident, ...], status: RunStatus) -> str:
    backend = backend_of(status.cluster)
    if backend.is_one_machine or len({host for row in status.replicas for host in row.hosts}) < 2:
        return ""  # no other node to compare with
    hosts = Counter(incident.host for incident in incidents if incident.host and not incident.injected)
    if len(incidents) < 3 or not hosts:
        return ""
    host, count = hosts.most_common(1)[0]
    if count < 3 or count * 2 <= len(incidents):
        return ""
    return f"{count} of {len(incidents)} incidents were on {host}: avoid this node with {backend.exclude_hint(host)}"


def _given_up(incidents: tuple[Incident, ...]) -> str:
    lost = next((incident for incident in incidents if incident.outcome == "given up"), None)
    if lost is None or lost.cause == REFUSED:  # a refusal has its own hint
        return ""
    if lost.lacked_nodes:
        return f"replica {lost.replica} lacked a node: with --spares, it would have continued in the same job"
    same = [incident for incident in incidents if incident.replica == lost.replica]
    program_error = lost.cause.startswith("exit ")  # even if it made progress between the failures
    if len({incident.cause for incident in same}) == 1 and (
        program_error or not any(i.outcome == "healed" for i in same)
    ):
        return f"replica {lost.replica} failed in the same way each time: see `slurm-ft logs {lost.replica}`"
    return f"replica {lost.replica} was given up: raise --restarts-in-place or --restarts-by-step to retry more"


def _slow_imports(incidents: tuple[Incident, ...]) -> str:
    """Returns a suggestion if Python imports took at least half of any recovery."""
    shares = []
    for incident in incidents:
        end = incident.recovery_seconds
        imported = incident.stages.get("imported")
        launched = incident.stages.get("relaunched")
        if end and imported is not None and launched is not None:
            shares.append((imported - launched) / end)
    if not shares or max(shares) < 0.5:
        return ""
    return (
        f"imports took up to {100 * max(shares):.0f} % of a recovery: copy the environment to node-local disks "
        "with --stage"
    )


def _low_goodput(goodput: Goodput, hosts: int, paused: float) -> str:
    """Returns a suggestion about the largest loss of goodput. `hosts` is the number of nodes per replica, and
    `paused` the replica-seconds spent waiting for state transfers."""
    percent = goodput.percent
    if percent is None or percent >= TARGET_GOODPUT:
        return ""
    largest = max(goodput.away, goodput.waiting, goodput.lost)
    share = f"{100.0 * largest / goodput.possible:.0f} % of the time"
    if largest == goodput.away:
        smaller = "with a lower --nodes-per-replica, each failure idles fewer nodes"
        can_split = hosts > 1 and goodput.basis == "commits"  # without torchft, more replicas train separate models
        return f"replicas were down {share}: {smaller}" if can_split else ""
    if largest == goodput.waiting and paused > largest / 2:
        return (
            f"healthy replicas waited {share}, mostly for state transfers: select a faster network with "
            "--state-interface, or synchronize less often"
        )
    if largest == goodput.waiting:
        return f"healthy replicas waited {share}: see `slurm-ft explain` for the timeouts"
    commits = "commit more often (with DiLoCo, a smaller sync_steps)"
    return (
        f"{share} was spent on work that was lost: "
        f"{commits if goodput.basis == 'commits' else 'save checkpoints more often'}"
    )

"""Finds the settings of a Slurm cluster that reduce a run's protection, for `slurm-ft check --slurm`.

Left out are those that a run overrides for its job steps (KillOnBadExit, WaitTime and OOMKillStep), and those that do
not apply to it: MaxBatchRequeue counts only failed launches, and InactiveLimit spares batch jobs.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from slurm_ft.core.spec import Policy
from slurm_ft.errors import EXIT_DONE, EXIT_LAUNCH, EXIT_PERMANENT, EXIT_TRY_AGAIN
from slurm_ft.slurm import rate_limit
from slurm_ft.slurm.client import SlurmClient, Unreachable
from slurm_ft.slurm.hostlist import expand
from slurm_ft.slurm.units import read_time

MIN_GRACE = 60
"""Seconds. Less is rarely enough to finish a training step and write a checkpoint."""
MIN_KILL_WAIT = 30
MAX_SLURMD_TIMEOUT = 900
MIN_STEP_COUNT = 5000
"""Checking two spare nodes for a week takes 4,032 job steps."""
EXAMPLE_STEPS = 64
MAX_LAUNCH_SECONDS = 60
EXIT_CODES = (EXIT_DONE, EXIT_TRY_AGAIN, EXIT_PERMANENT, EXIT_LAUNCH, 143)

Fields = Mapping[str, str]


class SiteFinding(NamedTuple):
    setting: str
    effect: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.setting}: {self.effect}; {self.remedy}"


class Site(NamedTuple):
    """`qos` is None if it cannot be read."""

    settings: Fields
    partitions: Sequence[Fields] = ()
    qos: Sequence[Fields] | None = ()


def read_site(client: SlurmClient) -> Site | Unreachable:
    """Asks only for what the type of preemption makes relevant."""
    settings = client.configuration()
    if isinstance(settings, Unreachable):
        return settings
    if settings.get("PreemptType") == "preempt/partition_prio":
        partitions = client.partitions()
        return partitions if isinstance(partitions, Unreachable) else Site(settings, partitions)
    if settings.get("PreemptType") == "preempt/qos":
        qos = client.qos()
        return Site(settings, qos=None if isinstance(qos, Unreachable) else qos)
    return Site(settings)


def findings(site: Site) -> list[SiteFinding]:
    settings = site.settings
    return [*_preemption(site), *_ending(settings), *_recovery(settings), *_launching(settings)]


def _number(settings: Fields, name: str) -> int | None:
    """Reads a value such as `30 sec`."""
    match = re.match(r"\d+", settings.get(name, ""))
    return int(match[0]) if match else None


# Preemption


def _preemption(site: Site) -> Iterator[SiteFinding]:
    if site.qos is None:
        effect = "sacctmgr cannot list the QOS, so it is unknown whether a preempted run can save"
        yield SiteFinding("PreemptType=preempt/qos", effect, "ask for the GraceTime and PreemptMode of your QOS")
        return
    victims = [*_preemptible_partitions(site.partitions), *_preemptible_qos(site.qos, site.settings)]
    groups: dict[tuple[str, str, int], list[str]] = {}
    for kind, name, mode, grace in victims:
        action = re.search("CANCEL|REQUEUE", mode.upper())  # a suspended job loses nothing
        if action and grace < MIN_GRACE:
            groups.setdefault((kind, action[0], grace), []).append(name)
    kill_wait = _number(site.settings, "KillWait") or 0
    for (kind, action_name, grace), names in groups.items():
        place = f"{kind} {', '.join(names)}"
        effect = f"a preempted run has only {grace + kill_wait} s, including KillWait, to finish its step and save"
        yield SiteFinding(
            f"GraceTime={grace} in {place}", effect, "pass --save-every, or ask for a GraceTime of minutes"
        )
        if action_name == "CANCEL":
            effect = "Slurm may end a preempted job before the run can requeue it"
            yield SiteFinding(
                f"PreemptMode=CANCEL in {place}", effect, "submit with --chain, or ask for PreemptMode=REQUEUE"
            )


def _preemptible_partitions(partitions: Sequence[Fields]) -> Iterator[tuple[str, str, str, int]]:
    """Yields the kind, name, mode and grace time of each partition that shares a node with one of a higher tier."""
    tiers = [_number(partition, "PriorityTier") or 0 for partition in partitions]
    nodes = [set(expand(partition["Nodes"])) if partition.get("Nodes") else set() for partition in partitions]
    for partition, tier, own in zip(partitions, tiers, nodes, strict=True):
        if any(other_tier > tier and own & other for other_tier, other in zip(tiers, nodes, strict=True)):
            grace = _number(partition, "GraceTime") or 0
            yield "partition", partition["PartitionName"], partition.get("PreemptMode", ""), grace


def _preemptible_qos(all_qos: Sequence[Fields], settings: Fields) -> Iterator[tuple[str, str, str, int]]:
    """Like `_preemptible_partitions`, for each QOS that another one or its own jobs may preempt."""
    preempted = {name for qos in all_qos for name in qos["Preempt"].split(",")}
    default = settings.get("PreemptMode", "")
    for qos in all_qos:
        own = qos["PreemptMode"].upper()
        if qos["Name"] in preempted or "WITHIN" in f"{own},{default}":
            grace = read_time(qos["GraceTime"])
            yield "QOS", qos["Name"], default if own == "CLUSTER" else own, grace if isinstance(grace, int) else 0


# The other settings


def _ending(settings: Fields) -> Iterator[SiteFinding]:
    if _number(settings, "JobRequeue") == 0:
        effect = "a job does not resume after its time limit, a preemption or the loss of its first node"
        yield SiteFinding("JobRequeue=0", effect, "add #SBATCH --requeue to your scripts, as `slurm-ft submit` does")
    for name, action in (("RequeueExit", "requeues"), ("RequeueExitHold", "requeues and holds")):
        codes = [code for code in EXIT_CODES if _is_listed(code, settings.get(name, ""))]
        if codes:
            listed = ", ".join(map(str, codes))
            effect = f"Slurm {action} every run that exits with code {listed}, whether or not it can continue"
            yield SiteFinding(f"{name}={settings[name]}", effect, f"ask your administrator to remove {listed}")
    kill_wait = _number(settings, "KillWait")
    if kill_wait is not None and kill_wait < MIN_KILL_WAIT:
        effect = f"after scancel, a run has only {kill_wait} s to save"
        yield SiteFinding(
            f"KillWait={kill_wait}", effect, "end runs with `slurm-ft stop`, which waits for the checkpoint"
        )


def _is_listed(code: int, ranges: str) -> bool:
    """`ranges` is a list such as `1-9,18`."""
    return any(int(first) <= code <= int(last or first) for first, last in re.findall(r"(\d+)(?:-(\d+))?", ranges))


def _recovery(settings: Fields) -> Iterator[SiteFinding]:
    timeout = _number(settings, "SlurmdTimeout")
    setting = f"SlurmdTimeout={timeout}"
    if timeout is not None and not 0 < timeout <= MAX_SLURMD_TIMEOUT:
        effect = "a job with a dead node cannot be requeued until Slurm marks that node as down"
        yield SiteFinding(setting, effect, "use --spares, or ask for the default of 300")
    elif timeout is not None and timeout < Policy().reconnect_timeout:
        effect = "Slurm takes a node from the job after a network outage that the run would have survived"
        yield SiteFinding(setting, effect, "use --spares, or ask for the default of 300")
    if "overmemorykill" in settings.get("JobAcctGatherParams", "").lower():
        effect = "if one node exceeds the job's memory, Slurm kills the ranks on all nodes before they can save"
        yield SiteFinding(
            "JobAcctGatherParams=OverMemoryKill", effect, "add #SBATCH --mem=0, or ask for ConstrainRAMSpace"
        )
    memory = next((name for name in ("DefMemPerCPU", "DefMemPerNode") if _number(settings, name)), None)
    if memory and settings.get("ConstrainRAMSpace") == "yes":
        effect = "with ConstrainRAMSpace, snapshots of the training state may not fit in a job's default memory"
        yield SiteFinding(f"{memory}={settings[memory]}", effect, "add #SBATCH --mem=0, and see `check --state`")
    tracker = settings.get("ProctrackType", "")
    if tracker in ("proctrack/pgid", "proctrack/linuxproc"):
        effect = "processes can outlive a killed job step, and keep the GPUs from its replacement"
        yield SiteFinding(f"ProctrackType={tracker}", effect, "ask for proctrack/cgroup")


def _launching(settings: Fields) -> Iterator[SiteFinding]:
    steps = _number(settings, "MaxStepCount")
    if steps is not None and steps < MIN_STEP_COUNT:
        effect = "once a job has started that many job steps, it can replace no node"
        yield SiteFinding(
            f"MaxStepCount={steps}", effect, "raise the setting spare_check, or ask for the default of 40000"
        )
    limit = rate_limit.parse(settings.get("SlurmctldParameters", ""))
    if limit and (seconds := limit.launch_seconds(EXAMPLE_STEPS)) > MAX_LAUNCH_SECONDS:
        effect = f"starting {EXAMPLE_STEPS} replicas, or the standby agents of as many nodes, takes {seconds:.0f} s"
        yield SiteFinding("SlurmctldParameters=rl_enable", effect, "for large runs, ask for a higher rl_refill_rate")
    parameters = settings.get("SwitchParameters", "").lower()
    missing = [name for name in ("job_vni", "single_node_vni") if not re.search(rf"{name}(?!=none)", parameters)]
    if settings.get("SwitchType") == "switch/hpe_slingshot" and missing:
        effect = "job steps cannot reach each other over Slingshot, so a run can have only one replica"
        if "job_vni" not in missing:
            effect = "replicas of one node cannot use Slingshot, and Slurm refuses --network=single_node_vni"
        yield SiteFinding(f"SwitchParameters without {missing[0]}", effect, "ask for job_vni=user,single_node_vni=user")

"""Explains Slurm's job reason codes.

The codes come from Slurm's "Job reason codes" page and slurm.h, 22.05 to 26.11. The dozens of limit codes are matched
by prefix.
"""

from __future__ import annotations

import dataclasses
import re


@dataclasses.dataclass(frozen=True)
class Meaning:
    """The meaning of a reason code. `advice` is empty if the user can only wait."""

    description: str
    advice: str = ""


_WAIT_OR_LESS = "ask for fewer nodes or less time to start sooner"
_SINFO = "check the partition limits with `sinfo -o '%P %l %D %G'`"
_NEVER = "cancel the job and request resources that a partition offers"
_ADMIN = "ask the administrators of the cluster"
_SHARE = "see the account's limits with `sacctmgr show assoc`"
_QOS = "see the limits with `sacctmgr show qos`, or choose another one with --qos"

REASONS = {
    "Priority": Meaning("jobs with a higher priority go first", _WAIT_OR_LESS),
    "Resources": Meaning("waiting for enough free nodes", _WAIT_OR_LESS),
    "None": Meaning("the scheduler has not considered the job yet"),
    "BeginTime": Meaning("the job's begin time has not been reached"),
    "Dependency": Meaning("waiting for another job to end"),
    "DependencyNeverSatisfied": Meaning(
        "the job's dependency cannot be satisfied, so it will never start", "cancel it with scancel"
    ),
    "JobHeldUser": Meaning("held by its owner", "`scontrol release JOB` releases it"),
    "JobHeldAdmin": Meaning("held by an administrator", _ADMIN),
    "JobHoldMaxRequeue": Meaning(
        "held because it was requeued too often", "see why it failed, then `scontrol release JOB`"
    ),
    "JobArrayTaskLimit": Meaning("the job array has reached its limit of running tasks", "raise the %N of --array"),
    "ReqNodeNotAvail": Meaning(
        "a required node is down, drained or reserved", "a shorter --time may end before a reservation begins"
    ),
    "NodeDown": Meaning("a required node is down", "change or remove --nodelist"),
    "BadConstraints": Meaning("no node satisfies the job's constraints, so it will never start", _NEVER),
    "Constraints": Meaning("no free node has the features it asks for", "drop --constraint, or wait"),
    "FrontEndDown": Meaning("no front end node is up", _ADMIN),
    "PartitionDown": Meaning("the job's partition is down", "choose another with --partition"),
    "PartitionInactive": Meaning("the job's partition is inactive", "choose another with --partition"),
    "PartitionNodeLimit": Meaning("the job requests more nodes than its partition allows or has working", _SINFO),
    "PartitionTimeLimit": Meaning("the job requests more time than its partition allows", _SINFO),
    "PartitionCpuLimit": Meaning("the job requests more CPUs than its partition allows", "request fewer CPUs"),
    "PartitionConfig": Meaning("the job exceeds a limit of its partition", _SINFO),
    "AccountingPolicy": Meaning("the job exceeds a limit of its account", _SHARE),
    "AccountNotAllowed": Meaning("the job's account may not use this partition", "choose another with --account"),
    "InvalidAccount": Meaning("the job's account is not valid", "choose another with --account"),
    "InvalidQOS": Meaning("the job's QOS is not valid", _QOS),
    "QOSNotAllowed": Meaning("the job's QOS may not be used here", _QOS),
    "QOSResourceLimit": Meaning("the job's QOS has reached a limit", _QOS),
    "QOSJobLimit": Meaning("the job's QOS has reached the number of jobs it allows", _QOS),
    "QOSTimeLimit": Meaning("the job's QOS has used up its time, or the job asks for too much of it", _QOS),
    "QOSUsageThreshold": Meaning("the QOS usage threshold has been breached", _QOS),
    "Reservation": Meaning("waiting for its reservation to begin"),
    "ReservationDeleted": Meaning("the job's reservation was deleted", "`scontrol update JobId=JOB ReservationName=`"),
    "Licenses": Meaning("waiting for a license"),
    "HRESDisabled": Meaning("a hierarchical resource that the job requests is disabled", _ADMIN),
    "Cleaning": Meaning("the job's earlier run is still being cleaned up"),
    "Prolog": Meaning("the site's prolog is still running"),
    "DeadLine": Meaning("the job cannot end before its deadline"),
    "InactiveLimit": Meaning("the job reached the site's InactiveLimit"),
    "JobLaunchFailure": Meaning("the launch failed, for example on a file system error or a missing program"),
    "NonZeroExitCode": Meaning("the job exited with a nonzero code"),
    "OutOfMemory": Meaning("the job ran out of memory", "ask for more with --mem"),
    "TimeLimit": Meaning("the job reached its time limit", "ask for more with --time, or resume the run in a new job"),
    "SystemFailure": Meaning("Slurm, a file system or the network failed", _ADMIN),
    "RaisedSignal": Meaning("the job was killed by a signal"),
    "StepLimit": Meaning("the job reached the site's limit of job steps"),
    "BlockMaxError": Meaning("a block of nodes has too many errors", _ADMIN),
    "BlockFreeAction": Meaning("a block of nodes is being freed"),
    "FedJobLock": Meaning("the clusters of the federation are agreeing on who starts it"),
    "ResourcesReserved": Meaning("the nodes it needs are kept for a reservation"),
    "NodeNotAvail": Meaning("a required node is not available"),
    "MaxMemPerLimit": Meaning("the job exceeds the memory limit per CPU or node", "ask for less with --mem"),
    "MaxSubmitLimit": Meaning("you have reached your limit of submitted jobs"),
    "MaxRequeue": Meaning("the job was requeued too often"),
    "MaxBBLimit": Meaning("the job requests more of the burst buffer than is allowed"),
    "RequeueExit": Meaning("requeued because of its exit code"),
    "RequeueExitHold": Meaning("requeued because of its exit code, held", "`scontrol release JOB`"),
    "ReservationNotAvail": Meaning("the job's reservation is not available"),
    "PreemptionInProgress": Meaning("waiting for preempted jobs to end"),
    "OriginalClusterDown": Meaning("the cluster that it was submitted to is down"),
    "ClusterNotAllowed": Meaning("the job may not run on this cluster of the federation"),
    "HetJobStartFailure": Meaning("another part of the heterogeneous job could not be started"),
    "launch failed requeued held": Meaning(
        "the launch failed, so the job was requeued and held",
        "see the node's state, then `scontrol release JOB`",
    ),
}  # fmt: skip

_FAMILIES = (
    (re.compile(r"QOSMax\w*PerUser\w*"), Meaning("you have reached the limit for each user of this QOS", _QOS)),
    (re.compile(r"QOSMax\w*PerAccount\w*"), Meaning("your account has reached its limit in this QOS", _QOS)),
    (re.compile(r"QOSMax\w*"), Meaning("the job requests more than its QOS allows a job, user or account", _QOS)),
    (re.compile(r"QOSMin\w*"), Meaning("the job requests less than its QOS demands", _QOS)),
    (re.compile(r"QOSGrp\w*"), Meaning("all jobs of this QOS together have reached its limit", _QOS)),
    (re.compile(r"AssocMax\w*"), Meaning("the job requests more than your account allows a job or user", _SHARE)),
    (
        re.compile(r"AssocGrp\w*|Association\w*Limit"),
        Meaning("all jobs of your account together have reached its limit", _SHARE),
    ),
    (re.compile(r"Max\w*PerAccount"), Meaning("your account has reached its limit in this QOS", _QOS)),
    (re.compile(r"BurstBuffer\w*"), Meaning("waiting for the burst buffer")),
)  # fmt: skip


def find(text: str) -> tuple[Meaning | None, str]:
    """Returns the Reason (None if unrecognized) and Slurm's details, as in `ReqNodeNotAvail, UnavailableNodes:n4`."""
    raw = text.strip()
    if raw.startswith("(") and raw.endswith(")"):
        raw = raw[1:-1]
    # slurmctld writes some multi-word reasons with underscores.
    for candidate in (raw, raw.replace("_", " ")):
        if candidate in REASONS:
            return REASONS[candidate], ""
    code, *details = re.split(r"[\s,:()]+", raw, maxsplit=1)
    reason = _meaning_of(code)
    if reason is None:
        return None, raw
    return reason, "".join(details).strip(" )")


def _meaning_of(code: str) -> Meaning | None:
    if code in REASONS:
        return REASONS[code]
    for pattern, meaning in _FAMILIES:
        if pattern.fullmatch(code):
            return meaning
    return None


def describe_reason(text: str) -> str:
    """Returns a reason's description, followed by Slurm's details. An unrecognized reason is returned unchanged."""
    reason, detail = find(text)
    if reason is None:
        return detail
    return f"{reason.description} ({detail})" if detail else reason.description


def explain_pending(text: str, job_id: str) -> str:
    """Returns why a job is pending and what the user can do about it, if anything."""
    reason, _ = find(text)
    advice = reason.advice.replace("JOB", job_id) if reason else ""
    return f"{describe_reason(text)}; {advice}" if advice else describe_reason(text)

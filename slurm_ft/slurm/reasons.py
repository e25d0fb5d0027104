"""Explains Slurm's job reason codes.

The codes come from Slurm's "Job reason codes" page and slurm.h, 22.05 to 26.05. The dozens of limit codes are matched
by prefix.
"""

from __future__ import annotations

import dataclasses
import re


@dataclasses.dataclass(frozen=True)
class Reason:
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
    "Priority": Reason("jobs with a higher priority go first", _WAIT_OR_LESS),
    "Resources": Reason("waiting for enough free nodes", _WAIT_OR_LESS),
    "None": Reason("the scheduler has not considered the job yet"),
    "BeginTime": Reason("the job's begin time has not been reached"),
    "Dependency": Reason("waiting for another job to end"),
    "DependencyNeverSatisfied": Reason(
        "the job's dependency cannot be satisfied, so it will never start", "cancel it with scancel"
    ),
    "JobHeldUser": Reason("held by its owner", "`scontrol release JOB` releases it"),
    "JobHeldAdmin": Reason("held by an administrator", _ADMIN),
    "JobHoldMaxRequeue": Reason(
        "held because it was requeued too often", "see why it failed, then `scontrol release JOB`"
    ),
    "JobArrayTaskLimit": Reason("the job array has reached its limit of running tasks", "raise the %N of --array"),
    "ReqNodeNotAvail": Reason(
        "a required node is down, drained or reserved", "a shorter --time may end before a reservation begins"
    ),
    "NodeDown": Reason("a required node is down", "change or remove --nodelist"),
    "BadConstraints": Reason("no node satisfies the job's constraints, so it will never start", _NEVER),
    "Constraints": Reason("no free node has the features it asks for", "drop --constraint, or wait"),
    "FrontEndDown": Reason("no front end node is up", _ADMIN),
    "PartitionDown": Reason("the job's partition is down", "choose another with --partition"),
    "PartitionInactive": Reason("the job's partition is inactive", "choose another with --partition"),
    "PartitionNodeLimit": Reason("the job requests more nodes than its partition allows or has working", _SINFO),
    "PartitionTimeLimit": Reason("the job requests more time than its partition allows", _SINFO),
    "PartitionConfig": Reason("the job exceeds a limit of its partition", _SINFO),
    "AccountingPolicy": Reason("the job exceeds a limit of its account", _SHARE),
    "AccountNotAllowed": Reason("the job's account may not use this partition", "choose another with --account"),
    "InvalidAccount": Reason("the job's account is not valid", "choose another with --account"),
    "InvalidQOS": Reason("the job's QOS is not valid", _QOS),
    "QOSNotAllowed": Reason("the job's QOS may not be used here", _QOS),
    "QOSResourceLimit": Reason("the job's QOS has reached a limit", _QOS),
    "QOSJobLimit": Reason("the job's QOS has reached the number of jobs it allows", _QOS),
    "QOSTimeLimit": Reason("the job's QOS has used up its time, or the job asks for too much of it", _QOS),
    "QOSUsageThreshold": Reason("the QOS usage threshold has been breached", _QOS),
    "Reservation": Reason("waiting for its reservation to begin"),
    "ReservationDeleted": Reason("the job's reservation was deleted", "`scontrol update JobId=JOB ReservationName=`"),
    "Licenses": Reason("waiting for a license"),
    "Cleaning": Reason("the job's earlier run is still being cleaned up"),
    "Prolog": Reason("the site's prolog is still running"),
    "DeadLine": Reason("the job cannot end before its deadline"),
    "InactiveLimit": Reason("the job reached the site's InactiveLimit"),
    "JobLaunchFailure": Reason("the launch failed, for example on a file system error or a missing program"),
    "NonZeroExitCode": Reason("the job exited with a nonzero code"),
    "OutOfMemory": Reason("the job ran out of memory", "ask for more with --mem"),
    "TimeLimit": Reason("the job reached its time limit", "ask for more with --time, or resume the run in a new job"),
    "SystemFailure": Reason("Slurm, a file system or the network failed", _ADMIN),
    "RaisedSignal": Reason("the job was killed by a signal"),
    "StepLimit": Reason("the job reached the site's limit of job steps"),
    "BlockMaxError": Reason("a block of nodes has too many errors", _ADMIN),
    "BlockFreeAction": Reason("a block of nodes is being freed"),
    "FedJobLock": Reason("the clusters of the federation are agreeing on who starts it"),
    "ResourcesReserved": Reason("the nodes it needs are kept for a reservation"),
    "NodeNotAvail": Reason("a required node is not available"),
    "MaxMemPerLimit": Reason("the job exceeds the memory limit per CPU or node", "ask for less with --mem"),
    "MaxSubmitLimit": Reason("you have reached your limit of submitted jobs"),
    "MaxRequeue": Reason("the job was requeued too often"),
    "MaxBBLimit": Reason("the job requests more of the burst buffer than is allowed"),
    "RequeueExit": Reason("requeued because of its exit code"),
    "RequeueExitHold": Reason("requeued because of its exit code, held", "`scontrol release JOB`"),
    "ReservationNotAvail": Reason("the job's reservation is not available"),
    "PreemptionInProgress": Reason("waiting for preempted jobs to end"),
    "OriginalClusterDown": Reason("the cluster that it was submitted to is down"),
    "ClusterNotAllowed": Reason("the job may not run on this cluster of the federation"),
    "HetJobStartFailure": Reason("another part of the heterogeneous job could not be started"),
    "launch failed requeued held": Reason(
        "the launch failed, so the job was requeued and held",
        "see the node's state, then `scontrol release JOB`",
    ),
}  # fmt: skip

_FAMILIES = (
    (re.compile(r"QOSMax\w*PerUser\w*"), Reason("you have reached the limit for each user of this QOS", _QOS)),
    (re.compile(r"QOSMax\w*PerAccount\w*"), Reason("your account has reached its limit in this QOS", _QOS)),
    (re.compile(r"QOSMax\w*"), Reason("the job requests more than its QOS allows a job, user or account", _QOS)),
    (re.compile(r"QOSMin\w*"), Reason("the job requests less than its QOS demands", _QOS)),
    (re.compile(r"QOSGrp\w*"), Reason("all jobs of this QOS together have reached its limit", _QOS)),
    (re.compile(r"AssocMax\w*"), Reason("the job requests more than your account allows a job or user", _SHARE)),
    (
        re.compile(r"AssocGrp\w*|Association\w*Limit"),
        Reason("all jobs of your account together have reached its limit", _SHARE),
    ),
    (re.compile(r"Max\w*PerAccount"), Reason("your account has reached its limit in this QOS", _QOS)),
    (re.compile(r"BurstBuffer\w*"), Reason("waiting for the burst buffer")),
)  # fmt: skip


def find(text: str) -> tuple[Reason | None, str]:
    """Returns the Reason (None if unrecognized) and Slurm's details, as in `ReqNodeNotAvail, UnavailableNodes:n4`."""
    raw = text.strip()
    if raw.startswith("(") and raw.endswith(")"):
        raw = raw[1:-1]
    # slurmctld writes some multi-word reasons with underscores.
    for candidate in (raw, raw.replace("_", " ")):
        if candidate in REASONS:
            return REASONS[candidate], ""
    code, *details = re.split(r"[\s,:()]+", raw, maxsplit=1)
    reason = REASONS.get(code) or next((reason for pattern, reason in _FAMILIES if pattern.fullmatch(code)), None)
    return reason, "".join(details).strip(" )") if reason else raw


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

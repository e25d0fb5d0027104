"""Classifies the error texts of failed commit votes."""

from __future__ import annotations

import math
import re

ABORTED = "process_group_abort"
"""What torchft logs after any error."""
ABORT_NOTICE = re.compile(rf"^{ABORTED}$|^RuntimeError: aborted$|^ProcessGroupAborted:")
"""The errors that say that the process group was aborted, but not why."""
TIMEOUT = re.compile(r"timeout|timed out|no progress|stalled", re.IGNORECASE)
TRANSFER = re.compile(r"transfer|checkpoint|donor|PeerGone", re.IGNORECASE)
REFUSED = re.compile(r"non-finite|has a newer state")
CONNECT = re.compile(r"connect(?!ion (closed|reset))|unreachable|no route|[nr]ccl", re.IGNORECASE)
FILE_ERRNO = r"\[Errno (5|28|30|116|122)\]"
"""EIO, ENOSPC, EROFS, ESTALE and EDQUOT. The other errors of a file system may also come from a socket."""
HEAL_ABORTED = r"^PeerRefused: .*sync step (\d+ )?has failed"
"""A heal has ended with its sync step. Like any abort, that may come from a link; a donor reports its own refusal."""
COMMUNICATION = re.compile(
    rf"^OSError(?!: {FILE_ERRNO})"
    r"|^(Dist\w*|Transport)Error|PeerGone|[nr]ccl|gloo|ibv_|NET/|connect|socket|network|unreachable|no route"
    r"|broken pipe|abort|timeout|timed out|lost a peer|process group"
    rf"|{HEAL_ABORTED}",
    re.IGNORECASE,
)
"""The errors of a collective or a state transfer, as opposed to a decision not to commit."""
DONOR_REFUSAL = re.compile(r"^(PeerRefused|HTTPError)")
"""The errors of a receiver whose donor has no state for it, with slurm-ft's transport and with torchft's."""
UNSAFE_VALUE = "UnsafeValue:"
"""The error of a receiver that does not load a type in its donor's state. The script's own names follow."""
LOCAL = re.compile(
    r"port error|catastrophic|device fatal|network is down|no (such )?device|ibv_\w+ failed|ncclSystemError",
    re.IGNORECASE,
)
REMOTE = re.compile(r"remote|peer|retry.exc|timed out|refused", re.IGNORECASE)
NETWORK_SETTINGS = (
    "check NCCL_IB_HCA, NCCL_IB_GID_INDEX and NCCL_SOCKET_IFNAME (NCCL_DEBUG=INFO shows their effect), "
    "GLOO_SOCKET_IFNAME for gloo, and --state-interface for state transfers"
)


STALLED = "timed out: a collective between replicas made no progress for {:.0f} s"
"""The error with which a rank gives a collective up."""


class StepRejected(RuntimeError):
    """slurm-ft votes against a sync step in which nothing has failed."""


def is_own(error: str) -> bool:
    """Returns whether an error has arisen in the rank itself: in the script, in torch or on its GPU."""
    if not error or error.startswith(StepRejected.__name__):
        return False
    if error.startswith(UNSAFE_VALUE):
        return True
    is_between_replicas = any(pattern.search(error) for pattern in (ABORT_NOTICE, COMMUNICATION, DONOR_REFUSAL))
    return not is_between_replicas


def stalled_seconds(error: str) -> float:
    """Returns how long a rank has waited before its collective timed out, or infinity if the error does not say."""
    found = re.search(STALLED.replace("{:.0f}", r"(\d+)"), error)
    return float(found[1]) if found else math.inf


def is_local(error: str) -> bool:
    """Returns whether an error points to the network card of the rank that has it, and not to a peer's."""
    return bool(LOCAL.search(error)) and not REMOTE.search(error)


def specificity(error: str) -> int:
    """Ranks errors as causes. After one rank's timeout or refusal, others report an abort or a closed connection."""
    if not error or ABORT_NOTICE.search(error):
        return 0
    if is_local(error):
        return 5
    score = 1
    if TIMEOUT.search(error) or REFUSED.search(error) or is_own(error):
        score += 1
    if TRANSFER.search(error):
        score += 2
    return score


def remedy(error: str) -> str:
    """Returns advice for votes that fail with this error text, which comes from torch, torchft or the transport."""
    if not error:
        return "check that the program's min_replica_size is not above the number of replicas that train"
    if "non-finite" in error:
        return "`slurm-ft report` names the nodes; if it names all, check the data and the learning rate"
    if "has a newer state" in error:
        return "this protects that state until its replica rejoins, fails or finishes"
    if CONNECT.search(error) or is_local(error):
        return NETWORK_SETTINGS
    if TRANSFER.search(error):
        return "check the links of --state-interface; if transfers stall, raise --timeout transfer=DURATION"
    if TIMEOUT.search(error) or ABORT_NOTICE.search(error):
        return "if a replica is slow, raise --timeout collective=DURATION"
    return "see the first error in `slurm-ft logs`"

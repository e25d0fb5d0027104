"""Classifies the error of a failed rank as a GPU, storage or network error.

The error is the exception of the first rank that fails, or the end of its log. A later GPU error of another rank takes
precedence. The patterns for AMD GPUs are tested on the messages of ROCm 7.2.4, and the others on samples.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Mapping
from typing import Any

from slurm_ft.errors import without_hints

GPU = "gpu"
STORAGE = "storage"
NETWORK = "network"
UNCLASSIFIED = ""
"""The class of an error for which the program may be at fault. The classes are stored as the `cause` of a failure."""
TRANSIENT = frozenset({STORAGE, NETWORK})

ROCR_ECC_ERROR = r"HW Exception by GPU.*reason ?: ?ECC|Memory access fault by GPU.*[DS]RAM ECC failure"
"""What AMD's runtime prints before it aborts a process. A bug can cause its other reasons, including "GPU Hang"."""

# Errors that the infrastructure causes, as case-insensitive regular expressions. The first list with a match wins.
#
# Leave out what a program bug usually causes: out of memory, illegal memory access, device-side asserts, launch
# failures, ncclInvalidUsage, and "connection closed by peer", which only says that another rank has exited.
PATTERNS = {
    # The node is replaced at once.
    GPU: [
        r"uncorrectable (ECC|NVLink) error",
        r"(cuda|hip)Error(ECC(Un|Not)correctable|NvlinkUncorrectable|SystemNotReady)",
        r"CUDA_ERROR_(ECC|NVLINK)_UNCORRECTABLE",
        r"fallen off the bus",
        r"GPU is lost",
        r"GPU requires reset",
        r"Unable to determine the device handle for GPU",
        r"Error 802: system not yet initialized",
        r"\bXid( \([^)]*\))?:? (48|64|74|79|95|119|120)\b",
        ROCR_ECC_ERROR,
        r"uncorrectable hardware error",
    ],
    # Retried with backoff for --outage-timeout.
    STORAGE: [
        r"Input/output error",
        r"Remote I/O error",
        r"Stale (NFS )?file handle",
        r"Transport endpoint is not connected",
        r"Cannot send after transport endpoint shutdown",
        r"No locks available",
        r"No space left on device",
        r"Disk quota exceeded",
        r"\[Errno (5|28|37|107|108|116|121|122)\]",
        r"PytorchStreamWriter failed writing file",
        r"An error occurred \((SlowDown|ServiceUnavailable|InternalError|503)\)",
    ],
    # Likewise. RCCL uses NCCL's messages.
    NETWORK: [
        r"Network is (unreachable|down)",
        r"No route to host",
        r"Host is down",
        r"Connection timed out",
        r"Temporary failure in name resolution",
        r"\[Errno (100|101|102|110|112|113)\]",
        r"nccl(System|Remote)Error",
        r"NCCL error.*(unhandled system error|network error)",
        r"NET/(IB|OFI).*(completion|completed).* with (error|status)",
        r"IBV_WC_RETRY_EXC_ERR",
        r"Watchdog caught collective operation timeout",
        r"slurm-ft: NCCL reports that",
        r"Timed out waiting \d+ms for (send|recv) operation",
        r"wait timeout after \d+ms, keys: \S*slurm_ft/ranks/",
        r"client socket has timed out",
        r"\b(EndpointConnectionError|ConnectTimeout(Error)?|ReadTimeout(Error)?)\b",
        r"\b50[234] Server Error",
        r"TimeoutError: status: (Cancelled|DeadlineExceeded)",
        # An interrupted heal (train/replicas/manager.py)
        r"its replica was healed to|missed the healing of its replica",
        r"a transfer has partly overwritten this rank's state",
    ],
}

PEER_EXIT = re.compile(r"Connection (closed|reset) by peer")
LOST_CONTACT = re.compile(
    r"(?:(?:RuntimeError|what\(\)):(?:\s*|.*?(?:gloo|c10d|NCCL|\.cc:\d).*?)|Dist\w*Error:.*?)"
    r"(Connection (?:closed|reset) by peer|Broken pipe|Timed out waiting \d+ms for \w+ operation|Failed to recv)"
    r"|(ncclRemoteError|remote process exited|Watchdog caught collective operation timeout|(?<=slurm-ft: )NCCL reports)"
)
"""The errors of a rank whose peer has exited or does not answer. The program's own, as of a download, are none."""
COLLECTIVE = re.compile(
    r"Dist(Backend|Network|Store)Error|gloo/transport|connectFullMesh|nccl\w+Error|NCCL error|NET/(IB|OFI).* with "
    r"|IBV_WC_|client socket has timed out|wait timeout after|" + LOST_CONTACT.pattern
)
"""The errors of torch.distributed and its backends, whatever their cause."""
TIMEOUT = re.compile(r"timed out|timeout", re.IGNORECASE)
NO_MEMORY = re.compile(
    r"MemoryError|out of memory|std::bad_alloc|can't allocate memory|\[Errno 12\]|is killed by signal: Killed"
)
"""The errors of a program that has used up a GPU's or the job's memory. The last is for a data loader's worker."""
RANK_PREFIX = re.compile(r"^\[rank\d+\]: ?", re.MULTILINE)
UNCHAINED_TRACEBACK = re.compile(r"(?<!following exception:\n\n)(?<!exception occurred:\n\n)^Traceback ", re.MULTILINE)


@functools.cache
def _patterns() -> dict[str, re.Pattern[str]]:
    return {cause: re.compile("|".join(patterns), re.IGNORECASE) for cause, patterns in PATTERNS.items()}


def classify(failure: Mapping[str, Any]) -> str:
    """Returns GPU, STORAGE, NETWORK or UNCLASSIFIED for the data of a RANK_FAILED event."""
    if failure.get("link"):
        return NETWORK
    if _has_other_cause(failure):
        return UNCLASSIFIED
    text = _error_text(failure)
    for cause, pattern in _patterns().items():
        if pattern.search(text):
            return cause
    return UNCLASSIFIED


def _has_other_cause(failure: Mapping[str, Any]) -> bool:
    """Returns whether something else has ended the rank than an error in its output."""
    if failure.get("signal") == "SIGKILL":
        return True
    return any(failure.get(flag) for flag in ("injected", "hung", "oom", "refused"))


def lacks_memory(failure: Mapping[str, Any]) -> bool:
    """Returns whether a rank has run out of memory. A leak always strikes on the same node, which is not at fault."""
    return bool(failure.get("oom") or NO_MEMORY.search(_error_text(failure)))


def follows_peer_exit(failure: Mapping[str, Any]) -> bool:
    """Returns whether a rank has failed only because another one had exited, whose own report may come later."""
    return PEER_EXIT.search(_error_text(failure)) is not None


def is_of_collective(failure: Mapping[str, Any]) -> bool:
    """Returns whether a rank has failed while it communicated with the others, or connected to them."""
    return COLLECTIVE.search(_error_text(failure)) is not None


def is_timeout(failure: Mapping[str, Any]) -> bool:
    return TIMEOUT.search(_error_text(failure)) is not None


def lost_contact(failure: Mapping[str, Any]) -> str | None:
    """Returns the words which show that a rank has failed for lack of another one, or None."""
    if failure.get("link") or _has_other_cause(failure):
        return None
    if classify(failure) == GPU:
        return None
    found = LOST_CONTACT.search(_error_text(failure))
    if found is None:
        return None
    words = found[1] or found[2]
    return words.replace("NCCL reports", "an NCCL error")


def _error_text(failure: Mapping[str, Any]) -> str:
    # The text may be the tail of a log. Earlier tracebacks in it were handled, and indented lines are source code.
    text = RANK_PREFIX.sub("", str(failure.get("traceback", "")))
    last = UNCHAINED_TRACEBACK.split(text)[-1]
    messages = [line for line in last.splitlines() if not line.startswith("    ")]
    return without_hints("\n".join([str(failure.get("what", "")), *messages]))

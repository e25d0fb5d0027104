"""Detects crash loops, and nodes on which too many attempts fail.

Restarts cannot fix a failure that recurs with the same signature at the same training step in most replicas, so the run
stops rather than waste its allocation. Injected faults and lost nodes, agents or job steps have no signature, because
the program did not cause them. Nor does the failure of a long attempt that reports no steps: it is assumed to have made
progress.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from slurm_ft.core.known_errors import TRANSIENT
from slurm_ft.core.spec import Budget
from slurm_ft.errors import without_hints

FRAME = re.compile(r'^\s*File "([^"\n]+)", line (\d+)(?:,|$)', re.MULTILINE)
"""A frame of a traceback. Those that faulthandler prints after a native crash have no comma before `in`."""
WRAPPER = re.compile(r"/slurm_ft/(train/(patches/(?!titan/)|preload/|bootstrap\.py)|agent/(zygote|hook)/)")
"""The files of slurm-ft that start the program or pass its calls on, and so appear in the stacks of its errors."""
EXCEPTION = re.compile(r"^([A-Za-z_][\w.]*)(?::|$)")
MAX_HISTORY = 500
OUTLIER_FACTOR = 3
"""A node is blamed only if it has this many times as many failures as any other node."""
NO_SIGNATURE = ""
"""The signature that is stored for a failure that does not count toward a crash loop."""
KILLED_OUTSIDE_TRAINING = "SIGKILL outside of the training"
"""The signature of a mesh's worker that was killed while it served calls, and not for lack of memory."""


@dataclass(frozen=True)
class PastFailure:
    """One failure of a replica. `step` is the training step, or None if it is unknown or training had not started.

    `resumed` is the training step of the state that the attempt had loaded, if that may be the cause.
    """

    t: float
    replica: int
    host: str
    signature: str
    step: int | None
    cause: str = ""
    resumed: int | None = None
    lacks_memory: bool = False


def signature(data: Mapping[str, Any], ran_long: bool = False) -> str:
    """Returns a string that identifies a rank's failure, or NO_SIGNATURE.

    That is the exception type and source line, or else the signal or exit code.
    """
    if data.get("injected") or data.get("refused") or ran_long:
        return NO_SIGNATURE
    if data.get("hung"):
        return "hang"
    if data.get("oom"):
        return "out of memory"
    if data.get("signature"):  # the controller has ended the attempt
        return str(data["signature"])
    if exception := _exception(data):
        return exception
    if data.get("signal") == "SIGKILL" and data.get("outside_training"):
        return KILLED_OUTSIDE_TRAINING
    if data.get("signal"):
        return str(data["signal"])
    if data.get("behind_wrapper"):
        return "a rank died behind its wrapper"
    code = data.get("code")
    return f"exit code {code}" if isinstance(code, int) else NO_SIGNATURE


def _exception(data: Mapping[str, Any]) -> str | None:
    """Returns the type and the source line of the exception that has ended a rank, if one has."""
    traceback = without_hints(str(data.get("traceback", "")))
    frames = FRAME.findall(traceback)
    if not frames:
        return None
    match = EXCEPTION.match(traceback.rstrip().splitlines()[-1])
    has_crashed = data.get("signal") or "Fatal Python error" in traceback
    if has_crashed and not match:  # this is the end of a log, with an exception that the program has survived
        return None
    name = match.group(1) if match else "an exception"
    places = [f"{file}:{line}" for file, line in frames if not WRAPPER.search(file)]
    return f"{name} at {places[-1]}" if places else name


def crash_loop(failures: Sequence[PastFailure], replicas: Iterable[int], times: int) -> str | None:
    """Describes the latest failure if it has occurred `times` times in each of a majority of `replicas`.

    Otherwise it returns None. Earlier failures were checked when they occurred.
    """
    if not failures or times <= 0:
        return None
    last = failures[-1]
    if last.signature == NO_SIGNATURE:
        return None
    if last.signature == KILLED_OUTSIDE_TRAINING and last.step is None:
        return None  # nothing points to the program, or to one place in it, so only the budgets apply

    same = (past for past in failures if past.signature == last.signature and past.step == last.step)
    counts = Counter(past.replica for past in same)
    active = set(replicas)
    affected = [replica for replica in active if counts[replica] >= times]
    if 2 * len(affected) <= len(active):
        return None
    where = "before any reported training step" if last.step is None else f"at training step {last.step}"
    scope = f" in {len(affected)} of {len(active)} replicas" if len(active) > 1 else ""
    return f"the same failure {where} occurred {times} times{scope}: {last.signature}"


def failing_hosts(failures: Sequence[PastFailure], now: float, budget: Budget) -> frozenset[str]:
    """Returns the nodes whose failures exceed `budget` and far outnumber those of any other node.

    The latter rules out a bug in the program.
    """
    recent = (past for past in failures if now - past.t < budget.seconds)
    counts = Counter(past.host for past in recent if _counts_against_host(past))
    bad = set()
    for host, count in counts.items():
        elsewhere = max((other for name, other in counts.items() if name != host), default=0)
        if count > budget.restarts and count >= OUTLIER_FACTOR * elsewhere:
            bad.add(host)
    return frozenset(bad)


def _counts_against_host(failure: PastFailure) -> bool:
    if failure.cause in TRANSIENT or failure.lacks_memory:
        return False
    return bool(failure.host) and failure.signature != NO_SIGNATURE

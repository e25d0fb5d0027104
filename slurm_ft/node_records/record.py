"""The record of one job on one day, and its JSON form.

Records are other users' input. They have no free text: only node names, the values of `Cause`, IDs and numbers. `parse`
rejects all else, so whatever prints a record needs no escaping for a terminal, a shell or Prometheus.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Any, NamedTuple

SCHEMA = 1
DAY = 86_400
"""A record lies within one UTC day, so that time ranges and expiry also work for a job that runs for weeks."""

MAX_TIME = 2**33
"""The year 2242. Readers turn times into dates, which fails after the year 9999."""
MAX_NODES = 16_384
MAX_GPUS_PER_NODE = 128
MAX_FAILURES = 1000
"""Limits the entries of a record, and the count of each."""

_NAME = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}"
NODE_NAME = re.compile(_NAME)
NODE_NAMES = re.compile(rf"{_NAME}(?:,{_NAME})*+")
"""Not a hostlist, of which a few bytes can expand to gigabytes."""
ID = re.compile(r"[0-9a-f]{16}")
JOB_ID = re.compile(r"[0-9]{0,12}")


class Cause(StrEnum):
    """Why a job failed. The values are stored, and appear in JSON and metric labels, so they must not change."""

    NODE_LOST = "node_lost"
    GPU_ERROR = "gpu_error"
    HEALTH_CHECK = "health_check"
    REPEATED_CRASH = "repeated_crash"  # the same crash on one node only, which a spare node cured
    NON_FINITE = "non_finite"
    STRAGGLER = "straggler"

    CRASH = "crash"  # a restart cured it
    HANG = "hang"  # likewise
    OUTAGE = "outage"  # storage, the network, Slurm, or most nodes at once
    PROGRAM = "program"  # no restart has cured it, and nothing points to a node


NODE_CAUSES = frozenset(
    {Cause.NODE_LOST, Cause.GPU_ERROR, Cause.HEALTH_CHECK, Cause.REPEATED_CRASH, Cause.NON_FINITE, Cause.STRAGGLER}
)
"""The causes that blame a node. A failure with any other cause names none."""


class NodeFailure(NamedTuple):
    """`times` failures within one hour, the last at the Unix time `at`. `lost` is their downtime in node-seconds."""

    node: str
    cause: Cause
    times: int
    at: int
    lost: int


class Record(NamedTuple):
    """One job between the Unix times `start` and `end`.

    Attributes:
        run: A random ID that all jobs of a run share.
        job: Slurm's job ID, with which an administrator can check the record.
        gpus: The GPUs per node.
        usage: Maps groups of nodes to the seconds for which each belonged to a replica. Idle spares are left out.
    """

    run: str
    job: str
    start: int
    end: int
    gpus: int
    usage: Mapping[tuple[str, ...], int]
    failures: tuple[NodeFailure, ...]

    @property
    def day(self) -> int:
        """The number of the record's UTC day since 1970."""
        return self.start // DAY

    def to_text(self) -> str:
        value = {
            "schema": SCHEMA,
            **self._asdict(),
            "usage": {",".join(nodes): seconds for nodes, seconds in self.usage.items()},
            "failures": [failure._asdict() for failure in self.failures],
        }
        return json.dumps(value, separators=(",", ":")) + "\n"


def is_node_name(name: str) -> bool:
    """Returns whether a record may name this node. To scontrol, `ALL` means every node."""
    return NODE_NAME.fullmatch(name) is not None and name.upper() != "ALL"


def parse(content: bytes) -> Record:
    """Parses a record. Raises ValueError if it is malformed or cannot be true. Ignores unknown fields."""
    try:
        return _record(json.loads(content.decode("ascii")))
    except (KeyError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"malformed record: {type(error).__name__}") from None


def _record(value: Any) -> Record:
    if value["schema"] != SCHEMA or not ID.fullmatch(value["run"]) or not JOB_ID.fullmatch(value["job"]):
        raise ValueError("unknown schema, or invalid ID")
    start = _integer(value["start"], 0, MAX_TIME)
    end = _integer(value["end"], start, (start // DAY + 1) * DAY)

    usage = {}
    node_count = 0
    for names, seconds in value["usage"].items():
        if not NODE_NAMES.fullmatch(names):
            raise ValueError("invalid node")
        nodes = tuple(names.split(","))
        usage[nodes] = _integer(seconds, 0, end - start)
        node_count = _integer(node_count + len(nodes), 0, MAX_NODES)

    _integer(len(value["failures"]), 0, MAX_FAILURES)
    failures = tuple(_failure(entry, start, end) for entry in value["failures"])
    if failures:
        _integer(sum(failure.lost for failure in failures), 0, node_count * DAY)
    return Record(
        value["run"], value["job"], start, end, _integer(value["gpus"], 0, MAX_GPUS_PER_NODE), usage, failures
    )


def _failure(value: Any, start: int, end: int) -> NodeFailure:
    cause = Cause(value["cause"])
    node = value["node"]
    is_valid = is_node_name(node) if cause in NODE_CAUSES else node == ""
    if not is_valid:
        raise ValueError("invalid node")
    return NodeFailure(
        node=node,
        cause=cause,
        times=_integer(value["times"], 1, MAX_FAILURES),
        at=_integer(value["at"], start, end),
        lost=_integer(value["lost"], 0, MAX_NODES * DAY),
    )


def _integer(value: object, low: int, high: int) -> int:
    if type(value) is not int or not low <= value <= high:
        raise ValueError("number out of range")
    return value

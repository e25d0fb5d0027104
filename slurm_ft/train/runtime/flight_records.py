"""Collects this rank's records of its recent collectives from torch's flight recorder.

torch records them anyway, so nothing here runs until the agent asks, or a collective has timed out. The complete dumps
go to the attempt's folder. The agent gets a summary in JSON, which core/hang_verdict.py compares with the other ranks'.

Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import atexit
import math
import os
import pickle
import re
import threading
import time
import traceback
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from slurm_ft import env
from slurm_ft.train.patches import flight_recorder
from slurm_ft.train.runtime import frames, progress
from slurm_ft.util import private
from slurm_ft.util.debug_log import suppress_logged

if TYPE_CHECKING:
    from slurm_ft.core.hang_verdict import Collective, RankRecords

COLLECT_TIMEOUT = 3.0
"""The most seconds that a failing rank, or an agent, waits for the records. 20,000 entries take 1.3 s."""
MAX_COLLECTIVES = 100
"""The most collectives in a summary, which must fit in a packet."""
FINISHED_PER_GROUP = 2
"""A summary has the last finished collective of each group, and the very last one may turn out to have failed."""
GLOO_ERROR = "gloo/transport"
GLOO_TIMEOUT = "Timed out waiting"
BACKEND_ERROR = re.compile(f"{GLOO_ERROR}|NCCL|collective operation timeout")
VARIABLE_SIZES = re.compile(r"to_?all|^(gather|scatter)|sparse|coalesced")
"""The operations whose inputs may differ between the ranks."""

Entry = Mapping[str, Any]
"""One operation in a dump of the flight recorder."""


_collecting = threading.Lock()
_has_timed_out = threading.Event()
_collected: RankRecords | None = None  # the summary of this rank's last collection


def on_request(command: Mapping[str, Any]) -> None:
    """Answers the agent's command `dump_flight_records`."""
    atexit.register(_wait_for_collection)
    with _collecting:
        if not _has_timed_out.is_set():  # the records from the moment of the timeout are the better ones
            _collect(timed_out=False, last_has_failed=False)


def _wait_for_collection() -> None:
    """Holds up the exit, because a thread that returns from torch during finalization crashes the process."""
    if _collecting.acquire(timeout=COLLECT_TIMEOUT):
        _collecting.release()


def after_timeout(last_has_failed: bool = False) -> None:
    """Hands the records over unasked, because a rank whose collective has timed out may exit before the agent asks.

    `last_has_failed` corrects the records of gloo, to which a failed collective has finished before torch 2.16.
    """

    def collect() -> None:
        with _collecting:
            if _collected is None or last_has_failed:
                _collect(timed_out=True, last_has_failed=last_has_failed)
            else:
                # The earlier records show the hang. By now, the late rank may have entered the collective and ended it.
                progress.send("flight_records", records=_collected, timed_out=True, complete=True)

    _has_timed_out.set()
    collector = threading.Thread(target=collect, name="slurm-ft flight records", daemon=True)
    collector.start()
    collector.join(COLLECT_TIMEOUT)


def after_error(error: BaseException) -> None:
    """Calls `after_timeout` if the program's error follows from a collective that has timed out.

    With gloo, the first rank that times out closes its connections. The others then get the same error as after a
    peer's crash, and only the time that they have waited tells the two apart.
    """
    with suppress_logged("the flight records are not kept", Exception):
        causes = [cause for cause in _causes(error) if BACKEND_ERROR.search(str(cause))]
        if not causes:
            return
        dumps = _read(with_frames=False)
        has_waited_long = any(_has_waited_long(dump["entries"][-1]) for dump in dumps.values())
        # After `set_timeout`, the records of torch 2.16's gloo still have the group's first timeout.
        if has_waited_long or (dumps and GLOO_TIMEOUT in str(causes[-1])):
            after_timeout(last_has_failed=_is_of_gloo_collective(causes[-1]))


def _is_of_gloo_collective(error: BaseException) -> bool:
    """Returns whether a collective has raised the error for sure. gloo does not record sends and receives."""
    calls = [frame.f_code for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not calls or GLOO_ERROR not in str(error):
        return False
    file = calls[-1].co_filename
    may_be_point_to_point = calls[-1].co_name in ("send", "recv", "monitored_barrier") or "/pipelining/" in file
    return "/torch/" in file and not may_be_point_to_point


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yields an error, and those during whose handling it was raised."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__context__


def _has_waited_long(entry: Entry) -> bool:
    half_of_timeout: float = entry.get("timeout_ms", 0) / 2000
    return 0 < half_of_timeout <= _age(entry, time.time_ns())


def _age(entry: Entry, now_ns: int) -> float:
    return float(now_ns - entry["time_created_ns"]) / 1e9


def _collect(timed_out: bool, last_has_failed: bool) -> None:
    """Sends a summary, writes the dumps, and sends the summary again with the program's lines.

    The first summary stands if the rest is too slow: torch imports its compiler to resolve the lines, and the file
    system may be the cause of the hang.
    """
    global _collected
    records: RankRecords = {"members": {}, "collectives": []}
    with suppress_logged("the flight records are incomplete", Exception):
        dumps = _read(with_frames=False)
        if dumps:
            members = flight_recorder.group_members()
            records = summarize(dumps, members, last_has_failed)
            progress.send("flight_records", records=records, timed_out=timed_out, complete=False)
            if os.environ.get("TORCH_INCLUDE_STACK_TRACE") != "0":
                dumps = _read(with_frames=True)
                records = summarize(dumps, members, last_has_failed)
            _collected = records
            _write(dumps)
    progress.send("flight_records", records=records, timed_out=timed_out, complete=True)


def _read(with_frames: bool) -> dict[str, dict[str, Any]]:
    """Returns the dump of each backend that has recorded something."""
    dumps = {}
    for backend, data in flight_recorder.dump(with_frames).items():
        dump = pickle.loads(data)
        if dump.get("entries"):
            dumps[backend] = {**dump, "entries": _of_current_groups(dump["entries"])}
    return dumps


def _of_current_groups(entries: Sequence[Entry]) -> list[Entry]:
    """Drops the entries of earlier groups. After a second `init_process_group`, names and numbers start over."""
    last_number: dict[str, int] = {}
    first_index: dict[str, int] = {}
    for index, entry in enumerate(entries):
        group = entry["process_group"][0]
        if entry["collective_seq_id"] < last_number.get(group, 0):
            first_index[group] = index
        last_number[group] = entry["collective_seq_id"]
    return [entry for index, entry in enumerate(entries) if index >= first_index.get(entry["process_group"][0], 0)]


def _write(dumps: Mapping[str, dict[str, Any]]) -> None:
    """Writes one folder for each backend, because torch's analyzer takes all files of a folder for ranks."""
    attempt = Path(os.environ[env.RUN], "replicas", os.environ[env.REPLICA], f"attempt_{os.environ[env.ATTEMPT]}")
    for backend, dump in dumps.items():
        for_analyzer = flight_recorder.within_replica(dump)
        if not for_analyzer["entries"]:
            continue
        folder = attempt / "flight_records" / backend
        folder.mkdir(parents=True, exist_ok=True)
        private.write(folder / f"rank_{os.environ['RANK']}", pickle.dumps(for_analyzer))


def summarize(
    dumps: Mapping[str, Mapping[str, Any]], members: Mapping[str, list[int]], last_has_failed: bool
) -> RankRecords:
    """Returns the few collectives of each group that show how far this rank has come, oldest first.

    Args:
        dumps: The dump of each backend.
        members: The ranks of each process group within the replica, by its name. Empty for a group of all ranks.
        last_has_failed: Whether the last collective has failed, although its record may say that it has finished.
    """
    now_ns = time.time_ns()
    collectives: list[Collective] = []
    for backend, dump in dumps.items():
        collectives += _collectives(backend, dump["entries"], now_ns)
    collectives.sort(key=lambda collective: -collective["seconds"])
    if last_has_failed and all(collective["finished"] for collective in collectives):
        collectives[-1]["finished"] = False

    by_group: dict[tuple[str, str, bool], list[Collective]] = {}
    for collective in collectives:
        key = collective["backend"], collective["group"], collective["number"] is None
        by_group.setdefault(key, []).append(collective)
    chosen: set[int] = set()
    for group in by_group.values():
        finished = [collective for collective in group if collective["finished"]]
        unfinished = [collective for collective in group if not collective["finished"]]
        chosen.update(map(id, [*finished[-1:], *unfinished[:1], group[-1]]))
    summary = [collective for collective in collectives if id(collective) in chosen]
    return {"members": dict(members), "collectives": summary[-MAX_COLLECTIVES:]}


def _collectives(backend: str, entries: Sequence[Entry], now_ns: int) -> list[Collective]:
    """Converts a dump's entries. Those of one coalesced launch have the same numbers, and only the last one ends.

    torchtitan keeps 20,000 entries, so this skips the finished ones that cannot get into a summary.
    """
    launches: dict[tuple[str, int, int], list[Entry]] = {}
    for entry in entries:
        key = entry["process_group"][0], entry["collective_seq_id"], entry["p2p_seq_id"]
        launches.setdefault(key, []).append(entry)
    finished: Counter[tuple[str, bool]] = Counter()
    newest_first = []
    for first, last in ((launch[0], launch[-1]) for launch in reversed(launches.values())):
        group = first["process_group"][0], first["is_p2p"]
        is_finished = _is_finished(backend, last)
        finished[group] += is_finished
        if not is_finished or finished[group] <= FINISHED_PER_GROUP:
            newest_first.append(_collective(backend, first, last, now_ns))
    return newest_first[::-1]


def _is_finished(backend: str, entry: Entry) -> bool:
    # gloo only retires its entries. NCCL's watchdog also retires those that have timed out.
    is_retired = entry["retired"] and backend != "nccl"
    return bool(entry["state"] == "completed" or is_retired)


def _collective(backend: str, first: Entry, last: Entry, now_ns: int) -> Collective:
    operation = first["profiling_name"].partition(":")[2]
    calls = [(frame["filename"], frame["line"]) for frame in first.get("frames", ())]
    return {
        "backend": backend,
        "group": first["process_group"][0],
        "number": None if first["is_p2p"] else first["collective_seq_id"],
        "operation": operation,
        "inputs": None if VARIABLE_SIZES.search(operation) else _describe_inputs(first),
        "place": frames.place_in_program(calls),
        "finished": _is_finished(backend, last),
        "seconds": _age(first, now_ns),
    }


def _describe_inputs(entry: Entry) -> str | None:
    """Returns a text such as `64 Float`. It has no shapes, because the backends ignore them."""
    if not entry["input_sizes"]:
        return None
    elements = sum(math.prod(shape) for shape in entry["input_sizes"])
    return f"{elements} {entry['input_dtypes'][0]}"

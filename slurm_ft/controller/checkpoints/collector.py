"""Collects the agents' checkpoint reports, and requests periodic checkpoints.

Only a replica that writes a checkpoint appears in the event log. A periodic request is not recorded and has no
deadline: it is repeated while a checkpoint is overdue and no write is in progress.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from slurm_ft.controller.loop import Record
from slurm_ft.core.checkpoint_completion import UNREPORTED, Completion, Part, judge
from slurm_ft.core.checkpoints import MAX_OPEN, SHARED, Index, owner_of
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.interval import Interval, parse_interval
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import ASSUME_PROGRESS_AFTER, Replica, RunState, State
from slurm_ft.wire.protocol import CheckpointReport, Command, Heartbeat, Packet, PeriodicSave

RETRY_INTERVAL = 10.0
"""Seconds between requests while a checkpoint is overdue. It doubles with each failed write, up to the interval."""


@dataclass
class _Write:
    first: CheckpointReport
    shared: bool
    since: float
    hosts: dict[int, list[Packet]] = field(default_factory=dict)
    seconds: float = 0.0


class Collector:
    """Combines the checkpoint reports from a replica's nodes into events."""

    def __init__(self, state: Callable[[], RunState], record: Record) -> None:
        self._state = state
        self._record = record
        self._writes: dict[int, dict[tuple[int, str], _Write]] = {}
        self._recorded: set[tuple[Kind, int | None, Any, Any]] = set()
        self._unable: dict[tuple[int, int], int] = {}  # attempt, by node whose ranks accept no save requests
        self._previous: dict[int | None, float] = {}
        self.defaults: Mapping[str, Any] = {}
        """The program's own values for `every` and `keep`; empty until a rank can save."""

    def observe(self, event: Event) -> None:
        self._recorded.add((event.kind, event.replica, event.data.get("attempt"), event.data.get("id")))
        if event.kind is Kind.CHECKPOINT_ENDED:
            self._previous[event.replica] = event.t

    def heartbeat(self, replica: int, host: int, message: Heartbeat) -> None:
        if message.get("saver"):
            self.defaults = message["saver"]
            self._unable.pop((replica, host), None)
        else:
            self._unable[replica, host] = message.get("attempt", 0)
            self._end_finished(replica)

    def report(self, replica: int, host: int, message: CheckpointReport, torchft: bool, now: float) -> None:
        state = self._state()
        key = (message["attempt"], message["id"])
        if (Kind.CHECKPOINT_ENDED, replica, *key) in self._recorded:
            return
        # saved() reports only the end of a write, which may have started at any time since the previous one.
        since = now - message["age"] if message["timed"] else max(state.started, self._previous.get(replica, 0.0))
        shared = torchft or state.uses_torchft or len(state.replicas) == 1
        write = self._writes.setdefault(replica, {}).setdefault(key, _Write(message, shared, since))
        write.since = min(write.since, since)
        if "results" in message:
            write.hosts[host] = message["results"]
            write.seconds = max(write.seconds, message["age"] if message["timed"] else 0.0)
            self._end_finished(replica)
        elif (Kind.CHECKPOINT_STARTED, replica, *key) not in self._recorded:
            target = {"files": message["files"], "format": message["format"]}
            self._record_write(Kind.CHECKPOINT_STARTED, replica, write, target)

    def _end_finished(self, replica: int) -> None:
        writes = self._writes.get(replica, {})
        for key, write in list(writes.items()):
            replica_state = self._state().replicas[replica]
            missing = [
                {"rank": host * replica_state.ranks_per_host, "error": UNREPORTED}
                for host in range(len(replica_state.hosts))
                if host not in write.hosts and (write.first["all_ranks"] or self._unable.get((replica, host)) != key[0])
            ]
            if write.hosts and not missing:
                self._end(replica, writes.pop(key), [])
            elif len(writes) > MAX_OPEN:
                del writes[key]
                if key[0] == replica_state.attempt:
                    self._end(replica, write, missing)

    def _end(self, replica: int, write: _Write, missing: list[Packet]) -> None:
        state = self._state()
        first = write.first
        reported = [result for _, results in sorted(write.hosts.items()) for result in results]
        data = _combine(reported + missing)
        announced = (Kind.CHECKPOINT_STARTED, replica, first["attempt"], first["id"]) in self._recorded
        # One replica that expects a final checkpoint is enough to notice that nobody wrote it.
        expected = data["final"] and not state.writes.final_writer and not state.writes.final_error
        if data["complete"] or data["error"] or announced or expected:
            requested = state.save is not None and state.save.id == first["id"]
            extra = {"since": round(write.since, 3), "requested": requested, "seconds": round(write.seconds, 1)}
            self._record_write(Kind.CHECKPOINT_ENDED, replica, write, data | extra)

    def _record_write(self, kind: Kind, replica: int, write: _Write, data: Mapping[str, Any]) -> None:
        identity = {"id": write.first["id"], "attempt": write.first["attempt"], "step": write.first["step"]}
        optional = {"final": write.first["final"], "shared": write.shared, **data}
        self._record(kind, replica, **(identity | {name: value for name, value in optional.items() if value}))


def _combine(results: Sequence[Packet]) -> dict[str, Any]:
    """Returns the outcome of a write from the results of its ranks."""
    completion = judge([Part.of(result) for result in results])
    error = ""
    if completion is Completion.FAILED:
        error = next(f"rank {result['rank']}: {result['error']}" for result in results if result["error"])
    elif completion is Completion.MIXED_STEPS:
        error = "its ranks saved different steps"
    names = ("step", "path", "model", "final", "format", "overwritten")
    data = {name: next((result[name] for result in results if result.get(name)), None) for name in names}
    files = sorted({path for result in results for path in result.get("files", ())})
    return {**data, "files": files, "complete": completion is Completion.COMPLETE, "error": error}


class Schedule:
    """Decides when to request a periodic checkpoint. `send` sends a command to the agents of a replica."""

    def __init__(
        self, spec: RunSpec, index: Index, send: Callable[[Replica, Command], object], note: Callable[[str], None]
    ) -> None:
        self._spec = spec
        self._index = index
        self._send = send
        self._note = note
        self._tried: dict[int, float] = {}
        self._failures: dict[int, int] = {}
        self._unfinished: set[int] = set()
        self._warned = False

    def observe(self, event: Event) -> None:
        owner = owner_of(event)
        if event.data.get("complete"):
            self._failures.pop(owner, None)
            self._unfinished.discard(owner)
        elif event.kind is Kind.CHECKPOINT_STARTED:
            self._unfinished.add(owner)
        elif event.data.get("error"):
            self._unfinished.add(owner)
            self._failures[owner] = self._failures.get(owner, 0) + 1
            self._tried[owner] = event.t

    def tick(self, state: RunState, defaults: Mapping[str, Any], now: float) -> None:
        """Requests any checkpoint that is due. `defaults` is `Collector.defaults`."""
        interval = parse_interval(self._spec.policy.save_every or defaults.get("every", "")) or Interval()
        if not any(interval) or state.stop or (state.uses_torchft and state.first_done is not None):
            return
        running = state.running
        if not defaults:
            self._without_saver(state, interval, now)
            return
        writing = {owner_of(event) for event in state.writes.active(running)}
        shared = state.uses_torchft or len(state.replicas) == 1
        for owner, replicas in ({SHARED: list(running)} if shared else {r: [r] for r in running}).items():
            if owner not in writing and self._is_due(owner, state, interval, now):
                self._request(owner, [state.replicas[number] for number in replicas], now)

    def _is_due(self, owner: int, state: RunState, interval: Interval, now: float) -> bool:
        newest = self._index.newest(owner)
        overdue = now - max(state.started, newest.t if newest else 0.0) >= (interval.seconds or math.inf)
        backoff = min(RETRY_INTERVAL * 2.0 ** min(self._failures.get(owner, 0), 10), interval.seconds or math.inf)
        return (overdue or owner in self._unfinished) and now - self._tried.get(owner, -math.inf) >= backoff

    def _without_saver(self, state: RunState, interval: Interval, now: float) -> None:
        if interval.seconds and self._spec.replica.periodic_signal:
            if now - max(state.started, self._tried.get(SHARED, 0.0)) >= interval.seconds:
                self._request(SHARED, [state.replicas[number] for number in state.running], now, signal=True)
            return
        timeouts = {
            State.TRAINING: min(RETRY_INTERVAL, max(2.0, interval.seconds)),
            State.RUNNING: ASSUME_PROGRESS_AFTER,
        }
        if not self._warned and any(now - r.since > timeouts.get(r.state, math.inf) for r in state.replicas):
            self._warned = True
            self._note(
                "--save-every has no effect so far: the program has not called slurm_ft.train.on_save "
                "(for other programs, combine --save-signal with a duration)"
            )

    def _request(self, owner: int, replicas: Sequence[Replica], now: float, signal: bool = False) -> None:
        self._tried[owner] = now
        message: PeriodicSave = {"type": "periodic_save", "id": secrets.token_hex(6), "signal": signal}
        for replica in replicas:
            self._send(replica, message)

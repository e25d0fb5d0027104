"""Combines the checkpoint reports of a replica's nodes into events.

Only a replica that writes a checkpoint appears in the event log. Agents resend their reports to a new controller, so
each event is recorded only if the log does not have it yet.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from slurm_ft.core.checkpoint_completion import UNREPORTED, Completion, Part, judge
from slurm_ft.core.checkpoints import MAX_OPEN
from slurm_ft.core.event_data import CheckpointWrite, RecordEvent
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.request_ids import diverged_writers
from slurm_ft.core.state import Replica, RunState
from slurm_ft.wire.protocol import CheckpointReport, Heartbeat, Packet


@dataclass
class _Write:
    """A checkpoint of one replica. `hosts` has the parts from the nodes that have finished, by node index."""

    first: CheckpointReport
    shared: bool
    since: float
    peers_were_ahead: bool  # at its first report: the replica may heal during a background write
    hosts: dict[int, list[Packet]] = field(default_factory=dict)
    seconds: float = 0.0


@dataclass
class _ReplicaWrites:
    """What the collector knows about one replica.

    Attributes:
        open: The writes that have not ended, by attempt and ID, the oldest first.
        no_saver: The attempt in which a node's ranks accept no save requests, by node index.
        last_ended: When the replica's last checkpoint ended.
    """

    open: dict[tuple[int, str], _Write] = field(default_factory=dict)
    no_saver: dict[int, int] = field(default_factory=dict)
    last_ended: float = 0.0


class Collector:
    """Combines the checkpoint reports from a replica's nodes into events."""

    def __init__(self, state: Callable[[], RunState], record: RecordEvent) -> None:
        self._state = state
        self._record = record
        self._replicas: defaultdict[int | None, _ReplicaWrites] = defaultdict(_ReplicaWrites)
        self._recorded: set[tuple[Kind, int | None, Any, Any]] = set()  # kind, replica, attempt and ID
        self._newest: Event | None = None  # the newest complete checkpoint of this session
        self.defaults: Mapping[str, Any] = {}
        """The program's own values for `every` and `keep`; empty until a rank can save."""

    def observe(self, event: Event) -> None:
        self._recorded.add((event.kind, event.replica, event.data.get("attempt"), event.data.get("id")))
        if event.kind is Kind.CHECKPOINT_ENDED:
            self._replicas[event.replica].last_ended = event.t
            if event.data.get("complete") and not event.data.get("behind"):
                self._newest = event

    def heartbeat(self, replica: int, host: int, message: Heartbeat) -> None:
        if message.get("saver"):
            self.defaults = message["saver"]
            self._replicas[replica].no_saver.pop(host, None)
        else:
            self._replicas[replica].no_saver[host] = message.get("attempt", 0)
            self._end_finished(replica)

    def lacks_saver(self, replica: Replica) -> bool:
        """Whether the replica's first node has told this controller that its ranks accept no save requests."""
        return self._replicas[replica.id].no_saver.get(0) == replica.attempt

    def report(self, replica: int, host: int, message: CheckpointReport, torchft: bool, now: float) -> None:
        """Handles a node's report of the start or the end of a write. `host` is the node's index in its replica."""
        if self._is_recorded(Kind.CHECKPOINT_ENDED, replica, message):
            return
        write = self._open_or_update(replica, message, torchft, now)
        if "results" in message:
            write.hosts[host] = message["results"]
            write.seconds = max(write.seconds, message["age"] if message["timed"] else 0.0)
            self._end_finished(replica)
        elif not self._is_recorded(Kind.CHECKPOINT_STARTED, replica, message):
            self._record_start(replica, write, message)

    def _is_recorded(self, kind: Kind, replica: int, report: CheckpointReport) -> bool:
        """Returns whether the log has an event of this kind for the report's checkpoint."""
        return (kind, replica, report["attempt"], report["id"]) in self._recorded

    def _open_or_update(self, replica: int, message: CheckpointReport, torchft: bool, now: float) -> _Write:
        """Returns the write that a report belongs to, with the earliest start that any report implies."""
        state = self._state()
        known = self._replicas[replica]
        # saved() reports only the end of a write, which may have started at any time since the previous one.
        earliest_start = max(state.started, known.last_ended)
        since = now - message["age"] if message["timed"] else earliest_start
        key = (message["attempt"], message["id"])
        if key not in known.open:
            shared = torchft or state.is_one_training or len(state.replicas) == 1
            peers_are_ahead = shared and self._writes_behind_peers(replica, message)
            known.open[key] = _Write(message, shared, since, peers_are_ahead)
        write = known.open[key]
        write.since = min(write.since, since)
        return write

    def _record_start(self, replica: int, write: _Write, message: CheckpointReport) -> None:
        data = CheckpointWrite(
            id=write.first["id"],
            attempt=write.first["attempt"],
            step=write.first["step"],
            final=write.first["final"],
            shared=write.shared,
            files=message["files"],
            format=message["format"],
        )
        self._record(Kind.CHECKPOINT_STARTED, replica, **_without_empty(data))

    def _writes_behind_peers(self, replica: int, message: CheckpointReport) -> bool:
        """Returns whether the replica writes this checkpoint, although a peer has a newer state."""
        if "results" in message and not any(part["wrote"] for part in message["results"]):
            return False  # the common case, which must not scan all replicas
        replicas = self._state().replicas
        own_steps = replicas[replica].sync_steps
        return any(peer.sync_steps > own_steps for peer in replicas)

    def _end_finished(self, replica: int) -> None:
        """Ends the writes that all expected nodes have reported, and gives up the oldest if too many are open."""
        writes = self._replicas[replica].open
        for key, write in list(writes.items()):
            missing = self._missing_parts(replica, write)
            if write.hosts and not missing:
                del writes[key]
                self._end(replica, write, [])
            elif len(writes) > MAX_OPEN:
                del writes[key]
                if write.first["attempt"] == self._state().replicas[replica].attempt:
                    self._end(replica, write, missing)

    def _missing_parts(self, replica: int, write: _Write) -> list[Packet]:
        """Returns a failed part for each node that has yet to report."""
        replica_state = self._state().replicas[replica]
        missing = []
        for host in range(len(replica_state.hosts)):
            has_no_saver = self._replicas[replica].no_saver.get(host) == write.first["attempt"]
            is_expected = write.first["all_ranks"] or not has_no_saver
            if is_expected and host not in write.hosts:
                missing.append({"rank": host * replica_state.ranks_per_host, "error": UNREPORTED})
        return missing

    def _end(self, replica: int, write: _Write, missing: list[Packet]) -> None:
        state = self._state()
        first = write.first
        reported = [result for _, results in sorted(write.hosts.items()) for result in results]
        data = _combine(write, reported + missing)
        announced = self._is_recorded(Kind.CHECKPOINT_STARTED, replica, first)
        # One replica that expects a final checkpoint is enough to notice that nobody wrote it.
        expected = data["final"] and not state.writes.final_writer and not state.writes.final_error
        has_outcome = data["complete"] or data["error"]
        if has_outcome or announced or expected:
            requested = state.save is not None and state.save.id.startswith(first["id"])  # see BY_REPLICA
            if diverged_writers(first["id"]):  # the end of the request would name only one of the two paths
                requested = False
            if len(state.replicas) == 1:  # there is nothing to compare it with
                data.pop("sync_steps")
            data |= {"since": round(write.since, 3), "requested": requested, "seconds": round(write.seconds, 1)}
            data["behind"] = write.peers_were_ahead and not data["final"] and self._peer_saved_later(replica, data)
            self._record(Kind.CHECKPOINT_ENDED, replica, **_without_empty(data))

    def _peer_saved_later(self, replica: int, data: CheckpointWrite) -> bool:
        if self._newest is None or self._newest.replica == replica:
            return False
        return (self._newest.data.get("step") or 0) > (data["step"] or 0)


def _without_empty(data: CheckpointWrite) -> dict[str, Any]:
    return {name: value for name, value in data.items() if value or name in CheckpointWrite.__required_keys__}


def _combine(write: _Write, results: Sequence[Packet]) -> CheckpointWrite:
    """Returns the outcome of a write from the results of its ranks."""
    completion = judge([Part.of(result) for result in results])
    error = ""
    if completion is Completion.FAILED:
        failed = next(result for result in results if result["error"])
        error = f"rank {failed['rank']}: {failed['error']}"
    elif completion is Completion.MIXED_STEPS:
        error = "its ranks saved different steps"
    # For each key, the first rank that has a value decides.
    reported = {name: value for result in reversed(results) for name, value in result.items() if value}
    return CheckpointWrite(
        id=write.first["id"],
        attempt=write.first["attempt"],
        step=reported.get("step", write.first["step"]),
        final=reported.get("final"),
        shared=write.shared,
        path=reported.get("path", ""),
        absolute_path=reported.get("absolute_path", ""),
        model=reported.get("model", ""),
        format=reported.get("format", ""),
        overwritten=reported.get("overwritten", False),
        sync_steps=reported.get("sync_steps", 0),
        files=sorted({path for result in results for path in result.get("files", ())}),
        complete=completion is Completion.COMPLETE,
        error=error,
    )

"""Connects planned moves (core/move_state.py) to the agents and to the user's requests.

A move pauses the ranks. The snapshot for a stop (core/saves.py) is taken with the same pause, and the replicas of a
joined job leave with it (core/job_decisions.py).

Each heartbeat says which pause the agent knows of and how far its ranks are. So a lost command or a restart of the
controller is made up for by the next heartbeat.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

from slurm_ft.controller.agents import AgentRecord, AgentRegistry
from slurm_ft.controller.checkpoints.catalog import CheckpointIndex
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.recorder import FLUSH_TIMEOUT, EventWriter
from slurm_ft.controller.requests import POLL_INTERVAL, consume_flag
from slurm_ft.core import job_decisions
from slurm_ft.core.events import Kind
from slurm_ft.core.move_decisions import unwanted
from slurm_ft.core.move_state import Method, Move
from slurm_ft.core.saves import STOP, TRAINING_HAS_ENDED, PendingSave
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RANKS_RUN, Replica
from slurm_ft.errors import RunFolderError
from slurm_ft.run_folder.event_log import Clock
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup
from slurm_ft.util.files import read_json
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.storage import is_transient
from slurm_ft.wire import protocol


class MoveCoordinator:
    """Asks the ranks to pause, and records when they have."""

    def __init__(
        self, policy: Policy, supervisor: Supervisor, agents: AgentRegistry, catalog: CheckpointIndex, clock: Clock
    ) -> None:
        self._clock = clock
        self._policy = policy
        self._supervisor = supervisor
        self._agents = agents
        self._catalog = catalog
        self._paused: dict[tuple[int, int], str] = {}  # the request for which each node has paused last
        self._asked_to_stop: set[int] = set()
        self._hurried: set[int] = set()
        self._releases = Counter[int]()  # of each replica from its pause for a leave

    def on_heartbeat(self, agent: AgentRecord, message: protocol.Heartbeat) -> None:
        """Brings the agent in line with the move in progress, and records when the ranks have paused."""
        state = self._supervisor.state
        replica = state.replicas[agent.replica]
        if replica.state not in RANKS_RUN or message.get("attempt") != replica.attempt:
            return
        if agent.index == 0:
            self._record_methods(replica, message.get("methods", []))
        if replica.id in self._hurried:
            self._hurried.remove(replica.id)
            self._supervisor.flush_all_commits()
        move = state.moves.current
        status = message.get("pause")
        if state.save and replica.id in state.awaited_snapshots:
            self._await_snapshot(agent, replica, state.save, status)
        elif state.departure_of(replica):
            self._pause_for_leave(agent, replica, status)
        elif move is None or (move.replica, move.attempt) != (replica.id, replica.attempt):
            if status and not status["id"].endswith(STOP):  # its move was called off, so let the ranks continue
                self._send(agent, replica, id="", method="")
        elif status is None or status["id"] != move.id:
            self._send(agent, replica, move.id, move.method)
        elif "step" in status:
            self._on_paused(agent, replica, move, status)

    def _pause_for_leave(self, agent: AgentRecord, replica: Replica, status: protocol.PauseStatus | None) -> None:
        """Pauses or releases the ranks, and records each change. Only the first rank of a replica pauses."""
        if agent.index != 0:
            return
        if job_decisions.should_pause(self._clock(), replica, self._supervisor.state):
            wanted = f"leave-{self._releases[replica.id]}"  # a rank would not notice a release between two equal IDs
        else:
            wanted = ""
            self._releases[replica.id] += 1
        known = status["id"] if status else ""
        if known != wanted:
            self._send(agent, replica, wanted, Method.PEERS if wanted else "")
        step = status.get("step") if status and known == wanted else None
        if step != replica.paused_step:
            self._supervisor.record(Kind.LEAVE_PAUSED, replica.id, attempt=replica.attempt, step=step)
            self._hurry_peers()

    def _hurry_peers(self) -> None:
        """Fetches the commits for which a leave waits. They would otherwise come with the next heartbeat."""
        if self._supervisor.state.host_jobs:
            for peer in job_decisions.awaited_peers(self._clock(), self._supervisor.state):
                self._hurried.add(peer.id)
                self._agents.send_to_host(peer.id, 0, {"type": "hurry"})

    def _on_paused(self, agent: AgentRecord, replica: Replica, move: Move, status: protocol.PauseStatus) -> None:
        if move.paused_at is not None or move.method is Method.CHECKPOINT:  # `check` records the latter
            return
        error = status.get("error", "")
        all_paused = self._note_pause(agent, replica, move.id)
        # The peers hold the state of a replica that leaves after a commit, so one node's word is enough.
        if error or all_paused or move.method is Method.PEERS:
            self._supervisor.record(Kind.MOVE_PAUSED, replica.id, id=move.id, step=status["step"], error=error)

    def _await_snapshot(
        self, agent: AgentRecord, replica: Replica, save: PendingSave, status: protocol.PauseStatus | None
    ) -> None:
        if status is None or status["id"] != save.pause_id:
            self._send(agent, replica, save.pause_id, STOP)
            return
        if "step" not in status:  # the ranks have not paused yet
            return
        error = status.get("error", "")
        has_failed = error not in ("", TRAINING_HAS_ENDED)  # at the end, other nodes may still save the final state
        all_paused = self._note_pause(agent, replica, save.pause_id)
        if all_paused or has_failed:
            result = {"step": status["step"], "error": error}
            self._supervisor.record(Kind.SAVE_PAUSED, replica.id, id=save.id, attempt=replica.attempt, **result)

    def _note_pause(self, agent: AgentRecord, replica: Replica, id: str) -> bool:
        """Notes that a node has paused for a request. Returns whether all nodes of its replica now have."""
        self._paused[replica.id, agent.index] = id
        return all(self._paused.get((replica.id, index)) == id for index in range(len(replica.hosts)))

    def _send(self, agent: AgentRecord, replica: Replica, id: str, method: str) -> None:
        command: protocol.Pause = {"type": "pause", "attempt": replica.attempt, "id": id, "method": method}
        self._agents.send_to_host(replica.id, agent.index, command)

    def _record_methods(self, replica: Replica, methods: list[str]) -> None:
        """Records by which methods a replica can move, once it has first been due to move.

        Most replicas never are, and leave nothing in the log.
        """
        state = self._supervisor.state
        known = state.moves.methods.get(replica.id)
        if known == (replica.attempt, tuple(methods)):
            return
        if known or state.departure_of(replica) or any(host in replica.hosts for host in unwanted(state, self._policy)):
            self._supervisor.record(Kind.MOVE_PROBED, replica.id, attempt=replica.attempt, methods=methods)

    def check(self) -> None:
        """Lets a move proceed once the new ranks can find its checkpoint in `saved.json`.

        Also requests the snapshots for a stop, which has no time to wait for heartbeats.
        """
        self._hurry_peers()
        state = self._supervisor.state
        for number in set(state.awaited_snapshots) - self._asked_to_stop:
            assert state.save is not None
            self._asked_to_stop.add(number)
            for _, agent in self._agents.of(number):
                self._send(agent, state.replicas[number], state.save.pause_id, STOP)
        move = state.moves.current
        if move is None or move.paused_at is not None:
            return
        if move.saved_at is not None and self._catalog.is_published:
            self._supervisor.record(Kind.MOVE_PAUSED, move.replica, id=move.id, step=move.step, error="")

    async def poll_requests(self, paths: RunPaths, files: IOThread, events: EventWriter) -> None:
        """Records the requests of `slurm-ft replace` until cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            for path, request in await files.do(partial(_read_requests, paths)):
                hosts = request.get("hosts")
                if isinstance(hosts, list) and hosts:
                    force = bool(request.get("force"))
                    self._supervisor.record(Kind.MOVE_REQUESTED, id=path.stem, hosts=[*map(str, hosts)], force=force)
                    events.flush(FLUSH_TIMEOUT)  # until then, only the file outlasts a crash
                else:
                    self._supervisor.note(f"the request {path.name} is invalid: it names no nodes")
                await files.do(partial(consume_flag, path))


def _read_requests(paths: RunPaths) -> list[tuple[Path, dict[str, Any]]]:
    requests = []
    with contextlib.suppress(OSError):
        for path in sorted(lookup.glob(paths.control, paths.replace_request("*").name)):
            try:
                requests.append((path, read_json(path)))
            except RunFolderError as error:
                if not is_transient(error):
                    requests.append((path, {}))
    return requests

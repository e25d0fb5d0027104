"""Records what the agents find out about an attempt that hangs, or in which a collective has timed out."""

from __future__ import annotations

from dataclasses import dataclass, field

from slurm_ft.controller.agents import AgentRecord, AgentRegistry
from slurm_ft.controller.loop import Supervisor
from slurm_ft.core.event_data import HangLocated
from slurm_ft.core.events import Kind
from slurm_ft.core.hang_suspects import RankPosition, locate
from slurm_ft.core.hang_verdict import Evidence, judge
from slurm_ft.core.state import RANKS_RUN, Replica
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.wire import protocol

STUCK_AFTER = 30.0
"""The seconds, or half of a shorter hang, after which a collective is stuck. A busy replica always has younger ones."""


@dataclass
class _Inquiry:
    attempt: int
    hang_seconds: float | None
    """None after a timeout, which is no hang of the replica."""
    reports: dict[int, protocol.Positions] = field(default_factory=dict)
    """By the index of the node."""


class HangReports:
    """Waits for the reports of all nodes of a replica, and then names the suspects and the stuck collective."""

    def __init__(self, paths: RunPaths, supervisor: Supervisor, agents: AgentRegistry) -> None:
        self._paths = paths
        self._supervisor = supervisor
        self._agents = agents
        self._inquiries: dict[int, _Inquiry] = {}  # by replica

    def on_hang(self, replica: Replica, seconds: float) -> None:
        self._inquiries[replica.id] = _Inquiry(replica.attempt, seconds)

    def on_timeout(self, replica_id: int, attempt: int) -> None:
        """Has all ranks dump their records now. Until the attempt fails, a late rank may enter the collective."""
        replica = self._supervisor.state.replicas[replica_id]
        is_running = attempt == replica.attempt and replica.state in RANKS_RUN
        if is_running and not self._is_awaited(replica):
            self._inquiries[replica_id] = _Inquiry(attempt, hang_seconds=None)
            self._agents.send_to_replica(replica, {"type": "collect_records", "attempt": attempt})

    def _is_awaited(self, replica: Replica) -> bool:
        inquiry = self._inquiries.get(replica.id)
        return inquiry is not None and inquiry.attempt == replica.attempt

    def on_positions(self, agent: AgentRecord, report: protocol.Positions) -> None:
        replica = self._supervisor.state.replicas[agent.replica]
        if not self._is_awaited(replica) or report["attempt"] != replica.attempt:
            return
        inquiry = self._inquiries[replica.id]
        inquiry.reports[agent.index] = report
        if len(inquiry.reports) < len(replica.hosts):
            return
        del self._inquiries[replica.id]
        positions = []
        for index, of_node in inquiry.reports.items():
            positions += [RankPosition(*item, replica.hosts[index]) for item in of_node["ranks"]]
        if inquiry.hang_seconds is not None:
            self._record_suspects(replica, positions)
        self._record_verdict(replica, positions, inquiry)

    def _record_suspects(self, replica: Replica, positions: list[RankPosition]) -> None:
        finding = locate(positions)
        if finding is None:
            return
        suspects = finding.suspects if replica.ranks > 1 else [0]
        hosts = {replica.hosts[rank // replica.ranks_per_host] for rank in suspects}
        found = HangLocated(attempt=replica.attempt, what=finding.what)
        if len(hosts) == 1:
            found["host"] = hosts.pop()
        if suspects:
            found["rank"] = suspects[0]
            found["log"] = str(self._paths.rank_log(replica.id, replica.attempt, suspects[0]))
        self._supervisor.record(Kind.HANG_LOCATED, replica.id, **found)

    def _record_verdict(self, replica: Replica, positions: list[RankPosition], inquiry: _Inquiry) -> None:
        reports = inquiry.reports.values()
        evidence = Evidence(
            hosts=[host for host in replica.hosts for _ in range(replica.ranks_per_host)],
            records={rank: records for report in reports for rank, records in report["records"]},
            running={position.rank for position in positions},
            places={position.rank: position.code for position in positions if position.waits},
            workers={rank: workers for report in reports for rank, workers in report["workers"]},
            stuck_after=min(STUCK_AFTER, (inquiry.hang_seconds or 0.0) / 2),
        )
        if verdict := judge(evidence):
            self._supervisor.record(Kind.HANG_EXPLAINED, replica.id, attempt=replica.attempt, what=verdict)

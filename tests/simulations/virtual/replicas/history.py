"""The states of a training, and the replicas that hold them."""

from __future__ import annotations

from typing import NamedTuple

from tests.simulations.virtual.invariants import attempt_of, replica_of
from tests.simulations.virtual.replicas.lighthouse import Quorum


class State(NamedTuple):
    """The weights after `step` sync steps. Two quorums never compute the same ones."""

    step: int
    quorum: Quorum | None
    parent: State | None

    def __repr__(self):
        return f"step {self.step} of quorum {self.quorum and self.quorum.id}"

    def at(self, step):
        """Returns the state that it had after an earlier step."""
        return self.parent.at(step) if self.step > step else self

    def includes(self, other):
        """Returns whether it is `other`, or was trained from that."""
        return self.at(other.step) == other


UNTRAINED = State(0, None, None)


class Attempt:
    """One start of a replica."""

    def __init__(self, ranks, session):
        self.session = session
        self.replica = replica_of(ranks.members[0])
        self.number = attempt_of(ranks.members[0])
        self.processes = list(ranks.members.values())
        self.host_of_rank = {rank: process.host for rank, process in ranks.members.items()}
        self.hosts = set(self.host_of_rank.values())
        self.witnesses = []
        self.committed_at = {}  # by state
        self.started_at = self.processes[0].kernel.now
        self.ended_at = None
        self.has_finished = False
        self.was_killed = False

    def __repr__(self):
        return f"replica {self.replica} (attempt {self.number})"

    @property
    def has_ended(self):
        return self.ended_at is not None

    def lived_at(self, time):
        """A finished attempt counts, as for the judge."""
        return not self.has_ended or self.has_finished or self.ended_at > time

    def steps_at(self, time):
        return max((state.step for state, at in self.committed_at.items() if at <= time), default=0)

    @property
    def state(self):
        """The oldest state among its ranks."""
        states = [witness.state for witness in self.witnesses]
        return min(states, key=lambda state: state.step) if len(states) == len(self.processes) else UNTRAINED

"""Decides when the healthy nodes of a parked replica serve as spares, so that incomplete replicas form a whole one.

A loan is an exchange: the lender gets the node that the borrower lacked, and waits for that one too. So each node stays
in one replica, and a replica only ever misses nodes that have failed. Nothing is handed back. Nodes move only to
complete a replica, which then lends none, so they cannot move back and forth.

Nodes stay within their job. Real spares come first. Drained and bad nodes are not lent, nor are the nodes of a replica
that was given up.

An incomplete replica may hold the only copy of a state. In a torchft run, no replica then borrows until Slurm removes a
missing node or `outage_timeout` has passed, and the replica that got furthest is completed. A replica that trains its
own model neither lends nor borrows until Slurm removes a missing node.
"""

from __future__ import annotations

from dataclasses import replace

from slurm_ft.core import holders
from slurm_ft.core.actions import TakeSpare
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import FINAL, RANKS_RUN, Replica, RunState


def fill_parked(now: float, state: RunState, policy: Policy) -> TakeSpare | None:
    """Returns the next node that a parked replica takes, if any."""
    parked = [replica for replica in state.parked if replica.hosts and not state.departure_of(replica)]
    for replica in parked:
        # A node that has returned is a spare. It takes its own place first, or two replicas might list it.
        for host in replica.suspects:
            if host in state.spares:
                return TakeSpare(replica.id, bad=host, spare=host)

    idle = len(state.spares) + sum(len(replica.hosts) - len(replica.suspects) for replica in parked)
    if not parked or idle < len(parked[0].hosts):
        return None
    # The user has been told that a stranded replica stays out. Otherwise, as few nodes as possible move.
    for replica in sorted(parked, key=lambda each: (each.is_stranded, len(each.suspects))):
        offered = with_loans(now, replica, state, policy)
        if 0 < len(replica.suspects) <= len(offered.spares):
            return take_spare(replica, next_to_replace(replica, state), offered)
    return None


def with_loans(now: float, borrower: Replica, state: RunState, policy: Policy) -> RunState:
    """Returns a copy of the state whose spares end with the nodes that the replica may borrow, if they complete it."""
    state = state.with_spares_for(borrower)
    run_lacks_nodes = state.lost or state.removed or state.unhealthy or state.moves.withheld
    if len(borrower.hosts) == 1 or not run_lacks_nodes:
        return state  # no replica has a node to lend. This must stay cheap when a thousand fail at once
    unfit = {*state.unhealthy, *state.faulty, *state.moves.drained, *state.moves.requested}
    loans = []
    for lender in _lenders(now, borrower, state, policy):
        loans += [host for host in lender.hosts if host not in lender.missing and host not in unfit]
    if not loans or len(state.spares) + len(loans) < len(borrower.missing):
        return state
    return replace(state, spares=(*state.spares, *loans))


def take_spare(replica: Replica, bad: str, offered: RunState, trial: bool = False) -> TakeSpare:
    """Chooses among the spares that `with_loans` has offered."""
    spare = offered.best_spare
    for lender in offered.parked:
        if spare in lender.hosts:
            return TakeSpare(replica.id, bad=bad, spare=spare, trial=trial, lender=lender.id)
    return TakeSpare(replica.id, bad=bad, spare=spare, trial=trial)


def next_to_replace(replica: Replica, state: RunState) -> str:
    """Returns the missing node to replace first.

    Nodes that are gone come last. Without them, the replica would stop halfway to wait for its state.
    """
    return min(replica.suspects, key=state.is_gone)


def _lenders(now: float, borrower: Replica, state: RunState, policy: Policy) -> list[Replica]:
    """Returns the parked replicas that can lend without a loss of work, the least complete first."""
    others = [each for each in state.parked if each.id != borrower.id and state.job_of(each) is state.job_of(borrower)]
    others.sort(key=lambda each: len(each.suspects), reverse=True)
    if not others or _awaits_its_state(now, borrower, state, policy):
        return []
    if not state.uses_torchft:
        return [each for each in others if not _awaits_its_state(now, each, state, policy)]
    if is_state_awaited(now, state, policy):
        return []  # the borrower would continue the one model from an older state
    # Only the replica that made a snapshot can restore it from its copies, so the one that is ahead must borrow.
    return [each for each in others if _reached(each) <= _reached(borrower) or not holders.is_last_holder(each, state)]


def is_state_awaited(now: float, state: RunState, policy: Policy) -> bool:
    """Returns whether the only copy of the newest state may be on nodes that can still return."""
    return any(_awaits_its_state(now, each, state, policy) for each in state.replicas)


def _awaits_its_state(now: float, replica: Replica, state: RunState, policy: Policy) -> bool:
    """Returns whether the replica's nodes may hold the only copy of a state, which is whole again if they return."""
    has_trained = replica.ever_joined and replica.state not in FINAL
    if not has_trained or not replica.missing:
        return False
    if any(map(state.is_gone, replica.missing)) or not holders.is_last_holder(replica, state):
        return False
    # All replicas of a torchft run wait for that state, whereas a separate training holds up no other.
    if not state.uses_torchft or replica.state in RANKS_RUN:
        return True
    return replica.outage is None or now - replica.outage.first < policy.outage_timeout


def _reached(replica: Replica) -> tuple[int, int]:
    """Returns a key by which to compare the progress of replicas.

    It has both counts, because a restart resets the sync steps, and not every program reports training steps.
    """
    return replica.furthest or 0, replica.sync_steps

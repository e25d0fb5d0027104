"""Follows each rank from outside slurm-ft, and computes the weights that it must have.

The rule is the same for all loops. A commit moves the weights by the average *work* of its members: their gradients,
or with DiLoCo what their inner optimizers have subtracted. A heal voids a member's work. A failed vote does not.
"""

import math
from collections import defaultdict
from typing import NamedTuple

from tests.simulations.virtual.kernel import this_process
from tests.simulations.virtual.replicas.history import UNTRAINED, State

PARAMETERS = 2
LEARNING_RATE = 0.7
MOMENTUM = 0.5
PROMISED_TRIES = 3
"""DiLoCo votes this often before it gives up an interval."""


class Term(NamedTuple):
    """What a rank brings to a quorum: its state, and its work for each parameter, or None."""

    state: State
    work: tuple[float, ...] | None


class Reference:
    """SGD with momentum in plain Python. Each rank number has its own shard of the model."""

    def __init__(self, script):
        self.terms = defaultdict(dict)  # by quorum and rank number, and by witness
        self.inner_states = defaultdict(list)  # the witnesses that have had these values
        self.origins = {}  # the replica and the training step that have computed them
        self.committed_origins = {}  # by the ranks of a replica, and by quorum
        self.states = []  # which a heal names by their index
        self.skipped = set()  # the states whose step has made no update, because of a rollback
        self._script = script

    def synchronized_in(self, step):
        """Returns the parameters of that sync step's fragment."""
        fragments = self._script.fragments
        return range((step - 1) % fragments, PARAMETERS, fragments)

    def values(self, state, rank):
        """Returns the weights and their momenta."""
        if state.parent is None:
            return [0.0] * PARAMETERS, [0.0] * PARAMETERS
        weights, momenta = self.values(state.parent, rank)
        works = [term.work for term in self.terms[state.quorum, rank].values() if term.work]
        has_update = (works or self._script.has_intervals) and state not in self.skipped
        for index in self.synchronized_in(state.step) if has_update else ():
            average = sum(work[index] for work in works) / max(len(works), 1)
            momenta[index] = MOMENTUM * momenta[index] + average
            weights[index] -= LEARNING_RATE * momenta[index]
        return weights, momenta


def _are_close(weights, expected):
    return all(math.isclose(*pair, abs_tol=1e-9) for pair in zip(weights, expected, strict=True))


class Witness:
    """Hears of quorums and votes from the model of torchft's server, and of everything else from the script."""

    def __init__(self, training, ranks):
        self.process = this_process()
        self.ranks = ranks
        self.manager = None
        self.state = UNTRAINED
        self.era = training.rollbacks.era
        self.has_left = False
        self.is_interrupted = False  # its script ends with code 0 before the training does
        self.votes = []
        self.inner_origin = None
        self.offset = 0.0  # of its weights, from a corruption until the next heal
        self._training = training
        self._reference = training.reference
        self._rank = ranks.rank()
        self._quorum = None  # until the vote
        self._work = [0.0] * PARAMETERS
        self._local_steps = 0
        self._has_work = False
        self._awaits_heal = False

    def watch(self, manager):
        """Adds a label to the state that a heal transfers. Call it after the script has registered its own parts."""
        self.manager = manager
        manager.register_state_dict_fn("witness", self._on_heal, self._label)
        self._training.judge.started(self)

    def _label(self):
        self._reference.states.append(self.state)
        return len(self._reference.states) - 1

    def require(self, condition, violation):
        """torchft would take an AssertionError for a failed sync step."""
        if not condition:
            self.process.kernel.fail(AssertionError(f"{self.process} {violation}"))

    # Work

    def set_gradient(self, gradient):
        """Takes the work of a loop that synchronizes every step, or None."""
        self._work = list(gradient or [0.0] * PARAMETERS)
        self._has_work = gradient is not None
        self._publish()

    def begin_interval(self):
        self._has_work = True

    def add_work(self, work):
        """Work that is added during DiLoCo's delay counts only for a retry."""
        self._work = [old + new for old, new in zip(self._work, work, strict=True)]

    def end_interval(self, votes):
        """Follows the last vote on an interval. After either result, its fragment has the shared weights again."""
        is_committed = votes[-1]
        self.require(is_committed or len(votes) >= PROMISED_TRIES, f"gives up an interval after {len(votes)} votes")
        step = self.state.step if is_committed else self.state.step + 1
        for index in self._reference.synchronized_in(step):
            self._work[index] = 0.0
        self.begin_interval()

    def _publish(self):
        if self._quorum is not None:
            work = tuple(self._work) if self._has_work and not self._awaits_heal else None
            self._reference.terms[self._quorum, self._rank][self] = Term(self.state, work)

    # Sync steps

    def on_quorum(self, quorum, heals):
        self._quorum = quorum
        self._awaits_heal = heals
        self._publish()

    def _on_heal(self, label):
        self.state = self._reference.states[label]
        self.offset = 0.0
        self._awaits_heal = False
        self.set_gradient(None)

    def on_vote(self, step, is_committed):
        self.votes.append(is_committed)
        self._training.commits[self.process.pid].append(step)
        quorum = self._quorum
        self._quorum = None
        if not is_committed:
            error = str(self.manager.errored()).partition("\n")[0]
            self.process.kernel.trace(f"{self.process} fails step {step + 1}: {error}")
            return
        self.require(quorum is not None, "commits without a quorum")
        self.require(step == self.state.step, f"commits step {step + 1}, but holds {self.state}")
        states = {self.state, *(term.state for term in self._reference.terms[quorum, self._rank].values() if term.work)}
        self.require(len(states) == 1, f"averages the work of different states: {states}")
        self.state = State(step + 1, quorum, self.state)
        origin = self._reference.committed_origins.setdefault((self.ranks, quorum), self.inner_origin)
        self.require(origin == self.inner_origin, "commits with the inner state of another donor than its other ranks")
        self._training.rollbacks.committed(self)
        self._training.judge.committed(self)

    # Values

    def check_weights(self, weights):
        """Takes the weights after a commit. DiLoCo's other fragments still hold local work."""
        expected, _ = self._reference.values(self.state, self._rank)
        if self._training.script.has_intervals:
            expected = [shared - work for shared, work in zip(expected, self._work, strict=True)]
        self._compare(weights, expected)

    def check_checkpoint(self, weights):
        expected, _ = self._reference.values(self.state, self._rank)
        self._compare(weights, expected)

    def check_shown(self, step, weights):
        """Takes what the script sees before its first pass: its own state, or one that a peer has committed."""
        committed = (state for attempt in self._training.judge.attempts.values() for state in attempt.committed_at)
        states = {state for state in (self.state, *committed) if state.step == step}
        is_right = any(_are_close(weights, self._reference.values(state, self._rank)[0]) for state in states)
        self.require(is_right, f"shows step {step} with the weights {weights}, which are not of {states}")
        self._training.previews += step != self.state.step

    def _compare(self, weights, expected):
        expected = [weight + self.offset for weight in expected]
        self.require(_are_close(weights, expected), f"has the weights {weights} at {self.state}, and not {expected}")

    def has_inner_state(self, values):
        self._local_steps += 1
        self.inner_origin = self._reference.origins[values] = self.ranks, self._local_steps
        self._reference.inner_states[values].append(self)

    def check_inner_state(self, values):
        """Follows a heal of DiLoCo, which must bring an inner optimizer's state from one training step of a peer."""
        owners = self._reference.inner_states[values]
        self.require(any(owner is not self for owner in owners), f"was healed to an inner state of no peer: {values}")
        owners.append(self)
        self.inner_origin = self._reference.origins.get(values)

"""Requests rollbacks as the command does, and checks that each takes effect once and for good."""

from pathlib import Path

from slurm_ft.control import rollback as control
from slurm_ft.core.events import Kind
from slurm_ft.errors import UsageError
from slurm_ft.observe.watch import RunWatch
from tests.simulations.virtual.judge import Fault
from tests.simulations.virtual.kernel import UNIX_TIME

STAY = 3
"""Replaces that of core/loss_watch.py, because these trainings are short."""


class RollbackJudge:
    """The *era* of a rank is the number of rollbacks in the event log at its start. A state has that of its ranks."""

    def __init__(self, training):
        self._training = training
        self._cluster = training.cluster
        self._eras = {}  # by state
        self._requests = []
        self._seen = 0

    def _events(self, kind):
        return self._cluster.all_events(kind) if self._training.script.rolls_back else []

    @property
    def era(self):
        return len(self._events(Kind.ROLLED_BACK))

    def request(self):
        """Returns False if the command refuses, because the training has not begun."""
        rng = self._cluster.kernel.rng
        watch = RunWatch(self._cluster.paths)
        watch.poll()
        step = rng.choice([0, *(state.step for state in self._training.disk.values())])
        first = step + rng.randint(1, 3)
        try:
            request = control.plan(self._cluster.paths, watch.ledger, step, range(first, first + rng.randint(0, 3)))
        except UsageError:
            return False
        control.send(self._cluster.paths, request)
        self._requests.append(request.id)
        self._cluster.kernel.trace(f"the user requests {request.rollback}")
        return True

    def is_abandoned(self, state):
        later = self._events(Kind.ROLLED_BACK)[self._eras.get(state, 0) :]
        return any(state.step > event.data["step"] for event in later)

    def has_ended(self, attempt):
        """Returns whether a rollback, complete or not, has voided what the attempt held at its end."""
        starts = self._events(Kind.ROLLBACK_STARTED)
        return any(attempt.started_at <= event.t - UNIX_TIME <= attempt.ended_at + 1e-3 for event in starts)

    def committed(self, witness):
        state = witness.state
        witness.require(self._eras.setdefault(state, witness.era) == witness.era, "commits with a rank of another era")
        done = self._events(Kind.ROLLED_BACK)[: witness.era]
        if any(0 <= state.step - event.data["first"] < event.data["skip"] for event in done):
            self._training.reference.skipped.add(state)
        if witness.era == self.era:
            witness.require(not self.is_abandoned(state.parent), f"trains the abandoned {state.parent}")

    def loss_of(self, state):
        """That of the step which has led to this state."""
        poisoned = self._training.script.poisoned
        is_ruined = state.step > poisoned and state.at(poisoned) not in self._training.reference.skipped
        return 1000.0 if is_ruined else 1.0

    def follow(self):
        """Takes the checkpoints that a rollback has moved aside off the disk. None may be lost."""
        starts = self._events(Kind.ROLLBACK_STARTED)
        if len(starts) > self._seen:
            self._training.judge.faults.append(Fault(kind="rollback", seconds=0.0, host="", at=self._cluster.now))
            self._seen = len(starts)
        disk = self._training.disk
        for folder in [Path(folder) for folder in disk if starts and not Path(folder).exists()]:
            assert list(folder.parent.glob(f"abandoned-*/{folder.name}")), f"{folder.name} is deleted"
            assert disk.pop(str(folder)).step > min(event.data["step"] for event in starts), f"{folder.name} is moved"

    def check_end(self, code):
        self.follow()
        done = [event.data for event in self._events(Kind.ROLLED_BACK)]
        ids = [data["id"] for data in done]
        assert len(set(ids)) == len(ids), "a rollback is repeated"
        assert sum(data["is_automatic"] for data in done) <= bool(self._training.script.poisoned)
        refused = [event.data["id"] for event in self._events(Kind.ROLLBACK_REFUSED)]
        is_settled = not self._requests or self._requests[-1] in ids + refused
        assert is_settled or self._cluster.paths.rollback.exists(), "a request is lost"
        final = self._training.model
        if code == 0 and final is not None:
            assert not self.is_abandoned(final), f"the final model is the abandoned {final}"
            is_known = self._cluster.state().loss_rise is not None
            assert not is_known, "the run succeeds although its loss has risen"

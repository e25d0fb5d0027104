"""Decides in which training step the ranks of a replica answer a request, or save because of the step interval."""

from __future__ import annotations

from typing import NamedTuple

from slurm_ft.train.recovery.save_agreement import SaveAgreement
from slurm_ft.train.runtime import managers, progress
from slurm_ft.train.runtime.communication.step_agreement import STEPS_AHEAD


class Requests:
    """The agent's requests, by their IDs. A newer request replaces an older one of the same kind.

    The `receive` methods run in a thread of the agent's channel. Each only stores an ID, so no lock is needed.
    """

    def __init__(self) -> None:
        self._awaited: str | None = None
        self._periodic: str | None = None
        self._answered: set[str] = set()

    def receive_awaited(self, request: str) -> None:
        """Stores a request that the run waits for, as before a stop."""
        self._awaited = request

    def receive_periodic(self, request: str) -> None:
        self._periodic = request

    def drop_periodic(self) -> None:
        self._periodic = None

    def mark_answered(self, request: str) -> None:
        """Records that a checkpoint has been started for the request."""
        self._answered.add(request)

    def is_awaited(self, request: str) -> bool:
        """Returns whether this is the newest request that the run waits for, answered or not."""
        return request == self._awaited

    @property
    def unanswered_awaited(self) -> str | None:
        return None if self._awaited in self._answered else self._awaited

    @property
    def unanswered_periodic(self) -> str | None:
        return None if self._periodic in self._answered else self._periodic


class StepInterval:
    """Notices when the training step passes a multiple of `steps`. None turns that off."""

    def __init__(self) -> None:
        self.steps: int | None = None
        self._last_step: int | None = None

    def advance(self, step: int) -> bool:
        """Moves on to `step`. Returns whether a multiple of the interval has been reached since the last call."""
        before = max(0, step - 1) if self._last_step is None else self._last_step
        self._last_step = step
        if not self.steps:
            return False
        return step // self.steps > before // self.steps


class DueSave(NamedTuple):
    """A request that is to be answered now."""

    request: str
    step: int
    all_ranks: bool  # False if only the ranks that accept requests take part


class SaveSchedule:
    """One rank's schedule. In each training step, call `count_step`, and then `poll` unless a checkpoint is open."""

    def __init__(self, requests: Requests, agreement: SaveAgreement) -> None:
        self._requests = requests
        self._agreement = agreement
        self.interval = StepInterval()

    def count_step(self) -> None:
        self._agreement.polls += 1

    def poll(self, step: int | None) -> DueSave | None:
        """Advances the interval and the agreement, and returns what is due. `step` is given if all ranks know it."""
        if managers.catching_up():  # its untrained weights must not become the newest checkpoint
            return None
        has_other_ranks = self._agreement.connect()
        self._agreement.share_nonfinite()
        if step is None:
            step = int(progress.latest.get("step", self._agreement.polls))
            request = self._agree_without_common_step(step, has_other_ranks)
        else:
            step = int(step)
            request = self._agree_at_common_step(step)
        if not request:
            return None
        # A script may register its callback in rank 0 alone. But without torch.distributed nothing keeps the ranks in
        # step, and at a periodic checkpoint one that has not registered may just be starting late.
        all_ranks = not has_other_ranks and not self._requests.is_awaited(request)
        return DueSave(request, step, all_ranks)

    def replica_is_nonfinite(self) -> bool:
        """Returns whether any rank's state is not finite in this step."""
        return self._agreement.replica_is_nonfinite()

    def _agree_at_common_step(self, step: int) -> str | None:
        """Returns the request to answer in a step that all ranks know. Each rank then applies the interval itself."""
        is_interval_over = self.interval.advance(step)
        request = self._agreement.agreed_request(self._answerable_request())
        if not request and is_interval_over:
            return self._interval_request(step)
        return request

    def _agree_without_common_step(self, step: int, has_other_ranks: bool) -> str | None:
        """Returns the request to answer if rank 0 may be the only one that reports steps.

        Rank 0 applies the interval ahead of time, and the ranks agree on that like on a periodic request.
        """
        decided_step = step + STEPS_AHEAD if has_other_ranks else step
        if self.interval.advance(decided_step):
            self._requests.receive_periodic(self._interval_request(decided_step))
        return self._agreement.agreed_request(self._answerable_request())

    def _interval_request(self, step: int) -> str:
        """Returns the ID of the request that the step interval makes."""
        return f"step-{step}.{self._agreement.polls}"

    def _answerable_request(self) -> str | None:
        """Returns the ID of the unanswered request, unless an answer could lose work. That waits for a later quorum.

        An outdated state would become the newest checkpoint. After a failed link, the writer may have been stopped.
        """
        waiting = self._requests.unanswered_awaited or self._requests.unanswered_periodic
        if not waiting:
            return None
        if managers.is_outdated() or managers.link_failed():
            return None
        if self._agreement.is_deciding and managers.is_left_behind():
            return None
        return waiting

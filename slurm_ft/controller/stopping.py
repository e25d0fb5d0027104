"""Saves and stops the run, on a signal or on the user's request."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass

from slurm_ft.controller.effects import ClusterEffects
from slurm_ft.controller.exits import SIGNALS
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.save_requests import SaveRequests, save_request
from slurm_ft.core import saves
from slurm_ft.core.events import Kind
from slurm_ft.core.reasons import WRONG_TRAINING, Reason
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import State
from slurm_ft.errors import EXIT_DONE, EXIT_PERMANENT, EXIT_TRY_AGAIN
from slurm_ft.slurm.views import Preemption

TIME_LIMIT_WINDOW = (-2.0, 90.0)
"""Seconds after the time limit, which is known to a second, in which Slurm enforces it. A job that lives longer has
been extended."""


@dataclass
class Stopper:
    """Records save and stop requests. Arguments named `why` are descriptions for the user."""

    policy: Policy
    supervisor: Supervisor
    effects: ClusterEffects
    save_requests: SaveRequests
    local: bool
    """Whether the run is on one machine, where no scheduler follows the SIGTERM of `slurm-ft cancel` with SIGKILL."""
    check_preemption: Callable[[], None]
    """Called after a signal that may have come from Slurm."""
    job_ends: Callable[[], float | None]
    """Returns the Unix time of the job's time limit, if it is known."""
    is_job_step: bool
    """Whether the head runs outside of the batch script. It then gets the SIGTERM that begins a grace time."""
    takes_requests: Callable[[], bool]
    """Returns whether the program writes a checkpoint when the run stops."""
    hurried: bool = False
    """The run was cancelled or signaled during its stop, so the time to save is not extended any further."""
    preemption: Preemption | None = None
    """The preemption of the job, once it is known."""
    _unexplained_signal: str = ""
    _last_request: str = ""

    def install_signal_handlers(self) -> None:
        loop = asyncio.get_running_loop()
        for signum, (why, code) in SIGNALS.items():
            if self.policy.is_shared:  # they concern only the head's job, which reports them like any other
                loop.add_signal_handler(signum, lambda: None)
            else:
                loop.add_signal_handler(signum, self._on_signal, why, code)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)  # the head starts this process with them blocked

    def save(self, why: str, timeout: float) -> None:
        """Requests a checkpoint, unless a request is already pending."""
        state = self.supervisor.state
        if state.save is None and state.ended is None:
            self.supervisor.record(Kind.SAVE_REQUESTED, **save_request(state, why, timeout))
            self.save_requests.remind(self.supervisor.state, time.monotonic())

    def stop(self, why: str, code: int, reason: Reason = Reason.OTHER) -> None:
        """Requests a checkpoint, after which the run exits with `code`."""
        if why == self._last_request:  # Slurm signals this process, and the head forwards its own signal too
            return
        self._last_request = why
        timeout = self.policy.save_within
        has_finished = code == EXIT_DONE and not self.supervisor.state.running  # a mesh that was closed
        if not self.supervisor.state.stop and not has_finished:
            self.save(why, timeout)
        self.supervisor.record(Kind.STOP_REQUESTED, why=why, reason_code=reason, code=code, within=timeout)

    def fail(self, mistake: str) -> None:
        """Saves, and ends the run for good, because of a mistake in its script. Many ranks may report the same."""
        if self.supervisor.state.stop_reason not in WRONG_TRAINING:
            self.stop(mistake, EXIT_PERMANENT, Reason.MISTAKE)

    def stop_mesh(self, why: str, code: int) -> None:
        """Stops the run on behalf of a mesh's client, unless it is stopping already."""
        if not self.supervisor.state.stop and not self._is_useless_warning(why, code):
            self.stop(why, code)
            self.check_preemption()  # Slurm may have signaled the client

    def preempted(self, preemption: Preemption) -> None:
        """Stops the run as for the time limit, unless it is already stopping for a reason of its own."""
        is_news = self.preemption is None and self.supervisor.state.stop_reason is not Reason.PREEMPTED
        self.preemption = preemption
        if not is_news:
            return
        why = "the job was preempted"
        if preemption.is_killing:
            why += " without a grace time"
        elif preemption.grace_ends is not None:
            why += f" with {max(0.0, preemption.grace_ends - time.time()):.0f} s of grace time"
        self.stop(why, EXIT_TRY_AGAIN, Reason.PREEMPTED)

    def on_unfinished(self, replica: int, attempt: int, why: str) -> None:
        """Continues the run in another job, because a program with a preset has saved and left its training."""
        state = self.supervisor.state
        if state.running.get(replica) != attempt:
            return
        if len(state.running) > 1:  # the others have yet to save
            self.stop(why, EXIT_TRY_AGAIN)
            return
        if not state.stop:
            self.supervisor.record(Kind.STOP_REQUESTED, why=why, reason_code=Reason.OTHER, code=EXIT_TRY_AGAIN)
        if save := self.supervisor.state.save:  # its ranks will neither save again nor exit
            self.supervisor.record(Kind.SAVE_ENDED, id=save.id, **saves.outcome(save, state.uses_torchft).data)

    def cancel(self, why: str) -> None:
        """Stops waiting for checkpoints, because Slurm is about to kill the job."""
        if self.effects.cancelled:
            return
        self.effects.cancelled = True
        self.supervisor.note(f"{why}: terminating the remaining ranks now")
        if save := self.supervisor.state.save:
            self.supervisor.record(Kind.SAVE_ENDED, id=save.id, complete=False, why="the run was cancelled")
        for replica in self.supervisor.state.replicas:
            if replica.state is State.ENDING:
                self.effects.end_step(replica, self.policy.kill_grace)

    def _on_signal(self, why: str, code: int) -> None:
        """Handles a stop signal. Runs in the asyncio loop like any other callback, and not in a signal handler."""
        is_sigterm = code == 128 + signal.SIGTERM
        if is_sigterm and self._is_at_time_limit():
            why = "the job reached its time limit"
        may_begin_grace_time = is_sigterm and self.is_job_step
        if may_begin_grace_time and self.supervisor.state.stop:
            self._unexplained_signal = why  # it must not cut the checkpoint short if there is time for that
        else:
            self._obey_signal(why, code)
        self.check_preemption()

    def _is_at_time_limit(self) -> bool:
        ends = self.job_ends()
        if ends is None:
            return False
        earliest, latest = TIME_LIMIT_WINDOW
        return earliest <= time.time() - ends <= latest

    def signal_explained(self, preemption: Preemption | None) -> None:
        """Obeys a deferred SIGTERM, unless `check_preemption` has found that it only began a grace time."""
        why = self._unexplained_signal
        self._unexplained_signal = ""
        has_grace_time = preemption is not None and not preemption.is_killing
        if why and not has_grace_time:
            self._obey_signal(why, 128 + signal.SIGTERM)

    def _is_useless_warning(self, why: str, code: int) -> bool:
        """Returns whether this is a time limit warning that is better ignored.

        A Monarch program that would neither save nor be requeued keeps the last minutes of its job.
        """
        is_warning = (why, code) == SIGNALS[signal.SIGUSR2]
        if not is_warning or not self.supervisor.state.roles:
            return False
        return not self.policy.requeue and not self.takes_requests()

    def _obey_signal(self, why: str, code: int) -> None:
        if self._is_useless_warning(why, code):
            return
        state = self.supervisor.state
        is_warning = code == EXIT_TRY_AGAIN  # of a time limit or a preemption
        is_local_cancel = self.local and code == 128 + signal.SIGTERM
        if is_local_cancel or (state.stop and not is_warning):
            self.hurried = True
        # A signal during `slurm-ft stop` is a cancellation. The run must record its end before Slurm kills it.
        if state.stop_reason is Reason.USER_STOP and not is_warning:
            self.cancel(f"{why} while it was stopping")
        self.stop(why, code)

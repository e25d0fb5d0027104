"""Makes the retry of a submitit job run what the function's `checkpoint` method returns.

submitit calls that method only on its signal, and only in task 0. Here one task also calls it when its replica is about
to be stopped, as the last part of a just-in-time checkpoint. So the agents wait for it, and enforce the deadline.
A task that has raised does not call it, because its state may be the cause, unless it has only lost a peer.

The tasks and attempts of a job agree on what a retry runs through files in `submitit_files.retry_folder`:

    <requeues>-<attempt>.started    the attempt has run the function
    <attempt>.claimed               no further task may call the method: one does, or one has finished
    <attempt>.pkl                   what the method has returned
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

from submitit.core.job_environment import _checkpoint
from submitit.core.logger import get_logger
from submitit.core.utils import DelayedSubmission
from submitit.helpers import Checkpointable

from slurm_ft import env
from slurm_ft.core import known_errors
from slurm_ft.submitit_plugin import replaced_files
from slurm_ft.train.notices import warn
from slurm_ft.train.recovery import trigger
from slurm_ft.train.runtime import progress, restoring
from slurm_ft.train.runtime.guards import checkpoint_guard
from slurm_ft.train.runtime.stopping import nccl_errors
from slurm_ft.util import lookup, private

INTERRUPT = signal.SIGRTMIN + 7
"""Makes the main thread call the method, so that the function does not change its state meanwhile."""
INTERRUPT_TIMEOUT = 1.0
"""Seconds after which the main thread counts as blocked, as in a collective, and another one calls the method."""
TURN = 1.0
"""Seconds that task 0 waits, in case it is about to raise like its peer. The other tasks wait twice as long."""
POLL_INTERVAL = 0.05


def needs_checkpoint(function: Any) -> bool:
    """Returns whether a retry should run what the function's `checkpoint` method returns.

    It need not if the method is known to return the same call, like that of the Hydra launcher.
    """
    has_method = callable(getattr(function, "checkpoint", None))
    return has_method and not getattr(function, "checkpoint_repeats_call", False)


class _CallOnce:
    """Runs an action at most once, in whichever thread comes first.

    Attributes:
        lock: Held during the action. It is reentrant, because signal handlers take it.
    """

    def __init__(self, action: Callable[[], None]) -> None:
        self.lock = threading.RLock()
        self._action = action
        self._done = threading.Event()

    def run(self) -> None:
        """Returns when the action has run, in this thread or another."""
        with self.lock:
            if self._done.is_set():
                return
            try:
                self._action()
            finally:
                self._done.set()

    def offer_to_main_thread(self) -> None:
        """Sends INTERRUPT, whose handler must call `run`, and waits briefly for that."""
        signal.pthread_kill(threading.main_thread().ident or 0, INTERRUPT)
        self._done.wait(INTERRUPT_TIMEOUT)


class _FunctionWatch:
    """The state of the submitted function in one task. Any thread may read it: each of the two flags is only ever set.

    | Ended by itself | Lost a peer | The function                    | `may_checkpoint` | `is_working` |
    | --------------- | ----------- | ------------------------------- | ---------------- | ------------ |
    | no              | no          | runs                            | yes              | yes          |
    | no              | yes         | is blocked, or has raised that  | yes              | no           |
    | yes             | either      | has returned, or failed         | no               | no           |
    """

    def __init__(self) -> None:
        self._has_ended = False  # the function has returned, or raised an error of its own
        self._has_lost_peer = False

    @property
    def has_lost_peer(self) -> bool:
        return self._has_lost_peer

    @property
    def may_checkpoint(self) -> bool:
        """Whether the function's state is unfinished, and not the cause of a failure."""
        return not self._has_ended

    @property
    def is_working(self) -> bool:
        """Whether the function would go on using its state."""
        return not self._has_ended and not self._has_lost_peer

    def wrap(self, submission: DelayedSubmission, on_return: Callable[[], object]) -> None:
        """Wraps the submitted function, to learn how it ends."""
        run_function = submission.result

        def run() -> Any:
            try:
                result = run_function()
            except BaseException as error:
                if _follows_lost_peer(error):
                    self.on_lost_peer()
                else:
                    self._has_ended = True
                raise
            self._has_ended = True
            on_return()
            return result

        submission.result = run

    def on_lost_peer(self) -> None:
        """Records the loss of a peer, and prepares for the stop that follows. Any thread may call it."""
        self._has_lost_peer = True
        trigger.prepare_for_stop()


def _follows_lost_peer(error: BaseException) -> bool:
    """Returns whether an exception was caused by a lost peer.

    The first error of its chain decides: the function may wrap it, or run into a collective while it cleans up.
    """
    while error.__context__ is not None:
        error = error.__context__
    return known_errors.LOST_CONTACT.search("".join(traceback.format_exception_only(error))) is not None


class _RetryFiles:
    """The retry folder, as one attempt uses it."""

    def __init__(self, folder: Path, attempt: int) -> None:
        self._folder = folder
        self._attempt = attempt
        self._claim_file = folder / f"{attempt}.claimed"
        self.result_file = folder / f"{attempt}.pkl"

    def record_start(self) -> bool:
        """Records this attempt. Returns whether the job's previous one has ended without a result of the method."""
        requeues = os.environ.get("SLURM_RESTART_COUNT", "0")
        private.make_folder(self._folder)
        started = [int(file.stem.partition("-")[2]) for file in lookup.glob(self._folder, f"{requeues}-*.started")]
        (self._folder / f"{requeues}-{self._attempt}.started").touch()
        earlier = [attempt for attempt in started if attempt < self._attempt]
        return bool(earlier) and not lookup.exists(self._folder / f"{max(earlier)}.pkl")

    def is_claimed(self) -> bool:
        return lookup.exists(self._claim_file)

    def try_claim(self) -> bool:
        """Takes the right to call the method. Returns False if another task has it."""
        try:
            self._claim_file.touch(exist_ok=False)
        except OSError:
            return False
        return True

    def stored_results(self) -> list[Path]:
        return list(lookup.glob(self._folder, "*.pkl"))


def _claim_turn(files: _RetryFiles, function: _FunctionWatch, delay: float) -> bool:
    """Waits, and tries to become the one task that calls the method. Two might write the same checkpoint."""
    deadline = time.monotonic() + delay
    while time.monotonic() < deadline and function.may_checkpoint and not files.is_claimed():
        time.sleep(POLL_INTERVAL)
    return function.may_checkpoint and files.try_claim()


class Retry:
    """Prepares the next attempt in one task. Create it in the main thread, before the function runs."""

    def __init__(self, submission: DelayedSubmission, folder: Path) -> None:
        self._submission = submission
        self._files = _RetryFiles(folder, attempt=int(os.environ[env.ATTEMPT]))
        self._run = os.environ[env.RUN]
        self._replica = os.environ.get(env.REPLICA, "0")
        self._rank = int(os.environ["RANK"])
        self._is_alone = os.environ["WORLD_SIZE"] == "1"
        self._function = _FunctionWatch()
        self._call = _CallOnce(self._store_or_warn)

    def install(self) -> None:
        try:
            replaced_files.refresh(self._run, self._replica)
            is_outdated = self._files.record_start()
        except OSError as error:
            _warn(str(error))
            return
        checkpoint_guard.watch_checkpointable(must_resume=is_outdated)
        signal.signal(INTERRUPT, self._on_interrupt)
        self._watch_function()
        trigger.call_before_stop(self._before_stop)
        nccl_errors.failed.subscribe(self._function.on_lost_peer)

    def yielding_to(self, handler: Callable[..., None]) -> Callable[..., None]:
        """Wraps submitit's signal handler in task 0, after whose call of the method no other is needed."""

        def handle(*arguments: Any) -> None:
            with self._call.lock:
                self._files.try_claim()
                handler(*arguments)

        return handle

    def _watch_function(self) -> None:
        # A task that has finished takes the claim: the retry would run it again, from the state of an unfinished one.
        self._function.wrap(self._submission, on_return=self._files.try_claim)

    def _before_stop(self) -> None:
        """Returns when this task has called the method, or need not. It runs in the thread that prepares the stop."""
        if restoring.restores_state() or self._has_private_state():
            return
        if not _claim_turn(self._files, self._function, self._delay()):
            return
        if not self._function.has_lost_peer:
            self._call.offer_to_main_thread()
        self._call.run()

    def _on_interrupt(self, *_: object) -> None:
        """Calls the method in the main thread, and exits.

        As in submitit, the function does not continue: the method may have taken its state apart.
        """
        self._call.run()
        if self._function.is_working:
            sys.exit(-1)

    def _has_private_state(self) -> bool:
        """Returns whether the method would give this task's object to tasks that may be doing other work."""
        returns_object = getattr(type(self._submission.function), "checkpoint", None) is Checkpointable.checkpoint
        return returns_object and self._may_be_independent()

    def _may_be_independent(self) -> bool:
        """Returns whether there are several tasks, and nothing shows that they work together."""
        if self._is_alone or self._function.has_lost_peer:  # the function may have destroyed its group on its way out
            return False
        is_initialized = getattr(sys.modules.get("torch.distributed"), "is_initialized", None)
        return is_initialized is None or not is_initialized()

    def _delay(self) -> float:
        """Returns how long this task waits for its turn. Task 0 goes first, because the method is written for it."""
        if self._is_alone:
            return 0.0
        return TURN if self._rank == 0 else 2 * TURN

    def _store_or_warn(self) -> None:
        """Stores the method's result, unless the function has ended meanwhile. A failure only causes a warning."""
        try:
            if self._function.may_checkpoint:
                self._store()
        except Exception as error:
            get_logger().exception("The checkpoint method has failed")
            _warn(progress.describe_error(error))

    def _store(self) -> None:
        """Calls the method, and pickles its result for the next attempt in place of the earlier ones."""
        earlier = self._files.stored_results()
        may_be_independent = self._may_be_independent()  # the method may destroy the process group
        with replaced_files.keep(self._run, self._replica):
            problem = _checkpoint(self._submission, self._files.result_file, self._submission._timeout_countdown)
        if problem:
            _warn(problem)
            return
        if may_be_independent:
            warn(
                "submitit_shared_call",
                f"all tasks continue with what `checkpoint()` has returned in task {self._rank}, as after a "
                "preemption. If they do different work, each must load its progress from its own file",
            )
        for outdated in earlier:
            with contextlib.suppress(OSError):
                outdated.unlink()


def _warn(problem: str) -> None:
    warn("submitit_checkpoint", f"a retry cannot run what `checkpoint()` returns, and repeats the last call: {problem}")

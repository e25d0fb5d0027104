"""Decides when a rank writes a checkpoint, and reports the result to the agent.

All ranks of a replica must save at the same training step, which save_schedule.py chooses. This module uses torch
only if the program has imported it.

A state with NaN or infinity fails the checkpoint. For the script's own writes, the parameters of its torch optimizers
are checked, or without an optimizer the last reported loss, both before the request reaches the script and after the
write. With several ranks, requests stop reaching the script two training steps after it has reported a non-finite loss.
"""

from __future__ import annotations

import contextlib
import json
import os
import traceback
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from typing import Any

from slurm_ft import env
from slurm_ft.core import save_interval
from slurm_ft.core.request_ids import OWN_PREFIX, diverged_writers
from slurm_ft.train.recovery import diverged_states
from slurm_ft.train.recovery.pending_checkpoint import PendingCheckpoint, describe
from slurm_ft.train.recovery.save_agreement import SaveAgreement, state_is_nonfinite
from slurm_ft.train.recovery.save_schedule import DueSave, Requests, SaveSchedule
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.communication.rendezvous import replica_store
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.train.runtime.stopping import pause, sigterm
from slurm_ft.util.files import absolute

Callback = Callable[[int], "str | os.PathLike[str] | None"]

DEFAULT_INTERVAL = "30m"
NOT_FINITE = "the training state is not finite (NaN or infinity)"


class OwnCheckpoints:
    """The unrequested checkpoints of one rank. Their IDs come from the step and a count, and so are equal in all ranks.

    A script may call `optimizer.save`, `saved` or both for the same checkpoint.
    """

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}
        self._last_of_optimizer: PendingCheckpoint | None = None

    def open(self, step: int, final: bool, removable: bool = True) -> PendingCheckpoint:
        step = int(step)
        count = self._counts.get(step, 0) + 1
        self._counts[step] = count
        removable = removable and _has_keep_saves_option()  # on_save(keep=) covers only what its callback writes
        return PendingCheckpoint(f"{OWN_PREFIX}{step}.{count}", step, own=True, final=final, removable=removable)

    def track_optimizer_write(self, step: int, folder: str, write: Future[bool], final: bool, id: str) -> None:
        """Makes a call of `optimizer.save` a checkpoint. It is reported if it is final or still being written."""
        pending = self.open(step, final)
        pending.add_write(folder, write, final, id)
        protection.update(resumes=True, own_checkpoints=not final)
        self._last_of_optimizer = pending
        if final or not write.done():
            pending.finish(folder)

    def open_for_script(self, step: int, path: str, wrote: bool, final: bool) -> PendingCheckpoint | None:
        """Opens a checkpoint that the script reports by itself. Returns None if `optimizer.save` has reported it."""
        pending = self.open(step, final)
        reported = self._written_by_optimizer(step, path)
        if reported is not None:
            names_other_path = bool(path) and absolute(path) not in reported.writes
            if not final and not names_other_path:
                return None
            pending.share_writes_of(reported)  # saved() after optimizer.save() cannot vouch for more than that wrote
        if final and wrote and not pending.writes:
            pending.announce()  # the run fails if another rank dies before it has reported its part
        return pending

    def _written_by_optimizer(self, step: int, path: str) -> PendingCheckpoint | None:
        """Returns the last checkpoint of `optimizer.save`, if it has this step or this path."""
        last = self._last_of_optimizer
        if last is None:
            return None
        if absolute(path) in last.writes or last.step == step:
            return last
        return None


class CallbackRunner:
    """Answers a saver's requests with `callback`, if there is one."""

    def __init__(self, saver: Saver) -> None:
        self._saver = saver
        self._is_postponing = False
        self.callback: Callback | None = None

    @contextlib.contextmanager
    def postponing(self) -> Iterator[None]:
        """Keeps the enclosed calls of `report` from running the callback."""
        self._is_postponing = True
        try:
            yield
        finally:
            self._is_postponing = False

    def at_step(self, step: int) -> None:
        """Runs the `on_save` callback if a checkpoint is due. Called by `report(step)`."""
        if self.callback is None or self._is_postponing:
            return
        if not self._saver.due(step):
            return
        try:
            path = self.callback(step)
            error = ""
        except (KeyboardInterrupt, SystemExit, GeneratorExit):
            raise
        except BaseException as failure:  # torch's CheckpointException is no Exception
            traceback.print_exc()  # a failed checkpoint must not stop training
            path = None
            error = describe(failure)
        if not self._saver.answering:  # the callback has called saved()
            return
        location = os.fspath(path) if isinstance(path, (str, os.PathLike)) else ""
        self._saver.answer(step, location, wrote=not error, error=error)


class Saver:
    """The checkpoints of this process. Each request is answered at most once. `ranks` is the size of the replica.

    A script, or `runner` on its behalf, opens a checkpoint with `due` and ends it with `answer`. Only that checkpoint
    is kept here. A trainer that coordinates its ranks itself reads `waiting`, and finishes what `begin` returns. Any
    new checkpoint satisfies the periodic request.

    `receive_request` runs in a thread of the agent's channel, and only stores an ID. The methods that start or end a
    checkpoint belong to the training thread. A `PendingCheckpoint` may be finished in any thread.
    """

    def __init__(self, rank: int, ranks: int, store: Callable[[], Any] | None = None) -> None:
        self._requests = Requests()
        self._schedule = SaveSchedule(self._requests, SaveAgreement(rank, ranks, store or replica_store))
        self._own = OwnCheckpoints()
        self._registered = False
        self._current: PendingCheckpoint | None = None  # the request that the script is answering

        self.runner = CallbackRunner(self)
        self.used_by_script = False
        self.written_step: int | None = None  # of the last checkpoint that the script has written

    @property
    def callback(self) -> Callback | None:
        """The function that answers the requests, if any."""
        return self.runner.callback

    @property
    def every_steps(self) -> int | None:
        """The interval between periodic checkpoints, if it is a number of training steps."""
        return self._schedule.interval.steps

    @every_steps.setter
    def every_steps(self, steps: int | None) -> None:
        self._schedule.interval.steps = steps

    def register(self, every: str = "", keep: int = 0) -> None:
        """Tells the agent that this rank accepts checkpoint requests.

        `every` and `keep` are the program's default interval and retention. Without them, only the first call counts.
        """
        channel = progress.channel()
        if channel is None:
            return
        has_defaults = bool(every or keep)
        if self._registered and not has_defaults:
            return
        self._registered = True
        self.every_steps = interval_steps(every)
        progress.COMMANDS["save"] = self.receive_request
        pause.announce(pause.CHECKPOINT)
        sigterm.outlive_preemption()
        channel.send("can_save", every=every, keep=keep)

    def hand_to_script(self) -> None:
        """Records that the script answers requests itself. A default callback ends, with its interval and retention."""
        if self.callback is not None and not self.used_by_script:
            self.runner.callback = None
            self._registered = False
        self.used_by_script = True

    def receive_request(self, command: Mapping[str, Any]) -> None:
        """Stores the agent's request. A periodic one is dropped while a checkpoint is being written."""
        request = str(command.get("id", ""))
        if not command.get("periodic"):
            self._requests.receive_awaited(request)
        elif self._current is None:
            self._requests.receive_periodic(request)

    def due(self, step: int | None = None) -> bool:
        """Counts a training step, and opens a checkpoint if one is due. Returns whether this rank is to save now.

        Call it once per step, with the step if all ranks know it.
        """
        self._schedule.count_step()
        sigterm.outlive_preemption()
        self.answer_if_written()
        if self._current is not None:
            return True
        save = self._schedule.poll(step)
        if save is None:
            return False
        return self._start_answer(save)

    def _start_answer(self, save: DueSave) -> bool:
        """Opens the checkpoint for a request. Returns False if it has been answered without the script."""
        self._requests.drop_periodic()
        self._requests.mark_answered(save.request)
        pending = PendingCheckpoint(
            save.request, save.step, own=False, final=False, removable=True, all_ranks=save.all_ranks
        )
        if diverged_writers(save.request):
            diverged_states.answer(pending)
            return False
        if self._schedule.replica_is_nonfinite():  # the script might overwrite its last good checkpoint
            pending.finish(wrote=False, error=NOT_FINITE)
            return False
        self._current = pending
        pending.announce()
        return True

    def answer_if_written(self) -> None:
        """Ends the request being answered if the script has called `optimizer.save` without `saved`."""
        if self._current is not None and self._current.writes:
            self.answer(self._current.step, "", True, "")

    @property
    def answering(self) -> str:
        """The ID of the request for which the script is writing a checkpoint, or ""."""
        return self._current.id if self._current else ""

    @property
    def waiting(self) -> str:
        """The ID of the unanswered request, or "". For trainers that coordinate their ranks themselves."""
        return self.requested or self.periodic

    @property
    def requested(self) -> str:
        """The ID of the unanswered request that the run is waiting for, or ""."""
        return self._requests.unanswered_awaited or ""

    @property
    def periodic(self) -> str:
        """The ID of the unanswered periodic request, or ""."""
        return self._requests.unanswered_periodic or ""

    def begin(
        self, step: int, request: str = "", final: bool = False, titan_folder: str = "", began: float | None = None
    ) -> PendingCheckpoint:
        """Starts a checkpoint that answers `request`, or one of the program's own.

        The caller checks that the state is finite. The controller's retention leaves the checkpoint alone, unless it
        is written to `titan_folder` in the format of titan/saves.py. `began` is the monotonic time at which a write
        has begun that is reported only now.
        """
        self._requests.drop_periodic()
        if request:
            self._requests.mark_answered(request)
            pending = PendingCheckpoint(request, int(step), own=False, final=final, removable=False)
        else:
            pending = self._own.open(step, final, removable=False)
        if titan_folder:
            pending.use_titan_format()
        pending.announce(titan_folder, began)
        return pending

    def track(self, step: int, folder: str, write: Future[bool], final: bool, id: str = "") -> None:
        """Counts a write of ReplicatedOptimizer: towards the request being answered, or as a checkpoint of its own."""
        if self._current is not None:
            self._current.add_write(folder, write, final, id)
        else:
            self._requests.drop_periodic()
            self._own.track_optimizer_write(step, folder, write, final, id)

    def protect(self) -> None:
        """Exempts the checkpoint that is being written from the controller's retention."""
        if self._current is not None:
            self._current.exempt_from_retention()

    def answer(
        self, step: int, path: str, wrote: bool, error: str, final: bool = False, flushed: Future[None] | None = None
    ) -> None:
        """Ends the request being answered, or reports a checkpoint of the script's own.

        Unless the caller has started that with `flushed`, this flushes the files before it returns, because the script
        may delete its previous checkpoint next.
        """
        pending = self._current
        self._current = None
        if pending is None:
            self._requests.drop_periodic()
            pending = self._own.open_for_script(step, path, wrote, final)
        if pending is None:
            return
        pending.update_from_script(step, final, flushed)
        is_unchecked = not error and not pending.writes  # `optimizer.save` checks the state itself
        if is_unchecked and state_is_nonfinite():
            pending.fail_as_overwritten(path, wrote, NOT_FINITE)
            return
        pending.finish(path, wrote, error)
        if not error:
            self.written_step = pending.step if wrote else None
            pause.hold(pending.id, pending.step)


_saver: Saver | None = None


def local_saver() -> Saver | None:
    """Returns this rank's saver, which may not take requests yet; None outside a slurm-ft rank."""
    global _saver
    if progress.channel() is None:
        return None
    if _saver is None:
        _saver = Saver(int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1")))
    return _saver


def saver(keep: int = 0) -> Saver | None:
    """Returns the saver for a trainer that uses `waiting` and `begin`.

    Periodic checkpoints are on by default, and `keep` is the default for `--keep-saves`.
    """
    instance = local_saver()
    if instance is not None:
        instance.register(DEFAULT_INTERVAL, keep)
        protection.update(resumes=True)
    return instance


def _forget_after_fork() -> None:
    global _saver
    _saver = None


os.register_at_fork(after_in_child=_forget_after_fork)  # a data loader's worker does not save


def _run_option(name: str) -> Any:
    """Returns one of the run's options for checkpoints, which the agent passes to its ranks."""
    return json.loads(os.environ.get(env.SAVES) or "{}").get(name)


def interval_steps(default: str = "") -> int | None:
    """Returns `--save-every` if it is a number of steps. The controller handles durations."""
    interval = save_interval.parse_interval(_run_option("every") or default)
    if interval is None or not interval.steps:
        return None
    return interval.steps


def _has_keep_saves_option() -> bool:
    keep = _run_option("keep")
    return keep is not None and keep >= 0

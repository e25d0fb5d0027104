"""Decides when a rank writes a checkpoint, and reports the result to the agent.

All ranks of a replica must save at the same training step, but a request reaches them at different times. So only rank
0 acts on it, and proposes a step to the others (runtime/communication/step_agreement.py).

This module uses torch only if the program has imported it.

A state with NaN or infinity fails the checkpoint. For the script's own writes, the parameters of its torch optimizers
are checked, or without an optimizer the last reported loss, both before the request reaches the script and after the
write. With several ranks, requests stop reaching the script two training steps after it has reported a non-finite loss.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import traceback
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from typing import Any

from slurm_ft import env
from slurm_ft.core import save_interval
from slurm_ft.train.patches import observer
from slurm_ft.train.recovery.pending_checkpoint import PendingCheckpoint, describe
from slurm_ft.train.runtime import managers, progress
from slurm_ft.train.runtime.communication.rendezvous import replica_store
from slurm_ft.train.runtime.communication.step_agreement import STEPS_AHEAD, AgreedStep, agree_on_step, has_key
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.train.runtime.stopping import pause, sigterm
from slurm_ft.util.files import absolute

DEFAULT_INTERVAL = "30m"
NOT_FINITE = "the training state is not finite (NaN or infinity)"

Callback = Callable[[int], "str | os.PathLike[str] | None"]


class Saver:
    """The checkpoints of this process. Each request is answered at most once. `ranks` is the size of the replica.

    `receive_request` runs in a thread of the agent's channel, and only stores an ID. The methods that start or end a
    checkpoint belong to the training thread. A `PendingCheckpoint` may be finished in any thread.
    """

    def __init__(self, rank: int, ranks: int, store: Callable[[], Any] | None = None) -> None:
        self._rank = rank
        self._ranks = ranks
        self._connect_store = store or replica_store
        self._registered = False
        self._is_postponing = False

        # Requests
        self._requested = ""  # the ID of the newest request that the run waits for
        self._periodic = ""  # the ID of the newest periodic request
        self._done: set[str] = set()  # the requests for which a checkpoint has been started
        self._current: PendingCheckpoint | None = None  # the request that the script is answering
        self._last_step: int | None = None  # at which the interval in steps was checked

        # The program's own checkpoints. Their IDs come from the step and this count, and so are equal in all ranks.
        self._own_counts: dict[int, int] = {}
        self._last_own: PendingCheckpoint | None = None

        # The agreement between ranks. It counts calls of `due`, because only rank 0 may know the training step.
        self._store: Any = None
        self._polls = 0
        self._agreements = 0
        self._target: AgreedStep | None = None

        self.every_steps: int | None = None
        self.callback: Callback | None = None
        self.used_by_script = False
        self.written_step: int | None = None  # of the last checkpoint that the script has written

    def register(self, every: str = "", keep: int = 0) -> None:
        """Notifies the agent that this rank accepts checkpoint requests, with the program's default interval and
        retention."""
        channel = progress.channel()
        if channel is not None and (not self._registered or every or keep):
            self._registered = True
            self.every_steps = interval_steps(every)
            progress.COMMANDS["save"] = self.receive_request
            pause.announce(pause.CHECKPOINT)
            sigterm.outlive_preemption()
            channel.send("can_save", every=every, keep=keep)

    def hand_to_script(self) -> None:
        """Records that the script answers requests itself. A default callback ends, with its interval and retention."""
        if self.callback is not None and not self.used_by_script:
            self.callback = None
            self._registered = False
        self.used_by_script = True

    @contextlib.contextmanager
    def postponing(self) -> Iterator[None]:
        """Keeps the enclosed calls of `report` from running the callback."""
        self._is_postponing = True
        try:
            yield
        finally:
            self._is_postponing = False

    def receive_request(self, command: Mapping[str, Any]) -> None:
        if not command.get("periodic"):
            self._requested = str(command.get("id", ""))
        elif self._current is None:
            self._periodic = str(command.get("id", ""))

    def due(self, step: int | None = None) -> bool:
        """Returns whether this rank is to save now. Call it once per step, with the step if all ranks know it."""
        self._polls += 1
        sigterm.outlive_preemption()
        self.answer_if_written()
        if self._current is not None:
            return True
        if managers.catching_up():  # its untrained weights must not become the newest checkpoint
            return False
        if self._ranks > 1 and self._store is None:
            self._store = self._connect_store()
        self._share_divergence()
        if step is None:  # rank 0 may be the only one that reports steps, so it decides ahead
            step = int(progress.latest.get("step", self._polls))
            ahead = STEPS_AHEAD if self._store is not None else 0
            self._periodic = self._by_step(step + ahead) or self._periodic
            request = self._coordinate(self._answerable)
        else:
            by_step = self._by_step(int(step))
            request = self._coordinate(self._answerable) or by_step
        if not request:
            return False
        pending = self._open(step, request)
        # A script may register its callback in rank 0 alone. But without torch.distributed nothing keeps the ranks in
        # step, and at a periodic checkpoint one that has not registered may just be starting late.
        pending.all_ranks = self._store is None and request != self._requested
        if self._replica_diverged():  # the script might overwrite its last good checkpoint
            pending.finish(wrote=False, error=NOT_FINITE)
            return False
        self._current = pending
        pending.announce()
        return True

    def answer_if_written(self) -> None:
        """Ends the request being answered if the script has called `optimizer.save` without `saved`."""
        if self._current is not None and self._current.writes:
            self.answer(self._current.step, "", True, "")

    def _by_step(self, step: int) -> str:
        """Returns a request id if a multiple of the step interval has been reached since the last call."""
        before = max(0, step - 1) if self._last_step is None else self._last_step
        self._last_step = step
        if not self.every_steps or step // self.every_steps <= before // self.every_steps:
            return ""
        return f"step-{step}.{self._polls}"

    def _diverged(self) -> bool:
        """Returns whether the optimizers' parameters contain NaN or infinity. Without an optimizer, checks the loss."""
        if optimizers := list(observer.counter.optimizers.values()):
            from slurm_ft.train.state.finite import all_finite

            with contextlib.suppress(RuntimeError, TypeError):  # tensor subclasses may lack the operators
                groups = [group for optimizer in optimizers for group in optimizer.param_groups]
                return not all_finite([p for group in groups for p in group["params"] if p.requires_grad])
        return not _loss_is_finite()

    def _share_divergence(self) -> None:
        if self._store is not None and not _loss_is_finite() and self._diverged():
            with contextlib.suppress(RuntimeError):
                self._store.set(f"slurm_ft/diverged/{self._polls + STEPS_AHEAD}", "1")

    def _replica_diverged(self) -> bool:
        """Returns whether any rank has diverged. All ranks must agree: one that skipped a collective save would block
        the others."""
        if self._store is None:
            return self._diverged()
        with contextlib.suppress(RuntimeError):
            return has_key(self._store, f"slurm_ft/diverged/{self._polls}")
        return False

    def _coordinate(self, request: str) -> str:
        """Returns the ID of the request that all ranks answer in this training step, or ""."""
        if self._store is None:
            return request
        key = f"slurm_ft/save/{self._agreements}"
        try:
            if self._target is None and self._rank > 0:
                self._target = agree_on_step(self._store, key, self._polls)
            elif self._target is None and request:
                self._target = agree_on_step(self._store, key, self._polls, proposal=request)
        except RuntimeError:  # rank 0 has finished and closed the store
            return ""
        if self._target is None or self._polls < self._target.step:
            return ""
        id = self._target.request
        self._target = None
        self._agreements += 1
        return id

    @property
    def answering(self) -> str:
        """The ID of the request for which the script is writing a checkpoint, or ""."""
        return self._current.id if self._current else ""

    @property
    def waiting(self) -> str:
        """The ID of the unanswered request, or "". For trainers that coordinate their ranks themselves."""
        return self.requested or self.periodic

    @property
    def _answerable(self) -> str:
        """Like `waiting`, but "" until a later quorum if an answer could lose work.

        An outdated state would become the newest checkpoint. After a failed link, the writer may have been stopped.
        """
        waiting = self.waiting
        if not waiting or managers.is_outdated() or managers.link_failed():
            return ""
        is_deciding = self._rank == 0 and self._target is None
        return "" if is_deciding and managers.is_left_behind() else waiting

    @property
    def requested(self) -> str:
        """The ID of the unanswered request that the run is waiting for, or ""."""
        return "" if self._requested in self._done else self._requested

    @property
    def periodic(self) -> str:
        """The ID of the unanswered periodic request, or ""."""
        return "" if self._periodic in self._done else self._periodic

    def begin(
        self, step: int, request: str = "", final: bool = False, titan_folder: str = "", began: float | None = None
    ) -> PendingCheckpoint:
        """Starts a checkpoint that answers `request`, or one of the program's own.

        The caller checks that the state is finite. The controller's retention leaves the checkpoint alone, unless it
        is written to `titan_folder` in the format of titan/saves.py. `began` is the monotonic time at which a write
        has begun that is reported only now.
        """
        pending = self._open(step, request, final, removable=False)
        if titan_folder:
            pending.removable = True
            pending.format = "titan"
        pending.announce(titan_folder, began)
        return pending

    def _open(self, step: int, request: str = "", final: bool = False, removable: bool = True) -> PendingCheckpoint:
        self._periodic = ""  # any checkpoint satisfies it
        step = int(step)
        if request:
            self._done.add(request)
            return PendingCheckpoint(request, step, own=False, final=final, removable=removable)
        count = self._own_counts.get(step, 0) + 1
        self._own_counts[step] = count
        removable = removable and _has_keep_saves_option()  # on_save(keep=) covers only what its callback writes
        return PendingCheckpoint(f"own-{step}.{count}", step, own=True, final=final, removable=removable)

    def track(self, step: int, folder: str, write: Future[bool], final: bool, id: str = "") -> None:
        """Counts a write of ReplicatedOptimizer: towards the request being answered, or as a checkpoint of its own."""
        pending = self._current or self._open(step, final=final)
        pending.id = id or pending.id
        pending.writes[folder] = write
        pending.final |= final
        if not write.done():
            pending.announce(folder)
        if pending.own:
            protection.update(resumes=True, own_checkpoints=not final)
            self._last_own = pending
            if final or not write.done():
                pending.finish(folder)

    def protect(self) -> None:
        """Exempts the checkpoint that is being written from the controller's retention."""
        if self._current is not None:
            self._current.removable = False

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
            pending = self._open(step, final=final)
            last = self._last_own
            same_path = last is not None and absolute(path) in last.writes
            if last and (last.step == step or same_path):
                if not final and (same_path or not path):
                    return  # reported already
                pending.writes = last.writes  # saved() after optimizer.save() cannot vouch for more than that wrote
            if final and wrote and not pending.writes:
                pending.announce()  # the run fails if another rank dies before it has reported its part
        pending.step = int(step)
        pending.flushed = flushed
        pending.final = pending.final or final
        if not error and not pending.writes and self._diverged():
            error = NOT_FINITE
            pending.overwritten = True
        pending.finish(path, wrote, error)
        if not error:
            self.written_step = pending.step if wrote else None
            pause.hold(pending.id, pending.step)

    def at_step(self, step: int) -> None:
        """Runs the `on_save` callback if a checkpoint is due. Called by `report(step)`."""
        if self.callback is None or self._is_postponing or not self.due(step):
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
        if self._current is not None:  # unless the callback has called saved()
            self.answer(step, os.fspath(path) if isinstance(path, (str, os.PathLike)) else "", not error, error)


def _loss_is_finite() -> bool:
    loss = progress.latest.get("loss")
    return not isinstance(loss, float) or math.isfinite(loss)


def _option(name: str) -> Any:
    return json.loads(os.environ.get(env.SAVES) or "{}").get(name)


def interval_steps(default: str = "") -> int | None:
    """Returns `--save-every` if it is a number of steps. The controller handles durations."""
    return (save_interval.parse_interval(_option("every") or default) or save_interval.SaveInterval()).steps or None


def _has_keep_saves_option() -> bool:
    keep = _option("keep")
    return keep is not None and keep >= 0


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
    """Returns the saver for a trainer that uses `waiting` and `begin`. Periodic checkpoints are on by default, and
    `keep` is the default for `--keep-saves`."""
    instance = local_saver()
    if instance is not None:
        instance.register(DEFAULT_INTERVAL, keep)
        protection.update(resumes=True)
    return instance


def _forget_after_fork() -> None:
    global _saver
    _saver = None


os.register_at_fork(after_in_child=_forget_after_fork)  # a data loader's worker does not save

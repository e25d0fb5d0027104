"""Saving when slurm-ft asks for it: periodically, before a time limit, a preemption or a stop, or on demand.

    on_save(lambda step: write_checkpoint(step))      # called within the next report(step), in the same thread

or, in a loop of one's own, `if save_requested(): saved(step, path=write_checkpoint(step))`.

The ranks of one replica save in the same step. A request reaches them at different moments, so rank 0 alone
hears it: it writes into the replica's store (the one at MASTER_ADDR:MASTER_PORT) that all save two steps from
then, and the others look there once a step. That is enough where each step holds a collective of the replica: a
rank that is about to begin step n + 2 has seen rank 0 begin step n + 1.

This file uses the standard library alone, as long as the program does not import torch.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import os
import sys
import traceback
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Any

from slurm_ft import env
from slurm_ft.core import interval
from slurm_ft.errors import UsageError
from slurm_ft.storage import retry
from slurm_ft.train import progress

STEPS_AHEAD = 2
"""How many steps after rank 0 has heard of it a replica of several ranks saves."""

ERROR_LETTERS = 2000
"""Of a failure's text, which may hold a traceback of each rank."""

DEFAULT_INTERVAL = "30m"
NOT_FINITE = "the training state is not finite (NaN or infinity)"

Callback = Callable[[int], "str | os.PathLike[str] | None"]


@dataclass(frozen=True)
class LastSave:
    """A complete save of this run: the training step, where it is (if its writer said so), its time (epoch)."""

    step: int
    path: str
    t: float


class Pending:
    """This rank's part of a checkpoint that is being written. An `own` checkpoint was not requested.

    `writes` are the calls of `ReplicatedOptimizer.save` that belong to it, by folder. The result of each says whether
    this replica was the writer. Only a `removable` checkpoint is subject to the controller's retention.
    """

    def __init__(self, id: str, step: int, own: bool, final: bool, removable: bool) -> None:
        self.id, self.step, self.own, self.final, self.removable = id, step, own, final, removable
        self.writes: dict[str, Future[bool]] = {}
        self.overwritten = False
        self.all_ranks = True  # or only those that take requests
        self._finished = False

    def announce(self, folder: str = "") -> None:
        self._send(ended=False, files=[folder] if folder else [])

    def finish(
        self, path: str | os.PathLike[str] = "", wrote: bool = True, error: str = "", model: str | os.PathLike[str] = ""
    ) -> None:
        """Reports the end of the write, from any thread. `model` is the final model, if that is not at `path`."""
        if running := [write for write in self.writes.values() if not write.done()]:
            running[0].add_done_callback(lambda _: self.finish(path, wrote, error, model))
            return
        if self._finished:
            return
        self._finished = True
        for write in self.writes.values():
            failure = write.exception()
            error = error or (describe(failure) if failure else "")
            wrote = wrote and not failure and write.result()
        name = (os.fspath(path) or next(iter(self.writes), "")) if wrote else ""
        full = absolute(name)
        result = {"path": name, "wrote": wrote, "error": error[:ERROR_LETTERS]}
        self._send(
            ended=True,
            model=(absolute(os.fspath(model)) or full) if self.final else "",
            files=[full] if name and self.removable else [],
            dcp=full in self.writes,
            overwritten=self.overwritten,
            **result,
        )
        if channel := progress.channel():
            if not self.own:
                channel.send("saved", id=self.id, step=self.step, **result)
            channel.flush()

    def _send(self, **fields: Any) -> None:
        if channel := progress.channel():
            channel.send(
                "checkpoint",
                id=self.id,
                step=self.step,
                own=self.own,
                all_ranks=self.all_ranks,
                final=self.final,
                **fields,
            )


def absolute(path: str) -> str:
    return os.path.abspath(path) if path and "://" not in path else path


def describe(failure: BaseException) -> str:
    return f"{type(failure).__name__}: {failure}"


class Saver:
    """The checkpoints of this process. Each request is answered at most once. `ranks` is the size of the replica."""

    def __init__(self, rank: int, ranks: int, store: Callable[[], Any] | None = None) -> None:
        self._rank, self._ranks, self._store_of = rank, ranks, store or _store
        self._heard = self._periodic = ""  # the ids of the newest requests, set by the listening thread
        self._done: set[str] = set()
        self._current: Pending | None = None  # the request that the script is answering
        self._last_own: Pending | None = None
        self._own_counts: dict[int, int] = {}
        self._step: int | None = None
        self._polls = 0
        self._count = 0  # saves agreed upon with the other ranks
        self._target: tuple[str, int] | None = None
        self._store: Any = None
        self._registered = False
        self.every_steps: int | None = None
        self.callback: Callback | None = None

    def register(self, every: str = "", keep: int = 0) -> None:
        """Tells the agent that this rank takes requests, and the program's defaults for periodic checkpoints."""
        channel = progress.channel()
        if channel is not None and (not self._registered or every or keep):
            self._registered, self.every_steps = True, interval_steps(every)
            progress.COMMANDS["save"] = self.receive_request
            channel.send("can_save", every=every, keep=keep)

    def receive_request(self, command: Mapping[str, Any]) -> None:
        if not command.get("periodic"):
            self._heard = str(command.get("id", ""))
        elif self._current is None:
            self._periodic = str(command.get("id", ""))

    def due(self, step: int | None = None) -> bool:
        """Returns whether this rank is to save now. Call it once per step, with the step if all ranks know it."""
        self._polls += 1
        if self._current is not None and self._current.writes:  # optimizer.save() without saved()
            self.answer(self._current.step, "", True, "")
        if self._current is not None:
            return True
        if self._ranks > 1 and self._store is None:
            self._store = self._store_of()
        self._share_divergence()
        if step is None:  # rank 0 may be the only one that reports steps, so it decides ahead
            step = int(progress.latest.get("step", self._polls))
            self._periodic = self._by_step(step + (STEPS_AHEAD if self._store is not None else 0)) or self._periodic
            request = self._agreed(self.waiting)
        else:
            by_step = self._by_step(int(step))
            request = self._agreed(self.waiting) or by_step
        if not request:
            return False
        pending = self._open(step, request)
        # A script may register its callback in rank 0 alone. But without torch.distributed nothing keeps the ranks in
        # step, and at a periodic checkpoint one that has not registered may just be starting late.
        pending.all_ranks = self._store is None and request != self._heard
        if self._replica_diverged():  # the script might overwrite its last good checkpoint
            pending.finish(wrote=False, error=NOT_FINITE)
            return False
        self._current = pending
        pending.announce()
        return True

    def _by_step(self, step: int) -> str:
        """Returns a request id if a multiple of the step interval has been reached since the last call."""
        before, self._step = max(0, step - 1) if self._step is None else self._step, step
        if not self.every_steps or step // self.every_steps <= before // self.every_steps:
            return ""
        return f"step-{step}.{self._polls}"

    def _diverged(self) -> bool:
        """Judges by the parameters of the program's torch optimizers, or without any by the reported loss."""
        weights = sys.modules.get("slurm_ft.train.weights")
        if optimizers := list(getattr(weights, "optimizers", ())):
            from slurm_ft.train.finite import all_finite

            with contextlib.suppress(RuntimeError, TypeError):  # tensor subclasses may lack the operators
                groups = [group for optimizer in optimizers for group in optimizer.param_groups]
                return not all_finite([p for group in groups for p in group["params"] if p.requires_grad])
        return not _loss_is_finite()

    def _share_divergence(self) -> None:
        if self._store is not None and not _loss_is_finite() and self._diverged():
            with contextlib.suppress(RuntimeError):
                self._store.set(f"slurm_ft/diverged/{self._polls + STEPS_AHEAD}", "1")

    def _replica_diverged(self) -> bool:
        """All ranks get the same answer: one that skipped a collective save alone would block the others."""
        if self._store is None:
            return self._diverged()
        with contextlib.suppress(RuntimeError):
            return bool(self._store.check([f"slurm_ft/diverged/{self._polls}"]))
        return False

    def _agreed(self, heard: str) -> str:
        if self._store is None:
            return heard
        key = f"slurm_ft/save/{self._count}"
        try:
            if self._target is None and self._rank == 0 and heard:
                self._target = heard, self._polls + STEPS_AHEAD
                self._store.set(key, json.dumps(self._target))
            elif self._target is None and self._rank and self._store.check([key]):
                id, poll = json.loads(self._store.get(key))
                self._target = str(id), int(poll)
        except RuntimeError:  # torch's: the store went with rank 0, which has trained its last step
            return ""
        if self._target is None or self._polls < self._target[1]:
            return ""
        id, self._target, self._count = self._target[0], None, self._count + 1
        return id

    @property
    def waiting(self) -> str:
        """The request that has not been answered, or ''. For who agrees with the other ranks in a way of its own."""
        return next((id for id in (self._heard, self._periodic) if id and id not in self._done), "")

    def begin(self, step: int, request: str = "", final: bool = False) -> Pending:
        """Starts a checkpoint that answers `request`, or one of the program's own. The caller checks that the state is
        finite, and deletes old checkpoints."""
        pending = self._open(step, request, final, removable=False)
        pending.announce()
        return pending

    def expect_final(self, step: int) -> None:
        """For a replica that leaves the final checkpoint to another one: the run fails if nobody writes it."""
        self._open(step, final=True).finish(wrote=False)

    def _open(self, step: int, request: str = "", final: bool = False, removable: bool = True) -> Pending:
        self._periodic = ""  # any checkpoint satisfies it
        step = int(step)
        if request:
            self._done.add(request)
        else:
            self._own_counts[step] = self._own_counts.get(step, 0) + 1
            removable = removable and keep_saves() is not None  # on_save(keep=) covers only what its callback writes
        return Pending(request or f"own-{step}.{self._own_counts[step]}", step, not request, final, removable)

    def track(self, step: int, folder: str, write: Future[bool], final: bool) -> None:
        """Counts a write of ReplicatedOptimizer: towards the request being answered, or as a checkpoint of its own."""
        pending = self._current or self._open(step, final=final)
        pending.writes[folder] = write
        pending.final |= final
        if not write.done():
            pending.announce(folder)
        if pending.own:
            self._last_own = pending
            if final or not write.done():
                pending.finish(folder)

    def answer(self, step: int, path: str, wrote: bool, error: str, final: bool = False) -> None:
        """Ends the request being answered, or reports a checkpoint of the script's own."""
        pending, self._current = self._current, None
        if pending is None:
            pending, last = self._open(step, final=final), self._last_own
            if last and (last.step == step or absolute(path) in last.writes):
                if not final and (not path or absolute(path) in last.writes):
                    return  # reported already
                pending.writes = last.writes  # saved() after optimizer.save() cannot vouch for more than that wrote
            if final and wrote and not pending.writes:
                pending.announce()  # the run fails if another rank dies before it has reported its part
        pending.step, pending.final = int(step), pending.final or final
        if not error and not pending.writes and self._diverged():
            error, pending.overwritten = NOT_FINITE, True
        pending.finish(path, wrote, error)

    def at_step(self, step: int) -> None:
        """What `report(step)` does beyond reporting, once there is a callback."""
        if self.callback is None or not self.due(step):
            return
        try:
            path, error = self.callback(step), ""
        except (KeyboardInterrupt, SystemExit, GeneratorExit):
            raise
        except BaseException as failure:  # torch's CheckpointException is no Exception
            traceback.print_exc()  # what cannot be saved must not end what can be trained
            path, error = None, describe(failure)
        if self._current is not None:  # unless the callback has called saved()
            self.answer(step, os.fspath(path) if isinstance(path, (str, os.PathLike)) else "", not error, error)


def _loss_is_finite() -> bool:
    loss = progress.latest.get("loss")
    return not isinstance(loss, float) or math.isfinite(loss)


def _option(name: str) -> Any:
    return json.loads(os.environ.get(env.SAVES) or "{}").get(name)


def interval_steps(default: str = "") -> int | None:
    """Returns `--save-every` if it is a number of steps. The controller handles durations."""
    return (interval.parse_interval(_option("every") or default) or interval.Interval()).steps or None


def keep_saves() -> int | None:
    """Returns how many checkpoints to keep, or None without `--keep-saves`. Its 0, for all, becomes sys.maxsize."""
    keep = _option("keep")
    return None if keep is None or keep < 0 else int(keep) or sys.maxsize


def _store() -> Any:
    """A client of the replica's store, or None where the program has no torch."""
    torch = sys.modules.get("torch.distributed")
    if torch is None or not os.environ.get("MASTER_PORT"):
        return None
    with contextlib.suppress(Exception):
        return torch.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), is_master=False)
    return None


_saver: Saver | None = None
_lookups = itertools.count()  # calls of last_save(): the first one, before any step, chooses the resume point


def local_saver() -> Saver | None:
    """Returns this rank's saver, which may not take requests yet; None outside a slurm-ft rank."""
    global _saver
    if progress.channel() is None:
        return None
    if _saver is None:
        _saver = Saver(int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1")))
    return _saver


def saver() -> Saver | None:
    """Returns the saver for a trainer that uses `waiting` and `begin`. Periodic checkpoints are on by default."""
    here = local_saver()
    if here is not None:
        here.register(DEFAULT_INTERVAL)
    return here


def _forget_after_fork() -> None:
    global _saver
    _saver = None


os.register_at_fork(after_in_child=_forget_after_fork)  # a data loader's worker does not save


def on_save(save: Callback, *, every: str | int = "", keep: int = 0) -> None:
    """Have `save(step)` called when a save is asked for, within the next `report(step)` of this rank; so report a step
    when it has ended. It may give the path of what it wrote. An exception in it is reported as a failed save and does
    not end the training.

    `every` and `keep` are this program's defaults for `--save-every` and `--keep-saves`.
    """
    if interval.parse_interval(str(every)) is None:
        raise UsageError(f"on_save: every is {every!r}", interval.HINT)
    if not isinstance(keep, int) or keep < 0:
        raise UsageError(f"on_save: keep is {keep!r}", "give a number of checkpoints, or 0 to keep all")
    here = local_saver()
    if here is not None:
        here.register(str(every), keep)
        here.callback = save
        progress.at_step = here.at_step


def save_requested() -> bool:
    """Is this rank to save now? Call it once in every step, in every rank; answer with `saved`."""
    here = local_saver()
    if here is None:
        return False
    here.register()
    return here.due()


def saved(
    step: int, path: str | os.PathLike[str] = "", wrote: bool = True, error: str = "", *, final: bool = False
) -> None:
    """Reports that this rank's part of a checkpoint is on disk, after `save_requested` or unrequested. Call it in every
    rank of the replica. `wrote=False` says that another rank or replica writes it, `error` that it could not be
    written, and `final` that it is the result of the training."""
    if here := local_saver():
        here.answer(step, os.fspath(path), wrote, error, final)


def _part(item: Mapping[str, Any], replica: str) -> LastSave:
    """A save of `saved.json`: where replicas train each for itself, what this one saved."""
    step, path = item.get("parts", {}).get(replica) or (item["step"], item["path"])
    return LastSave(int(step), str(path), float(item["t"]))


def last_save(run: str | os.PathLike[str] | None = None) -> LastSave | None:
    """The newest complete save of the run (this rank's by default) whose path, if it has one, is still there."""
    folder = run or os.environ.get("SLURM_FT_RUN")
    if not folder:
        return None
    found = _newest_save(folder)
    return found if run or progress.latest or next(_lookups) > 0 else _same_in_all_ranks(found)


def _same_in_all_ranks(found: LastSave | None) -> LastSave | None:
    """A peer may complete a checkpoint while this replica starts. Its ranks all take what the first one has found."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is None or not distributed.is_available() or not distributed.is_initialized():
        return found
    with contextlib.suppress(RuntimeError):
        store = distributed.distributed_c10d._get_default_store()
        key = f"slurm_ft/resume/{os.environ.get(env.REPLICA)}/{os.environ.get(env.ATTEMPT)}"
        agreed = json.loads(store.compare_set(key, "", json.dumps(found and astuple(found))))
        return LastSave(*agreed) if agreed else None
    return found


def _newest_save(folder: str | os.PathLike[str]) -> LastSave | None:
    try:
        saves = json.loads(retry((Path(folder) / "saved.json").read_text, "utf-8"))["saves"]
        replica = os.environ.get("SLURM_FT_REPLICA", "")
        known = [_part(item, replica) for item in saves if not replica or replica in item.get("parts", [replica])]
    except (FileNotFoundError, NotADirectoryError, ValueError, KeyError, TypeError):
        return None  # not on other errors: the program would start over
    for save in reversed(known):
        if not save.path or retry(Path(save.path).exists):
            return save
        print(f"slurm-ft: the save of step {save.step} is not there any more: {save.path}", file=sys.stderr)
    return None

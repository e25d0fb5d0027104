"""Tells the agent a few numbers of this rank's weights, by which the controller sees whether all have the same.

For any program that uses torchft. Which weights must be equal, and when? After a vote that committed, when the next
optimizer is about to step, its parameters are those that all members of the quorum share: what the step before has led
to, the average that LocalSGD has just taken, or for DiLoCo, whose outer optimizer steps next, the parameters of the
last synchronisation. The numbers are SUMS sums of all elements, each with signs of its own that depend on the element's
place alone: how far those of two ranks lie apart tells how far their weights do (core/divergence.py).

That is one pass over the parameters, and it is made as seldom as it must be to cost less than MAX_OVERHEAD of the time: every
n-th commit, where n is a power of two, so that ranks which choose differently meet again and again.

It also tells that the program trains at all, and whether it has loaded a checkpoint before. Like bootstrap.py this file
uses the standard library alone; torch is the program's own.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import random
import time
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

MAX_OVERHEAD = 0.0005
FREE = 0.02
"""Seconds that a start of a program may spend on looks beyond its share: a short run is looked at too."""
SUMS = 8
FOLD = 1021
"""Elements that lie so many places apart have the same sign. A prime: no row of a matrix is as long."""
STEPS = 3
"""Steps of one optimizer that are training. torch itself makes one, without gradients, to fill an optimizer's state."""

Report = Callable[..., None]


class Vote(NamedTuple):
    """A vote of torchft's that committed this step."""

    quorum_id: int
    step: int


def sampling_interval(cost: float, step_seconds: float) -> int:
    """With a look at the weights that takes `cost` seconds: look at each so many-th commit."""
    if step_seconds <= 0:
        return 1
    wanted = cost / (MAX_OVERHEAD * step_seconds)
    return 1 << max(0, int(wanted)).bit_length()


class SamplingSchedule:
    """When to look. Times are in seconds. The first two commits are always looked at: the first look is slow and tells
    nothing of the next ones. Where a look takes next to nothing, so is each whose number is a power of two."""

    def __init__(self) -> None:
        self.cost = self._spent = 0.0
        self._warm = False
        self._first: float | None = None
        self._commits = 0

    def due(self, step: int, now: float) -> bool:
        """A step was committed `now`: is it one to look at?"""
        if self._first is None:
            self._first = now
            return True
        self._commits += 1
        early = self._spent < FREE and step & (step - 1) == 0
        return early or step % sampling_interval(self.cost, (now - self._first) / self._commits) == 0

    def record_cost(self, seconds: float) -> None:
        """What the last look took."""
        if self._warm:
            self.cost = seconds
            self._spent += seconds
        self._warm = True


def signs(torch: Any, device: Any) -> Any:
    """SUMS rows of FOLD signs, the same in every process. The program's own random numbers are not touched."""
    bits = random.Random(0).getrandbits(SUMS * FOLD)
    row = [1.0 if bits >> place & 1 else -1.0 for place in range(SUMS * FOLD)]
    return torch.tensor(row, device=device, dtype=torch.float32).view(SUMS, FOLD)


def numbers(torch: Any, tensors: Iterable[Any], signs: Any) -> Any:
    """The norm of all these tensors together, and their SUMS sums, as one tensor."""
    folded, squares = torch.zeros_like(signs[0]), torch.zeros_like(signs[0, 0])
    for tensor in tensors:
        flat = tensor.detach().reshape(-1)
        whole = flat.numel() // FOLD * FOLD
        folded += flat[:whole].view(-1, FOLD).sum(0, dtype=torch.float32)
        folded[: flat.numel() - whole] += flat[whole:]
        squares += torch.linalg.vector_norm(flat).float().square()
    return torch.cat([squares.sqrt().view(1), (signs * folded).sum(1)])


def is_shard(parameter: Any) -> bool:
    """Does this rank hold a part of the parameter only? FSDP's DTensors, and the flat ones of its first version."""
    placements = getattr(parameter, "placements", ())
    flat = getattr(parameter, "_is_flat_param", False) or getattr(parameter, "_fsdp_flattened", False)
    return bool(flat) or any(place.is_shard() for place in placements)


class Reading:
    """Numbers on their way from an accelerator, and what they cost there. Nothing here waits for it."""

    def __init__(self, torch: Any, device: Any, take: Callable[[], Any]) -> None:
        self._begun, self._done = (torch.Event(device=device, enable_timing=True) for _ in range(2))
        self._begun.record()
        numbers = take()
        there = torch.empty_like(numbers, device="cpu", pin_memory=True)
        self._numbers = there.copy_(numbers, non_blocking=True)
        self._done.record()

    def there(self) -> tuple[list[float], float] | None:
        """The numbers and their seconds, as soon as they are there."""
        return (self._numbers.tolist(), self._begun.elapsed_time(self._done) / 1000) if self._done.query() else None


class Watch(logging.Handler):
    """Watches a program's optimizers, and hears torchft's votes from its logger. `report(kind, **fields)` sends."""

    def __init__(self, report: Report) -> None:
        super().__init__(logging.INFO)
        self._report = report
        self._ranks = int(os.environ.get("WORLD_SIZE", "1"))
        self._steps: dict[int, int] = {}
        self._trains = False
        self._vote: Vote | None = None
        self._looks = True
        self._rhythm = SamplingSchedule()
        self._signs: Any = None
        self._on_its_way: tuple[dict[str, Any], Reading] | None = None
        self._parallel: list[weakref.ref[Any]] = []

    def emit(self, record: logging.LogRecord) -> None:
        """A vote of torchft 0.2.0. Until the next optimizer steps, the weights are those that it was about."""
        fields = record.__dict__
        self._vote = None
        with contextlib.suppress(KeyError, TypeError, ValueError):
            if fields["commit_result"]:
                self._vote = Vote(int(fields["quorum_id"]), int(fields["step"]))

    def watch_optimizers(self, module: Any) -> None:
        """`module` is torch.optim.optimizer."""
        self._torch = module.torch
        module.register_optimizer_step_pre_hook(self._before_step)
        logging.getLogger("torchft_commits").addHandler(self)

    def watch_parallel(self, module: Any) -> None:
        """`module` is torch.nn.parallel.distributed: remember who has torch keep the ranks of a replica equal."""
        original = module.DistributedDataParallel.__init__

        @functools.wraps(original)
        def __init__(wrapper: Any, *args: Any, **kwargs: Any) -> None:
            original(wrapper, *args, **kwargs)
            self._parallel.append(weakref.ref(wrapper))

        module.DistributedDataParallel.__init__ = __init__

    def _before_step(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        if self._torch.compiler.is_compiling():  # a compiled step is none of ours to trace
            return
        vote, self._vote = self._vote, None
        try:
            optimizers.add(optimizer)
            if not self._trains:
                self._count(optimizer)
            if self._on_its_way:
                self._fetch(*self._on_its_way)
            elif vote and self._looks and self._rhythm.due(vote.step, time.monotonic()):
                self._look(vote, [p for group in optimizer.param_groups for p in group["params"]])
        except Exception:  # observing must not end a training: weights of a kind that we cannot read are let be
            self._looks, self._on_its_way = False, None

    def _count(self, optimizer: Any) -> None:
        """Say once that the program trains, and with how many ranks it shares its default group."""
        self._steps[id(optimizer)] = self._steps.get(id(optimizer), 0) + 1
        if self._steps[id(optimizer)] == STEPS:
            self._trains = True
            self._report("stepped", world=self._group_size())

    def _group_size(self) -> int:
        group = self._torch.distributed
        return int(group.get_world_size()) if group.is_available() and group.is_initialized() else 1

    def _look(self, vote: Vote, parameters: Sequence[Any]) -> None:
        began = time.thread_time()  # not what others on a busy host have taken meanwhile
        local = [p.to_local() if hasattr(p, "to_local") else p for p in parameters]
        device = next(tensor.device for tensor in local if tensor.numel())
        if device.type == "cuda" and self._torch.cuda.is_current_stream_capturing():
            return  # what is done here would become part of the program's graph
        tensors = [t for t in local if t.numel() and t.device == device and t.is_floating_point()]
        if self._signs is None:
            self._signs = signs(self._torch, device)
        about = {
            "quorum_id": vote.quorum_id,
            "step": vote.step,
            "size": sum(tensor.numel() for tensor in tensors),
            "eps": max(self._torch.finfo(tensor.dtype).eps for tensor in tensors),  # older controllers need it
            "whole": self._is_whole(parameters),
        }
        take = functools.partial(numbers, self._torch, tensors, self._signs)
        if device.type == "cpu":
            self._tell(about, take().tolist())
        else:
            self._on_its_way = about, Reading(self._torch, device, take)
        self._rhythm.record_cost(time.thread_time() - began)

    def _fetch(self, about: dict[str, Any], reading: Reading) -> None:
        found = reading.there()
        if found:
            self._on_its_way = None
            self._rhythm.record_cost(max(self._rhythm.cost, found[1]))
            self._tell(about, found[0])

    def _tell(self, about: dict[str, Any], found: list[float]) -> None:
        self._report("weights", **about, norm=found[0], sums=found[1:])

    def _is_whole(self, parameters: Sequence[Any]) -> bool:
        """Must all ranks of this replica have the same weights? So it is when torch's DistributedDataParallel spans
        them, and when they have no group at all: then nobody has shared the model out among them."""
        if self._ranks == 1 or any(map(is_shard, parameters)):
            return self._ranks == 1
        if self._group_size() == 1:
            return True
        wrappers = [wrapper for reference in self._parallel if (wrapper := reference()) is not None]
        spanning = [wrapper for wrapper in wrappers if wrapper.process_group.size() == self._ranks]
        return any(p is parameters[0] for wrapper in spanning for p in wrapper.parameters())


optimizers: weakref.WeakSet[Any] = weakref.WeakSet()
"""The optimizers that have stepped in this process. save.py checks their parameters for NaN."""

_found: dict[str, Any] = {"loaded": False, "saved": None}


def resumed() -> dict[str, Any]:
    """`loaded`: torch.load was called in this process. `saved`: when the newest file that it read was written, in
    seconds since 1970; None where it read none that has a name."""
    return dict(_found)


def watch_loading(module: Any) -> None:
    """Take note of each call of `module.load` (torch.load), which torch's own distributed checkpoints use too."""
    original = module.load
    if getattr(original, "_watched", False):
        return

    @functools.wraps(original)
    def load(f: Any, *args: Any, **kwargs: Any) -> Any:
        value = original(f, *args, **kwargs)
        _found["loaded"] = True
        with contextlib.suppress(OSError, TypeError, ValueError):  # observing must not end a training
            written = os.stat(getattr(f, "name", f)).st_mtime
            _found["saved"] = max(written, _found["saved"] or 0.0)
        return value

    load._watched = True  # type: ignore[attr-defined]
    module.load = load

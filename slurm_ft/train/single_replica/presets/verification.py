"""Judges a resume by comparing rank 0's state before the first update with its state at the save. Needs torch.

slurm-ft knows neither the program's model nor its file formats. The state is therefore that of the optimizers: the
weights that each one trains, and its own tensors. An optimizer is recognized by the shapes of those weights.

    weights   optimizer state   verdict
    equal     equal             verified
    equal     lost              partial
    initial   equal             partial
    other     lost              started over; so are the initial weights, if the optimizer has no state
    other     present           unverified: the program may have saved an average
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from slurm_ft.train.patches import observer
from slurm_ft.train.single_replica.presets.journal import LOAD_STEPS
from slurm_ft.train.state import fingerprint
from slurm_ft.train.state.fingerprint import Fingerprint, differences
from slurm_ft.train.state.shards import local, parameters_of
from slurm_ft.train.world.identity import digest


class OptimizerFingerprints(NamedTuple):
    """The fingerprints of one optimizer. It is stored as a dictionary.

    Attributes:
        name: The optimizer's class.
        shapes: A digest of the shapes of its weights in this rank.
        weights: Empty if they could not be read.
        state: The optimizer's own tensors.
        initial: The weights before the training's first update, or empty if they are unknown.
    """

    name: str
    shapes: str
    weights: Fingerprint
    state: Fingerprint
    initial: Fingerprint


class ResumeVerdict(NamedTuple):
    """`lacking` names what the program has not restored, and `doubt` why the rest cannot be compared."""

    has_started_over: bool = False
    lacking: tuple[str, ...] = ()
    doubt: str = ""


class OptimizerComparison:
    """One optimizer now, and at the save."""

    def __init__(self, saved: OptimizerFingerprints, now: OptimizerFingerprints) -> None:
        self.saved = saved
        self.is_known = bool(saved.weights and now.weights)
        self.other_weights = differences(saved.weights, now.weights) if self.is_known else []
        self.other_state = differences(saved.state, now.state) if self.is_known else []
        self.is_initial = bool(saved.initial and now.weights) and not differences(saved.initial, now.weights)
        self.is_empty = not _with_values(now.state)
        self.lost_state = _with_values(saved.state) - _with_values(now.state) if self.is_known else set()
        # A frozen weight is equal whether or not anything was loaded.
        trained = differences(saved.weights, saved.initial)
        self.has_loaded_weights = self.is_known and bool(set(trained) - set(self.other_weights))

    @property
    def is_equal(self) -> bool:
        return self.is_known and not self.other_weights and not self.other_state

    @property
    def has_loaded(self) -> bool:
        """Whether anything shows a load. Some optimizers have a state from their creation on."""
        if self.is_initial:
            return not self.is_empty and not self.other_state
        return self.has_loaded_weights or not self.is_empty

    @property
    def is_fresh(self) -> bool:
        """Whether the weights differ, and the optimizer, which had state, is empty."""
        return bool(self.other_weights and self.lost_state) and self.is_empty and not self.has_loaded_weights

    @property
    def lacking(self) -> list[str]:
        lacks_weights = self.is_fresh or (self.is_initial and bool(self.other_weights))
        weights = [f"the weights that {self.saved.name} trains"] if lacks_weights else []
        return weights + ([f"the state of {self.saved.name}"] if self.lost_state else [])


def _with_values(state: Fingerprint) -> set[str]:
    """Omits counters, which a program may keep elsewhere, and the zeros with which some optimizers begin."""
    return {name for name, sums in state.items() if sums[1] > 1}


def judge(comparisons: Sequence[OptimizerComparison]) -> ResumeVerdict:
    if not comparisons:
        return ResumeVerdict(doubt="no optimizer has the same shapes as at the save")
    has_loaded = any(each.has_loaded for each in comparisons)
    had_trained = any(each.other_weights or not each.is_known for each in comparisons)
    is_at_start = had_trained and all(each.is_initial for each in comparisons)
    if not has_loaded and (is_at_start or any(each.is_fresh for each in comparisons)):
        return ResumeVerdict(has_started_over=True)
    if lacking := tuple(dict.fromkeys(part for each in comparisons for part in each.lacking)):
        return ResumeVerdict(lacking=lacking)
    if not all(each.is_known for each in comparisons):
        return ResumeVerdict(doubt="the optimizer's state cannot be read, or another thread has written the checkpoint")
    if any(each.other_weights for each in comparisons):
        return ResumeVerdict(doubt="the weights differ: the program has saved an average, or has not loaded them")
    if any(each.other_state for each in comparisons):
        return ResumeVerdict(doubt="the optimizer's state differs from that at the save")
    return ResumeVerdict()


def _read(optimizer: Any, with_values: bool = True) -> OptimizerFingerprints:
    """Never raises: the tensors may be of any kind, and the GPU may have no memory to spare."""
    part = OptimizerFingerprints(type(optimizer).__name__, "", {}, {}, {})
    try:
        weights = parameters_of(optimizer)
        part = part._replace(shapes=digest([str(tuple(local(weight).shape)) for weight in weights]))
        is_capturing = torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()
        if not with_values or is_capturing:
            return part
        named = {f"model.0.{number}": weight for number, weight in enumerate(weights)}
        state = fingerprint.named_tensors([], [optimizer])
        return part._replace(weights=fingerprint.of_rank(named), state=fingerprint.of_rank(state))
    except Exception:
        return part


@dataclass
class _Followed:
    """What is known of an optimizer of this process. `left` is its state after its last step, while that matters."""

    optimizer: weakref.ref[Any]
    initial: Fingerprint = field(default_factory=dict)
    comparison: OptimizerComparison | None = None
    left: OptimizerFingerprints | None = None
    steps: int = 0


class Verifier:
    """Follows the first steps of each optimizer. `saved` is the resumed checkpoint's result of `capture`, if any."""

    def __init__(self, saved: Sequence[dict[str, Any]] | None) -> None:
        self._is_first_start = saved is None
        self._saved = [OptimizerFingerprints(**part) for part in saved or ()]
        self._followed: dict[int, _Followed] = {}  # by ID, because an optimizer need not be hashable
        self._stepping: list[_Followed] = []  # one optimizer may call another

    def _find(self, optimizer: Any) -> _Followed | None:
        followed = self._followed.get(id(optimizer))
        return followed if followed and followed.optimizer() is optimizer else None

    def is_new(self, optimizer: Any) -> bool:
        return self._find(optimizer) is None

    def before_update(self, optimizer: Any) -> None:
        followed = self._find(optimizer)
        if followed is None:
            followed = self._followed[id(optimizer)] = _Followed(weakref.ref(optimizer))
            self._meet(followed, optimizer)
        elif followed.steps < LOAD_STEPS:
            self._look_for_load(followed)
        followed.steps += 1
        self._stepping.append(followed)

    def after_update(self) -> None:
        if not self._stepping:
            return
        followed = self._stepping.pop()
        may_yet_load = followed.steps < LOAD_STEPS and followed.comparison and not followed.comparison.is_equal
        followed.left = _read(followed.optimizer()) if may_yet_load else None

    def _meet(self, followed: _Followed, optimizer: Any) -> None:
        if self._is_first_start:
            followed.initial = _read(optimizer).weights
        elif self._saved:
            self._compare(followed, _read(optimizer))

    def _compare(self, followed: _Followed, now: OptimizerFingerprints) -> None:
        """Of several optimizers with the same shapes, as in a GAN, the most similar counts."""
        options = [OptimizerComparison(saved, now) for saved in self._saved if saved.shapes == now.shapes]
        if options:
            followed.comparison = min(options, key=lambda each: (len(each.other_weights), not each.is_initial))
            followed.initial = followed.comparison.saved.initial

    def _look_for_load(self, followed: _Followed) -> None:
        """If the program has replaced the state since the optimizer's last step, that step has only created it."""
        optimizer = followed.optimizer()
        left = followed.left
        if optimizer is None or left is None:
            return
        now = _read(optimizer)
        # A program may change weights after each step, for example to normalize them.
        is_replaced = differences(left.state, now.state) if left.state else differences(left.weights, now.weights)
        has_saved_weights = any(each.weights and not differences(each.weights, now.weights) for each in self._saved)
        if is_replaced or (has_saved_weights and differences(left.weights, now.weights)):
            self._compare(followed, now)

    @property
    def _comparisons(self) -> list[OptimizerComparison]:
        return [followed.comparison for followed in self._followed.values() if followed.comparison]

    def is_ready(self, step: int) -> bool:
        """Returns whether later steps cannot change the verdict. Some optimizers do not take part in every step."""
        equal = sum(each.is_equal for each in self._comparisons)
        return equal >= len(self._saved) or (step >= LOAD_STEPS and len(self._followed) >= len(self._saved))

    def verdict(self) -> ResumeVerdict:
        for followed in self._followed.values():
            self._look_for_load(followed)
            followed.left = None
        verdict = judge(self._comparisons)
        if verdict == ResumeVerdict() and len(self._comparisons) < len(self._saved):
            verdict = ResumeVerdict(doubt="an optimizer of the save has not been seen again")
        self._saved = []
        return verdict

    def capture(self, with_values: bool) -> list[dict[str, Any]]:
        """Returns the state of the optimizers that have stepped. Only the training thread may read its values."""
        optimizers = list(observer.counter.optimizers.values())
        followed = [(each, self._followed[id(each)]) for each in optimizers if id(each) in self._followed]
        return [_read(each, with_values)._replace(initial=known.initial)._asdict() for each, known in followed]

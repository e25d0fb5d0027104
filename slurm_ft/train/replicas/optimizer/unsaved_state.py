"""Ends a training whose script keeps its step, its best loss or a second module where a restart would lose it.

The variables themselves are out of sight, so each rule concludes from what the script does, and from an `extra` that
has no place for the value. A training that an earlier release has begun is left alone.

So the rules miss some scripts. A best loss is refused only if the loop saves to a name such as `best.pt`, and `extra`
has no other entry that could hold it. A weight average is refused only if it is a module, and is updated in each of the
first steps.
"""

from __future__ import annotations

import gc
import os
import re
import weakref
from pathlib import Path
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from slurm_ft import env
from slurm_ft.train.patches import observer
from slurm_ft.train.replicas.optimizer.partial_states import is_scheduler_or_scaler, may_be_position
from slurm_ft.train.replicas.optimizer.state import ReplicatedState
from slurm_ft.train.runtime import progress, refusal
from slurm_ft.train.runtime.monitors.own_saves import is_checkpoint_name
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.state.shards import local_shard, parameters_of
from slurm_ft.train.state.training_state import Values
from slurm_ft.util import lookup

STEPS_TO_READ = 3
"""By so many commits, a loop that follows the committed step has asked for it."""
OWN_STEP = "the loop counts its own steps, so a restarted replica would count from 0 again and train past the end"
OWN_STEP_HINT = (
    "write `for step in optimizer.steps(total)`, or read optimizer.current_step() in each iteration; see "
    "`slurm-ft docs replicas converting-a-ddp-loop`"
)
BEST_NAME = re.compile(r"(\D*[^a-z\d])?best([^a-z\d]\D*)?")
"""A name with a number is another in each save, and so overwrites nothing."""
OWN_BEST = (
    "the script saves `{}`, but optimizer.extra has no best loss, so a restart would replace it with a worse model"
)
OWN_BEST_HINT = (
    'write `optimizer.extra["stats"] = stats = {"best": LOSS}` before the loop, and compare and update `stats["best"]` '
    "in all ranks. To continue this run, LOSS must be the loss of that file. In a new --run-dir, it is math.inf. If "
    "the script keeps the loss on disk, any dict in `extra` will do; see "
    "`slurm-ft docs replicas an-evaluation-with-a-best-model`"
)

SAMPLED_STEPS = (2, 3, 4)
"""Counted from the loop's start in this process. A script may create its EMA in the first."""
SAMPLE_SIZE = 16
STRAY_WEIGHTS = (
    "the loop updates the weights of a second module ({}), such as an EMA, which is neither in the model nor in "
    "optimizer.extra, so a restart would reset them"
)
STRAY_WEIGHTS_HINT = (
    'write `optimizer.extra["ema"] = that_module` before the loop, update it in all ranks, and start the training '
    "again in a new --run-dir"
)

Samples = dict[torch.Tensor, torch.Tensor]
"""The first values of each parameter, in host memory."""


class StepReads:
    """Watches whether a script with several replicas asks for the committed step.

    A script with a Manager of its own may ask that instead, and in a default mesh the client may count the steps.
    """

    def __init__(self, state: ReplicatedState, has_own_manager: bool) -> None:
        self._state = state
        has_peers = RankInfo.from_environ().replicas > 1
        self._is_awaited = has_peers and not has_own_manager and env.MESH_RANK not in os.environ
        self._commits = 0

    def stop(self) -> None:
        self._is_awaited = False

    def on_read(self) -> None:
        """A read before the first commit may only give the start of the script's own counter."""
        if self._commits:
            self._is_awaited = False

    def on_commit(self) -> None:
        self._commits += 1
        if not self._is_awaited or self._commits < STEPS_TO_READ:
            return
        self._is_awaited = False
        may_have_counter = any(map(may_be_position, self._state.extra.values()))
        if self._state.is_checked and not may_have_counter:
            refusal.end_run(OWN_STEP, OWN_STEP_HINT)


class BestFiles:
    """Watches the saves within a loop over `optimizer.steps` for one that is named as the best.

    A run with several replicas is there to restart them, so it ends at its first such save. A single replica may never
    restart, so it is refused only when a resume is about to replace a file that the script has not read.
    """

    def __init__(self, state: ReplicatedState) -> None:
        self._state = weakref.proxy(state)  # the observer must not keep a dropped model alive
        self._has_peers = RankInfo.from_environ().replicas > 1
        self._is_watching = False
        self._has_read_best = False
        self._unprotected: str | None = None  # the name that this iteration has saved
        if not self._has_peers and progress.channel() is not None:
            observer.before_read.subscribe(self._before_read)

    def begin(self, has_resumed: bool) -> None:
        """Begins the loop. `has_resumed` is False if the script has loaded its checkpoint, and maybe its loss."""
        self._is_watching = progress.channel() is not None and (self._has_peers or has_resumed)
        if self._is_watching:
            observer.before_save.subscribe(self._before_save)
            observer.before_write.subscribe(self._before_write)
            observer.before_rename.subscribe(self._before_rename)

    def end(self) -> None:
        self._is_watching = False

    def on_iteration(self) -> None:
        """Ends the run only now, because a save that no iteration follows is an export of the final model."""
        if self._unprotected is not None:
            refusal.end_run(OWN_BEST.format(self._unprotected), OWN_BEST_HINT)
            self._unprotected = None

    def check(self, path: str) -> None:
        """Judges a checkpoint that is about to be written to `path`."""
        if not self._is_watching or not _is_best(path):
            return
        self._is_watching = False
        if not self._state.is_checked or any(map(_may_hold_loss, self._state.extra.values())):
            return
        name = os.path.basename(path)
        if self._has_peers:
            self._unprotected = name
        elif lookup.exists(Path(path)) and not self._has_read_best:
            refusal.refuse(OWN_BEST.format(name), OWN_BEST_HINT)

    def _before_read(self, path: str, is_low_level: bool) -> None:
        self._has_read_best |= _is_best(path) or _is_best(os.path.dirname(path))

    def _before_save(self, file: Any, saved: Any) -> None:
        self.check(observer.path_of(file) or "")

    def _before_write(self, path: str, flags: int) -> None:
        if is_checkpoint_name(path):  # such as a copy of the last checkpoint
            self.check(path)

    def _before_rename(self, source: str, target: str) -> None:
        self._before_write(target, 0)


def _is_best(path: str) -> bool:
    return BEST_NAME.fullmatch(os.path.basename(path).lower()) is not None


def _may_hold_loss(part: Any) -> bool:
    """Returns whether an entry of `extra` has a place for a number. It calls no `state_dict`, which may communicate."""
    if not isinstance(part, torch.nn.Module):
        return hasattr(part, "best") or not is_scheduler_or_scaler(part)  # as ReduceLROnPlateau has
    has_number = any(buffer.numel() == 1 and buffer.is_floating_point() for buffer in part.buffers())
    has_own_state = type(part).get_extra_state is not torch.nn.Module.get_extra_state
    return has_number or has_own_state


class StrayWeights:
    """Watches for an updated module, such as an EMA, which is neither part of the model nor in `extra`.

    A restart would give that module its initial weights again. It is noticed if a parameter changes in two steps in a
    row, soon after the loop's start. A plain copy of the model is no state, and a module with an optimizer of its own
    may belong to another training. The samples wait for the device only if there are such parameters.
    """

    def __init__(self, state: ReplicatedState) -> None:
        self._state = state
        self._steps = 0
        self._owners: dict[torch.Tensor, str] = {}  # the parameters that keep changing, with their module's class
        self._samples: Samples = {}
        self._model_samples: list[torch.Tensor] = []

    def after_step(self) -> None:
        self._steps += 1
        if self._steps == SAMPLED_STEPS[0] and self._state.is_checked:
            self._owners = _stray_parameters(self._state)
        if not self._owners:
            return
        samples = _sample(list(self._owners))
        changed = [each for each in samples if each not in self._samples or _differ(samples[each], self._samples[each])]
        self._owners = {each: self._owners[each] for each in changed}
        self._samples = samples
        if self._steps == SAMPLED_STEPS[0] or not changed:
            return
        # Two steps of the model, because a copy may precede or follow the update.
        self._model_samples += _sample(list(self._state.model.parameters())).values()
        if self._steps == SAMPLED_STEPS[-1]:
            self._judge()

    def _judge(self) -> None:
        for parameter, owner in self._owners.items():
            sample = self._samples[parameter]
            if all(_differ(sample, original) for original in self._model_samples):
                refusal.end_run(STRAY_WEIGHTS.format(owner), STRAY_WEIGHTS_HINT)
                break
        self._owners = {}
        self._samples = {}


def _stray_parameters(state: ReplicatedState) -> dict[torch.Tensor, str]:
    """Returns them with the class of their largest module, or none if an object in `extra` may hold them."""
    declared = [state.model]
    for part in state.extra.values():
        if isinstance(part, torch.nn.Module):
            declared.append(part)
        elif not is_scheduler_or_scaler(part) and not isinstance(part, torch.utils.data.DataLoader | Values):
            return {}
    known = {parameter for module in declared for parameter in module.parameters()}
    # `isinstance` would ask each object for its `__class__`, which makes lazy proxies warn or load.
    kinds = torch.nn.Module, torch.optim.Optimizer
    objects = [value for value in gc.get_objects() if issubclass(type(value), kinds)]
    # By their attributes, because an object may be a mere wrapper, or not initialized.
    optimizers = [each for each in objects if isinstance(each, torch.optim.Optimizer) and "param_groups" in vars(each)]
    modules = [each for each in objects if isinstance(each, torch.nn.Module) and "_modules" in vars(each)]
    known.update(parameter for optimizer in optimizers for parameter in parameters_of(optimizer))
    # torch's own methods, because these modules may be of any library that uses the names otherwise.
    inner = {id(child) for module in modules for child in torch.nn.Module.children(module)}
    roots = [module for module in modules if id(module) not in inner]
    owners = {each: type(root).__name__ for root in roots for each in torch.nn.Module.parameters(root)}
    return {parameter: owner for parameter, owner in owners.items() if parameter not in known}


def _sample(parameters: list[torch.Tensor]) -> Samples:
    samples = {}
    for parameter in parameters:
        if type(parameter) not in (torch.nn.Parameter, DTensor):  # such as a quantized or a lazy one
            continue
        shard = local_shard(parameter)
        is_plain = type(shard) is torch.Tensor and shard.layout is torch.strided and shard.is_floating_point()
        # FSDP frees the memory of a parameter that it has gathered.
        if is_plain and not shard.is_meta and shard.is_contiguous() and shard.untyped_storage().size():
            samples[parameter] = shard.view(-1)[:SAMPLE_SIZE].to("cpu", copy=True)
    return samples


def _differ(sample: torch.Tensor, other: torch.Tensor) -> bool:
    """Compares the bits in the dtype of `sample`, so that NaN equals itself."""
    return not torch.equal(sample.view(torch.uint8), other.to(sample.dtype).view(torch.uint8))

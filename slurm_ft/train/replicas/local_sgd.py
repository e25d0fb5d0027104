"""Subclasses of torchft's DiLoCo and LocalSGD that retry a failed sync step and heal early after a restart.

A sync step fails when a peer dies during it. torchft's DiLoCo then rolls back, and every survivor loses a whole sync
interval. These classes request a new quorum at once and synchronize the same work with the remaining replicas. With
`fragment_sync_delay`, the retry includes the training steps since the first all-reduce began. After MAX_TRIES failures
they behave like torchft, unless the controller has found a failed link: then it decides how long they retry.

A peer may have committed the sync step that failed here, if it had all its data before the death. Committing the same
step without that peer would make the two diverge unnoticed. So before its next commit, a replica must meet every live
member of a failed quorum again, and heals if it is behind. LocalSGD with an asynchronous quorum skips this
check: it averages whole weights, so differences do not last. Where fencing.py applies, a member that was reported lost
is not required, even if it is back.

A restarted replica without state synchronizes, and thereby heals, after one training step. With torchft's classes, its
peers would wait while it trains an interval that the heal discards. It fetches its state between two sync steps of its
peers (healing/catch_up/), and is left out of the average that heals it.

A program that slurm-ft starts also gets these classes when it imports from torchft.local_sgd.
"""

from __future__ import annotations

import logging
import weakref
from typing import Any

import torch
import torch.distributed
from torchft import local_sgd as upstream  # this form works while torchft.local_sgd is still being imported

from slurm_ft.errors import UsageError
from slurm_ft.train.notices import warn
from slurm_ft.train.patches import gradients, observer
from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.patches.torchft_internals import FragmentView, ManagerView, SyncView, fragments
from slurm_ft.train.replicas.collectives import BUCKET_BYTES, buckets, unflatten
from slurm_ft.train.replicas.healing.catch_up.interval import Interval
from slurm_ft.train.replicas.manager import Manager
from slurm_ft.train.replicas.sync_state import SyncEvent
from slurm_ft.train.runtime import refusal
from slurm_ft.train.runtime.guards.libraries import check_libraries
from slurm_ft.train.runtime.progress import report_retry
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.state.shards import local, local_shard, parameters_of
from slurm_ft.train.state.tensor_bytes import is_plain

logger = logging.getLogger(__name__)

__all__ = ["DiLoCo", "LocalSGD"]

MAX_TRIES = 3

_orders: weakref.WeakSet[_StepOrder] = weakref.WeakSet()


def retry_failed_syncs(sync: Any) -> None:
    """Makes a DiLoCo or LocalSGD retry failed sync steps, without the early sync step after a restart.

    Call it before entering the context. Raises TypeError unless the Manager is a `slurm_ft.train.ft.Manager`.
    """
    manager = SyncView(sync).manager
    if not isinstance(manager, Manager):
        raise TypeError(f"{type(sync).__name__} needs a slurm_ft.train.ft.Manager, not {type(manager)!r}")
    manager.train_in_intervals(Interval(sync))
    for fragment in fragments(sync):
        torchft_patches.share_weights_in_place(fragment)
        fragment.target.use_bucketization = False  # torchft copies back only its last bucket, so replicas would diverge
        parts = FragmentSync(fragment)
        if parts.applies():
            torchft_patches.replace_fragment_sync(
                fragment, parts.compute_gradients, parts.start_averages, parts.exchange_weights
            )
    torchft_patches.set_sync_hook(sync, _RetryingHook(sync, manager).after_step)


def _sync_early_after_restart(sync: Any) -> None:
    """Makes a restarted replica synchronize after its first training step, unless it has loaded a state by then.

    All ranks of the replica make the same decision.
    """
    if not RankInfo.from_environ().is_restart:
        return
    view = SyncView(sync)
    hook = view.step_hook
    is_first_step = True

    def has_no_state() -> bool:
        return bool(view.local_step == 0 and view.manager.current_step() == 0)

    def after_step(*hook_args: Any) -> None:
        nonlocal is_first_step
        if is_first_step and has_no_state():
            view.skip_to_sync()
        is_first_step = False
        hook(*hook_args)

    torchft_patches.set_sync_hook(sync, after_step)


def _check_process_group(sync: Any) -> None:
    """Raises UsageError if the replica has several ranks and no process group.

    torchft only connects equal ranks of different replicas.
    """
    ranks = ManagerView(SyncView(sync).manager).ranks_per_replica
    if ranks > 1 and not torch.distributed.is_initialized():
        raise UsageError(
            f"the {ranks} ranks of this replica do not share gradients, so each would train its own model: add "
            "`torch.distributed.init_process_group()` and `model = torch.nn.parallel.DistributedDataParallel(model)` "
            f"before creating the {type(sync).__name__}, or use one rank per replica (--ranks-per-node 1)"
        )


def _check_fragments(sync: Any) -> None:
    """Raises UsageError if a trained parameter is in two fragments, and watches the parameters that are in none."""
    trained = {parameter for parameter in parameters_of(SyncView(sync).inner_optimizer) if parameter.requires_grad}
    places: dict[torch.Tensor, str] = {}
    for fragment in fragments(sync):
        for name, parameter in fragment.module.named_parameters():
            place = f"`{name}` of fragment {fragment.index}"
            if parameter in places and parameter.requires_grad:
                raise UsageError(
                    f"DiLoCo's fragments overlap: {places[parameter]} is also {place}, so its updates would be "
                    "applied twice and the training would diverge",
                    "put modules with tied weights into the same fragment, or pass disjoint torch.nn.ParameterLists",
                )
            places[parameter] = place
    missing = trained - places.keys()
    if missing and RankInfo.from_environ().replicas > 1:
        _watch_unsynchronized(sync, missing)


def _watch_unsynchronized(sync: Any, missing: set[torch.Tensor]) -> None:
    """Refuses a new training in which one of these parameters gets a gradient, and warns in a resumed training.

    It waits for the first commit, because a replica may learn only from its peers that the training has begun earlier.
    """
    view = SyncView(sync)
    first_syncs: int | None = None  # at the first step, by which the script has loaded any state

    def before_step(*_: Any) -> None:
        nonlocal first_syncs
        syncs = view.manager.current_step()
        if first_syncs is None:
            first_syncs = syncs
        if not syncs or not any(parameter.grad is not None for parameter in missing):
            return
        cause = f"DiLoCo's fragments lack {len(missing)} trained parameters, so these differ between the replicas"
        hint = "add them to a fragment. If each replica is to have its own, give them an optimizer of their own"
        if (first_syncs, syncs) == (0, 1):
            refusal.refuse(cause, hint)
        warn("unsynchronized_parameters", f"{cause}; {hint}")

    view.inner_optimizer.register_step_pre_hook(before_step)


class DiLoCo(upstream.DiLoCo):  # type: ignore[misc]
    """A DiLoCo that retries a failed sync step instead of discarding the interval's work.

    With several inner optimizers, pass the one that steps last. Another one that steps after it raises a UsageError.

    Args:
        *args: Passed to `torchft.local_sgd.DiLoCo`.
        **kwargs: Passed to `torchft.local_sgd.DiLoCo`.

    Raises:
        TypeError: The manager is not a `slurm_ft.train.ft.Manager`.
        UsageError: Fragments overlap, or the replica has several ranks and torch.distributed is not initialized.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        check_libraries()
        super().__init__(*args, **kwargs)
        _check_process_group(self)
        _check_fragments(self)
        retry_failed_syncs(self)
        _sync_early_after_restart(self)
        refuse_later_optimizers(self)


class LocalSGD(upstream.LocalSGD):  # type: ignore[misc]
    """A LocalSGD that retries a failed sync step.

    Args:
        *args: Passed to `torchft.local_sgd.LocalSGD`.
        **kwargs: Passed to `torchft.local_sgd.LocalSGD`.

    Raises:
        TypeError: The manager is not a `slurm_ft.train.ft.Manager`.
        UsageError: The replica has several ranks, and torch.distributed is not initialized.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        check_libraries()
        super().__init__(*args, **kwargs)
        _check_process_group(self)
        retry_failed_syncs(self)
        _sync_early_after_restart(self)


class _RetryingHook:
    """Runs the optimizer hook of a DiLoCo or LocalSGD, and repeats its sync step if that fails."""

    def __init__(self, sync: Any, manager: Manager) -> None:
        self._sync = SyncView(sync)
        self._manager = manager
        # Skip earlier patches of this instance, so that retries do not nest.
        self._hook = self._sync.original_step_hook
        self._uncommitted: tuple[FragmentView, dict[str, torch.Tensor]] | None = None
        torchft_patches.on_local_weights_discarded(sync, self._keep_uncommitted)

    def after_step(self, *hook_args: Any) -> None:
        """Counts a training step. At the end of an interval, runs the sync step and retries it if the vote fails."""
        with self._manager.local_step():
            syncs_before = self._manager.syncs
            self._hook(*hook_args)
            has_voted = self._manager.syncs > syncs_before
            if has_voted and not self._manager.committed:
                self._handle_failed_vote(*hook_args)

    def _handle_failed_vote(self, *hook_args: Any) -> None:
        """Retries the sync step. For torchft's `max_retries`, all its tries count as one."""
        view = ManagerView(self._manager)
        failures = view.commit_failures
        limit = view.max_retries
        view.max_retries = None
        try:
            self._retry_until_committed(*hook_args)
        finally:
            self._uncommitted = None
            view.max_retries = limit
        if not self._manager.committed:
            view.commit_failures = failures
            is_diloco = bool(fragments(self._sync.target))
            if is_diloco:  # LocalSGD keeps its work
                self._manager.on_sync_event(SyncEvent.INTERVAL_DROPPED)

    def _retry_until_committed(self, *hook_args: Any) -> None:
        """Repeats the sync step until it commits, or MAX_TRIES votes in a row have failed with no link to blame."""
        failed_tries = 0
        while not self._manager.committed:
            self._manager.on_sync_event(SyncEvent.TRY_FAILED, self._manager.members)
            if self._manager.link_failed:  # the controller decides how long to retry
                failed_tries = 0
            else:
                failed_tries += 1
            if failed_tries == MAX_TRIES:
                return
            logger.warning("the sync step failed; retrying")
            report_retry()
            self._retry(*hook_args)

    def _keep_uncommitted(self, fragment: FragmentView, weights: dict[str, torch.Tensor]) -> None:
        """Keeps the local weights that torchft discards after a failed vote, for `_retry`."""
        if self._manager.committed:
            self._uncommitted = None
        else:
            self._uncommitted = fragment, weights

    def _retry(self, *hook_args: Any) -> None:
        """Restores the local weights that torchft has rolled back, and runs the sync step again."""
        if self._uncommitted is None:  # LocalSGD does not roll back
            self._sync.target.sync()
            return
        fragment, weights = self._uncommitted
        with torch.no_grad():
            for name, parameter in fragment.module.named_parameters():
                local(parameter.detach()).copy_(weights.pop(name))  # frees it before the retry makes a new copy
        self._sync.skip_to_sync()
        for _ in range(self._sync.delay + 1):  # from the start of the all-reduce to its commit
            self._hook(*hook_args)


def refuse_later_optimizers(diloco: Any) -> None:
    """Refuses an optimizer that updates the model after the inner optimizer, with gradients of the same backward pass.

    A sync step runs within the inner optimizer's step and clears the gradients, so the other would lose that update.
    LocalSGD leaves the gradients alone, and needs no such check. Call it before entering the DiLoCo's context.
    """
    order = _StepOrder(diloco)
    torchft_patches.set_sync_hook(diloco, order.after_inner_step)
    _orders.add(order)
    gradients.after_backward.subscribe(_after_backward)
    observer.before_update.subscribe(_before_update)


class _StepOrder:
    """Judges each optimizer by its first step, so later steps cost nothing for each parameter."""

    def __init__(self, diloco: Any) -> None:
        self._sync = SyncView(diloco)
        self._hook = self._sync.step_hook
        # By ID, because an optimizer need not be hashable.
        self._judged: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._has_stepped = False
        self._is_resumed = False
        self.follows_inner_step = False
        """Whether the inner optimizer has stepped since the last backward pass."""

    def after_inner_step(self, *hook_args: Any) -> None:
        if not self._has_stepped:  # before a heal can change the step
            self._is_resumed = self._sync.manager.current_step() > 0
        self._has_stepped = True
        self.follows_inner_step = False  # the outer optimizer steps within the hook
        self._hook(*hook_args)
        self.follows_inner_step = True

    def before_update(self, optimizer: Any) -> None:
        if optimizer is self._sync.inner_optimizer or id(optimizer) in self._judged:
            return
        if self.follows_inner_step and self._updates_model(optimizer):
            self._refuse(type(optimizer).__name__)
        self._judged[id(optimizer)] = optimizer

    def _updates_model(self, optimizer: Any) -> bool:
        updated = set(parameters_of(optimizer))
        return any(not updated.isdisjoint(part.module.parameters()) for part in fragments(self._sync.target))

    def _refuse(self, name: str) -> None:
        inner = type(self._sync.inner_optimizer).__name__
        text = f"{name} steps after DiLoCo's inner optimizer ({inner}), so it loses its update in each sync step"
        hint = f"move the step() of {name} before that of the inner optimizer"
        if not self._is_resumed:
            refusal.raise_and_end_run(text, hint)
        warn("later_optimizer", f"{text}; {hint}")


def _after_backward() -> None:
    for order in list(_orders):
        order.follows_inner_step = False


def _before_update(optimizer: Any, step: int) -> None:
    for order in list(_orders):
        order.before_update(optimizer)


def _fits_in_bucket(weight: torch.Tensor) -> bool:
    return bool(is_plain(weight) and weight.is_contiguous() and weight.numel() > 0)


class FragmentSync:
    """Gives a DiLoCo sync step the result of torchft's with fewer transfers, and no more GPU memory at its peak.

    torchft uploads the shared weights twice: for the pseudo-gradients, and again for the outer step. Here the first
    upload stays on the GPU, in the room that torchft's copy of the local weights takes later. torchft also reduces each
    parameter by itself, or copies them all into buckets. Here the pseudo-gradients are computed directly into buckets.

    A fragment still reduces each parameter by itself with `fragment_sync_delay` or `should_quantize`, or if its
    parameters are frozen, empty, not contiguous, or on several devices.

    The methods replace three parts of a fragment's sync step. They run in the order in which they are defined.
    """

    def __init__(self, fragment: FragmentView) -> None:
        self._fragment = fragment
        self._buckets: list[torch.Tensor] = []
        self._uploaded: dict[str, torch.Tensor] = {}

    def _weights(self) -> dict[str, torch.Tensor]:
        """Returns the local shards, with the largest last."""
        weights = [(name, local_shard(parameter)) for name, parameter in self._fragment.module.named_parameters()]
        return dict(sorted(weights, key=lambda item: item[1].nbytes))

    def applies(self) -> bool:
        """Returns whether the fragment can use this class. Equal ranks of all replicas agree on that."""
        fragment = self._fragment
        if fragment.delay or fragment.quantizes:  # the room is needed for activations, or for the quantized copies
            return False
        # Nobody clears the gradient of a frozen parameter, so its bucket would never be freed.
        if not all(parameter.requires_grad for parameter in fragment.module.parameters()):
            return False
        weights = self._weights().values()
        devices = {weight.device for weight in weights}
        return len(devices) == 1 and all(_fits_in_bucket(weight) for weight in weights)

    def compute_gradients(self) -> None:
        """Uploads the shared weights, and computes the pseudo-gradients directly into buckets."""
        fragment = self._fragment
        fragment.gradients.clear()  # those of a failed try
        names, weights = zip(*self._weights().items(), strict=True)
        # The allocator and the timeout of a collective must cope with the largest shard anyway.
        bucket_bytes = max(BUCKET_BYTES, weights[-1].nbytes)
        for bucket in buckets(weights, bucket_bytes):
            members = [weights[index] for index in bucket]
            elements = sum(member.numel() for member in members)
            self._buckets.append(members[0].new_empty(elements))
            for index, gradient in zip(bucket, unflatten(self._buckets[-1], members), strict=True):
                name = names[index]
                self._uploaded[name] = fragment.original_parameters[name].to(gradient.device)
                fragment.gradients[name] = torch.sub(self._uploaded[name], weights[index], out=gradient)
        # The exchange needs room for one more shard, so the largest is uploaded again.
        self._uploaded[names[-1]] = fragment.original_parameters[names[-1]]

    def start_averages(self) -> None:
        """Starts the all-reduce of each bucket."""
        while self._buckets:
            self._fragment.pending_work.append(self._fragment.manager.allreduce(self._buckets.pop()))

    def exchange_weights(self) -> bool:
        """Sets the local weights aside, and gives the model the shared ones. Returns False outside a sync step."""
        if not self._uploaded:
            return False
        for name, weight in self._weights().items():
            self._fragment.local_parameters[name] = weight.clone()
            weight.copy_(self._uploaded.pop(name))
        return True

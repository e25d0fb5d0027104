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
from typing import Any

import torch
import torch.distributed
from torchft import local_sgd as upstream  # this form works while torchft.local_sgd is still being imported

from slurm_ft.errors import UsageError
from slurm_ft.train.notices import warn
from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.patches.torchft_internals import FragmentView, ManagerView, SyncView, fragments
from slurm_ft.train.replicas.fragment_sync import FragmentSync
from slurm_ft.train.replicas.healing.catch_up.interval import Interval
from slurm_ft.train.replicas.later_optimizers import refuse_later_optimizers
from slurm_ft.train.replicas.manager import Manager
from slurm_ft.train.replicas.sync_state import SyncEvent
from slurm_ft.train.runtime import refusal
from slurm_ft.train.runtime.guards.libraries import check_libraries
from slurm_ft.train.runtime.progress import report_retry
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.state.shards import local, parameters_of

__all__ = ["DiLoCo", "LocalSGD"]

logger = logging.getLogger(__name__)

MAX_TRIES = 3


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

"""Decides when an evicted pod may exit, and requests a checkpoint first if the run needs one.

The pod waits for the label MAY_EXIT (termination.py).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import Replica, State
from slurm_ft.launch.base import StopRequests, SupervisorView
from slurm_ft.launch.kubernetes.api import Api
from slurm_ft.launch.kubernetes.manifests import MAY_EXIT, Manifest
from slurm_ft.launch.kubernetes.pods import PodCache
from slurm_ft.launch.kubernetes.status import is_evicted, is_terminating
from slurm_ft.launch.kubernetes.termination import run_outlasts


@dataclass
class _Eviction:
    """The eviction of one pod.

    Attributes:
        may_wait: Whether the pod waits to be released. It does not if the whole run is being deleted.
        save_requested_at: When a checkpoint was requested for it, or None.
    """

    may_wait: bool
    save_requested_at: float | None = None


class Evictions:
    """Follows the evicted pods of a run. `owners` maps the pods of the current job steps to their replicas."""

    def __init__(
        self,
        spec: RunSpec,
        api: Api,
        pods: PodCache,
        supervisor: SupervisorView,
        stopper: StopRequests,
        owners: Callable[[], Mapping[str, Replica]],
    ) -> None:
        self._spec = spec
        self._api = api
        self._pods = pods
        self._supervisor = supervisor
        self._stopper = stopper
        self._owners = owners
        self._known: dict[str, _Eviction] = {}  # by the name of the pod

    async def release(self, evicted: Mapping[str, Manifest]) -> None:
        """Lets evicted pods exit, after a checkpoint if one is needed."""
        await self._record_new(evicted)
        waiting = {name: pod for name, pod in evicted.items() if self._is_waiting(name, pod)}
        if not waiting:
            return
        owners = self._owners()
        training = {name for name in waiting if name in owners and owners[name].state is State.TRAINING}
        self._save_if_needed({name: waiting[name] for name in training}, owners)
        saving = {name for name in training if self._is_saving(name, owners[name])}
        for name in waiting:
            if name not in saving:
                await asyncio.to_thread(self._api.patch, "Pod", name, {"metadata": {"labels": {MAY_EXIT: "true"}}})

    async def _record_new(self, evicted: Mapping[str, Manifest]) -> None:
        """Records the evictions that are not known yet. One request to the API covers all of them."""
        new = evicted.keys() - self._known.keys()
        if not new:
            return
        may_wait = await asyncio.to_thread(run_outlasts, self._api, evicted[min(new)])
        for name in new:
            self._known[name] = _Eviction(may_wait)

    def _is_waiting(self, name: str, pod: Manifest) -> bool:
        return self._known[name].may_wait and MAY_EXIT not in pod["metadata"]["labels"]

    def _save_if_needed(self, training: Mapping[str, Manifest], owners: Mapping[str, Replica]) -> None:
        """Requests one checkpoint for those of these pods that have had none, unless the other replicas train on."""
        program = self._spec.replica
        # A program that exits after its save signal would appear to have finished.
        can_save = not program.save_signal or program.periodic_signal
        unsaved = [name for name in training if self._known[name].save_requested_at is None]
        if not unsaved or not can_save or self._others_train_on(owners):
            return
        now = time.monotonic()
        for name in unsaved:
            self._known[name].save_requested_at = now
        first = min(unsaved)
        self._request_save(first, training[first])

    def _request_save(self, name: str, pod: Manifest) -> None:
        """Requests a checkpoint, which may use the pod's grace period except for the time to stop its ranks."""
        policy = self._spec.policy
        grace = pod["spec"].get("terminationGracePeriodSeconds", 0)
        self._stopper.save(f"pod {name} is being evicted", max(policy.save_within, grace - policy.stop_grace))

    def _others_train_on(self, owners: Mapping[str, Replica]) -> bool:
        """Returns whether a quorum stays. Fewer replicas have the state too, but may be unable to save it later."""
        state = self._supervisor.state
        pods = self._pods.current
        staying = {name for name, pod in pods.items() if not is_terminating(pod) and not is_evicted(pod)}
        leaving = {replica.id for name, replica in owners.items() if name not in staying}
        others = sum(replica.state is State.TRAINING and replica.id not in leaving for replica in state.replicas)
        return state.uses_torchft and others >= state.required_replicas(self._spec.policy.min_replicas)

    def _is_saving(self, name: str, replica: Replica) -> bool:
        """Returns whether the replica of an evicted pod may still be writing its checkpoint."""
        state = self._supervisor.state
        return self._may_be_saving_on_signal(name) or state.save is not None or state.is_writing(replica)

    def _may_be_saving_on_signal(self, name: str) -> bool:
        """Returns True for all of `save_within`, because a program that saves on a signal cannot confirm it."""
        requested_at = self._known[name].save_requested_at
        if not self._spec.replica.save_signal or requested_at is None:
            return False
        return time.monotonic() - requested_at < self._spec.policy.save_within

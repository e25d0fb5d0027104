"""Keeps a run in step with Kubernetes: records each pod's node, and responds to evictions and a suspended Job.

An evicted pod waits for the label MAY_EXIT (termination.py). It gets it after a checkpoint, if the run needs one.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

from slurm_ft.core.events import Kind
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import STEP_EXISTS, Replica, State
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.launch.base import StandbyRequest, StepRequest, StopRequests, SupervisorView
from slurm_ft.launch.kubernetes.api import Api, Busy, RequestRefused
from slurm_ft.launch.kubernetes.manifests import EPOCH, HOST, KILL_GRACE, MAY_EXIT, STEP, Manifest
from slurm_ft.launch.kubernetes.pods import PodCache, pod_names
from slurm_ft.launch.kubernetes.status import exit_status, is_evicted, is_suspended, is_terminating, node_of
from slurm_ft.launch.kubernetes.termination import run_outlasts
from slurm_ft.run_folder.paths import RunPaths

POD_INTERVAL = 0.25
"""Seconds between scans of the pod cache, which need no API request."""
JOB_INTERVAL = 2.0
REFUSED_INTERVAL = 600.0


class PodSource(Protocol):
    """The launcher's view of the run's pods. `run` is the name of the Job."""

    run: str
    api: Api
    pods: PodCache


@dataclass
class _Eviction:
    """The eviction of one pod.

    Attributes:
        may_wait: Whether the pod waits to be released. It does not if the whole run is being deleted.
        save_requested_at: When a checkpoint was requested for it, or None.
    """

    may_wait: bool
    save_requested_at: float | None = None


class _Evictions:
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


class KubernetesWatch:
    """A service of the controller whose lease has the number `epoch`."""

    def __init__(
        self,
        paths: RunPaths,
        spec: RunSpec,
        launcher: PodSource,
        supervisor: SupervisorView,
        stopper: StopRequests,
        epoch: int,
    ) -> None:
        self._paths = paths
        self._spec = spec
        self._launcher = launcher
        self._api = launcher.api
        self._supervisor = supervisor
        self._stopper = stopper
        self._epoch = epoch
        self._evictions = _Evictions(spec, launcher.api, launcher.pods, supervisor, stopper, self._owners)

    async def run(self) -> None:
        await asyncio.gather(self._watch_job(), self._watch_pods())

    def avoided_nodes(self) -> frozenset[str]:
        """Returns the nodes that new pods must stay off.

        This includes nodes that have just gone silent, because the scheduler uses a dead node for another minute.
        """
        state = self._supervisor.state
        hosts = list(state.lost)
        for replica in state.replicas:
            if replica.failure and not replica.failure.launch:
                hosts += replica.suspects
        return state.bad_nodes | {state.nodes[host] for host in hosts if host in state.nodes}

    def is_usable(self, standby: StandbyRequest) -> bool:
        """Returns False for a standby that is being deleted, or whose node was found bad after it started."""
        pod = self._launcher.pods.current.get(pod_names(self._launcher.run, standby)[standby.host])
        return pod is not None and not is_terminating(pod) and node_of(pod) not in self.avoided_nodes()

    async def _watch_job(self) -> None:
        while not self._supervisor.state.stop:
            try:
                if is_suspended(await asyncio.to_thread(self._api.get, "Job", self._launcher.run)):
                    self._stopper.stop("the Job was suspended", EXIT_TRY_AGAIN)
            except Busy as error:
                await asyncio.sleep(error.retry_after)
            except RequestRefused as error:
                effect = "suspending the Job will not stop this run, and a deleted pod will not save"
                self._supervisor.note(f"{effect}: {error.message}; {error.hint}")
                await asyncio.sleep(REFUSED_INTERVAL)
            await asyncio.sleep(JOB_INTERVAL)

    async def _watch_pods(self) -> None:
        while True:
            with contextlib.suppress(Busy, RequestRefused):  # the next scan repeats the request
                await self.scan()
            await asyncio.sleep(POD_INTERVAL)

    async def scan(self) -> None:
        """Records new placements, deletes obsolete pods, and releases evicted ones."""
        pods = dict(self._launcher.pods.current)
        owners = self._owners()
        avoided = self.avoided_nodes()
        obsolete = [name for name, pod in pods.items() if name not in owners and self._is_obsolete(pod, avoided)]
        for name, pod in pods.items():
            if name in owners or (name not in obsolete and self._is_on_spare(pod)):
                self._record_placement(name, pod)
        for name in obsolete:
            await asyncio.to_thread(self._api.delete, "Pod", name, KILL_GRACE)
        await self._evictions.release({name: pod for name, pod in pods.items() if is_evicted(pod)})

    def _is_on_spare(self, pod: Manifest) -> bool:
        """Returns whether the pod is the standby of a spare node, and is not being deleted."""
        if not _is_standby(pod) or is_terminating(pod):
            return False
        return pod["metadata"]["labels"].get(HOST) in self._supervisor.state.spares

    def _record_placement(self, name: str, pod: Manifest) -> None:
        """Records the Kubernetes node that the pod runs on, unless the run knows it already."""
        host = pod["metadata"]["labels"].get(HOST)
        node = node_of(pod)
        if node and self._supervisor.state.nodes.get(host) != node:
            self._supervisor.record(Kind.HOST_PLACED, host=host, node=node, pod=name)

    def _owners(self) -> dict[str, Replica]:
        """Maps the pods of the current job steps to their replicas."""
        owners: dict[str, Replica] = {}
        for replica in self._supervisor.state.replicas:
            if replica.state in STEP_EXISTS:
                request = StepRequest(self._paths, replica.id, replica.step, replica.hosts, replica.step_name)
                owners |= dict.fromkeys(pod_names(self._launcher.run, request).values(), replica)
        return owners

    def _is_obsolete(self, pod: Manifest, avoided: frozenset[str]) -> bool:
        """Returns True for a head that has lost the lease, and for a standby that no replica will use."""
        labels = pod["metadata"]["labels"]
        if is_terminating(pod) or exit_status(pod) is not None:
            return False
        if EPOCH in labels:
            return int(labels[EPOCH]) < self._epoch
        if not _is_standby(pod):
            return False
        if node_of(pod) in avoided:
            return True
        if self._spec.replica.standby == "all":
            return False
        # A standby that was not ready in time holds the GPUs that the replica's own pod needs.
        launched = (replica for replica in self._supervisor.state.replicas if replica.state in STEP_EXISTS)
        return any(labels[HOST] in replica.hosts for replica in launched)


def _is_standby(pod: Manifest) -> bool:
    return str(pod["metadata"]["labels"].get(STEP, "")).startswith(StandbyRequest.PREFIX)

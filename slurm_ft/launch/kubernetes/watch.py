"""Keeps a run in step with Kubernetes: records each pod's node, and responds to evictions and a suspended Job."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Protocol

from slurm_ft.core.events import Kind
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import STEP_EXISTS, Replica
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.launch.base import StandbyRequest, StepRequest, StopRequests, SupervisorView
from slurm_ft.launch.kubernetes.api import Api, Busy, RequestRefused
from slurm_ft.launch.kubernetes.evictions import Evictions
from slurm_ft.launch.kubernetes.manifests import EPOCH, HOST, KILL_GRACE, STEP, Manifest
from slurm_ft.launch.kubernetes.pods import PodCache, pod_names
from slurm_ft.launch.kubernetes.status import exit_status, is_evicted, is_suspended, is_terminating, node_of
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
        self._evictions = Evictions(spec, launcher.api, launcher.pods, supervisor, stopper, self._owners)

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

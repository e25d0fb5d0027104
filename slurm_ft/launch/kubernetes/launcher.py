"""The Launcher for Kubernetes: turns a request for a job step into pods, and creates, watches and deletes them."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_LAUNCH
from slurm_ft.launch.base import (
    Ended,
    KeeperStepRequest,
    Launchable,
    Launcher,
    Service,
    Session,
    StandbyRequest,
    StepRequest,
    StopRequests,
    SupervisorView,
)
from slurm_ft.launch.coupling import CoupledStep
from slurm_ft.launch.kubernetes.api import Api, Busy, RequestRefused
from slurm_ft.launch.kubernetes.entry import ENTRY, SECRET_DIR
from slurm_ft.launch.kubernetes.manifests import (
    CANCELLED,
    KILL_GRACE,
    POD_FILE,
    RUN,
    Manifest,
    avoid_nodes,
    exclude_nodes,
    step_pod,
)
from slurm_ft.launch.kubernetes.pods import RETRY_DELAY, PodCache, pod_names
from slurm_ft.launch.kubernetes.status import exit_status, is_evicted, is_unschedulable, node_of, pending_reason
from slurm_ft.launch.kubernetes.watch import KubernetesWatch
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import read_json
from slurm_ft.util.own_python import own_python

QUOTA_RETRY_DELAY = 10.0
"""Seconds before retrying a pod that the namespace's quota rejected."""
DELETE_TIMEOUT = 5.0
"""Seconds to wait for deleted pods to exit before assuming that their node is lost."""
EXCLUSION_TIMEOUT = 60.0
"""Seconds that a pod may be unschedulable before the run's excluded nodes get another try."""
FORCE = 0
"""The grace period that removes a pod from the API at once, although its processes may still run."""


def hosts(count: int) -> list[str]:
    """Returns the names that stand for a run's nodes. A name stays the same when its pod is replaced."""
    return [f"pod{index}" for index in range(count)]


class KubernetesLauncher(Launcher):
    """Launches each job step as a group of pods, one for each agent.

    Keepers get no job step of their own: pods cannot share memory, so each agent's pod also runs its keeper.
    """

    can_probe_hosts = False  # a pod's address disappears with it, and the API server reports its exit

    def __init__(self, spec: RunSpec, session: Session) -> None:
        super().__init__()
        self._spec = spec
        self.run = session.job_id
        self.api = Api()
        self._template = read_json(Path(SECRET_DIR, POD_FILE))
        self.pods = PodCache(self.api, f"{RUN}={self.run}")
        self._watch: KubernetesWatch | None = None
        # The hosts of each job step whose pods could not be scheduled, because the avoided nodes were excluded.
        self._unschedulable: set[tuple[str, ...]] = set()

    def watch(self, paths: RunPaths, supervisor: SupervisorView, stopper: StopRequests, epoch: int) -> list[Service]:
        self._watch = KubernetesWatch(paths, self._spec, self, supervisor, stopper, epoch)
        return [self._watch.run]

    def is_usable(self, standby: StandbyRequest) -> bool:
        return self._watch is None or self._watch.is_usable(standby)

    def launch(self, request: Launchable) -> KubernetesStep:
        """Creates the pods of a job step, and keeps them off the nodes that the run avoids.

        Those nodes are normally excluded. If a replica's pods then cannot be scheduled, its next launch only prefers
        other nodes. So as on Slurm, a replica gets an avoided node if there is no other.
        """
        manifests = self._manifests(request)
        avoided = self._watch.avoided_nodes() if self._watch else frozenset()
        on_no_room = None
        if request.hosts in self._unschedulable:
            self._unschedulable.remove(request.hosts)  # only this launch may use an avoided node
            for manifest in manifests:
                avoid_nodes(manifest, avoided)
        else:
            for manifest in manifests:
                exclude_nodes(manifest, avoided)
            if avoided and isinstance(request, StepRequest):
                on_no_room = partial(self._unschedulable.add, request.hosts)
        return KubernetesStep(self.api, self.pods, manifests, self.note, new=True, on_no_room=on_no_room)

    def health_check_command(self, host: str, command: str) -> None:
        """Returns None: a spare's GPUs belong to its standby agent, which runs the health check itself."""

    def adopt(self, request: Launchable, pid: int) -> KubernetesStep:
        return KubernetesStep(self.api, self.pods, self._manifests(request), self.note, new=False)

    def _manifests(self, request: Launchable) -> list[Manifest]:
        return [
            step_pod(self._template, name, request.name, host, self._command(request, host), os.environ)
            for host, name in pod_names(self.run, request).items()
        ]

    def _command(self, request: Launchable, host: str) -> list[str]:
        """Returns a pod's command: the entry point, followed by the commands of the agent and, if any, the keeper."""
        agent = [*request.agent_argv(), f"--host={host}"]
        keeper_argv: list[str] = []
        if self._spec.replica.keeper != "off":
            keeper = KeeperStepRequest(request.paths, (host,), 1, self._spec.policy.orphan_timeout)
            keeper_argv = ["--", *keeper.agent_argv(), f"--host={host}"]
        return [*own_python(), "-m", ENTRY, str(request.log), "--", *agent, *keeper_argv]


class KubernetesStep(CoupledStep):
    """The pods of a job step. If one pod fails, the others are deleted."""

    pid = 0

    def __init__(
        self,
        api: Api,
        pods: PodCache,
        manifests: Sequence[Manifest],
        note: Callable[[str], None],
        new: bool,
        on_no_room: Callable[[], None] | None = None,
    ) -> None:
        """If `on_no_room` is given, it is called and the job step ends when a pod stays unschedulable."""
        self._on_no_room = on_no_room
        self._unschedulable_since: float | None = None  # only with `on_no_room`
        self._eviction: Ended | None = None
        self._api = api
        self._pods = pods
        self._note = note
        self._manifests = {str(manifest["metadata"]["name"]): manifest for manifest in manifests}
        self._changed = asyncio.Event()
        self._cancelled = False
        self._last_message: str | None = None
        for name in self._manifests:
            pods.watch(name, self._changed.set)
        self._force_delete_task: asyncio.Task[None] | None = None
        self._create_task = asyncio.ensure_future(self._create_pods()) if new else None

    async def wait(self) -> Ended:
        ended = None
        if self._create_task is not None:
            ended = await self._create_task
        else:
            self._eviction = await self._missed_eviction()
        if ended is None:
            ended = await self._watch_pods()
        await self._clean_up()
        return self._eviction or ended

    async def _watch_pods(self) -> Ended:
        """Waits until the job step has a result, and meanwhile tells the user why its pods are pending."""
        while True:
            self._changed.clear()
            pods = {name: await self._pods.get(name) for name in self._manifests}
            if self._eviction is None:
                self._eviction = _eviction(pods)  # remembered, because the pod is about to disappear
            ended = step_result(pods, self._cancelled)
            if ended is not None:
                break
            self._update_room_timer(pods)
            if self._is_out_of_room():
                ended = self._give_up_on_room()
                break
            self._report(_first_pending_reason(pods))
            # No pod changes while one stays unschedulable, so EXCLUSION_TIMEOUT needs polling.
            is_waiting_for_room = self._unschedulable_since is not None
            await self._pause(RETRY_DELAY if is_waiting_for_room else None)
        failed = None if self._cancelled else _first_failed(pods)
        if failed is not None:
            await self._agent_failed(failed, self._eviction or ended)
        return ended

    async def _missed_eviction(self) -> Ended | None:
        """Looks for an adopted pod that was removed together with the head. A pod that has crashed stays listed."""
        for name in self._manifests:
            if await self._pods.get(name) is None:
                return Ended(None, f"pod {name} was deleted", evicted=True)
        return None

    def _update_room_timer(self, pods: Mapping[str, Manifest | None]) -> None:
        """Starts the timer when a pod becomes unschedulable, and stops it once none is."""
        lacks_room = any(pod and is_unschedulable(pod) for pod in pods.values())
        if self._on_no_room is None or not lacks_room:
            self._unschedulable_since = None
        elif self._unschedulable_since is None:
            self._unschedulable_since = time.monotonic()

    def _is_out_of_room(self) -> bool:
        since = self._unschedulable_since
        return since is not None and time.monotonic() - since >= EXCLUSION_TIMEOUT

    def _give_up_on_room(self) -> Ended:
        """Calls `on_no_room`, and returns the job step's result."""
        assert self._on_no_room is not None
        self._on_no_room()
        return Ended(None, "no other node has room, so the excluded nodes get another try", unanswered=True)

    async def terminate(self) -> None:
        self._cancelled = True
        await self._delete(None)

    async def kill(self, unreachable: bool = False) -> None:
        self._cancelled = True
        self._changed.set()
        await self._delete(FORCE if unreachable else KILL_GRACE)
        if self._force_delete_task is None:
            self._force_delete_task = asyncio.ensure_future(self._force_delete_later())

    async def _force_delete_later(self) -> None:
        """Force-deletes pods that remain after DELETE_TIMEOUT, because a lost node never confirms their exit."""
        await asyncio.sleep(DELETE_TIMEOUT)
        if await self._has_live_pods():
            await self._delete(FORCE)

    async def _has_live_pods(self) -> bool:
        """Returns whether any pod of the job step is still pending or running."""
        pods = [await self._pods.get(name) for name in self._manifests]
        return any(pod is not None and exit_status(pod) is None for pod in pods)

    async def _create_pods(self) -> Ended | None:
        """Creates the pods. Returns None on success, or the job step's result if it was rejected or cancelled."""
        for manifest in self._manifests.values():
            while not self._cancelled:
                try:
                    self._pods.record_created(await asyncio.to_thread(self._create, manifest))
                    break
                except Busy as error:
                    self._report(error.message)
                    await self._pause(max(RETRY_DELAY, error.retry_after))
                except RequestRefused as error:
                    if not error.is_quota_exceeded:
                        return Ended(EXIT_LAUNCH, error.message)
                    self._report(error.message)
                    await self._pause(QUOTA_RETRY_DELAY)
        return Ended(None, "the job step was cancelled") if self._cancelled else None

    def _create(self, manifest: Manifest) -> Manifest:
        """Creates a pod, or returns it if an earlier request created it but lost the response."""
        try:
            return self._api.create(manifest)
        except RequestRefused as error:
            if error.status != 409:
                raise
            if existing := self._api.get("Pod", manifest["metadata"]["name"]):
                return existing
            raise Busy(error.message) from None

    async def _pause(self, seconds: float | None) -> None:
        """Sleeps for `seconds`, or until a pod changes or the job step is killed."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._changed.wait()
        self._changed.clear()

    def _report(self, message: str | None) -> None:
        """Tells the user why a pod is not starting, unless the reason is unchanged."""
        if message and message != self._last_message:
            self._note(message)
        self._last_message = message

    async def _clean_up(self) -> None:
        """Deletes the pods and waits for their exit. Their output is already in the run folder."""
        await self._delete(KILL_GRACE)
        try:
            async with asyncio.timeout(DELETE_TIMEOUT):
                while await self._has_live_pods():
                    await self._changed.wait()
                    self._changed.clear()
        except TimeoutError:
            await self._delete(FORCE)
        for name in self._manifests:
            self._pods.forget(name)

    async def _delete(self, grace: int | None) -> None:
        """Requests deletion of the pods. Errors are ignored, because `wait` repeats the request."""
        for name in self._manifests:
            with contextlib.suppress(Busy, RequestRefused):
                if grace is None:  # it would look like a preemption
                    await asyncio.to_thread(self._api.patch, "Pod", name, {"metadata": {"labels": {CANCELLED: "true"}}})
                await asyncio.to_thread(self._api.delete, "Pod", name, grace)


def _first_failed(pods: Mapping[str, Manifest | None]) -> int | None:
    """Returns the index of the first pod that has failed or vanished."""
    for index, pod in enumerate(pods.values()):
        if pod is None:
            return index
        ended = exit_status(pod)
        if ended and ended.code:
            return index
    return None


def _first_pending_reason(pods: Mapping[str, Manifest | None]) -> str | None:
    for pod in filter(None, pods.values()):
        if reason := pending_reason(pod):
            return f"{reason} (`--timeout launch=` sets how long it may wait)"
    return None


def _eviction(pods: Mapping[str, Manifest | None]) -> Ended | None:
    for name, pod in pods.items():
        if pod and is_evicted(pod):
            return Ended(None, f"pod {name} was evicted from {node_of(pod)}", evicted=True, node=node_of(pod))
    return None


def step_result(pods: Mapping[str, Manifest | None], cancelled: bool) -> Ended | None:
    """Returns the job step's result once a pod has failed or vanished, or all pods have succeeded; else None."""
    exits = [ended for pod in pods.values() if pod is not None and (ended := exit_status(pod))]
    for ended in exits:
        if ended.code:
            return Ended(ended.code, ended.what)
    for name, pod in pods.items():
        if pod is None:
            return Ended(None, "the job step was cancelled" if cancelled else f"pod {name} was deleted")
    if len(exits) < len(pods):
        return None
    return Ended(exits[0].code, exits[0].what)

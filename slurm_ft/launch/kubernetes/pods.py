"""Caches the state of a run's pods. One thread lists and then watches them for all job steps."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Mapping

from slurm_ft.errors import SlurmFTError
from slurm_ft.launch.base import Launchable
from slurm_ft.launch.kubernetes.api import Api, Busy, WatchExpired
from slurm_ft.launch.kubernetes.manifests import Manifest

RETRY_DELAY = 1.0
MAX_RETRY_DELAY = 30.0
"""The upper limit, in seconds, of the exponential backoff after a failed API request."""

log = logging.getLogger("slurm_ft.controller")


class LoopClosed(Exception):
    """The event loop that receives pod updates has closed."""


def pod_names(run: str, request: Launchable) -> dict[str, str]:
    """Maps each node of a job step to the name of its pod."""
    step = f"{run}-{request.name.removeprefix('sft-')}"
    return {host: step if len(request.hosts) == 1 else f"{step}-{index}" for index, host in enumerate(request.hosts)}


class PodCache:
    """The last known state of the pods that match `selector`. Callbacks run in the creator's event loop."""

    def __init__(self, api: Api, selector: str) -> None:
        self._api = api
        self._selector = selector
        self._loop = asyncio.get_running_loop()
        self._pods: dict[str, Manifest] = {}
        self._created_at: dict[str, float] = {}
        self._deleted: set[str] = set()  # a deletion can arrive before the response to the create request
        self._watchers: dict[str, Callable[[], None]] = {}
        self._listed = asyncio.Event()
        threading.Thread(target=self._follow, name="pods", daemon=True).start()

    @property
    def current(self) -> Mapping[str, Manifest]:
        """The known pods by name. Empty until the first list response."""
        return self._pods

    async def get(self, name: str) -> Manifest | None:
        """Returns the pod, or None if it does not exist."""
        if name not in self._created_at:
            await self._listed.wait()
        return self._pods.get(name)

    def record_created(self, pod: Manifest) -> None:
        """Adds a newly created pod, so that an older list response does not make it appear deleted."""
        name = pod["metadata"]["name"]
        self._created_at[name] = time.monotonic()
        if name not in self._deleted:
            self._pods.setdefault(name, pod)

    def watch(self, name: str, changed: Callable[[], None]) -> None:
        self._watchers[name] = changed

    def forget(self, name: str) -> None:
        self._watchers.pop(name, None)
        self._created_at.pop(name, None)
        self._deleted.discard(name)

    def _follow(self) -> None:
        """Runs in its own thread. Only the event loop changes the cache, so it needs no lock."""
        delay = RETRY_DELAY
        while not self._loop.is_closed():
            try:
                listed_at = time.monotonic()
                pods, version = self._api.pods(self._selector)
                self._call_in_loop(self._apply_list, pods, listed_at)
                delay = RETRY_DELAY
                while not self._loop.is_closed():
                    watched_at = time.monotonic()
                    for kind, pod in self._api.watch(self._selector, version):
                        version = pod["metadata"]["resourceVersion"]
                        if kind != "BOOKMARK":
                            self._call_in_loop(self._apply_update, pod, kind == "DELETED")
                    # A proxy may close each watch immediately.
                    time.sleep(max(0.0, watched_at + RETRY_DELAY - time.monotonic()))
            except WatchExpired:
                continue
            except LoopClosed:
                return
            except SlurmFTError as error:
                log.warning("cannot watch the run's pods: %s", error.message)
                time.sleep(max(delay, error.retry_after if isinstance(error, Busy) else 0.0))
                delay = min(2 * delay, MAX_RETRY_DELAY)

    def _call_in_loop(self, callback: Callable[..., None], *arguments: object) -> None:
        try:
            self._loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:
            raise LoopClosed from None

    def _apply_list(self, pods: list[Manifest], listed_at: float) -> None:
        listed = {pod["metadata"]["name"]: pod for pod in pods}
        for name in self._pods.keys() - listed.keys():
            if self._created_at.get(name, 0.0) < listed_at:
                self._apply_update(self._pods[name], gone=True)
        for pod in pods:
            self._apply_update(pod)
        self._listed.set()

    def _apply_update(self, pod: Manifest, gone: bool = False) -> None:
        name = pod["metadata"]["name"]
        if gone:
            self._pods.pop(name, None)
        else:
            self._pods[name] = pod
        if name in self._watchers:
            if gone:
                self._deleted.add(name)
            self._watchers[name]()

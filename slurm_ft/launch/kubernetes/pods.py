"""What the cluster says of a run's pods: a list, and a watch that goes on from it, in one thread for all steps."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable

from slurm_ft.errors import SlurmFTError
from slurm_ft.launch.kubernetes.api import Api, Busy, WatchExpired
from slurm_ft.launch.kubernetes.manifests import Manifest

RETRY_DELAY = 1.0
MAX_RETRY_DELAY = 30.0
"""Seconds before the cluster is asked again when it did not answer: the first time, and at most."""

log = logging.getLogger("slurm_ft.controller")


class LoopClosed(Exception):
    """The loop in which news are told has ended: nobody listens any more."""


class PodCache:
    """The pods with these labels, as they were last heard of. What it tells is told in the loop of its maker."""

    def __init__(self, api: Api, selector: str) -> None:
        self._api, self._selector = api, selector
        self._loop = asyncio.get_running_loop()
        self._pods: dict[str, Manifest] = {}
        self._made: dict[str, float] = {}
        self._gone: set[str] = set()  # perhaps before the answer came that they were made
        self._watchers: dict[str, Callable[[], None]] = {}
        self._listed = asyncio.Event()
        threading.Thread(target=self._follow, name="pods", daemon=True).start()

    async def get(self, name: str) -> Manifest | None:
        """This pod; None where there is none."""
        if name not in self._made:
            await self._listed.wait()
        return self._pods.get(name)

    def made(self, pod: Manifest) -> None:
        """It was created just now: a list that was asked for before does not know it."""
        name = pod["metadata"]["name"]
        self._made[name] = time.monotonic()
        if name not in self._gone:
            self._pods.setdefault(name, pod)

    def watch(self, name: str, changed: Callable[[], None]) -> None:
        self._watchers[name] = changed

    def forget(self, name: str) -> None:
        self._watchers.pop(name, None)
        self._made.pop(name, None)
        self._gone.discard(name)

    def _follow(self) -> None:
        pause = RETRY_DELAY
        while not self._loop.is_closed():
            try:
                began = time.monotonic()
                found, version = self._api.pods(self._selector)
                self._tell(self._take_list, found, began)
                pause = RETRY_DELAY
                while not self._loop.is_closed():
                    asked = time.monotonic()
                    for kind, pod in self._api.watch(self._selector, version):
                        version = pod["metadata"]["resourceVersion"]
                        if kind != "BOOKMARK":
                            self._tell(self._take, pod, kind == "DELETED")
                    time.sleep(max(0.0, asked + RETRY_DELAY - time.monotonic()))  # a proxy may end each watch at once
            except WatchExpired:
                continue
            except LoopClosed:
                return
            except SlurmFTError as error:
                log.warning("the run's pods cannot be watched: %s", error.message)
                time.sleep(max(pause, error.after if isinstance(error, Busy) else 0.0))
                pause = min(2 * pause, MAX_RETRY_DELAY)

    def _tell(self, what: Callable[..., None], *arguments: object) -> None:
        try:
            self._loop.call_soon_threadsafe(what, *arguments)
        except RuntimeError:
            raise LoopClosed from None

    def _take_list(self, found: list[Manifest], began: float) -> None:
        there = {pod["metadata"]["name"]: pod for pod in found}
        for name in self._pods.keys() - there.keys():
            if self._made.get(name, 0.0) < began:
                self._take(self._pods[name], gone=True)
        for pod in found:
            self._take(pod)
        self._listed.set()

    def _take(self, pod: Manifest, gone: bool = False) -> None:
        name = pod["metadata"]["name"]
        if gone:
            self._pods.pop(name, None)
        else:
            self._pods[name] = pod
        if name in self._watchers:
            self._gone |= {name} if gone else set()
            self._watchers[name]()

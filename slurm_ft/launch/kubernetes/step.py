"""Steps as pods: one for each host of a step, which the controller makes and watches itself.

A host of a run is a place here, `pod0` and so on: which node has it, the scheduler says anew for each pod. A place
whose node is lost can be had again on another. What an allocation is elsewhere, the Job of the run's head is here: all
pods belong to it and go with it.

Nothing stands for a step on the head's side. A controller that takes over finds the pods by their names.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence

from slurm_ft.errors import EXIT_LAUNCH
from slurm_ft.launch.base import Ended
from slurm_ft.launch.kubernetes.api import Api, Busy, Refused
from slurm_ft.launch.kubernetes.manifests import Manifest
from slurm_ft.launch.kubernetes.pods import RETRY_DELAY, PodCache
from slurm_ft.launch.kubernetes.status import exit_status, pending_reason

QUOTA_RETRY_DELAY = 10.0
"""Seconds until a pod is asked for again for which the quota had no room."""
DELETE_TIMEOUT = 5.0
"""Seconds in which pods that are killed have ended, unless their node is lost."""


class KubernetesStep:
    """The pods of a step. When one of them fails, the others are taken away."""

    pid = 0

    def __init__(
        self, api: Api, pods: PodCache, manifests: Sequence[Manifest], note: Callable[[str], None], new: bool
    ) -> None:
        self._api, self._pods, self._note = api, pods, note
        self._manifests = {str(made["metadata"]["name"]): made for made in manifests}
        self._changed = asyncio.Event()
        self._ordered = False
        self._said = ""
        for name in self._manifests:
            pods.watch(name, self._changed.set)
        self._insisting: asyncio.Task[None] | None = None
        self._making = asyncio.ensure_future(self._make()) if new else None

    async def wait(self) -> Ended:
        ended = await self._making if self._making else None
        while ended is None:
            self._changed.clear()
            found = {name: await self._pods.get(name) for name in self._manifests}
            ended = step_result(found, self._ordered)
            if ended is None:
                self._say(next(filter(None, (pending_reason(pod) for pod in found.values() if pod)), ""))
                await self._changed.wait()
        await self._clear()
        return ended

    async def terminate(self) -> None:
        self._ordered = True
        await self._delete(None)

    async def kill(self, unreachable: bool = False) -> None:
        self._ordered = True
        self._changed.set()
        await self._delete(0 if unreachable else 1)
        if self._insisting is None:
            self._insisting = asyncio.ensure_future(self._insist())

    def mark_agents_exited(self) -> None:
        """The cluster tells of its end."""

    def detach(self) -> None:
        """Nothing stands for it here."""

    async def _insist(self) -> None:
        """A node that is lost never says that its pods have ended: they are struck off the cluster's list."""
        await asyncio.sleep(DELETE_TIMEOUT)
        if await self._is_there():
            await self._delete(0)

    async def _is_there(self) -> bool:
        """Has a pod of the step not ended yet?"""
        found = [await self._pods.get(name) for name in self._manifests]
        return any(pod is not None and exit_status(pod) is None for pod in found)

    async def _make(self) -> Ended | None:
        """Create the pods; gives how the step has ended where they cannot be had."""
        for manifest in self._manifests.values():
            while not self._ordered:
                try:
                    self._pods.made(await asyncio.to_thread(self._api.create, manifest))
                    break
                except Busy as error:
                    self._say(error.message)
                    await self._pause(max(RETRY_DELAY, error.after))
                except Refused as error:
                    if error.status == 409:  # it was made, by us or an earlier controller, and the answer was lost
                        there = await asyncio.to_thread(self._api.get, "Pod", manifest["metadata"]["name"])
                        if there is not None:
                            self._pods.made(there)
                        break
                    if not error.is_full:
                        return Ended(EXIT_LAUNCH, error.message)
                    self._say(error.message)
                    await self._pause(QUOTA_RETRY_DELAY)
        return Ended(None, "the step was ended") if self._ordered else None

    async def _pause(self, seconds: float) -> None:
        """Wait, unless the step is to end."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._changed.wait(), seconds)
        self._changed.clear()

    def _say(self, words: str) -> None:
        """Tell the run's owner why a pod does not come, once for each reason."""
        if words and words != self._said:
            self._note(words)
        self._said = words

    async def _clear(self) -> None:
        """Take the step's pods away; what they have printed is in the run folder."""
        await self._delete(1)
        try:
            async with asyncio.timeout(DELETE_TIMEOUT):
                while await self._is_there():
                    await self._changed.wait()
                    self._changed.clear()
        except TimeoutError:
            await self._delete(0)
        for name in self._manifests:
            self._pods.forget(name)

    async def _delete(self, grace: int | None) -> None:
        """Have the pods deleted. A cluster that does not answer is asked again by whoever waits for the step's end."""
        for name in self._manifests:
            with contextlib.suppress(Busy, Refused):
                await asyncio.to_thread(self._api.delete, "Pod", name, grace)


def step_result(found: Mapping[str, Manifest | None], ordered: bool) -> Ended | None:
    """How a step with these pods has ended: with the first one that failed or is gone, or with all of them. Pure."""
    gone = next((name for name, pod in found.items() if pod is None), None)
    ends = [ended for pod in found.values() if pod is not None and (ended := exit_status(pod))]
    failed = next((ended for ended in ends if ended[0]), None)
    if failed:
        return Ended(*failed)
    if gone is not None:
        return Ended(None, "the step was ended" if ordered else f"pod {gone} was deleted")
    return Ended(*ends[0]) if len(ends) == len(found) else None

"""What a restore hook receives, and how it is run. gate.py decides when."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from dataclasses import dataclass

from slurm_ft.mesh.actor import await_calls
from slurm_ft.mesh.actor_mesh import ActorMesh
from slurm_ft.mesh.caller import Caller, Options
from slurm_ft.mesh.calls.call import to_value_mesh
from slurm_ft.mesh.calls.gate import HookRun
from slurm_ft.mesh.extent import Point, Region


@dataclass(frozen=True)
class Restore:
    """The argument of a restore hook. See `ProcessMesh.with_restore`. Its handles also work in other threads.

    Attributes:
        actors: All actors of the `spawn`, for a collective.
        recreated: A handle for each actor that has lost its state, in the order of their ranks.
        survivors: A handle for each actor that has kept its state. There may be none.
    """

    actors: ActorMesh
    recreated: list[ActorMesh]
    survivors: list[ActorMesh]

    def point(self, actor: ActorMesh) -> Point:
        """Returns an actor's coordinates in `actors`.

        Args:
            actor: One of `recreated` or `survivors`.
        """
        return self.actors._record.spawn_call.point(actor._region.offset)


RestoreHook = Callable[[Restore], object]


def run_hook(hook: RestoreHook, spawned: ActorMesh, run: HookRun) -> None:
    """Runs a restore hook once the actors are idle, and waits for its calls. Raises unless they are restored."""
    actors = spawned._with_region(spawned._region)
    actors._hook_run = run
    recreated = _handles(actors, run.recreated)
    survivors = _handles(actors, run.survivors)
    _await_idle(recreated + survivors)
    run.waits_for = "the hook"
    result = hook(Restore(actors, list(recreated), list(survivors)))
    if inspect.iscoroutine(result):
        asyncio.run(result)
    _await_idle(recreated + survivors)
    for call in run.calls:  # the hook may not have looked at their results
        to_value_mesh(call, call.raw.result()).check()


def _handles(actors: ActorMesh, indices: set[int]) -> list[ActorMesh]:
    return [actors._with_region(Region((), (), (), index)) for index in sorted(indices)]


def _await_idle(actors: list[ActorMesh]) -> None:
    """Waits until the actors run no call. Only the workers know whether a broadcast or a canceled call still does."""
    for is_async in (False, True):  # the two kinds of calls have separate connections
        callers = [Caller(actor, "restore", {"async": is_async}, Options(), await_calls) for actor in actors]
        for future in [caller.call_one(actors[0]._record.number) for caller in callers]:
            future.get()

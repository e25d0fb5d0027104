"""Actors with different roles that call each other, and that outlive each other's failures."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import sys
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

from slurm_ft.errors import LaunchError, RunFailed, UsageError
from slurm_ft.monarch.slots import SlotLost

if TYPE_CHECKING:
    from slurm_ft.monarch.job import SlurmFTJob
if "monarch" not in sys.modules:  # a client needs its certificate first, and an actor's process has one already
    importlib.import_module("slurm_ft.monarch.job")

import monarch.actor
from monarch.actor import Actor, Channel, concurrent_endpoint, endpoint, send

T = TypeVar("T")

CHECK_INTERVAL = 1.0
NO_STATE = -1


class Role(Actor):
    """An actor of a `Team`. Its endpoints are async.

    An endpoint that calls a peer must use `ask` and be a `concurrent_endpoint`, or a dead peer would block the actor.
    """

    _fences = 0

    def setup(self) -> None:
        """Override this instead of `__init__`, whose exceptions look like crashes and cause restarts."""

    async def ask(self, peer_endpoint: Any, *args: Any) -> Any:
        """Calls a peer and returns its reply. After a `call_one`, Monarch may stop the peer if this actor dies.

        Args:
            peer_endpoint: An endpoint of another actor, or of this one.
            *args: Its arguments.

        Raises:
            RunFailed: The team has abandoned the current call, which must no longer change this actor.
        """
        (reply,) = await self.ask_all([(peer_endpoint, *args)])
        return reply

    async def ask_all(self, calls: Iterable[tuple[Any, ...]]) -> list[Any]:
        """Like `ask`, for several calls at once. Returns the replies in order.

        Args:
            calls: For each call, the endpoint followed by its arguments.
        """
        fences = self._fences
        pending = []
        for peer_endpoint, *args in calls:
            port, receiver = Channel.open(once=True)
            port.return_undeliverable = False
            send(peer_endpoint, tuple(args), {}, port)
            pending.append(receiver.recv())
        replies = await asyncio.gather(*pending)
        if fences != self._fences:
            raise RunFailed("the team has abandoned this call")
        return replies

    @endpoint
    async def _team_setup(self) -> None:
        self.setup()

    @endpoint
    async def _team_ping(self) -> None:
        pass

    @endpoint
    async def _team_fence(self) -> int | None:
        """Abandons the calls that wait for a peer, so that the step which this returns stays true."""
        self._fences += 1
        return self.step if isinstance(self, SyncedRole) else None

    def _handle_undeliverable_message(self, message: object) -> bool:
        return True  # or a message to a dead peer crashes its sender, minutes later


class SyncedRole(Role):
    """A `Role` with a copy of the state that `Team.sync` distributes, such as a model.

    Attributes:
        step: The version of its copy, or -1 while it has none. Set it wherever you create or change the state.
    """

    step: int = NO_STATE

    def state_dict(self) -> Any:
        """Override this to return the state."""
        raise NotImplementedError

    def load_state_dict(self, state: Any) -> None:
        """Override this to replace the state.

        Args:
            state: The result of a peer's `state_dict`.
        """
        raise NotImplementedError

    @endpoint
    async def _team_state(self) -> tuple[int, Any]:
        return self.step, self.state_dict()

    @concurrent_endpoint
    async def _team_pull(self, peer: Any) -> None:
        """A reply arrives whole or not at all. It also needs no RDMA, which Monarch's wheel lacks on AMD GPUs."""
        step, state = await self.ask(peer._team_state)
        self.load_state_dict(state)
        self.step = step


class Team:
    """Keeps one actor in each slot of a job, and restarts only the slots whose actors fail. Use it from one thread.

    It replaces Monarch's `unhandled_fault_hook`, whose default ends the program.

    Args:
        job: The job, which is started if necessary.
        roles: The actor class for each mesh name.

    Raises:
        UsageError: A mesh has no `Role` class.
    """

    def __init__(self, job: SlurmFTJob, roles: Mapping[str, type[Role]]) -> None:
        self._job = job
        self._roles = dict(roles)
        self._slots = job.slots
        self._actors: dict[int, Any] = {}  # the living ones, by the number of their slot
        self._errors: dict[int, Exception] = {}
        for slot in self._slots:
            role = roles.get(slot.role)
            if not (isinstance(role, type) and issubclass(role, Role)):
                raise UsageError(f"the class of the mesh `{slot.role}` is {role!r}", "pass a subclass of Role")
        monarch.actor.unhandled_fault_hook = lambda failure: None

    def run(self, function: Callable[..., T], *args: Any) -> T:
        """Starts the actors and returns `function(*args)`. After an actor's failure, restarts it and calls again.

        Args:
            function: Gets the actors from `of`, calls `sync` before it uses them, and waits for them with `wait`.
            *args: Its arguments.

        Raises:
            LaunchError: No node is left, or the job is ending. The survivors have saved, if the job has `on_save`.
        """
        while True:
            with contextlib.suppress(SlotLost):
                try:
                    self._repair()
                except LaunchError:
                    step, _, _ = self._newest()
                    if step != NO_STATE:
                        with contextlib.suppress(UsageError):  # the job has no function that saves
                            self._job.save(step)
                    raise
                return function(*args)

    def of(self, role: str) -> list[Any]:
        """Returns the living actors of a role, in the order of their slots.

        Args:
            role: A mesh name.
        """
        return [actor for number, actor in sorted(self._actors.items()) if self._slots[number].role == role]

    def wait(self, *calls: Any) -> list[Any]:
        """Returns the results of calls to the actors. Raises what a call raises if all actors are alive.

        Args:
            *calls: Monarch futures.

        Raises:
            SlotLost: An actor has failed. Leave this to `run`.
        """
        if self._errors:  # `call_newest` has outlived it
            raise SlotLost(f"the actor of slot {min(self._errors)} has failed")
        return self._wait(calls)

    def sync(self) -> int | None:
        """Copies the newest state of any `SyncedRole` directly to the others, and abandons calls that wait in `ask`.

        Returns:
            The step that all of them now have, or None if none has a state yet.
        """
        step, source, behind = self._newest()
        self.wait(*(actor._team_pull.call_one(source) for actor in behind))
        return None if step == NO_STATE else step

    def call_newest(self, call: Callable[[Any], Any]) -> Any:
        """Returns the result of a call to an actor with the newest state. After a failure, tries again at once.

        Use it to save, because a stop leaves no time for a restart. Like `sync`, it abandons calls that wait in `ask`.

        Args:
            call: Gets that actor, and returns a Monarch future.

        Raises:
            RunFailed: No living actor has a state.
        """
        while True:
            with contextlib.suppress(SlotLost):
                step, source, _ = self._newest()
                if step == NO_STATE:
                    raise RunFailed("no actor that has the training state is left")
                return self._wait((call(source),))[0]

    def _newest(self) -> tuple[int, Any, list[Any]]:
        """Returns the newest step, an actor that has it, and the actors that lack it."""
        actors = [actor for _, actor in sorted(self._actors.items())]
        steps = self._wait(tuple(actor._team_fence.call_one() for actor in actors))
        copies = [(step, actor) for step, actor in zip(steps, actors, strict=True) if step is not None]
        newest, source = max(copies, key=lambda copy: copy[0], default=(NO_STATE, None))
        return newest, source, [actor for step, actor in copies if step < newest]

    def _repair(self) -> None:
        setups = []
        for number, slot in enumerate(self._slots):
            if number in self._errors or slot.lost.done():
                self._actors.pop(number, None)
                self._slots[number] = self._job.restart(slot, self._errors.pop(number, "its slot is lost"))
            if number not in self._actors:
                processes = self._slots[number].host_mesh.spawn_procs()
                self._actors[number] = processes.spawn(slot.role, self._roles[slot.role])
                setups.append(self._actors[number]._team_setup.call_one())
        self.wait(*setups)

    def _wait(self, calls: tuple[Any, ...]) -> list[Any]:
        while True:
            try:
                return [call.get(timeout=CHECK_INTERVAL) for call in calls]
            except Exception as error:  # Monarch's errors have no common base class
                self._check()
                if not isinstance(error, TimeoutError):
                    raise

    def _check(self) -> None:
        """A call also blocks if its actor waits for a dead peer, so only a ping shows which has failed."""
        for number, actor in self._actors.items():
            try:
                self._slots[number].race(actor._team_ping.call_one())
            except Exception as error:
                self._errors[number] = error
                del self._actors[number]
                raise SlotLost(f"the actor of slot {number} has failed") from error

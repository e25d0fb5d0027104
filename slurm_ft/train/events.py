"""Lets the parts of a rank subscribe to what another part observes. Needs only the standard library."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, Generic, TypeVar

Subscriber = TypeVar("Subscriber", bound=Callable[..., Any])


class Publisher(Generic[Subscriber]):
    """Calls its subscribers in the order of their subscription. Any thread may emit it.

    `install` applies the patch that emits the event, so an event without subscribers costs nothing. Each subscription
    calls it, and only the first call may have an effect.
    """

    def __init__(self, install: Callable[[], None] = lambda: None) -> None:
        self._install = install
        self.subscribers: tuple[Subscriber, ...] = ()

    def subscribe(self, subscriber: Subscriber, first: bool = False) -> None:
        if subscriber not in self.subscribers:
            self.subscribers = (subscriber, *self.subscribers) if first else (*self.subscribers, subscriber)
        self._install()

    def unsubscribe(self, subscriber: Subscriber) -> None:
        self.subscribers = tuple(each for each in self.subscribers if each != subscriber)

    def emit(self, *arguments: Any) -> None:
        for subscriber in self.subscribers:
            subscriber(*arguments)

    def emit_safely(self, *arguments: Any) -> None:
        """Like `emit`, but a subscriber's error reaches neither the program nor the other subscribers."""
        for subscriber in self.subscribers:
            with contextlib.suppress(Exception):
                subscriber(*arguments)

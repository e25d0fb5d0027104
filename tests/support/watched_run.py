"""The one way to wait for a real run. The drivers for local runs, Slurm, NFS and Kubernetes derive from it."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path

from slurm_ft.core.events import Event, Kind
from tests.support.event_logs import logged
from tests.support.waiting import STARTUP, T, wait_until


class WatchedRun(ABC):
    """Every wait has the same generous deadline, which only a hang reaches, and fails at once if the run has exited."""

    @property
    @abstractmethod
    def event_log(self) -> Path:
        """The run's events.jsonl, which need not exist yet."""

    @abstractmethod
    def exited(self) -> bool:
        """Returns whether the run is over for good. A requeue or a failover is not its end."""

    def events(self, kind: Kind, replica: int | None = None) -> list[Event]:
        return logged(self.event_log, kind, replica)

    def wait_until(self, condition: Callable[[], T], what: str = "", *, seconds: float = STARTUP) -> T:
        """Returns the first true value of `condition()`."""
        __tracebackhide__ = True
        return wait_until(condition, seconds, what, self.exited)

    def until(
        self, kind: Kind, replica: int | None = None, where: Callable[[Event], object] = bool, *, count: int = 1
    ) -> Event:
        """Waits for the `count`-th event of this kind for which `where` is true, and returns it."""
        __tracebackhide__ = True

        def from_that_one() -> list[Event]:
            matches = [event for event in self.events(kind, replica) if where(event)]
            return matches[count - 1 :]

        return self.wait_until(from_that_one, f"{count} {kind} of replica {replica}")[0]

    def noted(self, *phrases: str) -> str:
        """Waits for a note that contains all the phrases, and returns its text."""
        __tracebackhide__ = True

        def matches() -> list[str]:
            texts = (event.data["text"] for event in self.events(Kind.NOTE))
            return [text for text in texts if all(phrase in text for phrase in phrases)]

        return self.wait_until(matches, f"a note with {phrases}")[0]

    def until_written(self, file: Path, text: str) -> str:
        """Waits until a file contains the text, and returns its contents. Logs and state files lag the events."""
        __tracebackhide__ = True

        def contents() -> str:
            written = file.read_text(errors="replace") if file.exists() else ""
            return written if text in written else ""

        return self.wait_until(contents, f"{text!r} in {file}")

"""What lives in a folder of its own and on this machine alone: the daemons of a pretended cluster, whichever it is.

The object holds no state: which processes there are is read from /proc, what was asked for from the folder. So another
process can take the cluster over, and `down` works after any crash. Two commands never work on one folder at the same
time: each holds a lock on it. A watcher process waits for the owner, the process that must not be outlived. When
the owner ends, in whatever way, the watcher takes the cluster down.
"""

from __future__ import annotations

import fcntl
import os
import select
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import IO, ClassVar, Self

from slurm_ft import env
from slurm_ft.errors import LaunchError, UsageError
from slurm_ft.syscalls import ProcessHandle, start_time
from slurm_ft.testing import devcluster_config as config
from slurm_ft.testing import devcluster_processes as processes
from slurm_ft.testing.devcluster_init import ENDED
from slurm_ft.testing.devcluster_processes import CLUSTER_TAG, HOST, WATCHER, Process

ATTEMPTS = 3  # of `up`, when a port was taken between our look and the daemon's
INIT = Path(__file__).with_name("devcluster_init.py")


class PortTaken(LaunchError):
    """Somebody else took a port first."""


def run_command(command: Sequence[str], environ: Mapping[str, str]) -> int:
    """Run a command to its end; gives its exit code as a shell does. Raises UsageError for one that is not there."""
    try:
        code = subprocess.run(command, env=environ, check=False).returncode
    except OSError as error:
        raise UsageError(f"cannot run {command[0]}: {error.strerror}") from None
    return code if code >= 0 else 128 - code


class FolderCluster(ABC):
    """The daemons that belong to a folder. Who inherits from it says how they start and stop."""

    MODULE: ClassVar[str]
    """Its command line. The hidden command `watch` there takes the cluster down."""
    START_SECONDS: ClassVar[float] = 60.0

    def __init__(self, folder: str | os.PathLike[str] | None, die_with: int | None) -> None:
        self.folder = resolve(folder)
        self.owner = os.getpid() if die_with is None else die_with

    def __enter__(self) -> Self:
        self.up()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.down()

    def up(self) -> None:
        """Start everything; returns when all hosts can be used. On an error nothing is left running."""
        self._check_machine()
        config.check_folder(self.folder)
        with self._lock(create=True):
            if self.processes():
                hint = "use it (`… env`), or end it first: `… down`"
                raise UsageError(f"a devcluster is already up in {self.folder}", hint=hint)
            for attempt in range(1, ATTEMPTS + 1):
                try:
                    return self._start()
                except PortTaken:
                    self._stop(grace=0)
                    if attempt == ATTEMPTS:
                        raise
                except BaseException:
                    self._stop(grace=0)
                    raise

    def down(self, keep: bool = False, grace: float = 3.0) -> None:
        """End everything and remove the folder, unless `keep`. Nothing to end is not an error."""
        config.check_folder(self.folder)
        if not self.folder.exists():
            return
        with self._lock():
            if not self.folder.exists():
                return  # another `down` was faster
            self._recall()
            self._stop(grace)
            if not keep:
                config.clear_folder(self.folder)
                self.folder.rmdir()

    def watch(self, owner: int) -> None:
        """Take the cluster down when the descriptor `owner`, such as a pidfd, becomes readable."""
        select.select([owner], [], [])
        self.down(grace=0)

    def watch_process(self, owner: int, started: int) -> None:
        """Take the cluster down when the process with this PID and start time exits."""
        with suppress(ProcessLookupError), ProcessHandle(owner) as handle:
            if start_time(owner) == started:
                self.watch(handle.fileno())
                return
        self.down(grace=0)

    @abstractmethod
    def _check_machine(self) -> None:
        """Raise when this machine lacks what the cluster is made of."""

    @abstractmethod
    def _recall(self) -> None:
        """Learn from the folder what was started there, by whomever."""

    @abstractmethod
    def _start(self) -> None:
        """Start all daemons; returns when all hosts can be used."""

    @abstractmethod
    def _stop(self, grace: float) -> None:
        """End all processes, after `grace` seconds at most, and leave nothing outside the folder."""

    def processes(self, host: str | None = None) -> list[Process]:
        """All processes of the cluster, or of one host."""
        found = processes.find(self.folder)
        return found if host is None else [process for process in found if process.host == host]

    def _start_watcher(self) -> None:
        """The watcher also gets the owner's start time, because the PID may be reused before it looks."""
        if self.owner == 0:
            return
        try:
            started = start_time(self.owner)
        except OSError as error:
            raise UsageError(f"no process {self.owner} to live with: {error.strerror}") from None
        command = [sys.executable, "-m", self.MODULE, "watch", "--folder", str(self.folder)]
        with open(self.folder / "log" / "watcher.out", "ab") as out:
            environment = outside_slurm() | {CLUSTER_TAG: str(self.folder), HOST: WATCHER}
            detach([*command, "--owner", str(self.owner), str(started)], environment, out)

    # -- waiting and locking

    def _await(self, ready: Callable[[], bool], deadline: float, *needed: str) -> None:
        """Wait for `ready`. `needed` names daemons or hosts whose end, or silence, is the reason if it never is."""
        while not ready():
            if gone := [name for name in needed if ENDED in self._log(name)]:
                self._explain(f"{gone[0]} ended while the devcluster was starting", gone[0])
            if time.monotonic() > deadline:
                self._explain(f"{needed[0]} was not ready within {self.START_SECONDS:.0f} s", needed[0])
            time.sleep(0.03)

    def _log(self, name: str) -> str:
        return (self.folder / "log" / f"{name}.out").read_text(errors="replace")

    def _explain(self, sentence: str, daemon: str) -> None:
        """Raise, with the last words of the daemon."""
        lines = self._log(daemon).splitlines()
        tail = "\n".join(f"  {line}" for line in lines[-8:])
        taken = any("Address already in use" in line for line in lines)
        kind = PortTaken if taken else LaunchError
        raise kind(f"{sentence}; its last lines:\n{tail}", hint=f"all logs are in {self.folder / 'log'}")

    @contextmanager
    def _lock(self, create: bool = False) -> Iterator[None]:
        """One command at a time. The lock is on the folder itself: it needs no file, and ends with its holder."""
        if create:
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            fd = os.open(self.folder, os.O_RDONLY | os.O_DIRECTORY)
        except FileNotFoundError:
            yield
            return
        try:
            fcntl.flock(fd, fcntl.LOCK_EX)
            yield
        finally:
            os.close(fd)


def resolve(folder: str | os.PathLike[str] | None) -> Path:
    """An absolute path without links: it is what marks the processes of the cluster."""
    chosen = Path(folder) if folder is not None else config.default_folder()
    # A link in the last place is refused later, so only the parents are followed.
    return chosen.parent.resolve() / chosen.name


def in_use(folder: Path) -> bool:
    """Is there a devcluster in the folder, or a command that works on one?"""
    if not config.is_devcluster(folder):
        return False
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(fd)
    return bool(processes.find(folder))


def outside_slurm() -> dict[str, str]:
    """This process's environment without the traces of a Slurm job or of another devcluster around it."""
    ours = (CLUSTER_TAG, HOST, "SLURMD_NODENAME", env.DEVCLUSTER)
    return {
        key: value
        for key, value in os.environ.items()
        if key not in ours and (key.startswith("SLURM_FT_") or not key.startswith("SLURM_"))
    }


def detach(
    command: list[str],
    environment: dict[str, str],
    out: IO[bytes],
    cwd: Path | None = None,
) -> None:
    """Start a process that is nobody's child, so that nobody has to wait for it."""
    subprocess.run(
        [config.program("setsid"), "--fork", *command],
        env=environment,
        cwd=cwd,
        stdin=subprocess.DEVNULL,
        stdout=out,
        stderr=out,
        check=True,
    )

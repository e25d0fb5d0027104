"""The base class of single-machine clusters whose files live in one directory.

Processes are read from /proc and the configuration from the directory, so another process can attach, and `down` works
after any crash. A lock on the directory serializes commands. A watcher process stops the cluster when its owner process
exits for any reason.
"""

from __future__ import annotations

import fcntl
import os
import select
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import IO, Any, ClassVar, Self

from slurm_ft import env
from slurm_ft.errors import LaunchError, UsageError
from slurm_ft.testing import devcluster_config as config
from slurm_ft.testing import devcluster_processes as processes
from slurm_ft.testing.devcluster_init import ENDED
from slurm_ft.testing.devcluster_processes import CLUSTER_TAG, HOST, WATCHER, Process
from slurm_ft.util.own_python import own_python
from slurm_ft.util.syscalls import ProcessHandle, start_time

ATTEMPTS = 3  # `up` retries if another process binds a port before the daemon does
INIT = Path(__file__).with_name("devcluster_init.py")


class PortTaken(LaunchError):
    """Another process bound a daemon's port first."""


def run_command(command: Sequence[str], environ: Mapping[str, str]) -> int:
    """Runs a command and returns its shell-style exit code. Raises UsageError if it cannot start."""
    try:
        code = subprocess.run(command, env=environ, check=False).returncode
    except OSError as error:
        raise UsageError(f"cannot run {command[0]}: {error.strerror}") from None
    return code if code >= 0 else 128 - code


class FolderCluster(ABC):
    """A set of daemons tied to a directory. Subclasses implement starting and stopping them."""

    MODULE: ClassVar[str]
    """The module with the cluster's CLI, whose hidden `watch` command is the watcher process."""
    WATCHER_VARIABLES: ClassVar[Mapping[str, str]] = {}
    """What the watcher needs to import that module."""
    START_SECONDS: ClassVar[float] = 60.0
    shape: Any
    """The size and the options of the cluster. Its `names` are those of the nodes."""

    def __init__(self, folder: str | os.PathLike[str] | None = None, die_with: int | None = None) -> None:
        self.folder = resolve(folder)
        self.owner = os.getpid() if die_with is None else die_with

    @classmethod
    def attach(cls, folder: str | os.PathLike[str] | None = None) -> Self:
        """Returns the cluster in `folder`, which another process may have started.

        Raises:
            UsageError: The directory does not contain such a cluster.
        """
        cluster = cls(folder=folder, die_with=None)
        config.check_folder(cluster.folder)
        cluster._load_shape()
        return cluster

    @property
    @abstractmethod
    def settings(self) -> dict[str, str]: ...

    @property
    def environ(self) -> dict[str, str]:
        """The full environment for commands on this cluster, without the variables of an enclosing Slurm job."""
        return {**outside_slurm(), **self.settings}

    def __enter__(self) -> Self:
        self.up()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.down()

    def up(self) -> None:
        """Starts the cluster and waits until all nodes are usable. Leaves nothing running on failure.

        Raises:
            UsageError: The directory is unusable or already has a running cluster.
            LaunchError: A program is missing or a daemon did not start.
        """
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
        """Stops the cluster, if it is running, and removes its directory.

        Args:
            keep: Keep the directory and its logs.
            grace: Seconds that jobs get to exit before they are killed.
        """
        config.check_folder(self.folder)
        if not self.folder.exists():
            return
        with self._lock():
            if not self.folder.exists():
                return  # another `down` was faster
            with suppress(UsageError):  # a cluster with a damaged directory must stop too
                self._load_shape()
            self._stop(grace)
            if not keep:
                config.clear_folder(self.folder)
                self.folder.rmdir()

    def watch(self, owner: int) -> None:
        """Stops the cluster when the descriptor `owner`, such as a pidfd, becomes readable."""
        poll = select.poll()  # `select` fails for a descriptor above 1,023
        poll.register(owner, select.POLLIN)
        poll.poll()
        self.down(grace=0)

    def watch_process(self, owner: int, started: int) -> None:
        """Stops the cluster when the process with this PID and start time exits."""
        with suppress(ProcessLookupError), ProcessHandle(owner) as handle:
            if start_time(owner) == started:
                self.watch(handle.fileno())
                return
        self.down(grace=0)

    @abstractmethod
    def _check_machine(self) -> None:
        """Raises if a required program or privilege is missing."""

    @abstractmethod
    def _load_shape(self) -> None:
        """Loads the shape of the existing cluster from the directory. Raises UsageError."""

    @abstractmethod
    def _start(self) -> None:
        """Starts the daemons and waits until all nodes are usable."""

    @abstractmethod
    def _stop(self, grace: float) -> None:
        """Stops all processes, killing them after `grace` seconds, and cleans up everything outside the directory."""

    def processes(self, host: str | None = None) -> list[Process]:
        """Returns the processes of the cluster, or only those of the node `host`."""
        members = processes.find(self.folder)
        return members if host is None else [process for process in members if process.host == host]

    def _start_watcher(self) -> None:
        """Starts the watcher. It gets the owner's start time too, in case the PID is reused."""
        if self.owner == 0:
            return
        try:
            started = start_time(self.owner)
        except OSError as error:
            raise UsageError(f"no process {self.owner} for --die-with: {error.strerror}") from None
        command = [*own_python(), "-m", self.MODULE, "watch", "--folder", str(self.folder)]
        with open(self.folder / "log" / "watcher.out", "ab") as out:
            environment = {**outside_slurm(), **self.WATCHER_VARIABLES, CLUSTER_TAG: str(self.folder), HOST: WATCHER}
            detach([*command, "--owner", str(self.owner), str(started)], environment, out)

    # -- waiting and locking

    def _await(self, ready: Callable[[], bool], deadline: float, *needed: str) -> None:
        """Polls `ready`. Raises LaunchError at the deadline, or if a daemon or node in `needed` exits."""
        while not ready():
            if exited := [name for name in needed if ENDED in self._log(name)]:
                self._raise_with_log(f"{exited[0]} ended while the devcluster was starting", exited[0])
            if time.monotonic() > deadline:
                self._raise_with_log(f"{needed[0]} was not ready within {self.START_SECONDS:.0f} s", needed[0])
            time.sleep(0.03)

    def _log(self, name: str) -> str:
        return (self.folder / "log" / f"{name}.out").read_text(errors="replace")

    def _raise_with_log(self, message: str, daemon: str) -> None:
        """Raises an error that includes the tail of the daemon's log."""
        lines = self._log(daemon).splitlines()
        tail = "\n".join(f"  {line}" for line in lines[-8:])
        taken = any("Address already in use" in line for line in lines)
        kind = PortTaken if taken else LaunchError
        raise kind(f"{message}; its last lines:\n{tail}", hint=f"all logs are in {self.folder / 'log'}")

    @contextmanager
    def _lock(self, create: bool = False) -> Iterator[None]:
        """Locks the directory itself, which needs no lock file and is released when the holder exits."""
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
    """Returns the canonical path of the directory, which identifies the cluster's processes."""
    path = Path(folder) if folder is not None else config.default_folder()
    # Resolve only the parents: check_folder rejects a symlink as the last component.
    return path.parent.resolve() / path.name


def in_use(folder: Path) -> bool:
    """Returns whether a cluster is running in the directory or a command has locked it."""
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
    """Returns os.environ without the variables of an enclosing Slurm job or devcluster."""
    excluded = (CLUSTER_TAG, HOST, "SLURMD_NODENAME", env.DEVCLUSTER)
    return {
        key: value
        for key, value in os.environ.items()
        if key not in excluded and (key.startswith("SLURM_FT_") or not key.startswith("SLURM_"))
    }


def detach(
    command: list[str],
    environment: dict[str, str],
    out: IO[bytes],
    cwd: Path | None = None,
) -> None:
    """Starts a daemonized process, which the caller does not have to reap."""
    subprocess.run(
        [config.program("setsid"), "--fork", *command],
        env=environment,
        cwd=cwd,
        stdin=subprocess.DEVNULL,
        stdout=out,
        stderr=out,
        check=True,
    )

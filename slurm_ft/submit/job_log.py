"""Streams a run's events and its first rank's output into the Slurm job log, where users follow them with `tail -f`.

Background threads read both from the run folder. If the log or the run folder is unavailable, lines are lost but the
run never blocks. The head records what it has copied, so that the next head continues from there after a failover.

On NFS, a first head that was only cut off can replace some of its successor's lines with zeros when it returns.
`slurm-ft logs` and `report` do not depend on the job log. If the copy is still behind after FLUSH_TIMEOUT at the end of
the run, stderr says that it is incomplete.
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, replace
from typing import Any, BinaryIO, Literal, cast

from slurm_ft.core.state import State
from slurm_ft.errors import RunFolderError
from slurm_ft.observe import following, status
from slurm_ft.observe.ledger import ledger_of
from slurm_ft.observe.logs import LogTarget
from slurm_ft.observe.rank_output import OutputPosition, RankOutput, end_of_output
from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.event_log import CACHE_INTERVAL, log_size
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.runtime.session import session_id
from slurm_ft.util import secrets
from slurm_ft.util.coherence import open_for_writing, publish
from slurm_ft.util.files import read_json, write_json

POLL_INTERVAL = 1.0
FLUSH_TIMEOUT = 5.0
Output = Literal["", "plain", "labeled", "none"]
"""Whose output goes to stdout: the first rank's (""), or that of all ranks of a replica as under srun, or nobody's."""


@dataclass(frozen=True)
class LogSettings:
    """What the job log shows, and the files behind the first head's streams ("" for a pipe or a terminal).

    Attributes:
        ranks: The selector of the ranks whose output is copied, or "".
        may_switch: Whether another replica takes the place of the selected one when that is out of the run.
    """

    ranks: str
    may_switch: bool
    labels: bool
    verbose: bool
    output_file: str
    events_file: str


@contextlib.contextmanager
def stream_to_job_log(
    paths: RunPaths, rank: str = "", verbose: bool = False, output: Output = "", has_session: bool = False
) -> Iterator[None]:
    """Writes the run's new events to stderr, and the ranks' new output to stdout, while the context is active.

    `rank` selects other ranks, as in `slurm-ft logs`; an invalid selector raises UsageError. Unless the command has a
    launcher, their output goes to stderr. `has_session` says that the head's session is in the run folder already.
    """
    has_launcher = output in ("plain", "labeled")
    if has_launcher:
        default = "0"
    elif output == "none":
        default = ""
    else:
        default = "0/0"
    events = sys.stderr.fileno()
    stdout = sys.stdout or sys.stderr  # None if the caller has closed it
    ranks = events if rank and not has_launcher else stdout.fileno()
    settings = LogSettings(
        ranks=rank or default,
        may_switch=not rank,
        labels=output != "plain",
        verbose=verbose,
        output_file=_file_of(ranks),
        events_file=_file_of(events),
    )
    position = end_of_output(paths, LogTarget.parse(settings.ranks)) if settings.ranks else OutputPosition()
    # Use separate descriptors, so that a thread stuck in a write does not hold the lock of sys.stderr.
    with _JobLog(paths, settings, position, os.dup(ranks), os.dup(events), is_failover=has_session).streaming():
        yield


@contextlib.contextmanager
def continue_job_log(paths: RunPaths) -> Iterator[None]:
    """Appends to the job log from where the previous head stopped. Does nothing if this node cannot open the log."""
    job_log = None
    with contextlib.suppress(OSError, RunFolderError, KeyError, TypeError):
        job_log = _take_over(paths)
    with job_log.streaming() if job_log else contextlib.nullcontext():
        yield


def append_to_job_log(paths: RunPaths, line: str) -> None:
    """Adds a line from a replacement head to the job log, if this node can open that."""
    with contextlib.suppress(OSError, RunFolderError, KeyError, TypeError):
        file = read_json(paths.job_log)["settings"]["events_file"]
        with open(open_for_writing(file, os.O_WRONLY | os.O_APPEND), "a") as log:
            print(line, file=log)


def _take_over(paths: RunPaths) -> _JobLog | None:
    record = read_json(paths.job_log)
    if record["session"] != session_id(paths.root):
        return None
    settings = LogSettings(**record["settings"])
    position = OutputPosition(**record["position"])
    with contextlib.ExitStack() as files:
        descriptors = []
        for file in (settings.output_file, settings.events_file):
            descriptors.append(open_for_writing(file, os.O_WRONLY | os.O_APPEND))
            files.callback(os.close, descriptors[-1])
        linked_files.write(paths.job_log_writer, secrets.token_hex(8))
        files.pop_all()
    return _JobLog(paths, settings, position, descriptors[0], descriptors[1], is_failover=True)


class _Replaced(Exception):
    """A later head writes the job log. This one was only paused or cut off."""


class _JobLog:
    """The threads with which one head writes the job log. It owns the two descriptors."""

    def __init__(
        self,
        paths: RunPaths,
        settings: LogSettings,
        position: OutputPosition,
        output: int,
        events: int,
        is_failover: bool,
    ) -> None:
        self._paths = paths
        self._is_failover = is_failover
        self._output = io.FileIO(output, "w")
        self._events = io.TextIOWrapper(cast(BinaryIO, io.FileIO(events, "w")), errors="replace", write_through=True)
        self._stopped = threading.Event()
        self._events_offset: int | None = log_size(paths.events)
        self._writer = _read_writer(paths)
        self._verbose = settings.verbose
        self._ranks: _OutputCopy | None = None
        if settings.ranks:
            session = _OwnSession(paths, earlier=None if is_failover else session_id(paths.root))
            self._ranks = _OutputCopy(paths, settings, position, output, session)

    @contextlib.contextmanager
    def streaming(self) -> Iterator[None]:
        """Copies in background threads during the block, and gives them FLUSH_TIMEOUT to catch up after it."""
        workers: list[Callable[[], None]] = [self._copy_events, self._refresh_cache]
        if self._ranks is not None:
            workers.append(functools.partial(self._copy_output, self._ranks))
        threads = [threading.Thread(target=self._retry, args=(work,), name="job log", daemon=True) for work in workers]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._stopped.set()
            for thread in threads:
                thread.join(FLUSH_TIMEOUT)
            if not any(thread.is_alive() for thread in threads):
                self._events.close()
                self._output.close()
            elif self._ranks is not None and threads[-1].is_alive():
                notice = threading.Thread(target=self._say_output_is_incomplete, name="job log", daemon=True)
                notice.start()
                notice.join(POLL_INTERVAL)  # stderr may be stuck too

    def _say_output_is_incomplete(self) -> None:
        with contextlib.suppress(OSError):
            self._events.write(f"\nslurm-ft: the output here is incomplete: see `slurm-ft logs {self._paths.root}`\n")

    def _retry(self, work: Callable[[], None]) -> None:
        """Runs `work`, and again after each OSError, until it ends or this head stops or is replaced."""
        while True:
            try:
                work()
                return
            except _Replaced:
                return
            except OSError:
                if self._stopped.wait(POLL_INTERVAL):
                    return

    def _pause(self, seconds: float = 0.0) -> None:
        """Waits for the next poll. Raises _Replaced."""
        with contextlib.suppress(OSError):  # the next head does not repeat events
            publish(self._events.fileno())
        self._stopped.wait(max(seconds, POLL_INTERVAL))
        if _read_writer(self._paths) not in (self._writer, None):
            raise _Replaced

    def _copy_events(self) -> None:
        since = log_size(self._paths.events) if self._events_offset is None else self._events_offset
        self._events_offset = None  # a retry must not repeat lines
        following.follow(
            self._paths,
            self._events,
            False,
            self._stopped.is_set,
            wait=self._pause,
            since=since,
            verbose=self._verbose,
            mid_job=self._is_failover,
        )

    def _copy_output(self, ranks: _OutputCopy) -> None:
        while True:
            is_last = self._stopped.is_set()
            ranks.poll(is_last)
            if is_last:
                return
            self._pause()

    def _refresh_cache(self) -> None:
        """Keeps the event log's cached summary up to date, which keeps `slurm-ft status` fast."""
        while not self._stopped.wait(CACHE_INTERVAL):
            ledger_of(self._paths)


class _OwnSession:
    """Finds the session of this head. Until it has the lease, the run folder may show the `earlier` one."""

    def __init__(self, paths: RunPaths, earlier: str | None) -> None:
        self._paths = paths
        self._earlier = earlier
        self._id: str | None = None

    def poll(self) -> str | None:
        """Returns the session's ID, or None if it has not begun. Reads the run folder only until it has."""
        if self._id is None:
            current = session_id(self._paths.root)
            if current and current != self._earlier:
                self._id = current
        return self._id


class _OutputCopy:
    """Copies the selected ranks' output to a descriptor, and records how far it has got. One thread uses it."""

    def __init__(
        self, paths: RunPaths, settings: LogSettings, position: OutputPosition, descriptor: int, session: _OwnSession
    ) -> None:
        self._paths = paths
        self._descriptor = descriptor
        self._session = session
        self._recorded: dict[str, Any] = {}  # what this head has last written to job_log.json
        self._select(settings, position)

    def _select(self, settings: LogSettings, position: OutputPosition) -> None:
        self._settings = settings
        target = LogTarget.parse(settings.ranks)
        self._ranks = RankOutput(self._paths, target, position, settings.labels, is_brief=not settings.verbose)

    def poll(self, is_last: bool) -> None:
        """Copies the new lines. With `is_last`, also unterminated ones."""
        is_quiet = True
        for line in self._ranks.poll(is_last):
            self._write(line)
            is_quiet = False
        session = self._session.poll()
        if session is None:
            return
        self._record(session)
        if is_quiet and self._settings.may_switch:
            self._switch_if_replica_is_out(session)

    def _write(self, line: bytes) -> None:
        with contextlib.suppress(OSError):
            while line:
                written = os.write(self._descriptor, line)
                line = line[written:]

    def _record(self, session: str) -> None:
        """Writes down how far the output is copied, if a later head could open the log's files."""
        if not self._settings.output_file or not self._settings.events_file:
            return
        record = {"session": session, "settings": asdict(self._settings), "position": asdict(self._ranks.position)}
        if record != self._recorded:
            with contextlib.suppress(OSError):  # the position must not be ahead of what the next head finds
                publish(self._descriptor)
            write_json(self._paths.job_log, record, indent=None)
            self._recorded = record

    def _switch_if_replica_is_out(self, session: str) -> None:
        """Continues with a training replica's output if the selected one has been given up or has no node."""
        replica, slash, rank = self._settings.ranks.partition("/")
        successor = _successor_of(int(replica), self._paths, session)
        if successor is None:
            return
        ranks = f"{successor}{slash}{rank}"
        self._select(replace(self._settings, ranks=ranks), end_of_output(self._paths, LogTarget.parse(ranks)))
        self._write(f"slurm-ft: replica {replica} is down; the output of replica {successor} follows\n".encode())


def _successor_of(replica: int, paths: RunPaths, session: str) -> int | None:
    """Returns the first training replica if the session's status shows `replica` as out of the run, otherwise None."""
    try:
        state = read_json(paths.state)
    except RunFolderError:
        return None
    if state.get("session") != session:
        return None
    rows = status.from_state(state).replicas
    is_out = any(row.id == replica and row.state in (State.FAILED, State.PARKED) for row in rows)
    training = [row.id for row in rows if row.state in (State.TRAINING, State.RUNNING)]
    return training[0] if is_out and training else None


def _file_of(descriptor: int) -> str:
    """Returns the path of the regular file behind a descriptor, or ""."""
    path = os.path.realpath(f"/proc/self/fd/{descriptor}")
    return path if os.path.isfile(path) else ""


def _read_writer(paths: RunPaths) -> str | None:
    """Returns the token of the last head that has taken the job log over, or None."""
    try:
        return linked_files.read(paths.job_log_writer)
    except OSError:
        return None

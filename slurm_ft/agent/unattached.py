"""Notices that a rank trains without slurm-ft's hooks (train/runtime/attachment.py), from its processes."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import NamedTuple

from slurm_ft import env
from slurm_ft.node.rank_command import BOOTSTRAP, HOOK_DIR, ZYGOTE, detect_launcher, is_python, is_worker, program_index
from slurm_ft.util import procfs
from slurm_ft.util.io_thread import IOThread

WARNING_KEY = "not_attached"
FIRST_INTERVAL = 0.5
LAST_INTERVAL = 30.0
"""Seconds between scans. The interval grows, because a program that reports nothing is scanned for the whole job."""
PATIENCE = 120.0
"""Seconds that a wrapper may spend outside Python, such as on copying data."""
TRAINING_THREADS = ("pt_gloo", "pt_nccl", "pt_tcpstore", "pt_autograd")
"""The names of torch's threads for a process group, and for a backward pass on a GPU."""
NOT_THE_RANK = "which is not a script or module that runs as this rank"
NESTED_LAUNCHER = (
    "a launcher that a Python script has started, so each rank may train a model of its own (write `-- env python ...`)"
)
SPAWNED = "a worker that the script has started, as with mp.spawn (let --ranks-per-node or torchrun start the ranks)"
COST = (
    "only a nonzero exit code runs the command again, and it gets no progress reports, hang detection or "
    "checkpoint requests (see `slurm-ft docs troubleshooting if-slurm-ft-cannot-attach`)"
)
NO_HOOKS = (
    "--no-hooks: slurm-ft saves and restores only what the script asks for. A restart runs the command again, and may "
    "overwrite its checkpoints unless the program resumes by itself"
)


class UnattachedProcess(NamedTuple):
    """A process without a connection to the agent.

    Attributes:
        name: Its program, without arguments.
        cause: Why it has not loaded the hook, or None if it is not Python.
        trains: Whether it has threads that only a training has.
        is_expected: Whether it is a launcher, or a bootstrap that is starting or exiting.
    """

    name: str
    cause: str | None
    trains: bool
    is_expected: bool


class AttachmentWatch:
    """Warns once if the first rank of an attempt is not attached.

    Args:
        task: Returns the PID of the rank's command, or None while it has none.
        connected: Returns the PIDs that are connected to the agent.
        connections: Returns how many processes have connected so far.
        trains: Returns whether a connected process has started to train.
        warn: Sends the warning.
        on_training: Called with the reason once a process without the hooks is seen to train.
    """

    def __init__(
        self,
        task: Callable[[], int | None],
        connected: Callable[[], Collection[int]],
        connections: Callable[[], int],
        trains: Callable[[], bool],
        warn: Callable[[str], None],
        on_training: Callable[[str], None],
    ) -> None:
        self._task = task
        self._connected = connected
        self._connections = connections
        self._connections_at_scan = 0
        self._trains = trains
        self._warn = warn
        self._on_training = on_training
        self._has_warned = False
        self._last_seen: UnattachedProcess | None = None
        self._ended = False

    async def run(self) -> None:
        """Scans the rank's processes until it is clear whether the training is attached."""
        interval = FIRST_INTERVAL
        last_sign = time.monotonic()
        with contextlib.closing(IOThread("attachment")) as proc:
            while self._is_open():
                await asyncio.sleep(interval)
                interval = min(LAST_INTERVAL, interval * 1.1)
                task = self._task()
                connected = set(self._connected())
                connections = self._connections()
                others = await proc.do(partial(unattached_processes, task, connected)) if task else []
                if connections != self._connections():  # the result may include a process that has just connected
                    continue
                self._connections_at_scan = connections
                trainings = [process for process in others if process.trains]
                if trainings:
                    self._end_with(trainings[0])
                    continue
                self._last_seen = None if connected else _find_suspect(others)
                if self._last_seen is None:
                    last_sign = time.monotonic()
                elif time.monotonic() - last_sign > PATIENCE:
                    self._warn_once(_suspicion(self._last_seen))  # it may be copying data, so keep watching

    def on_exit(self) -> None:
        """Ends the watch when a rank has exited by itself, with a warning if the last scan has found a suspect."""
        suspect = self._last_seen
        connections = self._connections()
        scan_is_current = connections == self._connections_at_scan
        if suspect is not None and scan_is_current:
            is_python_process = suspect.cause is not None
            if is_python_process or connections == 0:
                self._warn_once(_suspicion(suspect))
        self._ended = True

    def _is_open(self) -> bool:
        """Returns whether there is still a reason to watch."""
        return not self._ended and not self._trains()

    def cancel(self) -> None:
        self._ended = True

    def _end_with(self, training: UnattachedProcess) -> None:
        reason = f"slurm-ft could not attach to {_describe(training)}"
        self._warn_once(f"{reason}: {COST}")
        if self._is_open():
            self._on_training(reason)
        self._ended = True

    def _warn_once(self, warning: str) -> None:
        if not self._has_warned and self._is_open():
            self._has_warned = True
            self._warn(warning)


def _find_suspect(processes: list[UnattachedProcess]) -> UnattachedProcess | None:
    """Returns the process that is most likely the training: the first Python, or else the last process.

    Returns None if there is none, or if one of them may yet attach.
    """
    if not processes or any(process.is_expected for process in processes):
        return None
    for process in processes:
        if process.cause:
            return process
    return processes[-1]


def _suspicion(process: UnattachedProcess) -> str:
    return f"slurm-ft could not attach to {_describe(process)}. If that is the training, {COST}"


def _describe(process: UnattachedProcess) -> str:
    return f"`{process.name}`, {process.cause or 'which is not a Python program'}"


def unattached_processes(root: int, connected: Collection[int]) -> list[UnattachedProcess]:
    """Returns the process `root` and its descendants, parents first, except those that are connected."""
    found = []
    for pid in (root, *procfs.descendants(root)):
        with contextlib.suppress(OSError, IndexError):  # it has exited
            if pid not in connected:
                found.append(_inspect(pid))
    return found


def _inspect(pid: int) -> UnattachedProcess:
    argv = procfs.argv(pid)
    threads = procfs.thread_names(pid)
    name = Path(argv[0]).name
    cause = None
    if is_python(argv[0]):
        index = program_index(argv) or len(argv)
        name = " ".join([name, *(Path(arg).name for arg in argv[1 : index + 1])])  # arguments may hold secrets
        cause = _cause(argv[1:index], procfs.environ(pid))
        if cause == NOT_THE_RANK and detect_launcher(argv):
            cause = NESTED_LAUNCHER
        elif cause == NOT_THE_RANK and is_worker(argv):
            cause = SPAWNED
    return UnattachedProcess(
        name=name,
        cause=cause,
        trains=any(thread.startswith(TRAINING_THREADS) for thread in threads),
        is_expected=bool(detect_launcher(argv)) or BOOTSTRAP in argv or ZYGOTE in argv,
    )


def _cause(flags: list[str], environ: dict[str, str]) -> str:
    """Returns why a Python process has not loaded the hook."""
    if any(map(_skips_hook, flags)):
        return "whose flags make Python skip the hook"
    if env.ATTACH not in environ:
        return "whose environment lacks slurm-ft's variables"
    if HOOK_DIR not in environ.get("PYTHONPATH", "").split(":"):
        return "whose PYTHONPATH was overwritten"
    return NOT_THE_RANK if "RANK" in environ else "whose RANK was unset"


def _skips_hook(flag: str) -> bool:
    """Returns whether an argument of Python is -I, -E or -S, alone or combined with other flags."""
    if not flag.startswith("-") or flag.startswith(("-W", "-X")):  # these two are followed by a value
        return False
    return any(letter in flag for letter in "IES")

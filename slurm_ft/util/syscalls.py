"""Linux system calls that some Python builds or kernels lack.

conda-forge builds Python against old headers, so it has no pidfd, memfd or file seals whatever the kernel supports:
they are called through ctypes here. Kernels before 5.3 (RHEL 8) have no pidfd, and seccomp profiles may deny it:
`ProcessHandle` then polls /proc. Standard library only.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import select
import signal
import threading
import time

from slurm_ft.util import procfs

# the same on x86-64, AArch64 and POWER
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434
_SYS_QUOTACTL_FD = 443
_Q_GETQUOTA = 0x800007
_DQBLK_SIZE = 72
_MFD_CLOEXEC = 1
_MFD_ALLOW_SEALING = 2
_F_ADD_SEALS = 1033
_F_SEAL_SHRINK = 2
_F_SEAL_GROW = 4
_UNSUPPORTED = (errno.ENOSYS, errno.EPERM, errno.ENODEV)

POLL_INTERVAL = 0.02
POLL_INTERVAL_PER_PROCESS = 0.001
"""Seconds. Bounds the CPU time of a controller that watches thousands of steps without pidfd."""

_libc = ctypes.CDLL(None, use_errno=True)


def _checked(result: int) -> int:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result


def _syscall(*arguments: int) -> int:
    return _checked(_libc.syscall(*map(ctypes.c_long, arguments)))


def memfd_create(name: str) -> int:
    """Returns the descriptor of a new anonymous file that can be sealed. Raises OSError."""
    if not hasattr(_libc, "memfd_create"):
        raise OSError(errno.ENOSYS, "memfd_create needs glibc 2.27 or newer")
    return _checked(_libc.memfd_create(name.encode(), _MFD_CLOEXEC | _MFD_ALLOW_SEALING))


def seal_size(descriptor: int) -> None:
    """Forbid resizing a memfd: shrinking it would cause a SIGBUS in every process that maps it."""
    fcntl.fcntl(descriptor, _F_ADD_SEALS, _F_SEAL_SHRINK | _F_SEAL_GROW)


def get_quota(folder: str, device: str, kind: int, owner: int) -> bytes:
    """Returns the `struct if_dqblk` of a user or group on the file system of `folder`. Raises OSError."""
    command = _Q_GETQUOTA << 8 | kind
    answer = ctypes.create_string_buffer(_DQBLK_SIZE)
    descriptor = os.open(folder, os.O_PATH)
    try:
        _syscall(_SYS_QUOTACTL_FD, descriptor, command, owner, ctypes.addressof(answer))
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        # Kernels before 5.14 need the block device, which a container may lack.
        _checked(_libc.quotactl(ctypes.c_uint(command), os.fsencode(device), ctypes.c_uint(owner), answer))
    finally:
        os.close(descriptor)
    return answer.raw


def _stat(pid: int) -> tuple[int, bool]:
    """Returns a process's start time and whether it has exited. Raises ProcessLookupError once it is reaped."""
    try:
        stat = procfs.stat(pid)
    except FileNotFoundError:
        raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH)) from None
    # The main thread is a zombie already while other threads still hold the process's memory.
    return stat.started, stat.is_zombie and stat.threads <= 1


def start_time(pid: int) -> int:
    """Clock ticks since boot; tells a process from a later one with the same PID. Raises ProcessLookupError."""
    return _stat(pid)[0]


class ProcessHandle:
    """Refers to one process, child or not, even after its PID is reused. Raises ProcessLookupError if there is none.

    Pass it to `select` or `add_reader`: it becomes readable when the process has exited.
    """

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._started: int | None = None  # only without pidfd
        try:
            self._descriptor = _syscall(_SYS_PIDFD_OPEN, pid, 0)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
            self._started = start_time(pid)
            self._descriptor = _checked(_libc.eventfd(0, os.O_CLOEXEC))

    def fileno(self) -> int:
        if self._started is not None and self._descriptor >= 0:
            _poller.add(self._descriptor, self.pid, self._started)
        return self._descriptor

    def wait(self, timeout: float | None = None) -> bool:
        """Returns whether the process has exited within `timeout` seconds. Does not reap it."""
        poll = select.poll()
        poll.register(self, select.POLLIN)
        longest = 2**31 - 1  # poll takes milliseconds as a C int
        return bool(poll.poll(None if timeout is None else min(max(0.0, timeout) * 1000, longest)))

    def send_signal(self, number: int) -> bool:
        """Returns False if the process no longer exists."""
        try:
            if self._started is None:
                _syscall(_SYS_PIDFD_SEND_SIGNAL, self._descriptor, number, 0, 0)
            elif start_time(self.pid) == self._started:
                os.kill(self.pid, number)
            else:
                return False
        except ProcessLookupError:
            return False
        return True

    def close(self) -> None:
        descriptor = self._descriptor
        self._descriptor = -1
        if descriptor >= 0:
            _poller.remove(descriptor)
            os.close(descriptor)

    def __enter__(self) -> ProcessHandle:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _ExitPoller:
    """Makes an eventfd readable when its process has exited. One thread serves all, and runs only while needed."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._lock = threading.RLock()  # a finalizer may close a handle while the lock is held
        self._watched: dict[int, tuple[int, int]] = {}
        self._running = False

    def add(self, descriptor: int, pid: int, started: int) -> None:
        with self._lock:
            self._watched[descriptor] = pid, started
            self._check(descriptor, pid, started)
            if self._watched and not self._running:
                # The thread inherits this mask, so it never takes a signal that the main thread has blocked.
                mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
                try:
                    threading.Thread(target=self._run, name="exit poller", daemon=True).start()
                    self._running = True
                finally:
                    signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def remove(self, descriptor: int) -> None:
        with self._lock:
            self._watched.pop(descriptor, None)

    def _run(self) -> None:
        while True:
            time.sleep(max(POLL_INTERVAL, POLL_INTERVAL_PER_PROCESS * len(self._watched)))
            with self._lock:
                if not (watched := self._watched.copy()):
                    self._running = False
                    return
            for descriptor, process in watched.items():
                self._check(descriptor, *process)

    def _check(self, descriptor: int, pid: int, started: int) -> None:
        try:
            if _stat(pid) == (started, False):
                return
        except ProcessLookupError:
            pass
        except OSError:  # such as too many open files, which says nothing about the process
            return
        with self._lock:
            if self._watched.get(descriptor) == (pid, started):
                os.write(descriptor, bytes(ctypes.c_uint64(1)))
                self.remove(descriptor)


_poller = _ExitPoller()
os.register_at_fork(after_in_child=_poller.reset)

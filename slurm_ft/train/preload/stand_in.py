"""Has a zygote run this process's program (agent/zygote/behind_wrapper.py).

This process stays as a stand-in, because its parent waits for it. It passes signals on, and exits as the program does.
"""

from __future__ import annotations

import contextlib
import json
import os
import resource
import signal
import socket
import struct
import sys
import threading
from collections.abc import Sequence
from typing import Any, NoReturn

PACKET_BYTES = 1 << 20
MAX_DESCRIPTORS = 250
LIMITS = sorted({getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")})
CATCHABLE = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
FORWARDED = CATCHABLE - {signal.SIGCHLD, signal.SIGPIPE}


def fixed_properties() -> dict[str, Any]:
    """Returns what a forked process cannot take over. A zygote refuses a process in which any of it differs."""
    found: dict[str, Any] = {
        "interpreter": [os.path.realpath("/proc/self/exe"), sys.prefix, list(sys.flags)],
        "buffering": getattr(sys.stdout, "write_through", None),
        "working directory": os.getcwd(),
        "user": [os.geteuid(), os.getegid(), sorted(os.getgroups())],
        "priority": os.getpriority(os.PRIO_PROCESS, 0),
        "stack size": resource.getrlimit(resource.RLIMIT_STACK)[0],  # glibc reads it once, for all threads
    }
    for name in os.listdir("/proc/self/ns"):
        with contextlib.suppress(OSError):
            found[f"{name} namespace"] = os.readlink(f"/proc/self/ns/{name}")
    with open("/proc/self/cgroup") as cgroups:
        found["cgroup"] = cgroups.read()
    with open("/proc/self/status") as status:
        found["tracer"] = [line for line in status if line.startswith("TracerPid")]
    with contextlib.suppress(OSError, IndexError), open("/proc/self/numa_maps") as maps:
        found["memory policy"] = maps.readline().split()[1]
    return found


def peer_is_same_user(connection: socket.socket) -> bool:
    _, uid, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return bool(uid == os.getuid())


def _inherited_descriptors() -> list[int]:
    found = []
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):
            if os.get_inheritable(descriptor):
                found.append(descriptor)
    return found


def _read_umask() -> int:
    umask = os.umask(0o077)  # only setting it returns it
    os.umask(umask)
    return umask


def hand_over(address: str, arguments: Sequence[str], entry: str, draws: int) -> None:
    """Asks the zygote at `address` to run the program. `entry` says how to run `arguments`.

    Returns only if no zygote runs the program, which has then not begun.
    """
    descriptors = _inherited_descriptors()
    if len(descriptors) > MAX_DESCRIPTORS or threading.active_count() > 1:
        return
    umask = _read_umask()
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, FORWARDED)
    request = {
        "arguments": list(arguments),
        "entry": entry,
        "draws": draws,
        "environment": dict(os.environ),
        "descriptors": descriptors,
        "umask": umask,
        "limits": [(limit, resource.getrlimit(limit)) for limit in LIMITS],
        "cpus": sorted(os.sched_getaffinity(0)),
        "ignored": [number for number in CATCHABLE if signal.getsignal(number) is signal.SIG_IGN],
        "blocked": sorted(blocked),
    }
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as zygote:
        try:
            request["fixed"] = fixed_properties()
            zygote.connect(f"\0{address}")  # refused while it is still importing
            if not peer_is_same_user(zygote):
                raise PermissionError
            socket.send_fds(zygote, [json.dumps(request).encode()], descriptors)
            answer = zygote.recv(PACKET_BYTES)
        except OSError:
            answer = b""
        if answer:
            _stand_in(zygote, int(answer))
    signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def _stand_in(zygote: socket.socket, pid: int) -> NoReturn:
    """Forwards signals to the program's process `pid`, and then exits as that has."""
    threading.Thread(target=_forward_signals, args=(pid,), daemon=True).start()
    try:
        code = int(zygote.recv(PACKET_BYTES))
    except (OSError, ValueError):  # the zygote has died, and the program with it
        code = -signal.SIGKILL
    if code < 0:
        _die_of_signal(-code)
    os._exit(code)


def _die_of_signal(number: int) -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # the program has left its own core
    if number in CATCHABLE:
        signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
    signal.raise_signal(number)


def _forward_signals(pid: int) -> None:
    while True:
        received = signal.sigwaitinfo(FORWARDED)
        sender = ""
        with contextlib.suppress(OSError), open(f"/proc/{received.si_pid}/comm") as name:
            sender = name.read().strip()
        if sender != "slurmstepd":  # it signals every process of the step, and so the program too
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, received.si_signo)

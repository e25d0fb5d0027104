"""Runs while the interpreter of a zygote starts, and asks the server for a warm zygote to take its place.

This process then stays as a stand-in, because the agent and Slurm know its PID. Either one dies with the other.
"""

import contextlib
import json
import os
import signal
import socket
import sys

VARIABLE = "WARM_ZYGOTES"
TESTS = os.path.normpath(f"{__file__}/../../../..")
EMULATOR = f"{TESTS}/gpus/emulated/emulator"
PACKET_BYTES = 200_000
FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def new_socket():
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def python_path():
    return list(filter(None, os.environ.get("PYTHONPATH", "").split(":")))


def has_only_programs(directory):
    """Returns whether a directory on PYTHONPATH leaves the imports of libraries unchanged.

    The emulated GPU counts as one, because it has templates of its own.
    """
    if directory == EMULATOR:
        return True
    return directory.startswith(TESTS) and not os.path.exists(f"{directory}/sitecustomize.py")


def surroundings():
    """Returns what a forked process cannot take over. The server refuses a client in which it differs."""
    with open("/proc/self/cgroup") as cgroups:
        return [
            sys.prefix,
            [directory for directory in python_path() if not has_only_programs(directory)],
            os.environ.get("LD_LIBRARY_PATH"),
            cgroups.read(),
            *(os.readlink(f"/proc/self/ns/{name}") for name in ("mnt", "net", "pid", "user", "uts")),
        ]


def hand_over():
    """Returns only if this zygote has to start cold."""
    _, _, descriptor, _, mode, *_ = sys.orig_argv
    if "SLURM_FT_ZYGOTE" in os.environ:  # it would import in the background, and most tests end before it is of use
        os._exit(0)
    if mode != "preload":  # it has started over after an unsafe import
        return
    with socket.socket(fileno=os.dup(int(descriptor))) as agent:
        steps = json.loads(agent.recv(PACKET_BYTES, socket.MSG_PEEK) or "[]")
    request = {
        "steps": steps,
        "argv": sys.orig_argv,
        "environment": dict(os.environ),
        "directory": os.getcwd(),
        "program_path": list(filter(has_only_programs, python_path())),
        "cpus": list(os.sched_getaffinity(0)),
        "ignored_signals": [number for number in FORWARDED_SIGNALS if signal.getsignal(number) is signal.SIG_IGN],
        "surroundings": surroundings(),
    }
    lifeline, far_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with lifeline:
        with far_end, new_socket() as server, contextlib.suppress(ConnectionError):
            server.connect("\0" + os.environ[VARIABLE].rpartition("@")[2])
            socket.send_fds(server, [json.dumps(request).encode()], [0, 1, 2, int(descriptor), far_end.fileno()])
        if zygote := lifeline.recv(32):
            os.close(int(descriptor))
            stand_in_for(int(zygote), lifeline)


def stand_in_for(zygote, lifeline):
    def forward(number, frame):
        # The agent sends this process only SIGKILL. Other signals come from Slurm, which sends them to all descendants.
        with contextlib.suppress(OSError), open(f"/proc/{zygote}/task/{zygote}/children") as ranks:
            for rank in ranks.read().split():
                os.kill(int(rank), number)

    for number in FORWARDED_SIGNALS:
        signal.signal(number, forward)
    lifeline.recv(1)
    os._exit(0)

"""Reads the state of other processes from /proc.

SIGKILL is asynchronous. Use `wait_until(lambda: not lives(pid))`, unless the code under test has already waited for the
process to exit.
"""

from pathlib import Path


def stat(pid: int) -> list[str]:
    """The fields of /proc/PID/stat that follow the program's name; state and parent are the first two."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def state(pid: int) -> str:
    """Returns the state letter of proc(5), such as R, S, T or Z."""
    return stat(pid)[0]


def parent(pid: int) -> int:
    return int(stat(pid)[1])


def lives(pid: int) -> bool:
    """Returns whether the process exists and is not a zombie."""
    try:
        return state(pid) not in "ZX"
    except OSError:
        return False

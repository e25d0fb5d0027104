"""`python without_pidfd.py COMMAND...` runs a command as on a kernel before 5.3: pidfd calls fail with ENOSYS."""

import ctypes
import errno
import os
import struct
import sys

PREFIX = (sys.executable, __file__)
PIDFD_SEND_SIGNAL = 424
PIDFD_OPEN = 434
LOAD = 0x20
JUMP_IF_EQUAL = 0x15
RETURN = 0x06
ALLOW = 0x7FFF0000
FAIL = 0x00050000
PR_SET_SECCOMP = 22
PR_SET_NO_NEW_PRIVS = 38
SECCOMP_MODE_FILTER = 2


def install_filter():
    """Applies to this process and its descendants only."""
    rules = [
        (LOAD, 0, 0, 0),
        (JUMP_IF_EQUAL, 2, 0, PIDFD_OPEN),
        (JUMP_IF_EQUAL, 1, 0, PIDFD_SEND_SIGNAL),
        (RETURN, 0, 0, ALLOW),
        (RETURN, 0, 0, FAIL | errno.ENOSYS),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
    libc = ctypes.CDLL(None, use_errno=True)
    assert libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
    assert libc.prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, struct.pack("HP", len(rules), ctypes.addressof(code))) == 0
    assert libc.syscall(PIDFD_OPEN, os.getpid(), 0) == -1 and ctypes.get_errno() == errno.ENOSYS


if __name__ == "__main__":
    install_filter()
    os.execvp(sys.argv[1], sys.argv[1:])

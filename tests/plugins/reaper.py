"""Runs a pytest-xdist worker and adopts its orphans, so that their CPU time stays in this process tree.

python reaper.py COMMAND...
"""

import ctypes
import os
import sys

PR_SET_CHILD_SUBREAPER = 36
VARIABLE = "TEST_REAPER_PID"


def main(command):
    # Linux shares the CPU between sessions (autogroup), and each agent of a run starts its own. In a common session,
    # all workers and the commands that they call would together get the share of one agent.
    os.setsid()
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    worker = os.posix_spawn(command[0], command, {**os.environ, VARIABLE: str(os.getpid())})
    while True:
        pid, status = os.wait()
        if pid == worker:
            return os.waitstatus_to_exitcode(status)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

"""The init process of a simulated node: starts its daemon and adopts orphans as a child subreaper.

Job processes stay its descendants even if they double-fork, clear their environment or call setsid, so they can be
found and reaped. Jobs keep running if the daemon exits; the exit is logged for `up` to detect. This file runs as a
plain script and must not import slurm_ft.
"""

import contextlib
import ctypes
import os
import signal
import subprocess
import sys

PR_SET_CHILD_SUBREAPER = 36
ENDED = "devcluster: the daemon has ended with exit code "


def main(command: list[str]) -> None:
    """Runs the command and reaps children until none is left."""
    # Init must exit last, so it ignores SIGTERM. Unlike SIG_IGN, a handler is not inherited by children.
    signal.signal(signal.SIGTERM, lambda number, frame: None)
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        sys.exit(f"prctl: {os.strerror(ctypes.get_errno())}")
    daemon = subprocess.Popen(command, start_new_session=True)
    os.close(0)
    with contextlib.suppress(ChildProcessError):
        while True:
            pid, status = os.wait()
            if pid == daemon.pid:
                daemon.returncode = os.waitstatus_to_exitcode(status)
                print(f"{ENDED}{daemon.returncode}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])

"""A config with which the checkpoints of rank 1 in replica 0 hang, fail or kill it, as MOUNT_FAULT says.

That strikes the files whose suffix is in MOUNT_SUFFIXES.
"""

import errno
import os
import signal
import threading

import narrow_llama


def fsync(descriptor, real=os.fsync):
    is_struck = (os.environ.get("SLURM_FT_REPLICA"), os.environ.get("RANK")) == ("0", "1")
    suffixes = tuple(os.environ["MOUNT_SUFFIXES"].split())
    if is_struck and os.readlink(f"/proc/self/fd/{descriptor}").endswith(suffixes):
        if os.environ["MOUNT_FAULT"] == "hang":
            threading.Event().wait()
        if os.environ["MOUNT_FAULT"].startswith("kill"):
            os.kill(os.getpid(), signal.SIGKILL)
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    real(descriptor)


def config():
    is_over = os.environ["MOUNT_FAULT"].endswith("first attempt") and os.environ.get("SLURM_FT_ATTEMPT") != "1"
    if not is_over:
        os.fsync = fsync
    return narrow_llama.paced_debugmodel()

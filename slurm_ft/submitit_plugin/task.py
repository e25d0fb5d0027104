"""One rank of a submitit job: `python -m slurm_ft.submitit_plugin.task FOLDER [FLAG...]`.

submitit writes a task's outcome when the function returns or raises. Here an exception is not final, because the rank
restarts. So the outcome goes to a provisional file, which is renamed on success. The batch step publishes the remaining
outcomes when the run ends.

With SINGLE_REPLICA, the rank exits if the function creates a torchft Manager. batch.py then starts over with one
replica per node.
"""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
import termios
import time
import traceback
from pathlib import Path
from typing import Any

from submitit.core.submission import process_job
from submitit.core.utils import JobPaths, cloudpickle_dump, temporary_save_path
from submitit.helpers import TorchDistributedEnvironment

from slurm_ft import env
from slurm_ft.submit.submitit_files import NO_OUTCOME, requeue_marker, torchft_marker
from slurm_ft.submitit_plugin.environment import ONE_LOG, SINGLE_REPLICA, THREADS, SlurmFTJobEnvironment
from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.patches.torchft import before_manager_init
from slurm_ft.util import procfs

FLUSH_TIMEOUT = 3.0
_TEE = 'trap "" HUP INT TERM USR1 USR2; exec 3<&0; tee -a "$0" <&3 3<&- 2>/dev/null & echo $! >&2'
"""Starts a tee that ignores the rank's signals. It is not the rank's child, as programs may wait for all children."""
_tee_pids = dict[int, int]()
"""The PID of the tee process for each file descriptor."""


def main() -> None:
    folder, *flags = sys.argv[1:]
    del sys.argv[2:]
    os.environ["SUBMITIT_FOLDER"] = folder
    if not os.environ.get(THREADS):
        os.environ.pop(THREADS, None)
    job_env = SlurmFTJobEnvironment()
    # Resolve the paths first, because the function may change the environment.
    final = JobPaths(folder, job_id=job_env.job_id, task_id=job_env.global_rank)
    outcome = job_env.paths.result_pickle
    tee_output(final.stdout, final.stdout if ONE_LOG in flags else final.stderr)
    if SINGLE_REPLICA in flags:
        marker = torchft_marker(os.environ[env.RUN])
        if marker.exists():
            return
        after_import("torchft.manager", lambda module: _exit_on_manager_init(module, marker))
    _patch_export()
    # Remove files from earlier attempts. submitit writes no result if a partial one exists.
    for stale in (outcome, outcome.with_name(f"{outcome.name}.save_tmp"), requeue_marker(outcome)):
        stale.unlink(missing_ok=True)
    try:
        process_job(folder)
    except SystemExit:
        if requeue_marker(outcome).exists():  # submitit's code of -1 would count as an incident
            sys.exit(128 + signal.SIGTERM)
        raise
    except Exception as error:
        if not _is_result_pickling_error(error):
            raise
        # The function succeeded, so a restart would repeat its work and fail in the same way.
        with temporary_save_path(final.result_pickle) as path:
            cloudpickle_dump(("error", f"The result {NO_OUTCOME}:\n{traceback.format_exc()}"), path)
        return
    flush_output()
    os.replace(outcome, final.result_pickle)


def _exit_on_manager_init(module: Any, marker: Path) -> None:
    def exit_now() -> None:
        marker.touch()
        flush_output()
        os._exit(0)

    before_manager_init(module, exit_now)


def _patch_export() -> None:
    """Patches TorchDistributedEnvironment.export, which fails if the torchrun variables are already set.

    The agent always sets them. Its MASTER_ADDR is kept, because that address is known to be reachable.
    """
    original = TorchDistributedEnvironment.export
    master = os.environ["MASTER_ADDR"]
    ranks = os.environ["WORLD_SIZE"]

    def export(self: Any, set_cuda_visible_devices: bool = True, overwrite: bool = True) -> Any:
        if ranks == str(self.world_size):
            self.master_addr = master
        return original(self, set_cuda_visible_devices, overwrite=True)

    TorchDistributedEnvironment.export = export


def _is_result_pickling_error(error: Exception) -> bool:
    """Returns whether `error` came from pickling the function's return value."""
    names = [frame.name for frame in traceback.extract_tb(error.__traceback__)]
    return next((name for name in names[1:] if name != "process_job"), "") == "cloudpickle_dump"


def tee_output(stdout: Path, stderr: Path) -> None:
    """Copies the output of this process and its children into the given files."""
    _tee(1, stdout)
    if stderr == stdout:
        os.dup2(1, 2)
    else:
        _tee(2, stderr)


def _tee(descriptor: int, file: Path) -> None:
    read_end, write_end = os.pipe()
    # With the rank's variables, the agent would kill tee as a leftover process.
    environ = {"PATH": os.environ.get("PATH", os.defpath)}
    argv = ["sh", "-c", _TEE, str(file)]
    shell = subprocess.run(
        argv, stdin=read_end, stdout=descriptor, stderr=subprocess.PIPE, env=environ, start_new_session=True, check=True
    )
    _tee_pids[descriptor] = int(shell.stderr)
    os.dup2(write_end, descriptor)
    os.close(write_end)
    os.close(read_end)


def flush_output() -> None:
    """Waits for tee to write all output, so that the logs are complete when the result appears."""
    sys.stdout.flush()
    deadline = time.monotonic() + FLUSH_TIMEOUT
    while any(_has_pending_output(*item) for item in _tee_pids.items()) and time.monotonic() < deadline:
        time.sleep(0.001)


def _has_pending_output(descriptor: int, tee_pid: int) -> bool:
    """Returns whether the pipe has unread data or tee is still writing."""
    if any(fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4))):
        return True
    try:
        return procfs.stat(tee_pid).state != "S"
    except OSError:
        return False  # tee has exited


if __name__ == "__main__":
    main()

"""One rank of a submitit job: `python -m slurm_ft.submitit_plugin.task FOLDER [FLAG...]`.

submitit writes a task's outcome when the function returns or raises. An exception is not final here: the rank is
started again. So the outcome goes under a name of its own, and is handed in only when it is a success; what is
left at the end of the run, batch.py hands in.

With TOGETHER the ranks are one training until the function joins a Lighthouse. Then they leave, and batch.py begins
anew with a replica on each node.
"""

from __future__ import annotations

import fcntl
import os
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
from slurm_ft.train.bootstrap import _after_import

FLUSH_TIMEOUT = 3.0
_TEE = 'trap "" HUP INT TERM USR1 USR2; exec 3<&0; tee -a "$0" <&3 3<&- 2>/dev/null & echo $! >&2'
"""No child of the rank's, whose program may wait for all of its own, and deaf to what ends the rank."""
_tee_pids = dict[int, int]()
"""The process that copies what is written to each descriptor."""


def main() -> None:
    folder, *flags = sys.argv[1:]
    del sys.argv[2:]
    os.environ["SUBMITIT_FOLDER"] = folder
    if not os.environ.get(THREADS):
        os.environ.pop(THREADS, None)
    here = SlurmFTJobEnvironment()
    # Now, since the function may change the environment.
    final, outcome = JobPaths(folder, job_id=here.job_id, task_id=here.global_rank), here.paths.result_pickle
    tee_output(final.stdout, final.stdout if ONE_LOG in flags else final.stderr)
    if SINGLE_REPLICA in flags:
        mark = torchft_marker(os.environ[env.RUN])
        if mark.exists():
            return
        _after_import("torchft.manager", lambda module: _exit_on_manager_init(module, mark))
    _patch_export()
    # By an attempt before this one. submitit writes no result where it finds one that was begun.
    for left in (outcome, outcome.with_name(f"{outcome.name}.save_tmp"), requeue_marker(outcome)):
        left.unlink(missing_ok=True)
    try:
        process_job(folder)
    except Exception as error:
        if not _is_result_pickling_error(error):
            raise
        # The function has done its work, and would do it again for nothing.
        with temporary_save_path(final.result_pickle) as path:
            cloudpickle_dump(("error", f"The result {NO_OUTCOME}:\n{traceback.format_exc()}"), path)
        return
    flush_output()
    os.replace(outcome, final.result_pickle)


def _exit_on_manager_init(module: Any, mark: Path) -> None:
    def __init__(*_: Any, **__: Any) -> None:
        mark.touch()
        flush_output()
        os._exit(0)

    module.Manager.__init__ = __init__


def _patch_export() -> None:
    """Have submitit's helper write the words of torchrun, which it refuses where they are there: ours are. Where its
    ranks meet is ours too, as an address that is known to be reached."""
    original, master, ranks = TorchDistributedEnvironment.export, os.environ["MASTER_ADDR"], os.environ["WORLD_SIZE"]

    def export(self: Any, set_cuda_visible_devices: bool = True, overwrite: bool = True) -> Any:
        if ranks == str(self.world_size):
            self.master_addr = master
        return original(self, set_cuda_visible_devices, overwrite=True)

    TorchDistributedEnvironment.export = export


def _is_result_pickling_error(error: Exception) -> bool:
    """Has the function returned something that cannot be pickled?"""
    names = [frame.name for frame in traceback.extract_tb(error.__traceback__)]
    return next((name for name in names[1:] if name != "process_job"), "") == "cloudpickle_dump"


def tee_output(stdout: Path, stderr: Path) -> None:
    """Write what this process and its children say into these files too."""
    _tee(1, stdout)
    if stderr == stdout:
        os.dup2(1, 2)
    else:
        _tee(2, stderr)


def _tee(number: int, file: Path) -> None:
    end, begin = os.pipe()
    environ = {"PATH": os.environ.get("PATH", os.defpath)}  # by any more it would be taken for a rank's leftover
    argv = ["sh", "-c", _TEE, str(file)]
    begun = subprocess.run(
        argv, stdin=end, stdout=number, stderr=subprocess.PIPE, env=environ, start_new_session=True, check=True
    )
    _tee_pids[number] = int(begun.stderr)
    os.dup2(begin, number)
    os.close(begin)
    os.close(end)


def flush_output() -> None:
    """Wait until what was written has arrived, so that who gets the result finds the output too."""
    sys.stdout.flush()
    until = time.monotonic() + FLUSH_TIMEOUT
    while any(_has_pending_output(*each) for each in _tee_pids.items()) and time.monotonic() < until:
        time.sleep(0.001)


def _has_pending_output(number: int, copying: int) -> bool:
    """Is there something that was not read yet, or was read and is being written?"""
    if any(fcntl.ioctl(number, termios.FIONREAD, bytes(4))):
        return True
    try:
        return Path(f"/proc/{copying}/stat").read_text().rpartition(")")[2].split()[0] != "S"
    except OSError:
        return False  # it has ended


if __name__ == "__main__":
    main()

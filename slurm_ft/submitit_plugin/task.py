"""One rank of a submitit job: `python -m slurm_ft.submitit_plugin.task FOLDER [FLAG...]`.

submitit writes a task's outcome when the function returns or raises. Here an exception is not final, because the rank
restarts. So the outcome goes to a provisional file, which is renamed on success. The batch step publishes the remaining
outcomes when the run ends.

With SINGLE_REPLICA, the rank exits if the function creates a torchft Manager. batch.py then starts over with one
replica per node.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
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
from slurm_ft.util import lookup
from slurm_ft.util.own_python import own_python

COPIER = "slurm_ft.submitit_plugin.log_copier"
DETACH = 'trap "" HUP INT TERM USR1 USR2; "$@" &'
"""The copier ignores the rank's signals. It is not the rank's child, as programs may wait for all children."""


class Tee:
    """Copies the output of this process and its children into submitit's log files. Raises OSError.

    A process of its own does that, with the same buffer as the rank's own log, so that the last lines of a killed task
    survive. The task sends it a byte to have the files flushed, and gets one back.
    """

    def __init__(self, stdout: Path, stderr: Path) -> None:
        pipes = {file: os.pipe() for file in dict.fromkeys([stdout, stderr])}
        reading_ends = [reading_end for reading_end, _ in pipes.values()]
        streams = [f"{reading_end}:{file}" for file, (reading_end, _) in pipes.items()]
        self._copier, requests = socket.socketpair()
        # With the rank's variables, the agent would kill the copier as a leftover process.
        environ = {name: value for name, value in os.environ.items() if not name.startswith("SLURM_FT_")}
        with requests:
            subprocess.run(
                ["sh", "-c", DETACH, "sh", *own_python(), "-m", COPIER, str(requests.fileno()), *streams],
                pass_fds=[requests.fileno(), *reading_ends],
                env=environ,
                start_new_session=True,
                check=True,
            )
        if not self._copier.recv(1):
            raise OSError("the process that writes submitit's log files did not start")
        os.dup2(pipes[stdout][1], 1)
        os.dup2(pipes[stderr][1], 2)
        for reading_end, writing_end in pipes.values():
            os.close(reading_end)
            os.close(writing_end)

    def flush(self) -> None:
        """Returns when other nodes can read all output, so that the logs are complete when the result appears."""
        sys.stdout.flush()
        with contextlib.suppress(OSError):  # a dead copier must not cost the result
            self._copier.send(b"?", socket.MSG_NOSIGNAL)
            self._copier.recv(1)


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
    tee = Tee(final.stdout, final.stdout if ONE_LOG in flags else final.stderr)
    if SINGLE_REPLICA in flags:
        marker = torchft_marker(os.environ[env.RUN])
        if lookup.exists(marker):
            return
        after_import("torchft.manager", lambda module: _exit_on_manager_init(module, marker, tee))
    _patch_export()
    # Remove files from earlier attempts. submitit writes no result if a partial one exists.
    for stale in (outcome, outcome.with_name(f"{outcome.name}.save_tmp"), requeue_marker(outcome)):
        stale.unlink(missing_ok=True)
    try:
        process_job(folder)
    except SystemExit:
        if lookup.exists(requeue_marker(outcome)):  # submitit's code of -1 would count as an incident
            sys.exit(128 + signal.SIGTERM)
        raise
    except Exception as error:
        if not _is_result_pickling_error(error):
            raise
        # The function succeeded, so a restart would repeat its work and fail in the same way.
        with temporary_save_path(final.result_pickle) as path:
            cloudpickle_dump(("error", f"The result {NO_OUTCOME}:\n{traceback.format_exc()}"), path)
        return
    tee.flush()
    os.replace(outcome, final.result_pickle)


def _exit_on_manager_init(module: Any, marker: Path, tee: Tee) -> None:
    def exit_now() -> None:
        marker.touch()
        tee.flush()
        os._exit(0)

    before_manager_init(module, exit_now)


def _patch_export() -> None:
    """Patches TorchDistributedEnvironment.export, which fails if the torchrun variables are already set.

    The agent always sets them. Its MASTER_ADDR is kept, because that address is known to be reachable. So are its
    numbers of the ranks if there are several replicas, each of which has a process group of its own.
    """
    original = TorchDistributedEnvironment.export
    master = os.environ["MASTER_ADDR"]
    rank = int(os.environ["RANK"])
    ranks = int(os.environ["WORLD_SIZE"])
    has_replicas = int(os.environ.get(env.NUM_REPLICA_GROUPS, "1")) > 1

    def export(self: Any, set_cuda_visible_devices: bool = True, overwrite: bool = True) -> Any:
        if has_replicas:
            self.rank = rank
            self.world_size = ranks
        if ranks == self.world_size:
            self.master_addr = master
        return original(self, set_cuda_visible_devices, overwrite=True)

    TorchDistributedEnvironment.export = export


def _is_result_pickling_error(error: Exception) -> bool:
    """Returns whether `error` came from pickling the function's return value."""
    callees = traceback.extract_tb(error.__traceback__)[1:]  # the first frame is that of `main`
    for frame in callees:
        if frame.name != "process_job":
            return frame.name == "cloudpickle_dump"
    return False


if __name__ == "__main__":
    main()

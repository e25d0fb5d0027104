"""The batch step of a submitit job: `python -m slurm_ft.submitit_plugin.batch FOLDER SPEC [BY_NODE]`.

Looks after the run as `slurm-ft run` does. At the end it hands in, for each task without a result, the outcome of
its last attempt or the run's last words, so that nobody waits for a result that will not come.

A job that has to end for its time limit or a preemption is put back into the queue when task 0 says so: that is
submitit's checkpoint, and its bound of time-outs. So is one that could not go on without a host that is gone, as Slurm
does with jobs that have no `--no-kill`.

An ordinary program trains on all nodes together: the run has one replica, and all ranks start again when one fails.
One that trains with torchft has a replica on each node, and they are repaired one by one. Which of the two a function
is shows when it joins a Lighthouse, so without a parameter that tells, a job of several nodes begins as the first kind
and may begin anew as the second.
"""

from __future__ import annotations

import json
import os
import shutil
import sys

from slurm_ft.controller.head import HeadLocation
from slurm_ft.controller.session import open_run, supervise_run
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_DONE, EXIT_FAILED, SlurmFTError
from slurm_ft.paths import RunPaths
from slurm_ft.submit.placement import allocation_placement
from slurm_ft.submit.submitit_files import run_folder, torchft_marker
from slurm_ft.submit.submitit_results import finish_submitit_job, write_missing_results
from slurm_ft.submitit_plugin.environment import THREADS, SlurmFTJobEnvironment


def main() -> None:
    folder, (spec, *by_node) = sys.argv[1], [RunSpec.from_json(json.loads(text)) for text in sys.argv[2:]]
    job_id = SlurmFTJobEnvironment().job_id
    paths = RunPaths(run_folder(folder, job_id))
    os.environ.setdefault(THREADS, "")
    try:
        code = _supervise(paths, allocation_placement(os.environ), spec, *by_node)
        sys.exit(finish_submitit_job(paths, spec, folder, job_id, code))
    except SlurmFTError as error:
        error.show()
        write_missing_results(folder, job_id, spec, error.message)
        sys.exit(error.exit_code)


def _supervise(paths: RunPaths, place: HeadLocation, spec: RunSpec, by_node: RunSpec | None = None) -> int:
    """Look after the run until it is over. When its function joins a Lighthouse, a run that was taken for one training
    over all nodes begins anew, with a replica on each."""
    mark = torchft_marker(paths.root)
    if by_node is None or not mark.exists():
        open_run(paths, spec)
        code = supervise_run(paths, place, spec=spec)
        if by_node is None or code not in (EXIT_DONE, EXIT_FAILED) or not mark.exists():
            return code
        shutil.rmtree(paths.root, ignore_errors=True)
    return _supervise(paths, place, by_node)


if __name__ == "__main__":
    main()

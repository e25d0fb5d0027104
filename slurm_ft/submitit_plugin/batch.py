"""The batch step of a submitit job: `python -m slurm_ft.submitit_plugin.batch FOLDER SPEC [PER_NODE_SPEC]`.

It supervises the run as `slurm-ft run` does. parameters.py explains the two specs.
"""

from __future__ import annotations

import json
import os
import shutil
import sys

from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_DONE, EXIT_FAILED, SlurmFTError
from slurm_ft.head.head import HeadLocation
from slurm_ft.head.session import open_run, supervise_run
from slurm_ft.run_folder import job_record
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.placement import allocation_placement
from slurm_ft.submit.submitit_files import run_folder, torchft_marker
from slurm_ft.submit.submitit_results import finish_submitit_job, write_missing_results
from slurm_ft.submitit_plugin.environment import THREADS, SlurmFTJobEnvironment
from slurm_ft.util import lookup


def main() -> None:
    folder = sys.argv[1]
    (spec, *per_node) = [RunSpec.from_json(json.loads(text)) for text in sys.argv[2:]]
    job_id = SlurmFTJobEnvironment().job_id
    paths = RunPaths(run_folder(folder, job_id))
    os.environ.setdefault(THREADS, "")
    job_record.write_only_run(paths.root, os.environ)
    try:
        code = _supervise(paths, allocation_placement(os.environ), spec, *per_node)
        sys.exit(finish_submitit_job(paths, spec, folder, job_id, code))
    except SlurmFTError as error:
        error.show()
        write_missing_results(folder, job_id, spec, error.message)
        sys.exit(error.exit_code)


def _supervise(paths: RunPaths, placement: HeadLocation, spec: RunSpec, per_node: RunSpec | None = None) -> int:
    """Supervises the run until it ends. If the function turns out to use torchft, starts over with `per_node`."""
    if per_node is None:
        return _run(paths, placement, spec)
    marker = torchft_marker(paths.root)
    if not lookup.exists(marker):
        code = _run(paths, placement, spec)
        must_start_over = code in (EXIT_DONE, EXIT_FAILED) and lookup.exists(marker)
        if not must_start_over:
            return code
        shutil.rmtree(paths.root, ignore_errors=True)
    return _run(paths, placement, per_node)


def _run(paths: RunPaths, placement: HeadLocation, spec: RunSpec) -> int:
    open_run(paths, spec)
    return supervise_run(paths, placement, spec=spec, requeues=False)


if __name__ == "__main__":
    main()

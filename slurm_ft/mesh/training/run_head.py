"""The head of a training mesh: `python -m slurm_ft.mesh.training.run_head RUN_DIR`.

With Slurm, it has a job step of its own. It neither requeues nor ends the job, which belongs to the mesh's program.
"""

from __future__ import annotations

import os
import sys
from dataclasses import replace

from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import SlurmFTError
from slurm_ft.head.session import supervise_run
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.slurm.srun_command import array_task
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.placement import allocation_placement, local_placement
from slurm_ft.submit.time_limit import failover_alarm
from slurm_ft.util.files import read_json
from slurm_ft.util.processes import redirect_output


def supervise(paths: RunPaths) -> int:
    config = read_json(paths.mesh_files(os.environ).mesh)
    spec = RunSpec.from_json(config["spec"])
    hosts = tuple(config["hosts"])
    if not backend_of(spec.cluster).uses_slurm:
        return supervise_run(paths, replace(local_placement(spec, f"L{os.getpid()}"), hosts=hosts), spec=spec)
    location = replace(allocation_placement(os.environ), hosts=hosts)
    alarm = failover_alarm(spec.policy, array_task(os.environ) or location.job_id)
    return supervise_run(paths, location, *alarm, spec=spec, requeues=False)


def main() -> None:
    paths = RunPaths(sys.argv[1])
    redirect_output(paths.head_log, paths.head_log)
    try:
        sys.exit(supervise(paths))
    except SlurmFTError as error:
        error.show()
        sys.exit(error.exit_code)


if __name__ == "__main__":
    main()

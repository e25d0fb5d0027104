"""Calls a launched program again after the loss of its node.

*Successors* wait on other nodes: `python -m slurm_ft.mesh.successor ADDRESS PORT GREETING PULSE_FILE NODE CLAIM_FILE`.
The first to create that file takes the program's place. A program that ends creates it itself, or else its parent does.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from pathlib import Path

from slurm_ft import env
from slurm_ft.errors import EXIT_DONE
from slurm_ft.head.head import print_status
from slurm_ft.launch.detached import start_detached
from slurm_ft.launch.slurm import srun_command
from slurm_ft.mesh.allocation import Allocation
from slurm_ft.mesh.client_port import Client
from slurm_ft.mesh.lifetime import holder
from slurm_ft.mesh.lifetime.own_job import OwnJob, with_job_variables
from slurm_ft.mesh.lifetime.tether import PULSE_INTERVAL
from slurm_ft.mesh.program_parent import claim, run_program
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit.takeover import end_job, release_dependents
from slurm_ft.util.own_python import own_python
from slurm_ft.util.processes import redirect_output

SUCCESSORS = 3
"""More than one, because their nodes may fail first."""
SUCCESSION_TIMEOUT = 2 * PULSE_INTERVAL


def start_successors(allocation: Allocation, client: Client, succession: Path) -> None:
    """Starts a successor on each of the last usable nodes. `succession` is the file that they compete for."""
    own = os.environ["SLURMD_NODENAME"]
    unusable = {own, *OwnJob(os.environ).lost(allocation.hosts)}
    job = srun_command.site_allocation(os.environ)
    arguments = map(str, (*client, own, succession))
    program = with_job_variables([*own_python(), "-u", "-m", __name__, *arguments], os.environ)
    options = ("--gres=none", srun_command.NO_FABRIC, "--exact", *srun_command.INDEPENDENT_TASKS)
    log = Path(client.pulse).with_name(f"{allocation.job_id}_holder.log")
    usable = [host for host in allocation.hosts if host not in unusable]
    for host in usable[-SUCCESSORS:]:
        argv = srun_command.helper_argv(job, "sft-successor", [host], program, *options, cpus=job.cpus_per_host)
        srun = start_detached(argv, srun_command.step_environment(os.environ, ""), log)
        threading.Thread(target=srun.wait, name="slurm-ft-successor", daemon=True).start()


def main() -> None:
    """Runs a successor: waits until the program is gone, and calls it again unless another process comes first."""
    address, port, greeting, pulse, lost_host, succession = sys.argv[1:]
    client = Client(address, int(port), greeting, pulse)
    job = OwnJob(os.environ)
    client.connect().close()  # if only this node cannot reach the program, that is no reason to replace it
    holder.hold(client, job.id, SUCCESSION_TIMEOUT)
    time.sleep(holder.EXIT_GRACE)
    if SlurmClient().is_ending(job.id) or not claim(Path(succession)):
        return
    folder = Path(pulse).parent
    redirect_output(folder / f"{job.id}_0_log.out", folder / f"{job.id}_0_log.err")
    print_status(f"{lost_host} is lost; calling the program again on {os.environ['SLURMD_NODENAME']}")
    os.environ[env.LOST_NODES] = f"{os.environ.get(env.LOST_NODES, '')} {lost_host}"
    os.environ.pop(env.ADDRESS, None)
    try:
        if run_program(folder) == EXIT_DONE:
            release_dependents(job.id, print_status)
    finally:
        end_job(job.id)


if __name__ == "__main__":
    main()

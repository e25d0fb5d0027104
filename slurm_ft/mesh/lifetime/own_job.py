"""What a mesh asks Slurm about the job that it runs in."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from slurm_ft import env
from slurm_ft.launch.slurm.srun_command import array_task
from slurm_ft.slurm.client import JobView, SlurmClient, cluster_of
from slurm_ft.slurm.hostlist import expand
from slurm_ft.slurm.views import Preemption

QUERY_TIMEOUT = 5.0
JOB_VARIABLES = ("SLURM_JOB_NODELIST", "SLURM_JOB_NUM_NODES", "SLURM_JOB_CPUS_PER_NODE", "SLURM_GPUS_ON_NODE")


def with_job_variables(argv: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Returns the command for a job step that must see the resources of the whole job, as the batch script does."""
    return ["env", *(f"{name}={environ[name]}" for name in JOB_VARIABLES if name in environ), *argv]


class OwnJob:
    """The job that `environ` describes. Its methods block, and return False if Slurm does not answer."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self.id = array_task(environ) or environ["SLURM_JOB_ID"]
        self._slurm = SlurmClient(timeout=QUERY_TIMEOUT, cluster=cluster_of(environ))
        self._known_lost = environ.get(env.LOST_NODES, "").split()  # Slurm may need minutes to notice

    def has_lost(self, host: str) -> bool:
        return bool(self.lost([host]))

    def lost(self, hosts: Sequence[str]) -> list[str]:
        """Returns those of `hosts` that the job has lost.

        Slurm removes a node that is down from a job with --no-kill, and never gives it back.
        """
        job = self._slurm.job(self.id)
        remaining = set(hosts)
        if isinstance(job, JobView) and job.nodelist:
            remaining = set(expand(job.nodelist))
        return [host for host in hosts if host not in remaining or host in self._known_lost]

    def is_preempted(self) -> bool:
        return isinstance(self._slurm.preemption(self.id), Preemption)

"""`hydra/launcher=slurm_ft`: runs each job of a Hydra sweep as a fault-tolerant slurm-ft run.

It uses submitit's `slurm_ft` executor, and accepts the settings of Hydra's `submitit_slurm` launcher plus slurm-ft's.
Hydra imports this file in every application, so submitit and slurm-ft are imported only when a sweep starts.

A sweep is one job array, which `hydra.launcher.array_parallelism` throttles. An exception in any task fails its rank,
and the job is retried. If the retries fail too, the sweeper gets a failed run once all jobs of its batch have ended.
Its error is submitit's, with the task's traceback.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from itertools import repeat
from pathlib import Path
from typing import Any

from hydra.core.config_store import ConfigStore
from hydra.core.singleton import Singleton
from hydra.core.utils import JobReturn, JobStatus, filter_overrides, run_job, setup_globals
from hydra.plugins.launcher import Launcher
from hydra.types import HydraContext, TaskFunction
from omegaconf import DictConfig, open_dict

SHARED = (
    "cpus_per_task",
    "gpus_per_node",
    "mem_gb",
    "name",
    "nodes",
    "stderr_to_stdout",
    "tasks_per_node",
    "timeout_min",
)
SLURM = (
    *("account", "additional_parameters", "array_parallelism", "comment", "constraint", "cpus_per_gpu", "exclude"),
    *("gpus_per_task", "gres", "max_num_timeout", "mem_per_cpu", "mem_per_gpu", "partition", "qos", "setup"),
    *("signal_delay_s", "srun_args"),
)
SLURM_FT = (
    *("hang_after", "keep_saves", "min_replicas", "nodes_per_replica", "restarts_by_step", "restarts_in_place"),
    *("outage_timeout", "reconnect_timeout", "save_every", "spares"),
)

ConfigStore.instance().store(
    group="hydra/launcher",
    name="slurm_ft",
    provider="slurm_ft",
    node={
        "_target_": f"{__name__}.SlurmFTLauncher",
        "submitit_folder": "${hydra.sweep.dir}/.submitit/%j",
        **dict.fromkeys((*SHARED, *SLURM, *SLURM_FT)),
        "name": "${hydra.job.name}",
        "timeout_min": 60,
        "max_num_timeout": 0,  # a requeued function without checkpoints would start from scratch
    },
)

log = logging.getLogger(__name__)


class SlurmFTLauncher(Launcher):  # type: ignore[misc]  # hydra's types are skipped by mypy
    """Launches a sweep through submitit. Settings that are None use the executor's defaults."""

    checkpoint_repeats_call = True
    """Tells the executor that a retry has no need to call `checkpoint`."""

    def __init__(self, submitit_folder: str, **settings: Any) -> None:
        self._folder = submitit_folder
        self._settings = {name: value for name, value in settings.items() if value is not None}

    def setup(self, *, hydra_context: HydraContext, task_function: TaskFunction, config: DictConfig) -> None:
        self._context = hydra_context
        self._function = task_function
        self._config = config

    def launch(self, job_overrides: Sequence[Sequence[str]], initial_job_idx: int) -> Sequence[JobReturn]:
        """Submits one job per set of overrides, and waits for all of them."""
        import submitit

        settings = {name if name in SHARED else f"slurm_{name}": value for name, value in self._settings.items()}
        timeouts = settings.pop("slurm_max_num_timeout")
        executor = submitit.AutoExecutor(self._folder, cluster="slurm_ft", slurm_max_num_timeout=timeouts)
        executor.update_parameters(**settings)
        Path(str(self._config.hydra.sweep.dir)).mkdir(parents=True, exist_ok=True)
        numbers = range(initial_job_idx, initial_job_idx + len(job_overrides))
        for number, overrides in zip(numbers, job_overrides, strict=True):
            log.info("\t#%d : %s", number, " ".join(filter_overrides(overrides)))
        jobs = executor.map_array(self, map(list, job_overrides), numbers, repeat(Singleton.get_state()))
        return [_wait_for(job, overrides) for job, overrides in zip(jobs, job_overrides, strict=True)]

    def __call__(self, overrides: Sequence[str], number: int, singletons: dict[type, Singleton]) -> JobReturn:
        """Runs one configuration of the sweep inside its Slurm job."""
        Singleton.set_state(singletons)
        setup_globals()
        config = self._context.config_loader.load_sweep_config(self._config, overrides)
        with open_dict(config.hydra.job) as job:
            job.id = os.environ["SLURM_JOB_ID"]
            job.num = number
        result = run_job(
            hydra_context=self._context,
            task_function=self._function,
            config=config,
            job_dir_key="hydra.sweep.dir",
            job_subdir_key="hydra.sweep.subdir",
        )
        _ = result.return_value  # raises the exception that run_job has caught, so that it fails the rank
        return result

    def checkpoint(self, *arguments: Any) -> Any:
        """Tells submitit to rerun the same call when the job is requeued at its time limit."""
        import submitit

        return submitit.helpers.DelayedSubmission(self, *arguments)


def _wait_for(job: Any, overrides: Sequence[str]) -> JobReturn:
    """Returns task 0's result if all tasks have succeeded. The sweeper decides whether a failure ends the sweep."""
    error = job.exception()
    if error is None:
        return job.results()[0]
    failure = JobReturn(overrides=list(overrides), status=JobStatus.FAILED)
    failure.return_value = error
    return failure

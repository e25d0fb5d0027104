"""The executor behind `submitit.AutoExecutor(folder, cluster="slurm_ft")`.

It accepts all parameters of submitit's Slurm executor, with or without the `slurm_` prefix. It adds
SLURM_FT_PARAMETERS, as in `slurm_ft_spares=1`.

submitit imports this module in every program and task, on any cluster, so the rest of slurm-ft is imported lazily.
"""

from __future__ import annotations

import copy
import json
import shlex
import sys
import uuid
from functools import cache, cached_property
from typing import TYPE_CHECKING, Any

from submitit.core.utils import DelayedSubmission, JobPaths
from submitit.slurm.slurm import SlurmExecutor, _make_sbatch_string

from slurm_ft.submitit_plugin.auto_executor import SLURM_FT_PARAMETERS, patch_auto_executor
from slurm_ft.submitit_plugin.environment import NAME
from slurm_ft.submitit_plugin.job import WARNING_SIGNAL, SlurmFTJob
from slurm_ft.util.own_python import own_python

if TYPE_CHECKING:
    from slurm_ft.core.spec import RunSpec
    from slurm_ft.settings.config import Settings


class SlurmFTExecutor(SlurmExecutor):  # type: ignore[misc]  # submitit's types are skipped by mypy
    """A SlurmExecutor whose jobs restart failed tasks within their allocation.

    `submitit.AutoExecutor(folder, cluster="slurm_ft")` selects this executor. Parameters (including those prefixed
    `slurm_`), `map_array`, `batch()`, `checkpoint`, `JobEnvironment`, `TorchDistributedEnvironment`, and a job's
    output, state and exceptions work as in submitit. Once the restart budgets are exhausted, `job.result()` raises with
    the first failure. Slurm's accounting is not required: a job counts as ended if neither its run folder nor squeue
    shows it.

    The settings apply where you set no parameter, including `partition`, `time` and `gpus_per_node`. A job that names
    GPUs, CPUs, memory, `gres` or a partition other than the default gets no `gpus_per_node`, `cpus_per_node` or `mem`
    from the settings, and no such size or `--exclusive` from `sbatch_args` and `srun_args`. Naming only `nodes`,
    `tasks_per_node` or `constraint` keeps these defaults. The submission prints which options were applied.

    By default, all tasks start as one replica, and are relaunched as one replica per node if they create a torchft
    Manager. Setting a layout parameter avoids this restart, and enables hang detection. The spares are taken from the
    requested nodes.

    These additional parameters act like the options of `slurm-ft run` with the same names:

        layout         slurm_ft_nodes_per_replica, slurm_ft_min_replicas, slurm_ft_spares
        restarts       slurm_ft_restarts_in_place, slurm_ft_restarts_by_step
        checkpoints    slurm_ft_save_every, slurm_ft_keep_saves
        in seconds     slurm_ft_hang_after, slurm_ft_outage_timeout, slurm_ft_reconnect_timeout
    """

    job_class = SlurmFTJob

    @classmethod
    def name(cls) -> str:
        return NAME

    @classmethod
    def affinity(cls) -> int:
        """Ranks below submitit's Slurm executor, so that AutoExecutor selects this one only on request."""
        return min(1, int(super().affinity()))

    @classmethod
    def _valid_parameters(cls) -> set[str]:
        """Returns no names. Otherwise AutoExecutor would assign `partition` to this executor on every cluster."""
        return set()

    def _internal_update_parameters(self, **kwargs: Any) -> None:
        ft_parameters = {name: kwargs.pop(name) for name in SLURM_FT_PARAMETERS if name in kwargs}
        super()._internal_update_parameters(**kwargs)
        self.parameters.update(ft_parameters)
        self._spec().validate()

    @cached_property
    def _settings(self) -> Settings:
        from slurm_ft.settings import config

        return config.load()

    def _spec(self) -> RunSpec:
        from slurm_ft.submitit_plugin.parameters import build_spec

        return build_spec(self.parameters, self.python, self.folder, self._settings)

    def _num_tasks(self) -> int:
        spec = self._spec()
        return spec.replicas * spec.replica.ranks

    @property
    def _submitit_command_str(self) -> str:
        from slurm_ft.submitit_plugin.parameters import build_spec, check_nodes, per_node_parameters

        check_nodes(self.parameters)
        layouts = [self.parameters]
        if per_node := per_node_parameters(self.parameters):
            layouts.append(per_node)
        specs = [
            json.dumps(build_spec(layout, self.python, self.folder, self._settings).to_json()) for layout in layouts
        ]
        _, *options = own_python()
        arguments = [*options, "-u", "-m", "slurm_ft.submitit_plugin.batch", str(self.folder), *specs]
        return f"{self.python} {shlex.join(arguments)}"

    def _make_submission_file_text(self, command: str, uid: str) -> str:
        from slurm_ft.submit.job_settings import network_lines
        from slurm_ft.submitit_plugin.parameters import settings_for_job, signal_delay

        parameters = {name: value for name, value in self.parameters.items() if name not in SLURM_FT_PARAMETERS}
        site = settings_for_job(parameters, self._settings)
        site_options = {name: value or True for name, value in site.options().items()}
        delay = signal_delay(parameters, self._settings)
        needed = {"no-kill": True, "signal": f"B:{WARNING_SIGNAL}@{delay}", "requeue": True}
        parameters["additional_parameters"] = (
            site_options | needed | dict(parameters.get("additional_parameters") or {})
        )
        teardown = parameters.pop("teardown", None)
        # If an array task submits this job, sbatch would pass on that task's variables.
        unset_array = [] if "map_count" in parameters else ["unset SLURM_ARRAY_JOB_ID SLURM_ARRAY_TASK_ID"]
        setup = [
            *unset_array,
            *site.setup,
            *(parameters.pop("setup", None) or []),
            *network_lines(site.network),
            f"export SUBMITIT_EXECUTOR={NAME}",
        ]
        parameters |= {"use_srun": False, "setup": setup}
        text = _make_sbatch_string(command=_forward_signals(command, teardown or []), folder=self.folder, **parameters)
        # submitit inserts this line after the setup lines, where it would override the plugin's name.
        return str(text).replace("export SUBMITIT_EXECUTOR=slurm\n", "")

    def _internal_process_submissions(self, delayed_submissions: list[DelayedSubmission]) -> list[Any]:
        from slurm_ft.submitit_plugin.parameters import default_minutes, describe_defaults

        if defaults := describe_defaults(self.parameters, self._settings):
            _say_once(defaults)
        if minutes := default_minutes(self.parameters, self._settings):
            self.parameters["time"] = minutes  # submitit tells a timeout from a preemption by this parameter
        try:
            return self._submit_functions(delayed_submissions)
        finally:
            if minutes:  # the next submission would take it for the user's
                del self.parameters["time"]

    def _submit_functions(self, delayed_submissions: list[DelayedSubmission]) -> list[Any]:
        """Submits several functions as one job array. The base implementation hard-codes submitit's own classes."""
        if len(delayed_submissions) == 1:
            return list(super()._internal_process_submissions(delayed_submissions))
        folder = JobPaths.get_first_id_independent_folder(self.folder)
        folder.mkdir(parents=True, exist_ok=True)
        pickles = [folder / f"{uuid.uuid4().hex}.pkl" for _ in delayed_submissions]
        for delayed, pickle in zip(delayed_submissions, pickles, strict=True):
            delayed.set_timeout(self.parameters.get("time", 5), self.max_num_timeout)
            delayed.dump(pickle)
        array = copy.copy(self)
        array.parameters = {**self.parameters, "map_count": len(pickles)}
        self._throttle()
        first = array._submit_command(self._submitit_command_str)
        tasks = range(first.num_tasks)
        jobs = [self.job_class(self.folder, f"{first.job_id}_{number}", tasks) for number in range(len(pickles))]
        for job, pickle in zip(jobs, pickles, strict=True):
            job.paths.move_temporary_file(pickle, "submitted_pickle")
        return jobs


@cache
def _say_once(message: str) -> None:
    """Once per process, because a sweep may create an executor for each job."""
    print(f"slurm-ft: {message}", file=sys.stderr, flush=True)


def _forward_signals(command: str, teardown: list[str]) -> str:
    """Wraps `command` so that it receives the signals that Slurm sends to the batch shell.

    Without teardown lines this is `exec`. Otherwise the command runs in the background, because bash does not run traps
    while it waits for a foreground command.
    """
    if not teardown:
        return f"exec {command}"
    lines = [
        f"{command} &",
        "run=$!",
        f"trap 'kill -{WARNING_SIGNAL} $run' {WARNING_SIGNAL}; trap 'kill -TERM $run' TERM",
        "while kill -0 $run 2>/dev/null; do wait $run; done",
        "wait $run; code=$?",
        *teardown,
        "exit $code",
    ]
    return "\n".join(lines)


patch_auto_executor()

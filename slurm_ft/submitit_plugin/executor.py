"""`submitit.AutoExecutor(folder, cluster="slurm_ft")`: submitit's Slurm executor, with runs of slurm-ft as jobs.

All parameters of submitit's Slurm executor mean what they mean there, under `slurm_` or without a prefix. Those in
OWN are ours, as `slurm_ft_spares=1`; batch.py says what they and their absence mean. A job is submitit's too, with the
run behind it.

submitit imports this in every program that uses it, whatever its cluster, and in every task. So what a run is made of
is imported (batch.py) when it is needed.
"""

from __future__ import annotations

import copy
import json
import shlex
import uuid
from typing import TYPE_CHECKING, Any

from submitit.core.utils import DelayedSubmission, JobPaths
from submitit.slurm.slurm import SlurmExecutor, _make_sbatch_string

from slurm_ft.submitit_plugin.auto_executor import SLURM_FT_PARAMETERS, patch_auto_executor
from slurm_ft.submitit_plugin.environment import NAME
from slurm_ft.submitit_plugin.job import SlurmFTJob

if TYPE_CHECKING:
    from slurm_ft.core.spec import RunSpec


class SlurmFTExecutor(SlurmExecutor):  # type: ignore[misc]  # submitit's types are not read here
    """submitit's Slurm executor, whose jobs repair themselves."""

    job_class = SlurmFTJob

    @classmethod
    def name(cls) -> str:
        return NAME

    @classmethod
    def affinity(cls) -> int:
        """Below submitit's own: it is used when it is asked for."""
        return min(1, int(super().affinity()))

    @classmethod
    def _valid_parameters(cls) -> set[str]:
        """None that AutoExecutor should know: it would take `partition` for ours, on every cluster."""
        return set()

    def _internal_update_parameters(self, **kwargs: Any) -> None:
        own = {name: kwargs.pop(name) for name in SLURM_FT_PARAMETERS if name in kwargs}
        super()._internal_update_parameters(**kwargs)
        self.parameters.update(own)
        self._spec().validate()

    def _spec(self) -> RunSpec:
        from slurm_ft.submitit_plugin.parameters import build_spec

        return build_spec(self.parameters, self.python, self.folder)

    def _num_tasks(self) -> int:
        spec = self._spec()
        return spec.replicas * spec.replica.ranks

    @property
    def _submitit_command_str(self) -> str:
        from slurm_ft.submitit_plugin.parameters import build_spec, check_nodes, per_node_parameters

        check_nodes(self.parameters)
        found = [self.parameters, *filter(None, [per_node_parameters(self.parameters)])]
        specs = [json.dumps(build_spec(each, self.python, self.folder).to_json()) for each in found]
        return f"{self.python} {shlex.join(['-u', '-m', 'slurm_ft.submitit_plugin.batch', str(self.folder), *specs])}"

    def _make_submission_file_text(self, command: str, uid: str) -> str:
        from slurm_ft.submitit_plugin.parameters import signal_delay

        asked = {name: value for name, value in self.parameters.items() if name not in SLURM_FT_PARAMETERS}
        needed = {"no-kill": True, "signal": f"B:USR2@{signal_delay(asked)}", "requeue": True}
        asked["additional_parameters"] = needed | dict(asked.get("additional_parameters") or {})
        teardown = asked.pop("teardown", None)
        # sbatch hands on the variables of the task of an array that submits this job.
        outer = [] if "map_count" in asked else ["unset SLURM_ARRAY_JOB_ID SLURM_ARRAY_TASK_ID"]
        setup = [*outer, *(asked.pop("setup", None) or []), f"export SUBMITIT_EXECUTOR={NAME}"]
        asked |= {"use_srun": False, "setup": setup}
        text = _make_sbatch_string(command=_forward_signals(command, teardown or []), folder=self.folder, **asked)
        # submitit names itself as the executor, between our set-up and our command.
        return str(text).replace("export SUBMITIT_EXECUTOR=slurm\n", "")

    def _internal_process_submissions(self, delayed_submissions: list[DelayedSubmission]) -> list[Any]:
        """Several are a job array, as with submitit's own executor, which names its own classes there."""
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


def _forward_signals(command: str, teardown: list[str]) -> str:
    """The command so that Slurm's warning, which goes to the batch shell, reaches it: exec'ed, or with a trap where
    something is to run afterwards. bash runs no trap while it waits for a program in the foreground."""
    if not teardown:
        return f"exec {command}"
    lines = [
        f"{command} &",
        "run=$!",
        "trap 'kill -USR2 $run' USR2; trap 'kill -TERM $run' TERM",
        "while kill -0 $run 2>/dev/null; do wait $run; done",
        "wait $run; code=$?",
        *teardown,
        "exit $code",
    ]
    return "\n".join(lines)


patch_auto_executor()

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
import subprocess
import time
import uuid
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from submitit.auto import auto
from submitit.auto.auto import AutoExecutor, _convert_deprecated_args
from submitit.core.utils import DelayedSubmission, JobPaths, UncompletedJobError
from submitit.slurm.slurm import SlurmExecutor, SlurmInfoWatcher, SlurmJob, SlurmJobEnvironment, _make_sbatch_string

from slurm_ft.submitit_plugin.environment import NAME, NO_OUTCOME, run_folder

if TYPE_CHECKING:
    from slurm_ft.api import Run
    from slurm_ft.core.spec import RunSpec
    from slurm_ft.observe.status import Snapshot

# --- a job, as its owner holds it ----------------------------------------------------------------------------------


FINAL = frozenset({"COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "OUT_OF_MEMORY", "DEADLINE", "REVOKED"})
"""Slurm's words for jobs that are over for good. They stand here too, since a job may be asked about when the program
ends, and nothing can be imported any more."""


class JobState(str):
    """Slurm's word for the state of a job. The run's own, such as `DONE:0`, is found in it too."""

    def __new__(cls, word: str, own: str = "") -> JobState:
        state = super().__new__(cls, word)
        state.own = own
        return state

    own: str

    def __contains__(self, part: object) -> bool:
        return isinstance(part, str) and (super().__contains__(part) or part in self.own)

    def startswith(self, *arguments: Any) -> bool:
        return super().startswith(*arguments) or self.own.startswith(*arguments)


class Watcher(SlurmInfoWatcher):  # type: ignore[misc]  # submitit's types are not read here
    """Asks about all jobs by one squeue, at submitit's pace. submitit's own asks sacct, which is not everywhere."""

    def update(self) -> None:
        from slurm_ft.slurm.client import SlurmClient, Unreachable

        self._num_calls += 1
        jobs = SlurmClient().my_jobs()
        self._last_status_check = time.time()
        if isinstance(jobs, Unreachable):
            return
        rows = [f"{job.array_id or job.job_id}|{job.state.state.name}|{job.nodelist}" for job in jobs]
        found = self.read_info("\n".join(["JobID|State|NodeList", *rows]))
        # Of a long list of tasks that wait squeue shows the beginning.
        waiting = {job.array_id.partition("_")[0] for job in jobs if "[" in job.array_id}
        self._info_dict.update(found)
        for job_id in self._registered - self._finished:
            gone = job_id not in found and job_id.partition("_")[0] not in waiting
            if gone or self.is_done(job_id, mode="cache"):
                self._finished.add(job_id)

    def is_done(self, job_id: str, mode: str = "standard") -> bool:
        return self.get_state(job_id, mode) in FINAL or job_id in self._finished


class SlurmFTJob(SlurmJob):  # type: ignore[misc]
    """A job that is a run. `run` gives its status, incidents and report."""

    watcher = Watcher(delay_s=60)

    @property
    def run(self) -> Run:
        from slurm_ft.api import Run

        return Run(run_folder(self.paths.folder, self.job_id), self.job_id)

    @property
    def state(self) -> str:
        """In Slurm's words: by what the run says, and by what Slurm says as long as it says nothing."""
        from slurm_ft.errors import SlurmFTError

        try:
            found = self.run.status()
        except SlurmFTError:
            return JobState(super().state)
        return JobState(self._word(found) or super().state, "" if found.started is None else found.state())

    def _word(self, found: Snapshot) -> str:
        """Slurm's word for what the run says; '' where Slurm has to be asked, since the job may come back."""
        if found.started is None:
            return ""
        if found.ended is None:
            return "RUNNING" if self._is_looked_after() else ""
        if not self.paths.result_pickle.exists():
            return ""
        return "FAILED" if found.ended else "COMPLETED"

    def _is_looked_after(self) -> bool:
        from slurm_ft.observe.liveness import AbandonedCheck

        paths = self.run.paths
        return paths.events.exists() and not AbandonedCheck(paths)()

    def done(self, force_check: bool = False) -> bool:
        if self._sub_jobs:
            return all(job.done(force_check) for job in self._sub_jobs)
        if self.paths.result_pickle.exists():
            return True
        if self._is_looked_after():
            return False
        return bool(self.watcher.is_done(self.job_id, mode="force" if force_check else "standard"))

    def _get_outcome_and_result(self) -> tuple[str, Any]:
        """The outcome that the batch step has handed in for a task without one is what submitit raises then."""
        outcome, result = super()._get_outcome_and_result()
        if outcome == "error" and NO_OUTCOME in result.partition("\n")[0]:
            raise UncompletedJobError(result)
        return outcome, result

    def _interrupt(self, timeout: bool = False) -> None:
        """Warn the job as Slurm would. Which of the two it is, submitit's handler tells by the time."""
        signal = f"--signal={SlurmJobEnvironment.USR_SIG}"
        subprocess.check_call(["scancel", "--batch", signal, self.job_id])


# --- the executor --------------------------------------------------------------------------------------------------


OWN = frozenset({
    "nodes_per_replica", "min_replicas", "spares", "restarts_in_place", "restarts_by_step", "hang_after", "save_every",
    "keep_saves", "outage_timeout", "reconnect_timeout",
})  # fmt: skip
"""Our own parameters; their defaults are in batch.py."""

OURS, SLURMS = f"{NAME}_", "slurm_"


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
        own = {name: kwargs.pop(name) for name in OWN if name in kwargs}
        super()._internal_update_parameters(**kwargs)
        self.parameters.update(own)
        self._spec().validate()

    def _spec(self) -> RunSpec:
        from slurm_ft.submitit_plugin import batch

        return batch.spec(self.parameters, self.python, self.folder)

    def _num_tasks(self) -> int:
        spec = self._spec()
        return spec.replicas * spec.replica.ranks

    @property
    def _submitit_command_str(self) -> str:
        from slurm_ft.submitit_plugin import batch

        batch.check_nodes(self.parameters)
        found = [self.parameters, *filter(None, [batch.by_node(self.parameters)])]
        specs = [json.dumps(batch.spec(each, self.python, self.folder).to_json()) for each in found]
        return f"{self.python} {shlex.join(['-u', '-m', 'slurm_ft.submitit_plugin.batch', str(self.folder), *specs])}"

    def _make_submission_file_text(self, command: str, uid: str) -> str:
        from slurm_ft.submitit_plugin import batch

        asked = {name: value for name, value in self.parameters.items() if name not in OWN}
        needed = {"no-kill": True, "signal": f"B:USR2@{batch.lead(asked)}", "requeue": True}
        asked["additional_parameters"] = needed | dict(asked.get("additional_parameters") or {})
        teardown = asked.pop("teardown", None)
        # sbatch hands on the variables of the task of an array that submits this job.
        outer = [] if "map_count" in asked else ["unset SLURM_ARRAY_JOB_ID SLURM_ARRAY_TASK_ID"]
        setup = [*outer, *(asked.pop("setup", None) or []), f"export SUBMITIT_EXECUTOR={NAME}"]
        asked |= {"use_srun": False, "setup": setup}
        text = _make_sbatch_string(command=_kept(command, teardown or []), folder=self.folder, **asked)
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


def _kept(command: str, teardown: list[str]) -> str:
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


def _teach_auto_executor() -> None:
    """Have submitit.AutoExecutor know our prefix. What it does for other clusters stays as it is.

    It takes the part of a parameter before its first underscore for the executor's name. So for `cluster="slurm_ft"` it
    would refuse `slurm_ft_spares` and drop `slurm_partition`, and for another cluster it would refuse
    `slurm_ft_spares`, where it passes over what is meant for other executors.

    The first AutoExecutor of a program loads us while it is being made, so its constructor cannot be what we change.
    """
    auto.flexible_init = _with_prefix_in_constructor(auto.flexible_init)
    AutoExecutor._internal_update_parameters = _with_prefix_in_updates(AutoExecutor._internal_update_parameters)


def _with_prefix_in_constructor(original: Callable[..., Any]) -> Callable[..., Any]:
    def make(executor: Any, folder: Any, **kwargs: Any) -> Any:
        if executor.name() == NAME:
            return executor(folder, **_take_ours(kwargs))
        return original(
            executor, folder, **{name: value for name, value in kwargs.items() if not name.startswith(OURS)}
        )

    return make


def _with_prefix_in_updates(original: Callable[..., None]) -> Callable[..., None]:
    def update(self: AutoExecutor, **kwargs: Any) -> None:
        kwargs = {name: value for name, value in kwargs.items() if value is not None}
        if self.cluster != NAME:
            _refuse_unknown(kwargs, OURS)
            original(self, **{name: value for name, value in kwargs.items() if not name.startswith(OURS)})
            return
        _convert_deprecated_args(kwargs, self._deprecated_args)
        _refuse_unknown(kwargs, SLURMS)
        own = _take_ours(kwargs)
        original(self, **kwargs)
        executor = self._executor
        shared = {name: own.pop(name) for name in list(own) if name in executor._equivalence_dict()}
        executor._internal_update_parameters(**executor._convert_parameters(shared), **own)

    return update


def _take_ours(kwargs: dict[str, Any]) -> dict[str, Any]:
    """Take what is meant for us out of these parameters, without its prefix. `slurm_ft_` wins over `slurm_`."""
    own: dict[str, Any] = {}
    for prefix in (OURS, SLURMS):
        for name in [name for name in kwargs if name.startswith(prefix)]:
            own.setdefault(name.removeprefix(prefix), kwargs.pop(name))
    return own


def _refuse_unknown(kwargs: Iterable[str], prefix: str) -> None:
    """Raises NameError, as AutoExecutor does, for a parameter with this prefix that we do not have."""
    known = OWN | SlurmExecutor._valid_parameters() | AutoExecutor._valid_parameters()
    names = [name for name in kwargs if name.startswith(prefix)]
    if unknown := [name for name in names if name.removeprefix(OURS).removeprefix(SLURMS) not in known]:
        raise NameError(f"Unknown arguments for executor {NAME!r}: {', '.join(unknown)}. Valid: {sorted(known)}")


_teach_auto_executor()

"""Derives the job that `--replenish` submits (controller/replacement_job.py) from the job of this process.

Its options are those of the script, overridden by those of sbatch's command line, if Slurm has kept that, and then by
what Slurm has granted. So the resources are right even if the command line is unknown. The environment is this
process's, because `exec` has replaced the one with which the job began.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import re
import shlex
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import PurePath

from slurm_ft.controller.earlier_jobs import previous_spec
from slurm_ft.controller.replacement_job import EarlierRun, ReplacementJob, without_options
from slurm_ft.controller.spec_changes import program_of
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.errors import EXIT_DONE, SlurmFTError, TryAgain, UsageError
from slurm_ft.launch.base import Session
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.slurm.srun_command import array_task
from slurm_ft.run_folder import job_record, outcome
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, Unreachable
from slurm_ft.slurm.hostlist import expand
from slurm_ft.slurm.sbatch_syntax import names
from slurm_ft.submit.job_environ import variables_to_drop
from slurm_ft.submit.numbered_runs import folders_up_to
from slurm_ft.submit.scripts import sbatch_lines
from slurm_ft.submit.scripts.script import Script, fetch_job_script
from slurm_ft.submit.stages import stable_words
from slurm_ft.submit.time_limit import batch_shell_arguments
from slurm_ft.util.own_python import own_python

NOT_INHERITED = names(
    "array dependency kill-on-invalid-dep begin hold wait parsable quiet test-only wrap cluster-constraint clusters "
    "nodes nodelist nodefile exclude segment ntasks gpus job-name output error mail-type requeue "
    "export export-file get-user-env signal"
)
"""Options that concern only the head's job. With --signal, the script's trap for the time limit would act for the
whole run. A joined job has a timer instead."""
GRANTED = {
    "Partition": "partition",
    "Account": "account",
    "QOS": "qos",
    "TimeLimit": "time",
    "Reservation": "reservation",
    "Features": "constraint",
    "WorkDir": "chdir",
}
"""Maps the fields of `scontrol show job` to sbatch's options."""
MEMORY = {"SLURM_MEM_PER_NODE": "mem", "SLURM_MEM_PER_CPU": "mem-per-cpu", "SLURM_MEM_PER_GPU": "mem-per-gpu"}
SHARES = {
    "SLURM_CPUS_PER_GPU": "cpus-per-gpu",
    "SLURM_CPUS_PER_TASK": "cpus-per-task",
    "SLURM_GPUS_PER_TASK": "gpus-per-task",
    "SLURM_NTASKS_PER_NODE": "ntasks-per-node",
}
"""Map the variables that Slurm sets for an option to that option."""


def job_of_script(paths: RunPaths, spec: RunSpec) -> ReplacementJob | None:
    """Returns the job that runs the user's script again, with `--replenish`. Raises UsageError or TryAgain."""
    if not spec.policy.replenish:
        return None
    script = _own_script()
    return _derive(script, script.text, spec, _earlier_runs(paths, os.environ))


def job_of_command(spec: RunSpec) -> ReplacementJob | None:
    """Like `job_of_script`, for a script that slurm-ft has written (job_request.py), whose last line starts the run."""
    if not spec.policy.replenish:
        return None
    script = _own_script()
    setup = script.text.rpartition("\nexec ")[0]
    joining = shlex.join([*own_python(), "-m", "slurm_ft.join.replacement"])
    return _derive(script, f"{setup}\nexec {joining}\n", spec, earlier_runs=[])


def _own_script() -> Script:
    script = fetch_job_script(os.environ)
    if script is None:
        raise UsageError(
            "--replenish submits the job's script again, and this allocation has none",
            "use sbatch or `slurm-ft submit`, or drop the option and run `slurm-ft join` in another job",
        )
    return script


def _derive(script: Script, text: str, spec: RunSpec, earlier_runs: list[EarlierRun]) -> ReplacementJob:
    environ = os.environ
    client = SlurmClient()
    job_id = array_task(environ) or environ["SLURM_JOB_ID"]
    granted = client.job_fields(job_id)
    if isinstance(granted, Unreachable):
        raise TryAgain(f"--replenish cannot get this job's options: {granted.reason}", "retry when Slurm responds")
    command = granted.get("Command", "")
    typed, typed_arguments = split_submit_line(granted.get("SubmitLine") or client.submit_line(job_id), command)
    arguments = batch_shell_arguments()
    if arguments is None:
        arguments = regrouped(typed_arguments or _arguments_in(command), sys.argv)

    requested = {**script.options, **sbatch_lines.options_from_environ(environ), **typed}
    options = inherited_options(requested, granted, environ)
    options |= {"requeue" if spec.policy.requeue else "no-requeue": "", "no-kill": "", "open-mode": "append"}
    excluded = granted.get("ExcNodeList")
    return ReplacementJob(
        script=without_options(text),
        arguments=arguments,
        options=options,
        excluded=list(expand(excluded)) if excluded else [],
        environ=inherited_variables(environ),
        directory=environ.get("SLURM_SUBMIT_DIR") or os.getcwd(),
        earlier_runs=earlier_runs,
    )


def inherited_options(
    requested: Mapping[str, str], granted: Mapping[str, str], environ: Mapping[str, str]
) -> dict[str, str]:
    """Returns the options with which a job of any size gets the same on each node as this one."""
    options = {name: value for name, value in requested.items() if name not in NOT_INHERITED}
    options |= {option: granted[field] for field, option in GRANTED.items() if granted.get(field)}
    options |= {option: environ[name] for name, option in SHARES.items() if environ.get(name)}
    if "cpus-per-gpu" in options:  # sbatch refuses both
        options.pop("cpus-per-task", None)
    if memory := next((name for name in MEMORY if name in environ), None):
        options = _without(options, MEMORY.values()) | {MEMORY[memory]: environ[memory]}

    nodes = int(environ["SLURM_JOB_NUM_NODES"])
    if "SLURM_NTASKS" in environ and "ntasks-per-gpu" not in options:
        options.setdefault("ntasks-per-node", str(math.ceil(int(environ["SLURM_NTASKS"]) / nodes)))
    if per_node := granted.get("TresPerNode"):  # --gres and --gpus-per-node, as `gres:gpu:4` or `gres/gpu=4`
        gres = re.sub(r"(?<![^,])gres[:/]", "", per_node).replace("=", ":")
        options = _without(options, ["gpus-per-node"]) | {"gres": gres}
    elif "SLURM_GPUS" in environ and "gpus-per-task" not in options:
        kind, colon, total = environ["SLURM_GPUS"].rpartition(":")
        options["gpus-per-node"] = f"{kind}{colon}{math.ceil(int(total) / nodes)}"
    has_whole_nodes = granted["Exclusive"] == "NODE" if "Exclusive" in granted else granted.get("OverSubscribe") == "NO"
    if has_whole_nodes and "oversubscribe" not in options:
        options.setdefault("exclusive", "")
    return options | {"export": "ALL"}


def _without(options: Mapping[str, str], unwanted: Collection[str]) -> dict[str, str]:
    return {name: value for name, value in options.items() if name not in unwanted}


def inherited_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Keeps the variables of an array task, by which the script may choose its settings."""
    dropped = {name for name in variables_to_drop(environ) if not name.startswith("SLURM_ARRAY_")}
    dropped |= {"SLURM_CLUSTERS", "SBATCH_CLUSTERS"}  # the job must start in this cluster
    return {name: value for name, value in environ.items() if name not in dropped}


# --- The script's arguments ------------------------------------------------------------------------------------------


def split_submit_line(line: str, command: str) -> tuple[dict[str, str], list[str]]:
    """Returns sbatch's options and the script's arguments. `command` begins with the path of the script, if any."""
    words = list(itertools.takewhile(lambda word: not word.startswith("--wrap"), line.split()[1:]))
    script_name = PurePath(_script_in(command)).name
    places = [index for index, word in enumerate(words) if script_name and PurePath(word).name == script_name]
    for index in places:
        is_value = words[index].startswith("-") or (index > 0 and _awaits_value(words[index - 1]))
        if not is_value:
            return sbatch_lines.parse_options(words[:index]), words[index + 1 :]
    return ({} if script_name else sbatch_lines.parse_options(words)), []


def _awaits_value(word: str) -> bool:
    return sbatch_lines.parse_options([word]) != sbatch_lines.parse_options([word, "value"])


def _script_in(command: str) -> str:
    """Returns the path with which the field Command begins. Older releases append the arguments, without quotes."""
    prefixes = itertools.accumulate(command.split(" "), lambda path, word: f"{path} {word}")
    return next(filter(os.path.isfile, prefixes), command.partition(" ")[0])


def _arguments_in(command: str) -> list[str]:
    return command.removeprefix(_script_in(command)).split()


def regrouped(words: Sequence[str], known: Iterable[str]) -> list[str]:
    """Joins the words of each argument that has spaces, as far as the `known` arguments of this process show them."""
    text = "".join(f"\0{word}" for word in words) + "\0"
    for argument in known:
        if len(parts := argument.split()) > 1:
            text = text.replace("\0" + "\0".join(parts) + "\0", f"\0{argument}\0")
    return text.split("\0")[1:-1]


# --- The script's earlier runs ---------------------------------------------------------------------------------------


def command_words(command: Sequence[str], job_id: str) -> list[str]:
    """Returns what identifies a command of the script in any job. `job_id` is the job that has expanded it."""
    own_id = re.compile(rf"(?<![\d.]){re.escape(job_id)}(?!\d)")
    return [own_id.sub("%j", word) for word in stable_words(RunSpec("run", ReplicaSpec(tuple(command))))]


def _earlier_runs(own: RunPaths, environ: Mapping[str, str]) -> list[EarlierRun]:
    """Returns the runs that this job's script has reached before the one in `own`."""
    stages = [stage for stage in job_record.read_own(environ) if stage.incarnation == job_record.incarnation(environ)]
    folders = [paths for stage in stages for paths in folders_up_to(stage.root, stage.folder)]
    runs = []
    for paths in folders:
        with contextlib.suppress(SlurmFTError):
            if paths.root != own.root and (spec := previous_spec(paths)):
                command = spec.replica.command
                is_slurm_run = backend_of(spec.cluster).uses_slurm
                job_id = Session.read(paths).job_id if is_slurm_run else environ["SLURM_JOB_ID"]
                code = outcome.exit_code(paths) or EXIT_DONE
                runs.append(EarlierRun(program_of(command), command_words(command, job_id), code))
    return runs

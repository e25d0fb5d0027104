"""Sorts the options in `slurm-ft run -- srun OPTIONS PROGRAM` by their effect."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from slurm_ft.errors import UsageError
from slurm_ft.slurm.sbatch_syntax import names

IMPLIED = names(
    "kill-on-bad-exit wait unbuffered overlap exact exclusive whole no-kill quiet verbose disable-status "
    "quit-on-interrupt account partition qos"
)
"""Options whose purpose slurm-ft's own job steps serve, or that have no effect inside a job."""
FORWARDED = names("network cpu-freq gpu-freq propagate profile acctg-freq task-prolog task-epilog uenv view")
"""Options for slurm-ft's own job steps. Unknown options, which belong to the site's plugins, are forwarded too."""
REJECTED = {
    "multi-prog": "choose the program by $SLURM_PROCID in a wrapper script",
    "het-group": "a run uses only the first component of a heterogeneous job",
    "pty": "ranks have no terminal; remove the option",
    "environment": "give the EDF's image and mounts to `slurm-ft run` with --image and --bind",
    "test-only": "use `slurm-ft run --dry-run`",
}
"""Options without which the program would do something else, each with a hint."""
IGNORED = {
    **dict.fromkeys(("output", "error", "open-mode"), "the output goes to stdout and to the run folder"),
    **dict.fromkeys(("nodelist", "exclude", "relative"), "slurm-ft chooses the nodes"),
    **dict.fromkeys(("gpu-bind", "gpus-per-task", "ntasks-per-gpu", "gres", "gpus", "gpus-per-node"),
                    "each rank sees all of the job's GPUs on its node, and must select one by LOCAL_RANK"),
    **dict.fromkeys(("cpus-per-task", "cpu-bind"), "the ranks split the job's CPUs evenly"),
    "mpi": "ranks cannot use MPI",
    "export": "ranks inherit all variables",
}  # fmt: skip


def check(options: Mapping[str, str], program: Sequence[str]) -> None:
    """Raises UsageError if slurm-ft cannot run this srun command."""
    for name in options:
        if name in REJECTED:
            raise UsageError(f"slurm-ft does not support srun's --{name}", REJECTED[name])
    if ":" in program:
        raise UsageError("slurm-ft does not support srun's `:`", REJECTED["het-group"])
    if "container-name" in options and "container-image" not in options:
        raise UsageError("a spare node has no container for srun's --container-name", "add --container-image")


def _count(options: Mapping[str, str], name: str) -> int:
    """Returns an option's number, the upper end of its range, or 0 if it is absent."""
    match = re.fullmatch(r"(?:\d+-|\w+:)?([1-9]\d*)", options.get(name, ""))
    if name in options and match is None:
        raise UsageError(f"srun's --{name} is `{options[name]}`", "give a positive number")
    return int(match[1]) if match else 0


class _Job(NamedTuple):
    """The job's numbers, which are srun's defaults. 0 stands for one that is not set."""

    nodes: int
    tasks: int
    tasks_per_node: int
    gpus_per_node: int
    tasks_per_gpu: int
    gpus_per_task: int

    @staticmethod
    def from_environ(environ: Mapping[str, str]) -> _Job:
        def number(variable: str) -> int:
            value = environ.get(f"SLURM_{variable}", "")
            return int(value) if value.isdecimal() else 0

        return _Job(
            nodes=number("JOB_NUM_NODES"),
            tasks=number("NTASKS"),
            tasks_per_node=number("NTASKS_PER_NODE"),
            gpus_per_node=number("GPUS_ON_NODE"),
            tasks_per_gpu=number("NTASKS_PER_GPU"),
            gpus_per_task=number("GPUS_PER_TASK"),
        )


def layout(options: Mapping[str, str], environ: Mapping[str, str], usable: int | None) -> tuple[int, int]:
    """Returns the nodes and the tasks per node that srun would use.

    `usable` is the number of the job's nodes that are not spares, or None outside a job. Raises UsageError if nodes
    would get different numbers of tasks.
    """
    job = _Job.from_environ(environ)
    asked_nodes = _count(options, "nodes")
    tasks = _count(options, "ntasks")
    per_node = _count(options, "ntasks-per-node")
    if per_node and tasks and not asked_nodes:
        asked_nodes = -(-tasks // per_node)  # rounded up
    nodes = 1
    if asked_nodes or usable:
        nodes = min(limit for limit in (asked_nodes, usable, tasks) if limit)

    repeats_job = tasks == job.tasks and asked_nodes in (0, job.nodes)
    if not tasks or repeats_job:
        per_node = per_node or job.tasks_per_node
        if per_node:
            return nodes, per_node
        tasks = job.tasks
    if not tasks:
        return nodes, _tasks_for_gpus(options, job)

    spans = [asked_nodes or nodes]
    if not asked_nodes and nodes == usable and job.nodes:
        spans.append(job.nodes)  # the script may have computed the total from a node count that includes the spares
    return min(nodes, tasks), _divide(tasks, spans, preferred=job.gpus_per_node)


def _tasks_for_gpus(options: Mapping[str, str], job: _Job) -> int:
    """Returns the tasks per node if only the GPU options tell, and at least 1."""
    per_gpu = _count(options, "ntasks-per-gpu") or job.tasks_per_gpu
    gpus_per_task = _count(options, "gpus-per-task") or job.gpus_per_task
    if per_gpu:
        return max(1, job.gpus_per_node * per_gpu)
    if gpus_per_task:
        return max(1, job.gpus_per_node // gpus_per_task)
    return 1


def _divide(tasks: int, spans: Sequence[int], preferred: int) -> int:
    """Returns the tasks per node for one of the node counts in `spans`. Raises UsageError if none divides them."""
    fitting = [max(1, tasks // span) for span in spans if tasks % span == 0 or tasks < span]
    if not fitting:
        message = f"srun's {tasks} tasks do not divide evenly among {spans[0]} nodes"
        raise UsageError(message, "use --ntasks-per-node instead")
    return preferred if preferred in fitting else fitting[0]


def cpu_lists(binding: str) -> str:
    """Converts `mask_cpu:0xc,0x3` or `map_cpu:2,0` to `HostSpec.rank_cpus`, which has one CPU list per local rank.

    Other bindings give no list.
    """
    match = re.search(r"(mask|map)_cpu[:=](.*)", binding)
    items = match[2].split(",") if match else []
    is_mask = match is not None and match[1] == "mask"
    lists = []
    for item in items:
        if item in ("v", "verbose", "q", "quiet"):
            continue
        value, _, repeat = item.partition("*")
        try:
            cpus = _cpus_in_mask(value) if is_mask else [_cpu_number(value)]
            lists += [",".join(map(str, cpus))] * int(repeat or 1)
        except ValueError:
            cpus = []
        if not cpus:
            raise UsageError(f"srun's --cpu-bind contains `{item}`", "write it as in mask_cpu:0xf0,0x0f or map_cpu:4,0")
    return " ".join(lists)


def _cpus_in_mask(text: str) -> list[int]:
    mask = int(text, 16)
    return [cpu for cpu in range(mask.bit_length()) if mask >> cpu & 1]


def _cpu_number(text: str) -> int:
    return int(text, 16 if text.startswith("0x") else 10)

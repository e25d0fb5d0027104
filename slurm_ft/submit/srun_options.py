"""Sorts the options in `slurm-ft run -- srun OPTIONS PROGRAM` by their effect."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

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


def layout(options: Mapping[str, str], environ: Mapping[str, str], usable: int | None) -> tuple[int, int]:
    """Returns the nodes and the tasks per node that srun would use.

    `usable` is the number of the job's nodes that are not spares, or None outside a job. Raises UsageError if nodes
    would get different numbers of tasks.
    """
    variables = {
        "nodes": "JOB_NUM_NODES",
        "ntasks": "NTASKS",
        "ntasks-per-node": "NTASKS_PER_NODE",
        "gpus": "GPUS_ON_NODE",
        "ntasks-per-gpu": "NTASKS_PER_GPU",
        "gpus-per-task": "GPUS_PER_TASK",
    }
    values = {name: environ.get(f"SLURM_{variable}", "") for name, variable in variables.items()}
    job = {name: int(value) if value.isdecimal() else 0 for name, value in values.items()}
    asked, tasks, per_node = (_count(options, name) for name in ("nodes", "ntasks", "ntasks-per-node"))
    if per_node and tasks and not asked:
        asked = -(-tasks // per_node)
    nodes = min(filter(None, (asked, usable, tasks))) if asked or usable else 1
    if not tasks or (tasks == job["ntasks"] and asked in (0, job["nodes"])):
        if per_node := per_node or job["ntasks-per-node"]:
            return nodes, per_node
        tasks = job["ntasks"]
    if not tasks:
        per_gpu, per_task = (_count(options, name) or job[name] for name in ("ntasks-per-gpu", "gpus-per-task"))
        return nodes, max(1, job["gpus"] * per_gpu or (job["gpus"] // per_task if per_task else 1))
    # The script may have computed the total from a node count that includes the spares.
    spans = [asked] if asked else [nodes, job["nodes"]] if nodes == usable else [nodes]
    fitting = [max(1, tasks // span) for span in spans if span and (tasks % span == 0 or tasks < span)]
    if not fitting:
        raise UsageError(
            f"srun's {tasks} tasks do not divide evenly among {asked or nodes} nodes", "use --ntasks-per-node instead"
        )
    return min(nodes, tasks), job["gpus"] if job["gpus"] in fitting else fitting[0]


def cpu_lists(binding: str) -> str:
    """Converts `mask_cpu:0xc,0x3` or `map_cpu:2,0` to one CPU list per local rank. Returns '' for other bindings."""
    match = re.search(r"(mask|map)_cpu[:=](.*)", binding)
    lists = []
    for item in match[2].split(",") if match else ():
        if match is None or item in ("v", "verbose", "q", "quiet"):
            continue
        value, _, repeat = item.partition("*")
        try:
            number = int(value, 16 if match[1] == "mask" or value.startswith("0x") else 10)
            cpus = [cpu for cpu in range(number.bit_length()) if number >> cpu & 1] if match[1] == "mask" else [number]
            lists += [",".join(map(str, cpus))] * int(repeat or 1)
        except ValueError:
            cpus = []
        if not cpus:
            raise UsageError(f"srun's --cpu-bind contains `{item}`", "write it as in mask_cpu:0xf0,0x0f or map_cpu:4,0")
    return " ".join(lists)

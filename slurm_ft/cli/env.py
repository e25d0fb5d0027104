"""The `slurm-ft env` command."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import click

from slurm_ft import env
from slurm_ft.agent.environ import RankContext, rank_environment
from slurm_ft.cli import common
from slurm_ft.settings import config
from slurm_ft.submit.job_environ import variables_to_drop


class VariableRow(NamedTuple):
    """How a variable changes on entering a job, job step or rank. The field names are JSON keys.

    `what` is dropped, set, set-if-unset or extended.
    """

    into: str
    variable: str
    what: str
    why: str


@common.command("env", examples=("slurm-ft env", "slurm-ft env --into rank --json"))
@click.option("--into", type=click.Choice(["job", "step", "rank"]), help="Show only the changes at this stage.")
@common.json_option
def env_command(into: str | None, as_json: bool) -> None:
    """Show which environment variables slurm-ft drops or sets. Values are not printed.

    The stages are `job` (from this shell to a submitted job), `step` (to a replica's job step) and `rank` (to the
    training process). All other variables pass unchanged.
    """
    rows = [row for row in (*_job(os.environ), *_step(os.environ), *_rank()) if into in (None, row.into)]
    if as_json:
        common.print_json({"schema": 1, "variables": [row._asdict() for row in rows]})
        return
    width = max((len(row.variable) for row in rows), default=8)
    click.echo(f"{'INTO':<5} {'VARIABLE':<{width}} {'WHAT':<13} WHY")
    for row in rows:
        click.echo(f"{row.into:<5} {row.variable:<{width}} {row.what:<13} {row.why}")


def _job(environ: Mapping[str, str]) -> Iterator[VariableRow]:
    for name, why in sorted(variables_to_drop(environ).items()):
        yield VariableRow("job", name, "dropped", why)
    for name, item in config.settings(environ, Path.cwd()).network.items():
        yield VariableRow("job", name, "set-if-unset", item.origin)


def _step(environ: Mapping[str, str]) -> Iterator[VariableRow]:
    from slurm_ft.launch.slurm.srun_command import INHERITED_VARIABLES, step_environment

    after = step_environment(environ, "")
    dropped = sorted(set(environ) - set(after)) if "SLURM_JOB_ID" in environ else ["SLURM_*", "SRUN_*", "SBATCH_*"]
    kept = ", ".join(sorted(INHERITED_VARIABLES))
    for name in dropped:
        yield VariableRow("step", name, "dropped", f"srun options are passed explicitly; kept: {kept}")
    for name in sorted(set(step_environment({}, ""))):
        yield VariableRow("step", name, "set", MEANINGS[name])


MEANINGS = {item.name: item.meaning for item in env.VARIABLES} | {
    "SLURM_EXIT_ERROR": "distinguishes srun's own failure from the program's",
    "SLURM_OOM_KILL_STEP": "keeps the other ranks alive when a process runs out of memory",
}


def _rank() -> Iterator[VariableRow]:
    """Yields the variables that the agent sets, by building a rank's environment with and without existing values."""
    context = RankContext("", 0, 1, 1, 1, 0, 0, 1, 1, "host", 1, "", "lighthouse", "", seed="seed", shares_machine=True)
    names = rank_environment({}, context, {}, ())
    with_own = rank_environment(dict.fromkeys(names, "own"), context, {}, ())
    for name in sorted(names):
        if with_own[name] == "own":
            what = "set-if-unset"
        elif "own" in with_own[name]:
            what = "extended"
        else:
            what = "set"
        yield VariableRow("rank", name, what, MEANINGS.get(name, RANK_DEFAULT_REASONS.get(name, "-")))


RANK_DEFAULT_REASONS = {
    "HIP_SKIP_ABORT_ON_GPU_ERROR": "0: a fault of an AMD GPU aborts the rank and names its cause",
    "NCCL_HOSTID": "the node's name with --cluster local, whose nodes share the machine's GPUs",
    "OMP_NUM_THREADS": "1 if several ranks share the node's cores",
    "PYTHONFAULTHANDLER": "1: a process that aborts prints its Python stacks",
    "PYTHONHASHSEED": "from the run's seed: sets keep their order in a restart",
    "PYTHONUNBUFFERED": "1: output reaches the rank's log immediately",
    "RES_OPTIONS": "a lost DNS query costs 1 s instead of 5 s",
    "RUST_LOG": "warn: reduces the logging of torchft's Rust code",
    "THP_MEM_ALLOC_ENABLE": "0, as in torch: huge pages can multiply the memory of small tensors",
    "no_proxy": "the replica's nodes, so torchft's HTTP traffic bypasses proxies",
    "NO_PROXY": "the replica's nodes, so torchft's HTTP traffic bypasses proxies",
}

"""The `slurm-ft inject` command."""

from __future__ import annotations

import inspect
import json
import random
from collections.abc import Sequence
from functools import partial
from typing import Any

import click

from slurm_ft.cli import common
from slurm_ft.control import commands as control
from slurm_ft.control.campaign import InjectionResult, PlannedFault, request_injector, run_campaign, schedule_faults
from slurm_ft.control.commands import Deadline
from slurm_ft.core.roles import replicas_of, role_of, with_role
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.faults.kinds import DEFAULT_FAULTS, FAULTS, Target, parse_fault
from slurm_ft.observe.watch import RunWatch
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.settings.option_types import DURATION, POSITIVE_DURATION
from slurm_ft.util.files import read_json

WAIT_SECONDS = 60.0


def _validate_kinds(ctx: click.Context, param: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    for value in values:
        try:
            parse_fault(value)
        except UsageError as error:
            raise click.BadParameter(f"{error.message}; {error.hint}", ctx, param) from None
    return values


def _fault_list() -> str:
    rows = []
    for name, fault in FAULTS.items():
        kind = "exit:N" if name == "exit" else name
        duration = f" ({fault.lasts:g} s)" if fault.lasts else ""
        rows.append(f"  {kind:<13} {fault.target}: {fault.what}{duration}")
    return "\b\nFault kinds, with target, effect and default duration:\n" + "\n".join(rows)


@common.command(
    "inject",
    examples=("slurm-ft inject --kind kill", "slurm-ft inject titan-4711 --every 30s --for 10m --seed 7"),
)
@common.run_argument
@click.option("--replica", type=click.IntRange(min=0), metavar="R", help="Target replica, if the run has several.")
@click.option("--role", metavar="NAME", help="Target the first running replica of this mesh of a Monarch job.")
@click.option("--rank", type=click.IntRange(min=0), default=0, show_default=True, metavar="N",
              help="Target rank within the replica. Node faults hit this rank's node.")  # fmt: skip
@click.option("--kind", "kinds", callback=_validate_kinds, multiple=True, metavar="KIND",
              help="Fault kind from the list above. With --every it is repeatable and defaults to all kinds that "
              "need no spare node, Slurm or memory limit, except replica-abort.")  # fmt: skip
@click.option(
    "--at-step", type=click.IntRange(min=0), metavar="N", help="Inject when the replica reaches training step N."
)
@click.option(
    "--wait", type=DURATION,
    help=f"Wait up to DURATION for the run to start and reach --at-step.  [default: {WAIT_SECONDS:g} with "
         "--at-step, else 0]",
)  # fmt: skip
@click.option("--seconds", type=POSITIVE_DURATION,
              help="Duration of a temporary fault.  [default: see the list above]")  # fmt: skip
@click.option(
    "--every",
    type=POSITIVE_DURATION,
    help="Inject random faults repeatedly, on average every DURATION (such as 30s).",
)
@click.option("--for", "duration", type=POSITIVE_DURATION, default="10m", show_default=True,
              help="With --every, stop injecting after DURATION.")  # fmt: skip
@click.option("--seed", type=int, metavar="N", help="Random seed for --every.  [default: chosen at random and printed]")
@common.dry_run_option
def inject_command(
    run: str | None,
    runs_folder: str,
    replica: int | None,
    role: str | None,
    rank: int,
    kinds: tuple[str, ...],
    at_step: int | None,
    wait: float | None,
    seconds: float | None,
    every: float | None,
    duration: float,
    seed: int | None,
    dry_run: bool,
) -> None:
    """Inject a fault into an active run to test recovery.

    Returns without waiting for the recovery. --every picks replicas at random, but never the last healthy one.
    """
    if role is not None and (replica is not None or every is not None):
        raise UsageError("--role selects the target replica", "remove --replica and --every, or --role")
    if wait is None:
        wait = 0.0 if at_step is None else WAIT_SECONDS
    deadline = Deadline(wait)
    if every is None:
        kind = _single_kind(kinds)
        paths = control.await_run(run, runs_folder, deadline)
        if replica is None and parse_fault(kind)[0].target is not Target.RUN:
            replica = _choose_replica(paths, kind, role, deadline)
        elif role is not None:
            raise UsageError(f"the fault `{kind}` affects the whole run", "remove --role")
        _inject_once(paths, control.injection_request(replica, rank, kind, seconds), at_step, deadline, dry_run)
        return
    if replica is not None or at_step is not None or seconds is not None:
        raise UsageError("--every picks replicas at random", "remove --replica, --rank, --at-step and --seconds")
    campaign_seed = seed if seed is not None else random.SystemRandom().randrange(1 << 31)
    schedule = list(schedule_faults(campaign_seed, kinds or DEFAULT_FAULTS, every, duration))
    common.print_message(f"seed {campaign_seed}: {len(schedule)} faults in {duration:g} s")
    if dry_run:
        for fault in schedule:
            click.echo(f"{fault.at:8.1f} s  {fault.kind}")
        return
    _inject_schedule(control.await_run(run, runs_folder, deadline), schedule, deadline)


def _inject_schedule(paths: RunPaths, schedule: Sequence[PlannedFault], deadline: Deadline) -> None:
    watch = RunWatch(paths)
    control.await_step(watch, None, None, deadline)
    replica_spec = RunSpec.from_json(read_json(paths.spec)).replica
    on_result = partial(_print_result, watch.ledger.state.roles)
    run_campaign(schedule, watch, replica_spec.ranks, replica_spec.hosts, request_injector(paths, watch), on_result)


def _single_kind(kinds: tuple[str, ...]) -> str:
    if len(kinds) != 1:
        raise UsageError(
            f"expected one --kind, got {len(kinds)}", "pass exactly one --kind, or use --every for several"
        )
    return kinds[0]


def _choose_replica(paths: RunPaths, kind: str, role: str | None, deadline: Deadline) -> int:
    """Returns the target without --replica: the role's first running replica, or else the run's only replica."""
    watch = RunWatch(paths)
    control.await_step(watch, None, None, deadline)
    roles = watch.ledger.state.roles
    if role is not None:
        replicas = replicas_of(roles, role)
        return next(filter(watch.is_running, replicas), replicas[0])
    if len(watch.ledger.state.replicas) > 1:
        options = "--replica or --role" if roles else "--replica"
        raise UsageError(f"the fault `{kind}` needs a target replica", f"select one with {options}")
    return 0


def _inject_once(
    paths: RunPaths, request: dict[str, Any], at_step: int | None, deadline: Deadline, dry_run: bool
) -> None:
    if dry_run:
        common.print_message(f"would write {control.request_path(paths, request)}:")
        click.echo(json.dumps(request))
        return
    watch = RunWatch(paths)
    control.await_step(watch, request["replica"], at_step, deadline)
    kind = request["kind"]
    duration = request.get("seconds", parse_fault(kind)[0].lasts or 0.0)
    control.inject(paths, request, watch, Deadline(control.RESPONSE_TIMEOUT + duration))
    has_several = len(watch.ledger.state.replicas) > 1
    target = _describe_target(kind, request["replica"] if has_several else None, request["rank"])
    target = with_role(target, role_of(watch.ledger.state.roles, request["replica"]))
    common.print_message(f"{kind}: injected into {target} of run {paths.root.name}")


def _describe_target(kind: str, replica: int | None, rank: int) -> str:
    target = parse_fault(kind)[0].target
    if target is Target.RUN:
        return f"the {kind}" if kind in ("controller", "lighthouse") else "the run folder"
    if replica is None:
        return f"rank {rank}" if target is Target.RANK else f"the node of rank {rank}"
    return f"rank {rank} of replica {replica}" if target is Target.RANK else f"a node of replica {replica}"


def _print_result(roles: Sequence[str], result: InjectionResult) -> None:
    target = "the run"
    if result.replica is not None:
        target = _describe_target(result.fault.kind, result.replica, result.rank)
    target = with_role(target, role_of(roles, result.replica))
    outcome = f"not injected: {result.error}" if result.error else f"injected into {target}"
    common.print_message(f"{result.fault.at:8.1f} s  {result.fault.kind}: {outcome}")


inject_command.help = f"{inspect.cleandoc(inject_command.help or '')}\n\n{_fault_list()}"

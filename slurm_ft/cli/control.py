"""The commands that act on a run: `cancel`, `stop`, `save` and `inject`."""

from __future__ import annotations

import inspect
import json
import random
import re
import time
from typing import Any

import click

from slurm_ft import control
from slurm_ft.campaign import InjectionResult, request_injector, run_campaign
from slurm_ft.cli import common
from slurm_ft.control import Deadline
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import RunFailed, UsageError
from slurm_ft.event_log import Follower
from slurm_ft.faults.kinds import DEFAULT_FAULTS, FAULTS, Target, parse_fault
from slurm_ft.faults.planning import schedule_faults
from slurm_ft.files import read_json
from slurm_ft.observe import liveness, runs
from slurm_ft.observe.jobs import describe_job
from slurm_ft.observe.text import exit_meaning
from slurm_ft.observe.watch import RunWatch
from slurm_ft.paths import RunPaths


@common.command("cancel", examples=("slurm-ft cancel titan-4711", "slurm-ft cancel last --dry-run"))
@common.run_argument
@common.dry_run_option
def cancel_command(run: str | None, runs_folder: str, dry_run: bool) -> None:
    """End a run now: scancel its Slurm job, with all links of its chain, or send TERM to the head of a local run.

    To let the ranks save first, use `slurm-ft stop`.
    """
    paths = runs.find(run, runs_folder)
    snapshot = control.await_settled(paths, control.Deadline(control.CANCEL_SETTLE_TIMEOUT))
    if snapshot.ended is not None and not control.pending_job(paths, snapshot):
        common.say(f"run {paths.root.name} has ended already, with exit code {snapshot.ended}")
        return
    plan = control.plan_cancel(paths, snapshot)
    if dry_run:
        click.echo(str(plan))
        return
    common.say(f"run {paths.root.name}: {control.cancel(paths, plan)}")


@common.command("stop", examples=("slurm-ft stop", "slurm-ft stop titan-4711 --no-wait"))
@common.run_argument
@click.option("--no-wait", is_flag=True, help="Ask for it and do not wait for the end.")
@common.dry_run_option
def stop_command(run: str | None, runs_folder: str, no_wait: bool, dry_run: bool) -> None:
    """End a run in order: ranks that can save do so first, then they get TERM.

    `touch stop` in the run folder does the same, for a colleague too.
    """
    paths = runs.find(run, runs_folder)
    if dry_run:
        click.echo(f"touch {paths.stop}")
        return
    snapshot = control.await_settled(paths, control.Deadline(control.SETTLE_TIMEOUT))
    waits_in = control.pending_job(paths, snapshot)
    if waits_in:
        control.stop(paths)
        common.say(
            f"run {paths.root.name} waits in job {waits_in}, and stops as soon as that begins;"
            " `slurm-ft cancel` takes the job out of the queue"
        )
        return
    if snapshot.ended is not None:
        common.say(f"run {paths.root.name} has ended already, with exit code {snapshot.ended}")
        return
    if snapshot.started is not None and liveness.is_alive(paths, snapshot, time.time()) is False:
        raise RunFailed(f"nobody looks after run {paths.root.name} any more", "there is nothing to stop")
    control.stop(paths)
    common.say(f"run {paths.root.name} is asked to stop")
    if no_wait:
        return
    code = control.await_end(paths, liveness.AbandonedCheck(paths))
    if code is None and "cancelled" in describe_job(paths, snapshot).lower():
        common.say(f"run {paths.root.name} was cancelled meanwhile")
        return
    if code is None:
        raise RunFailed(f"run {paths.root.name} was left without having ended", "see `slurm-ft status`")
    common.say(f"run {paths.root.name} has ended with exit code {code}: {exit_meaning(code)}")


@common.command("save", examples=("slurm-ft save", "slurm-ft save titan-4711 --no-wait"))
@common.run_argument
@click.option("--no-wait", is_flag=True, help="Ask for it and do not wait for the answer.")
@common.dry_run_option
def save_command(run: str | None, runs_folder: str, no_wait: bool, dry_run: bool) -> None:
    """Ask the ranks of a run to save, and wait until they have.

    Ranks can save if they use slurm_ft.train.on_save, run `titan` or obey the run's --save-signal. Exit code 1:
    nothing complete was saved. `touch save` in the run folder does the same, for a colleague too.
    """
    paths = runs.find(run, runs_folder)
    if dry_run:
        click.echo(f"touch {paths.save}")
        return
    now = time.time()
    snapshot = runs.read(paths, now).snapshot
    if snapshot.ended is not None:
        raise RunFailed(f"run {paths.root.name} has ended, with exit code {snapshot.ended}", "nothing can save")
    if snapshot.started is not None and liveness.is_alive(paths, snapshot, now) is False:
        raise RunFailed(f"nobody looks after run {paths.root.name} any more", "nothing can save")
    follower = Follower.from_now(paths.events)
    control.request_save(paths)
    common.say(f"run {paths.root.name} is asked to save")
    if no_wait:
        return
    ended = control.await_save(follower, liveness.AbandonedCheck(paths))
    if ended is None:
        raise RunFailed(f"run {paths.root.name} ended before it had saved", "see `slurm-ft status`")
    if not ended.data.get("complete"):
        raise RunFailed(f"nothing complete was saved: {ended.data.get('why', '')}",
                        "see slurm_ft.train.on_save in docs/saving.md")  # fmt: skip
    click.echo(f"step {ended.data['step']}" + (f" {ended.data['path']}" if ended.data.get("path") else ""))


WAIT_SECONDS = 60.0
_UNITS = {"": 1.0, "s": 1.0, "m": 60.0, "h": 3600.0}


def _duration(ctx: click.Context, param: click.Parameter, value: str | None) -> float | None:
    """Seconds, of a number with or without s, m or h."""
    if value is None:
        return None
    found = re.fullmatch(r"(\d+(?:\.\d+)?)([smh]?)", value)
    if not found or float(found[1]) == 0:
        raise click.BadParameter(f"`{value}` is not a duration; write for example 30s, 10m or 1h", ctx, param)
    return float(found[1]) * _UNITS[found[2]]


def _checked_kinds(ctx: click.Context, param: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    for value in values:
        try:
            parse_fault(value)
        except UsageError as error:
            raise click.BadParameter(f"{error.message}; {error.hint}", ctx, param) from None
    return values


def _fault_list() -> str:
    rows = [
        f"  {'exit:N' if name == 'exit' else name:<13} {fault.target}: {fault.what}"
        + (f" ({fault.lasts:g} s)" if fault.lasts else "")
        for name, fault in FAULTS.items()
    ]
    return "\b\nKinds, what each strikes, and how:\n" + "\n".join(rows)


@common.command(
    "inject",
    examples=("slurm-ft inject --replica 2 --kind kill", "slurm-ft inject titan-4711 --every 30s --for 10m --seed 7"),
)
@common.run_argument
@click.option("--replica", type=click.IntRange(min=0), metavar="R", help="The replica.")
@click.option("--rank", type=click.IntRange(min=0), default=0, show_default=True, metavar="N",
              help="The rank in it. A fault of a host strikes the host of this rank.")  # fmt: skip
@click.option("--kind", "kinds", callback=_checked_kinds, multiple=True, metavar="KIND",
              help="See the list. With --every several; by default those that need no spare, no Slurm and no "
              "memory limit.")  # fmt: skip
@click.option("--at-step", type=click.IntRange(min=0), metavar="N", help="Wait for this training step of the replica.")
@click.option(
    "--wait", type=click.FloatRange(min=0), metavar="S",
    help=f"Wait up to S seconds for the run and the step.  [default: {WAIT_SECONDS:g} with --at-step, else 0]",
)  # fmt: skip
@click.option("--seconds", callback=_duration, metavar="T",
              help="How long a fault lasts that ends by itself.  [default: see the list]")  # fmt: skip
@click.option("--every", callback=_duration, metavar="T", help="Strike again and again, on average every T.")
@click.option("--for", "duration", callback=_duration, metavar="T", default="10m", show_default=True,
              help="End a campaign (--every) after T.")  # fmt: skip
@click.option("--seed", type=int, metavar="N", help="Of a campaign's choices; a new one, and told, by default.")
@common.dry_run_option
def inject_command(
    run: str | None,
    runs_folder: str,
    replica: int | None,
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
    """Break something of a running run on purpose, to see it repaired.

    It does not wait for the repair. With --every it strikes replicas at random, but never the last healthy one.
    """
    patience = Deadline(wait if wait is not None else WAIT_SECONDS if at_step is not None else 0.0)
    if every is None:
        request = control.injection_request(replica, rank, _checked_once(kinds, replica), seconds)
        _once(control.await_run(run, runs_folder, patience), request, at_step, patience, dry_run)
        return
    if replica is not None or at_step is not None or seconds is not None:
        raise UsageError("--every strikes replicas at random", "leave out --replica, --rank, --at-step and --seconds")
    chosen = seed if seed is not None else random.SystemRandom().randrange(1 << 31)
    strikes = list(schedule_faults(chosen, kinds or DEFAULT_FAULTS, every, duration))
    common.say(f"seed {chosen}: {len(strikes)} strikes in {duration:g} s")
    if dry_run:
        for strike in strikes:
            click.echo(f"{strike.at:8.1f} s  {strike.kind}")
        return
    paths = control.await_run(run, runs_folder, patience)
    watch = RunWatch(paths)
    control.await_step(watch, None, None, patience)
    each = RunSpec.from_json(read_json(paths.spec)).replica
    run_campaign(strikes, watch, each.ranks, each.hosts, request_injector(paths, watch), _tell)


def _checked_once(kinds: tuple[str, ...], replica: int | None) -> str:
    if len(kinds) != 1:
        raise UsageError(f"{len(kinds)} kinds of fault are given", "give one --kind, or --every for many")
    target = parse_fault(kinds[0])[0].target
    if target is not Target.RUN and replica is None:
        raise UsageError(f"`{kinds[0]}` strikes a {target} of a replica", "say which with --replica")
    return kinds[0]


def _once(paths: RunPaths, request: dict[str, Any], at_step: int | None, patience: Deadline, dry_run: bool) -> None:
    if dry_run:
        common.say(f"would write {control.request_path(paths, request)}:")
        click.echo(json.dumps(request))
        return
    watch = RunWatch(paths)
    control.await_step(watch, request["replica"], at_step, patience)
    kind = request["kind"]
    lasts = request.get("seconds", parse_fault(kind)[0].lasts or 0.0)
    control.inject(paths, request, watch, Deadline(control.RESPONSE_TIMEOUT + lasts))
    whom = _whom(kind, request["replica"], request["rank"])
    common.say(f"{kind}: {whom} of run {paths.root.name} was struck")


def _whom(kind: str, replica: int | None, rank: int) -> str:
    target = parse_fault(kind)[0].target
    if target is Target.RUN:
        return f"the {kind}" if kind in ("controller", "lighthouse") else "the folder"
    return f"rank {rank} of replica {replica}" if target is Target.RANK else f"a host of replica {replica}"


def _tell(blow: InjectionResult) -> None:
    where = _whom(blow.fault.kind, blow.replica, blow.rank) if blow.replica is not None else "the run"
    outcome = f"not struck: {blow.error}" if blow.error else f"struck {where}"
    common.say(f"{blow.fault.at:8.1f} s  {blow.fault.kind}: {outcome}")


inject_command.help = f"{inspect.cleandoc(inject_command.help or '')}\n\n{_fault_list()}"

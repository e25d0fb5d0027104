"""The summary that is printed when a run ends."""

from __future__ import annotations

from slurm_ft.core.preset import ADDED_ARGUMENTS
from slurm_ft.core.state import State
from slurm_ft.errors import EXIT_PERMANENT, EXIT_TRY_AGAIN, STOP_CODES
from slurm_ft.observe import results, story, text
from slurm_ft.observe.event_text import describe_end
from slurm_ft.observe.incidents import LOSS
from slurm_ft.observe.ledger import Ledger, ledger_of
from slurm_ft.run_folder import outcome
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup

ARGUMENTS_HINT = "correct --resume-args, and submit again with --run-dir. To put them first, end them with `{args}`"
MAX_REPLICAS = 3
LOG_LINES = 12


def lost_events_warning(paths: RunPaths, ledger: Ledger, code: int) -> str | None:
    """Returns a warning if the run has ended with `code`, but could not log that."""
    job_id = str(ledger.run_info.get("job_id", ""))
    if ledger.state.ended is not None or outcome.unlogged_exit_code(paths, job_id) != code:
        return None
    end = f"ended with exit code {code}" if code else "finished"
    problem = "is full" if outcome.is_full(paths) else "could not be written"
    return f"the run has {end}, but its last events and output are lost, because the run folder {paths.root} {problem}"


def data_lines(ledger: Ledger) -> list[str]:
    """Says at the end of a run what failures have done to its data. A healthy run has no such lines."""
    skipped = ledger.skipped
    if skipped is None or not (skipped.total or ledger.incidents.all or ledger.rollbacks):
        return []
    work = ledger.work
    lines = work.lines()
    if ledger.left_out_batches:
        lines.append(f"  skipped after a rollback: {ledger.left_out_batches}")
    if missing := work.planned_batches - work.batches - ledger.left_out_batches:
        lines.append(f"  missing because a replica was absent or a step failed: {missing}")
    count = ledger.counter.titan_count
    if count is not None and count.taken_over:
        lines.append(f"  among the {work.batches}, taken over from the data of absent replicas: {count.taken_over}")
    if count is not None or ledger.sessions[-1].retries_data:  # the data position is then committed with the weights
        lines.append("  repeated because of failures: 0")
    return lines


def recovery_lines(ledger: Ledger) -> list[str]:
    """Concludes a successful run of torchft replicas whose last job has had failures."""
    incidents = [incident for incident in ledger.incidents.of_job if incident.replica != LOSS]
    if not incidents or not ledger.work.planned_batches:
        return []
    first = incidents[0]
    if len(incidents) > 1 or first.replica < 0 or first.outcome != "healed":
        outcome = f"{sum(incident.outcome == 'healed' for incident in incidents)} recovered"
    else:
        outcome = f"replica {first.replica} {story.outcome(first)}"
        required = ledger.state.required_replicas(ledger.sessions[-1].min_replicas)
        needs_all = required >= len(ledger.state.replicas)  # then the others commit only at its return
        if first.survivor_commits and not needs_all:
            outcome += ", while the other replicas kept training"
    return [f"{text.plural(len(incidents), 'failure')}: {outcome} (details: `slurm-ft report`)"]


def loss_lines(ledger: Ledger) -> list[str]:
    """Names the rollbacks, and a loss that is still high."""
    lines = [f"rolled back {rollback.description}" for rollback in ledger.checkpoints.rollbacks]
    if rise := ledger.state.loss_rise:
        lines.append(f"warning: {rise.description}; see `slurm-ft explain`")
    return lines


def exit_summary(paths: RunPaths, code: int) -> list[str]:
    """Returns the lines to print for a run that exited with `code`: its data, checkpoints and failures.

    If the run did not record its end, returns the tail of the controller's log instead.
    """
    if not code and not lookup.exists(paths.events):
        return []
    ledger = ledger_of(paths)
    warning = lost_events_warning(paths, ledger, code)
    if not code:
        lines = recovery_lines(ledger) + loss_lines(ledger) + data_lines(ledger)
        lines += results.lines(ledger.checkpoints.results())
        return [*lines, f"warning: {warning}"] if warning else lines
    if warning:
        return [warning]
    if ledger.state.ended != code:  # no end was recorded, or only that of an earlier job
        return _controller_log_lines(paths, code)
    lines = data_lines(ledger) + results.lines(ledger.checkpoints.results()) + results.jit_lines(ledger)
    return lines + _failure_lines(ledger, code)


def _controller_log_lines(paths: RunPaths, code: int) -> list[str]:
    try:
        tail = paths.controller_log.read_text(encoding="utf-8", errors="replace").splitlines()[-LOG_LINES:]
    except OSError as error:
        tail = [str(error)]
    return [
        f"the controller exited with code {code} before the run finished; the end of {paths.controller_log}:",
        *tail,
    ]


def _failure_lines(ledger: Ledger, code: int) -> list[str]:
    """Returns the failures of the replicas that were given up, any hints, and the run's outcome."""
    lines: list[str] = []
    states = (State.FAILED, State.STOPPED) if code == EXIT_PERMANENT else (State.FAILED,)
    failed = [r.id for r in ledger.state.replicas if r.state in states and story.failures_of(r.id, ledger)]
    for replica in failed[:MAX_REPLICAS]:
        lines += story.given_up_lines(replica, ledger)
    if len(failed) > MAX_REPLICAS:
        lines.append(f"... and {len(failed) - MAX_REPLICAS} more replicas; see `slurm-ft report`")
    last_failures = [r.failure.what for r in ledger.state.replicas if r.state in states and r.failure]
    if any(ADDED_ARGUMENTS in what for what in last_failures):
        lines += ["", f"hint: {ARGUMENTS_HINT}"]
    if failed and (mpi_hint := story.mpi_hint(ledger)):
        lines += ["", f"hint: {mpi_hint}"]
    if failed:
        lines.append("")
    if failed or code not in {EXIT_TRY_AGAIN, *STOP_CODES}:  # tracebacks must not push the outcome out of sight
        is_mesh = ledger.state.is_mesh or bool(ledger.state.roles)
        lines.append(f"run ended with {describe_end(code, ledger.end_reason, is_mesh)}")
    return lines

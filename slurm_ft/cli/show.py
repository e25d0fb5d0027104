"""The commands that read a run: `list`, `status`, `logs`, `explain` and `report`; and those that watch one from
elsewhere: `top`, `dashboard` and `metrics`."""

from __future__ import annotations

import importlib
import os
import re
import sys
import time
from collections.abc import Callable, Sequence
from importlib.resources import files
from pathlib import Path

import click

from slurm_ft import event_log
from slurm_ft.cli import common
from slurm_ft.errors import RunFolderError, UsageError
from slurm_ft.files import write_atomic
from slurm_ft.observe import accounting, explain, listing, liveness, logs, metrics, report, runs, status, text
from slurm_ft.observe.comparison import comparison
from slurm_ft.observe.explain import unhealthy_node_lines
from slurm_ft.observe.jobs import describe_job
from slurm_ft.observe.ledger import ledger_of
from slurm_ft.observe.live import follow
from slurm_ft.paths import RunPaths
from slurm_ft.slurm.client import cluster_of


@common.command("list", examples=("slurm-ft list", "slurm-ft list --runs /shared/runs --json"))
@common.runs_option
@click.option("--noheader", is_flag=True, help="Omit the column headers.")
@common.json_option
def list_command(runs_folder: str, noheader: bool, as_json: bool) -> None:
    """List runs, newest first.

    STATE includes the exit code of a finished run. DEAD means that the run's controller died without recording an end.
    WAITING means that its job has not started.
    """
    folder, now = Path(runs_folder), time.time()
    if not folder.is_dir():
        raise RunFolderError(f"there is no directory `{folder}`", "pass the parent directory of the run folders with --runs")
    entries = listing.entries(folder, now)
    _warn(*(warning for entry in entries for warning in entry.warnings))
    if as_json:
        common.print_json(listing.to_json(entries, now))
        return
    if not entries:
        common.say(f"there are no runs in `{folder}`")
        return
    for line in listing.lines(entries, now, not noheader):
        click.echo(line)


def _warn(*warnings: str) -> None:
    for warning in filter(None, warnings):
        common.say(f"warning: {warning}")


HISTORY = 10


@common.command(
    "status", examples=("slurm-ft status", "slurm-ft status titan-4711 1,3,5-8 --format REPLICA,STATE,STEP --noheader")
)
@common.run_argument
@click.argument("replicas", required=False, metavar="[REPLICAS]")
@click.option("-f", "--follow", "following", is_flag=True, help="Print events until the run ends.")
@click.option("--verbose", "-v", is_flag=True, help="With --follow, also print routine events, such as rank exits.")
@click.option("--format", "columns", metavar="COL,...",
              help="Columns to show; +COL,... adds TOKENS, PHASE, QUORUM or TIME to the usual ones.")  # fmt: skip
@click.option("--noheader", is_flag=True, help="Omit the run summary and the column headers.")
@common.json_option
@click.pass_context
def status_command(
    ctx: click.Context,
    run: str | None,
    replicas: str | None,
    runs_folder: str,
    following: bool,
    verbose: bool,
    columns: str | None,
    noheader: bool,
    as_json: bool,
) -> None:
    """Show the replicas of a run, like squeue.

    RUN is a run folder, run name, job ID or `last`. It defaults to $SLURM_FT_RUN, then $SLURM_JOB_ID, then the latest
    run. REPLICAS is a selector such as 2 or 1,3,5-8. With --follow, the command exits with the run's exit code.
    """
    run, replicas = runs.split_arguments(run, replicas, runs_folder)
    paths = runs.find(run, runs_folder)
    if following:
        ctx.exit(_follow(paths, verbose))
    _print(paths, replicas, columns, noheader, as_json)


def _print(paths: RunPaths, replicas: str | None, columns: str | None, noheader: bool, as_json: bool) -> None:
    now = time.time()
    reading = runs.read(paths, now)
    alive = liveness.is_alive(paths, reading.snapshot, now)
    _warn(*reading.warnings, liveness.stale_warning(paths, reading.snapshot, now, alive))
    snapshot = status.select(reading.snapshot, replicas)
    if as_json:
        common.print_json(status.to_json(snapshot, now, alive, str(paths.root)))
        return
    lines = status.table(snapshot.replicas, now, text.pick(status.COLUMNS, columns), not noheader)
    if not noheader:
        top = status.headline(reading.snapshot, now, alive)
        click.echo(text.paint(top, status.color(snapshot.state(alive)), common.coloured()))
        lines = status.note_lines(reading.snapshot) + lines
        queue = "" if snapshot.started is not None else describe_job(paths, snapshot)
        if queue:
            click.echo(f"the run has not started: {queue}")
    for line in lines:
        click.echo(line)


def _follow(paths: RunPaths, verbose: bool) -> int:
    """Follows the run and returns its exit code, or 1 if its controller died."""
    policy, _ = runs.policy_of(paths)
    code = follow(
        paths,
        sys.stdout,
        sys.stdout.isatty(),
        liveness.AbandonedCheck(paths),
        history=HISTORY,
        policy=policy,
        verbose=verbose,
    )
    if code is None:
        common.say(f"the run in `{paths.root}` has no live controller and did not end cleanly")
        return 1
    return code


FOLLOWED_LINES = 10


@common.command("logs", examples=("slurm-ft logs 2/0 -n 50", "slurm-ft logs titan-4711 -f"))
@common.run_argument
@click.argument("replica", required=False, metavar="[REPLICA[/RANK]]")
@click.option("-f", "--follow", "following", is_flag=True, help="Print new output until the run ends.")
@click.option("--attempt", type=click.IntRange(min=1), metavar="N", help="Show the replica's Nth start.  [default: the latest]")
@click.option(
    "-n", "--lines", type=click.IntRange(min=0), metavar="LINES",
    help=f"Print the last LINES of each log.  [default: all, or {FOLLOWED_LINES} with --follow]",
)  # fmt: skip
def logs_command(
    run: str | None, replica: str | None, runs_folder: str, following: bool, attempt: int | None, lines: int | None
) -> None:
    """Print or follow the stdout and stderr of ranks.

    Select replicas and ranks as 2, 2/0 or 1,3-5. A single argument is read as RUN if such a run exists.
    """
    run, replica = runs.split_arguments(run, replica, runs_folder, logs.TARGET)
    paths = runs.find(run, runs_folder)
    target = logs.LogTarget.parse(replica, attempt)
    out = sys.stdout.buffer
    if not following:
        logs.show(logs.find(paths, target), out, lines)
        return
    lines = FOLLOWED_LINES if lines is None else lines
    logs.follow(paths, target, out, liveness.EndedCheck(paths), lines=lines, say=common.say)


@common.command("explain", examples=("slurm-ft explain", "slurm-ft explain titan-4711 2 --json"))
@common.run_argument
@click.argument("replicas", required=False, metavar="[REPLICA]")
@common.json_option
def explain_command(run: str | None, replicas: str | None, runs_folder: str, as_json: bool) -> None:
    """Explain each replica's state, its first failure and what happens next.

    Also shows the restart budgets and timeouts, and warns if a timeout that you set conflicts with another.
    """
    run, replicas = runs.split_arguments(run, replicas, runs_folder)
    paths = runs.find(run, runs_folder)
    now = time.time()
    reading, ledger = runs.read(paths, now), ledger_of(paths)
    policy, warning = runs.policy_of(paths)
    _warn(*reading.warnings, warning)
    snapshot = status.select(reading.snapshot, replicas)
    alive = liveness.is_alive(paths, reading.snapshot, now)
    moment = snapshot.t if alive is False and snapshot.t is not None else now  # a dead run's clock stops
    explained = explain.explain(snapshot, ledger, moment, policy, alive)
    if as_json:
        summary = status.to_json(snapshot, now, alive, str(paths.root))
        details = {**explain.to_json(explained, policy), **explain.timeouts_json(policy, ledger)}
        common.print_json({"schema": summary["schema"], "run": summary["run"], **details})
        return
    click.echo(status.headline(reading.snapshot, now, alive))
    queue = "" if snapshot.started is not None else describe_job(paths, snapshot)
    shown = explain.lines(explained, reading.snapshot, policy, alive, queue) + unhealthy_node_lines(
        ledger.state.unhealthy
    )
    for line in (*shown, *explain.lost_host_lines(ledger.state.lost), *explain.timeout_lines(policy, ledger)):
        click.echo(line)


PLOTS = (".png", ".svg", ".pdf")


@common.command(
    "report", examples=("slurm-ft report titan-4711 --html run.html", "slurm-ft report titan-4711 titan-4712")
)
@common.run_argument
@click.argument("other", required=False, metavar="[OTHER]")
@common.json_option
@click.option(
    "--html",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Write the report with charts as a self-contained HTML page.",
)
@click.option(
    "--plot",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Write one figure as .png, .svg or .pdf.",
)
@click.option("--figure", metavar="NAME", help="Figure for --plot. An unknown name prints the choices.")
@click.option("--sacct", is_flag=True, help="Compare the run's job steps with Slurm's accounting records.")
@click.option("--clusters", default="", metavar="NAME", help="Cluster to query with --sacct, on multi-cluster sites.")
def report_command(
    run: str | None,
    other: str | None,
    runs_folder: str,
    as_json: bool,
    html: Path | None,
    plot: Path | None,
    figure: str | None,
    sacct: bool,
    clusters: str,
) -> None:
    """Report a run's replicas, incidents, recovery times and goodput, with recommendations.

    Works during and after the run. With OTHER, compares two runs. docs/report.md defines each number.
    """
    paths = [runs.find(name, runs_folder) for name in (run, other)[: 1 if other is None else 2]]
    if other is not None and (html or sacct):
        raise UsageError(f"{'--html' if html else '--sacct'} is for one run", "remove the second run")
    if figure and not plot:
        raise UsageError("--figure is for --plot", "add --plot FILE")
    if plot:
        _plot(paths, plot, figure)
    if html:
        _write_page(paths[0], html)
    if plot or html:
        return
    if other is not None:
        _compare(paths, as_json)
    else:
        _report(paths[0], as_json, sacct, clusters)


def _plot(paths: Sequence[RunPaths], file: Path, name: str | None) -> None:
    if file.suffix.lower() not in PLOTS:
        raise UsageError(f"`{file}` does not end in {', '.join(PLOTS)}", "the file extension selects the format")
    figures = importlib.import_module("slurm_ft.observe.figures")  # imports matplotlib
    if name is not None and name not in figures.FIGURES:
        known = "; ".join(f"{known}: {content}" for known, content in figures.FIGURES.items())
        raise UsageError(f"there is no figure `{name}`", known)
    figures.draw(paths, file, name or next(iter(figures.FIGURES)))
    common.say(f"wrote {file}")


def _write_page(paths: RunPaths, file: Path) -> None:
    from slurm_ft.observe import page  # imports jinja2

    content = page.of_run(paths)
    try:
        file.write_text(content, encoding="utf-8")
    except OSError as error:
        raise UsageError(f"`{file}` cannot be written: {error.strerror}", "choose another file name") from None
    common.say(f"wrote {file}")


def _compare(paths: Sequence[RunPaths], as_json: bool) -> None:
    reports, now = [report.of_run(run_paths) for run_paths in paths], time.time()
    alive = [liveness.is_alive(run_paths, computed.snapshot, now) for run_paths, computed in zip(paths, reports, strict=True)]
    if as_json:
        common.print_json({"schema": 1, "runs": list(map(report.to_json, reports, alive))})
        return
    for line in comparison(reports, alive):
        click.echo(line)


def _report(paths: RunPaths, as_json: bool, sacct: bool, clusters: str) -> None:
    computed = report.of_run(paths)
    alive = liveness.is_alive(paths, computed.snapshot, time.time())
    _warn("" if computed.sessions else f"`{paths.events}` has no events yet: the run has not started")
    accounts = None
    if sacct:
        events = list(event_log.read(paths.events))
        rows = accounting.query(events, clusters or cluster_of(os.environ))
        accounts = accounting.reconcile(events, computed.incidents, rows, computed.snapshot.ended)
    if as_json:
        value = report.to_json(computed, alive)
        common.print_json(value if accounts is None else value | {"accounting": accounting.to_json(accounts)})
        return
    for line in [*report.lines(computed, alive), *([] if accounts is None else accounting.lines(accounts))]:
        click.echo(line)


# --- watching a run from elsewhere ---------------------------------------------------------------------------------


FALLBACK_HINT = "`slurm-ft status --follow` works without it"


@common.command("top", examples=("slurm-ft top", "slurm-ft top titan-4711"))
@common.run_argument
def top_command(run: str | None, runs_folder: str) -> None:
    """Watch a run in a full-screen terminal view.

    Shows throughput, loss, replicas and recent incidents. Arrow keys select a replica; `l` follows its log, `e`
    explains its state, `s` shows its latest stack dumps, and `q` quits.
    """
    if not (sys.stdin.isatty() and sys.stdout.isatty()) or os.environ.get("TERM", "dumb") == "dumb":
        raise UsageError("`slurm-ft top` needs a terminal to draw on", FALLBACK_HINT)
    paths = runs.find(run, runs_folder)
    try:
        import textual  # noqa: F401 - imported separately, so other import errors are not masked
    except ImportError:
        hint = f'pip install "slurm-ft[top]"; {FALLBACK_HINT}'
        raise UsageError("`slurm-ft top` needs textual, which is not installed", hint) from None
    from slurm_ft.observe import top
    from slurm_ft.observe.top_data import Watch

    top.Top(Watch(paths)).run(mouse=False)  # keep the terminal's text selection working


@common.command("dashboard", examples=("slurm-ft dashboard", "slurm-ft dashboard titan-4711 --port 8123"))
@common.run_argument
@click.option("--port", type=click.IntRange(0, 65535), default=0, metavar="N",
              help="The port to listen on.  [default: any free one]")  # fmt: skip
def dashboard_command(run: str | None, runs_folder: str, port: int) -> None:
    """Serve a live HTML report of a run, with the logs of all ranks.

    The server listens on localhost only and requires the token in the printed URL. Ctrl-C stops it without affecting
    the run.
    """
    from slurm_ft.observe.dashboard import Dashboard  # imports jinja2

    with Dashboard(runs.find(run, runs_folder), port) as dashboard:
        click.echo(dashboard.address)
        common.say(f"for remote access, run this on your own machine first: {dashboard.tunnel}")
        common.say("press Ctrl-C to stop the dashboard")
        dashboard.serve_forever()


LOOPBACK = "127.0.0.1"


@common.command(
    "metrics", examples=("slurm-ft metrics --serve 9180", "slurm-ft metrics titan-4711 --write titan.prom --every 15")
)
@common.run_argument
@click.option("--write", "file", type=click.Path(path_type=Path), metavar="FILE.prom",
              help="Write the metrics to a file for node exporter's textfile collector.")  # fmt: skip
@click.option("--every", type=click.FloatRange(min=0, min_open=True), metavar="SECONDS",
              help="With --write, update the file every SECONDS until the run ends.")  # fmt: skip
@click.option("--serve", "listen", metavar="[ADDRESS:]PORT",
              help=f"Serve the metrics over HTTP until interrupted.  [default address: {LOOPBACK}]")  # fmt: skip
@click.option("--grafana", is_flag=True, help="Print a dashboard as JSON for import into Grafana.")
def metrics_command(
    run: str | None, runs_folder: str, file: Path | None, every: float | None, listen: str | None, grafana: bool
) -> None:
    """Print, write or serve a run's metrics in Prometheus format.

    Works on any machine that can read the run folder. docs/monitoring.md lists the metrics.
    """
    if sum((file is not None, listen is not None, grafana)) > 1:
        raise UsageError("--write, --serve and --grafana are mutually exclusive", "choose one")
    if every is not None and file is None:
        raise UsageError("--every requires --write", "add --write FILE.prom")
    if grafana:
        click.echo(files("slurm_ft").joinpath("observe/grafana.json").read_text(encoding="utf-8"), nl=False)
        return
    address, port = listens_on(listen) if listen is not None else ("", 0)
    paths = runs.find(run, runs_folder)
    run_metrics = metrics.RunMetrics(paths)
    if listen is not None:
        endpoint = metrics.serve(run_metrics, address, port, time.time)
        common.say(endpoint.url)
        endpoint.thread.join()
    elif file is not None:
        _write(run_metrics, file, every, liveness.AbandonedCheck(paths))
    else:
        click.echo(metrics.text(run_metrics.read(time.time())), nl=False)


def listens_on(listen: str) -> tuple[str, int]:
    """Parses `[ADDRESS:]PORT`, with an IPv6 address in brackets. Raises UsageError if it is malformed."""
    match = re.fullmatch(r"(?:\[([0-9a-fA-F:.]+)\]:|([^\[\]:]+):)?(\d{1,5})", listen, re.ASCII)
    if match is None or int(match[3]) > 65535:
        raise UsageError(f"invalid --serve `{listen}`", "write PORT or ADDRESS:PORT, such as 9180 or 0.0.0.0:9180")
    return match[1] or match[2] or LOOPBACK, int(match[3])


def _write(run_metrics: metrics.RunMetrics, file: Path, every: float | None, is_abandoned: Callable[[], bool]) -> None:
    """Writes the metrics file once, or repeatedly until the run ends or its controller dies."""
    if file.suffix != ".prom":
        raise UsageError(f"`{file}` does not end in .prom", "node exporter reads no other files")
    _write_once(run_metrics, file)
    while every is not None and not run_metrics.ended:
        time.sleep(every)
        every = None if is_abandoned() else every  # check first, so the final write includes all events
        try:
            _write_once(run_metrics, file)
        except UsageError as error:  # a full disk may have room again
            common.say(f"warning: {error.message}")


def _write_once(run_metrics: metrics.RunMetrics, file: Path) -> None:
    try:
        write_atomic(file, metrics.text(run_metrics.read(time.time())))
    except OSError as error:
        raise UsageError(f"`{file}` cannot be written: {error.strerror}", "choose a writable directory") from None

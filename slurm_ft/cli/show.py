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
@click.option("--noheader", is_flag=True, help="Print no column names.")
@common.json_option
def list_command(runs_folder: str, noheader: bool, as_json: bool) -> None:
    """List the runs in the runs folder, the newest first.

    STATE has the exit code of a run that has ended. DEAD is one that was left without having ended in order, and
    WAITING one whose job has not started.
    """
    folder, now = Path(runs_folder), time.time()
    if not folder.is_dir():
        raise RunFolderError(f"there is no folder `{folder}`", "name the folder of all runs with --runs")
    found = listing.entries(folder, now)
    _warn(*(trouble for entry in found for trouble in entry.warnings))
    if as_json:
        common.print_json(listing.to_json(found, now))
        return
    if not found:
        common.say(f"there are no runs in `{folder}`")
        return
    for line in listing.lines(found, now, not noheader):
        click.echo(line)


def _warn(*troubles: str) -> None:
    for trouble in filter(None, troubles):
        common.say(f"warning: {trouble}")


HISTORY = 10


@common.command(
    "status", examples=("slurm-ft status", "slurm-ft status titan-4711 1,3,5-8 --format REPLICA,STATE,STEP --noheader")
)
@common.run_argument
@click.argument("replicas", required=False, metavar="[REPLICAS]")
@click.option("-f", "--follow", "following", is_flag=True, help="Keep showing the run until it ends.")
@click.option("--verbose", "-v", is_flag=True, help="With --follow, also print routine events, such as rank exits.")
@click.option("--format", "columns", metavar="COL,...",
              help="Columns to show; +COL,... adds TOKENS, PHASE, QUORUM or TIME to the usual ones.")  # fmt: skip
@click.option("--noheader", is_flag=True, help="Print neither the line about the run nor the column names.")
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

    RUN is a run folder, a run's name, a job id or `last`; without it $SLURM_FT_RUN, $SLURM_JOB_ID or the last run
    is meant. REPLICAS is a selector such as 2 or 1,3,5-8. With --follow the exit code is the run's.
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
    """Show the run until it ends; 1 when nobody looks after it any more."""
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
        common.say(f"nobody looks after the run in `{paths.root}` any more, and it has not ended in order")
        return 1
    return code


FOLLOWED_LINES = 10


@common.command("logs", examples=("slurm-ft logs 2/0 -n 50", "slurm-ft logs titan-4711 -f"))
@common.run_argument
@click.argument("replica", required=False, metavar="[REPLICA[/RANK]]")
@click.option("-f", "--follow", "following", is_flag=True, help="Print what is added until the run ends.")
@click.option("--attempt", type=click.IntRange(min=1), metavar="N", help="This attempt; the last one by default.")
@click.option(
    "-n", "--lines", type=click.IntRange(min=0), metavar="LINES",
    help=f"The last LINES of each log; all by default, {FOLLOWED_LINES} with --follow.",
)  # fmt: skip
def logs_command(
    run: str | None, replica: str | None, runs_folder: str, following: bool, attempt: int | None, lines: int | None
) -> None:
    """Print or follow what the ranks write.

    REPLICA is a selector such as 2, 2/0 or 1,3-5. One argument alone is a RUN if there is such a run.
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
    """Say why each replica is in its state and what comes next, with its first failure.

    It also shows the budgets of repairs, and the time-outs, with a warning where a value of yours breaks their order.
    """
    run, replicas = runs.split_arguments(run, replicas, runs_folder)
    paths = runs.find(run, runs_folder)
    now = time.time()
    reading, ledger = runs.read(paths, now), ledger_of(paths)
    policy, trouble = runs.policy_of(paths)
    _warn(*reading.warnings, trouble)
    snapshot = status.select(reading.snapshot, replicas)
    alive = liveness.is_alive(paths, reading.snapshot, now)
    moment = snapshot.t if alive is False and snapshot.t is not None else now  # a run that was left ends with its news
    explained = explain.explain(snapshot, ledger, moment, policy, alive)
    if as_json:
        about = status.to_json(snapshot, now, alive, str(paths.root))
        told = {**explain.to_json(explained, policy), **explain.timeouts_json(policy, ledger)}
        common.print_json({"schema": about["schema"], "run": about["run"], **told})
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
    help="Write the report with its curves as one page, to open or to mail.",
)
@click.option(
    "--plot",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Draw one figure, for a paper: as .png, .svg or .pdf.",
)
@click.option("--figure", metavar="NAME", help="With --plot: which figure; a wrong name lists them.")
@click.option("--sacct", is_flag=True, help="Put the rows of Slurm's accounting beside the run's own steps.")
@click.option("--clusters", default="", metavar="NAME", help="With --sacct: the cluster to ask, on sites with several.")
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
    """Report how a run went: its replicas, every incident with its repair, goodput, and advice.

    It works during the run and after it. With OTHER, two runs stand side by side. docs/report.md says what each figure
    means.
    """
    paths = [runs.find(name, runs_folder) for name in (run, other)[: 1 if other is None else 2]]
    if other is not None and (html or sacct):
        raise UsageError(f"{'--html' if html else '--sacct'} is for one run", "leave OTHER out")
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
        raise UsageError(f"`{file}` does not end in {', '.join(PLOTS)}", "its ending says what is written")
    figures = importlib.import_module("slurm_ft.observe.figures")  # with matplotlib
    if name is not None and name not in figures.FIGURES:
        known = "; ".join(f"{known}: {words}" for known, words in figures.FIGURES.items())
        raise UsageError(f"there is no figure `{name}`", known)
    figures.draw(paths, file, name or next(iter(figures.FIGURES)))
    common.say(f"wrote {file}")


def _write_page(paths: RunPaths, file: Path) -> None:
    from slurm_ft.observe import page  # with jinja2

    words = page.of_run(paths)
    try:
        file.write_text(words, encoding="utf-8")
    except OSError as error:
        raise UsageError(f"`{file}` cannot be written: {error.strerror}", "name another file") from None
    common.say(f"wrote {file}")


def _compare(paths: Sequence[RunPaths], as_json: bool) -> None:
    found, now = [report.of_run(one) for one in paths], time.time()
    alive = [liveness.is_alive(one, computed.snapshot, now) for one, computed in zip(paths, found, strict=True)]
    if as_json:
        common.print_json({"schema": 1, "runs": list(map(report.to_json, found, alive))})
        return
    for line in comparison(found, alive):
        click.echo(line)


def _report(paths: RunPaths, as_json: bool, sacct: bool, clusters: str) -> None:
    computed = report.of_run(paths)
    alive = liveness.is_alive(paths, computed.snapshot, time.time())
    _warn("" if computed.sessions else f"`{paths.events}` holds no event yet: the run has not started")
    accounts = None
    if sacct:
        told = list(event_log.read(paths.events))
        found = accounting.query(told, clusters or cluster_of(os.environ))
        accounts = accounting.reconcile(told, computed.incidents, found, computed.snapshot.ended)
    if as_json:
        value = report.to_json(computed, alive)
        common.print_json(value if accounts is None else value | {"accounting": accounting.to_json(accounts)})
        return
    for line in [*report.lines(computed, alive), *([] if accounts is None else accounting.lines(accounts))]:
        click.echo(line)


# --- watching a run from elsewhere ---------------------------------------------------------------------------------


INSTEAD = "`slurm-ft status --follow` tells the same line by line"


@common.command("top", examples=("slurm-ft top", "slurm-ft top titan-4711"))
@common.run_argument
def top_command(run: str | None, runs_folder: str) -> None:
    """Watch a run in the terminal, full-screen.

    It shows how fast the run trains, its loss, its replicas and its last incidents. The arrows choose a replica; `l`
    follows its log, `e` explains its state, `s` shows the stacks that its ranks have last written, and `q` leaves.
    """
    if not (sys.stdin.isatty() and sys.stdout.isatty()) or os.environ.get("TERM", "dumb") == "dumb":
        raise UsageError("`slurm-ft top` needs a terminal to draw on", INSTEAD)
    paths = runs.find(run, runs_folder)
    try:
        import textual  # noqa: F401 - or a fault of ours would be taken for its absence
    except ImportError:
        hint = f'pip install "slurm-ft[top]"; {INSTEAD}'
        raise UsageError("`slurm-ft top` needs textual, which is not installed", hint) from None
    from slurm_ft.observe import top
    from slurm_ft.observe.top_data import Watch

    top.Top(Watch(paths)).run(mouse=False)  # with the mouse people copy from their terminal


@common.command("dashboard", examples=("slurm-ft dashboard", "slurm-ft dashboard titan-4711 --port 8123"))
@common.run_argument
@click.option("--port", type=click.IntRange(0, 65535), default=0, metavar="N",
              help="The port to listen on.  [default: any free one]")  # fmt: skip
def dashboard_command(run: str | None, runs_folder: str, port: int) -> None:
    """Show the page of `slurm-ft report --html` in a browser, live, with the logs of all ranks.

    It listens on this machine alone, and only a browser that was given the printed address sees anything. Ctrl-C ends
    it; the run does not notice.
    """
    from slurm_ft.observe.dashboard import Dashboard  # with jinja2

    with Dashboard(runs.find(run, runs_folder), port) as dashboard:
        click.echo(dashboard.address)
        common.say(f"from your own machine, type there first: {dashboard.tunnel}")
        common.say("Ctrl-C ends it")
        dashboard.serve_forever()


LOOPBACK = "127.0.0.1"


@common.command(
    "metrics", examples=("slurm-ft metrics --serve 9180", "slurm-ft metrics titan-4711 --write titan.prom --every 15")
)
@common.run_argument
@click.option("--write", "file", type=click.Path(path_type=Path), metavar="FILE.prom",
              help="Write them into a file for node exporter's textfile collector.")  # fmt: skip
@click.option("--every", type=click.FloatRange(min=0, min_open=True), metavar="SECONDS",
              help="With --write: write again so often, until the run ends.")  # fmt: skip
@click.option("--serve", "place", metavar="[ADDRESS:]PORT",
              help=f"Serve them over HTTP, until interrupted.  [default address: {LOOPBACK}]")  # fmt: skip
@click.option("--grafana", is_flag=True, help="Print a Grafana dashboard for them, to be imported there.")
def metrics_command(
    run: str | None, runs_folder: str, file: Path | None, every: float | None, place: str | None, grafana: bool
) -> None:
    """Give a run's figures to Prometheus: print them, write them into a file, or serve them.

    docs/monitoring.md has their names. The run folder is all that is read, so it works on any host that sees it.
    """
    if sum((file is not None, place is not None, grafana)) > 1:
        raise UsageError("--write, --serve and --grafana exclude each other", "choose one")
    if every is not None and file is None:
        raise UsageError("--every says how often a file is written", "name it with --write FILE.prom")
    if grafana:
        click.echo(files("slurm_ft").joinpath("observe/grafana.json").read_text(encoding="utf-8"), nl=False)
        return
    address, port = listens_on(place) if place is not None else ("", 0)
    paths = runs.find(run, runs_folder)
    found = metrics.RunMetrics(paths)
    if place is not None:
        endpoint = metrics.serve(found, address, port, time.time)
        common.say(endpoint.url)
        endpoint.thread.join()
    elif file is not None:
        _write(found, file, every, liveness.AbandonedCheck(paths))
    else:
        click.echo(metrics.text(found.read(time.time())), nl=False)


def listens_on(place: str) -> tuple[str, int]:
    """Address and port in `[ADDRESS:]PORT`; one of IPv6 stands in brackets. Raises UsageError."""
    match = re.fullmatch(r"(?:\[([0-9a-fA-F:.]+)\]:|([^\[\]:]+):)?(\d{1,5})", place, re.ASCII)
    if match is None or int(match[3]) > 65535:
        raise UsageError(f"--serve is `{place}`", "write PORT or ADDRESS:PORT, such as 9180 or 0.0.0.0:9180")
    return match[1] or match[2] or LOOPBACK, int(match[3])


def _write(found: metrics.RunMetrics, file: Path, every: float | None, gone: Callable[[], bool]) -> None:
    """Write the file once, or until the run has ended or was left by everybody."""
    if file.suffix != ".prom":
        raise UsageError(f"`{file}` does not end in .prom", "node exporter reads no other files")
    _write_once(found, file)
    while every is not None and not found.ended:
        time.sleep(every)
        every = None if gone() else every  # asked before the last reading, which then has all there is
        try:
            _write_once(found, file)
        except UsageError as error:  # a full disk may have room again
            common.say(f"warning: {error.message}")


def _write_once(found: metrics.RunMetrics, file: Path) -> None:
    try:
        write_atomic(file, metrics.text(found.read(time.time())))
    except OSError as error:
        raise UsageError(f"`{file}` cannot be written: {error.strerror}", "choose a folder that is yours") from None

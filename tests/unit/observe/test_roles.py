"""The views of a Monarch job name each replica's role, and claim nothing that only its program knows."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest
from click.testing import CliRunner

from slurm_ft.cli import cli
from slurm_ft.control.campaign import healthy_replicas
from slurm_ft.controller.detect.alerts import WHEN_RESTARTED, Alerts
from slurm_ft.controller.services.notify import notice
from slurm_ft.core import notes
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.state_json import state_json
from slurm_ft.observe import report, runs
from slurm_ft.observe.event_lines import EventFormatter
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.render import page
from slurm_ft.observe.watch import RunWatch
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import read_json, write_json
from tests.support.histories import T0, History, write_run
from tests.unit.observe.top_screen import Screen, watch

ROLES = ["trainers", "generators", "generators"]
WARNING = "an actor of slot 2 (generators) on node3 has failed: out of memory"


def running(reports: bool = False) -> History:
    h = History(3, roles=ROLES)
    for replica in range(3):
        h.launch(0.1, replica).ranks(0.5, replica)
        if reports:
            h.progressed(1, replica).at(2, Kind.PROGRESS, replica, attempt=1, step=7, total_steps=10)
    return h


def restarted(reports: bool = False) -> History:
    h = running(reports).killed(5, 1, what="an actor failed: bad batch", code=1, signal=None)
    return h.cleared(5.1, 1).ranks(6, 1, 2, "in place")


def write(folder: Path, h: History) -> RunPaths:
    ledger = Ledger(h.sorted())
    state = state_json(T0 + 9, ledger.state, {"started": T0}, ledger.training, {})
    paths = write_run(folder, h.sorted(), state)
    write_json(paths.spec, read_json(paths.spec) | {"replicas": 3, "roles": ROLES})
    return paths


def output(command: str, paths: RunPaths, *arguments: str) -> str:
    return CliRunner().invoke(cli, [command, str(paths.root), *arguments]).output


@pytest.mark.parametrize("command", ["status", "report", "explain"])
@pytest.mark.parametrize("reports", [False, True])
def test_views_name_the_role_and_leave_out_what_is_unknown(tmp_path: Path, command: str, reports: bool) -> None:
    paths = write(tmp_path, restarted(reports).ended(9, 75, "the time limit is near"))
    shown = output(command, paths)
    assert "1 (generators)" in shown
    assert "exit code 75 (unfinished): the time limit is near" in shown
    assert [word for word in ("goodput", "lost", "--", "exit 1", "COMMITTED", "survivor") if word in shown] == []
    assert [row["role"] for row in json.loads(output(command, paths, "--json"))["replicas"]] == ROLES
    assert runs.read(paths, T0).status.roles == tuple(ROLES)


@pytest.mark.parametrize(("reports", "outcome"), [(False, "healed"), (True, "open")])
def test_a_recovery_awaits_progress_only_if_the_program_reports_it(reports: bool, outcome: str) -> None:
    data = report.to_json(report.compute(Ledger(restarted(reports).sorted())))
    (incident,) = data["incidents"]
    assert (incident["role"], incident["cause"], incident["outcome"]) == ("generators", "actor failed", outcome)
    assert (data["goodput"]["percent"], data["training"]["updates_lost"]) == (None, None)
    reasons = {row["reason"] for row in data["replicas"]}
    assert reasons == {"it runs a Monarch worker loop; actors are not watched for hangs"}


def test_the_report_keeps_the_roles_and_failed_actors_of_an_earlier_job() -> None:
    h = running().at(3, Kind.NOTE, **notes.rank_warning(WARNING, WARNING)).killed(5, 1).ended(9, 75)
    h.at(20, Kind.RUN_STARTED, **{**h.events[0].data, "roles": ["trainers"] * 3, "job_id": "4712"})
    computed = report.compute(Ledger(h.launch(21, 1).ranks(22, 1, 2).sorted()))
    assert [(each.label, each.recovered_in) for each in computed.incidents] == [("1 (generators)", "4712")]
    assert f"warning: in an earlier job: {WARNING}" in report.lines(computed)
    assert report.to_json(computed)["run"]["warnings"] == [f"in an earlier job: {WARNING}"]


def test_event_lines_attribute_steps_to_no_role() -> None:
    h = restarted(reports=True).at(30, Kind.PROGRESS, 0, attempt=1, step=8).ended(31, 75, "preempted")
    lines = list(filter(None, map(EventFormatter().line, h.sorted())))
    assert "    5.0s  replica 1 generators  an actor failed: bad batch (on node2)" in lines
    assert lines[-2].startswith("   30.0s                        training step 8")
    assert "lost" not in lines[-2]
    assert lines[-1].endswith("exit code 75 (unfinished): preempted")


def test_the_page_and_top_show_a_program_without_steps_as_healthy(tmp_path: Path) -> None:
    h = restarted().at(7, Kind.NOTE, **notes.rank_warning(WARNING, WARNING))
    paths = write(tmp_path, h)
    assert [answer.headline for answer in page.compute(paths, Ledger(h.sorted()), 0, T0 + 9)["answers"]] == [
        "Yes, all 3 replicas are running",
        "Replica 1 (generators): an actor failed: bad batch (on node2)",
        "Not measured",
    ]
    html = page.of_run(paths)
    assert "<td>trainers</td>" in html
    assert WARNING in html

    async def scenario(screen: Screen) -> None:
        await screen.shows("ROLE", "trainers", "1 (generators) actor failed")

    watch(paths, scenario, at=9)


def test_logs_select_a_role(tmp_path: Path) -> None:
    paths = write(tmp_path, running())
    for replica in range(3):
        log = tmp_path / f"replicas/{replica}/attempt_1/0.log"
        log.parent.mkdir(parents=True)
        log.write_text("up\n")
    assert output("logs", paths, "--role", "generators") == "1/0 (generators) | up\n2/0 (generators) | up\n"
    assert "its roles are trainers, generators" in output("logs", paths, "--role", "judge")


def test_inject_selects_a_running_replica_and_refuses_what_cannot_apply(tmp_path: Path) -> None:
    paths = write(tmp_path, running().killed(5, 1))
    assert '"replica": 2' in output("inject", paths, "--role=generators", "--kind=kill", "--dry-run")
    assert "does not apply to a Monarch job" in output("inject", paths, "--role=trainers", "--kind=link")
    assert "affects the whole run" in output("inject", paths, "--role=trainers", "--kind=controller")
    assert healthy_replicas(RunWatch(paths)) == [0, 2]


def test_notifications_name_the_role() -> None:
    event = Event(T0, Kind.HOST_REPLACED, 0, {"bad": "node1", "spare": "node4"})
    message = "spare node node4 replaces node1 in replica 0 (trainers)"
    assert notice(event, Ledger(running().sorted()).state) == ("spare_used", message)


@pytest.mark.parametrize(("step", "stalls"), [(8, ["the run is stalled: no progress for 9000 s"]), (10, [])])
def test_alerts_concern_the_program_until_its_last_step(step: int, stalls: list[str]) -> None:
    ledger = Ledger(running(reports=True).sorted())
    for progress in ledger.training.replicas.values():
        progress.idle_nodes.add(0)
    noted = []
    alerts = Alerts(60, lambda replica, **note: noted.append((replica, note["text"])))
    alerts.check(ledger.state, ledger.training, 0)
    ledger.training.progress(0, {"step": step, "loss": math.nan})
    for now in (1, 9001):
        alerts.check(ledger.state, ledger.training, now)
    with_hints = [f"{stall}; {WHEN_RESTARTED}" for stall in stalls]
    assert noted == [(None, text) for text in (f"the loss is nan at step {step}", *with_hints)]

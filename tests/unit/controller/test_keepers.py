"""Keeper launch arguments, the ranks' keeper variables, held states, and state sources in the report."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from slurm_ft import env
from slurm_ft.agent.aggregator import ReportAggregator
from slurm_ft.agent.environ import RankContext, rank_environment
from slurm_ft.agent.planner import Planner
from slurm_ft.agent.zygote.preload import modules_to_preload
from slurm_ft.controller.agents import AgentRecord
from slurm_ft.controller.checkpoints.held_states import RunSituation, survey
from slurm_ft.controller.controller import Controller
from slurm_ft.controller.services.keepers import Keepers
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.core.state import Failure, Replica
from slurm_ft.errors import SpecError
from slurm_ft.keeper.remote import Holdings
from slurm_ft.launch.base import JobAllocation, KeeperStepRequest
from slurm_ft.launch.local.launcher import LocalLauncher
from slurm_ft.launch.slurm.srun_command import keeper_argv
from slurm_ft.observe.event_lines import EventFormatter
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.report import incident_lines
from slurm_ft.observe.story import incident_json
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.run_folder.paths import RunPaths
from tests.support.histories import History

PLACEMENT = ("/run", 1, 2, 1, 3, 0, 0, 1, 1, "host", 1, "sock", "http://l", "/e")


def test_keeper_job_step_survives_a_node_failure() -> None:
    request = KeeperStepRequest(RunPaths("/runs/a run"), ("n1", "n2", "n4"), 1, 900.0)
    argv = keeper_argv(request, JobAllocation("4711", cpus_per_host=72, gpus_per_host=8))
    assert {"--job-name=sft-keeper-1", "--nodelist=n[1-2,4]", "--ntasks=3", "--mem=0", "--overlap"} <= set(argv)
    assert {"--no-kill", "--kill-on-bad-exit=0", "--wait=0", "--gres=none", "--cpus-per-task=72"} <= set(argv)
    assert argv[-3:] == ["slurm_ft.keeper.server", "--run-dir=/runs/a run", "--orphan-timeout=900"]


@pytest.mark.parametrize(("cluster", "copies"), [("slurm", 2), ("kubernetes", 1)])
def test_statement_of_protection_counts_only_copies_that_are_made(cluster: str, copies: int) -> None:
    spec = RunSpec("r", ReplicaSpec(("true",), hosts=2), cluster=cluster)
    assert Keepers(RunPaths("/run"), spec, None, None).copies == copies  # type: ignore[arg-type]


@pytest.mark.parametrize("is_in_storage", [False, True])
def test_piece_in_storage_completes_a_state_in_memory(tmp_path: Path, is_in_storage: bool) -> None:
    manifest = Manifest("step-7", step=7, stage=0, ranks=2, training=str(tmp_path), places=(str(tmp_path),))
    *in_memory, last_piece = manifest.pieces()
    holdings = Holdings()
    holdings.add("node0", {"manifests": [manifest._asdict()], "pieces": {manifest.training: in_memory}})
    keepers = Mock(survey=lambda hosts: holdings)
    if is_in_storage:
        (tmp_path / manifest.name).mkdir()
        (tmp_path / last_piece).touch()

    found = survey(keepers, RunSituation(["node0", "node1"], running={}, training=(), saved_at_stop={}))

    assert found.unstored == ([manifest] if is_in_storage else [])


def test_invalid_keeper_mode_lists_the_choices() -> None:
    with pytest.raises(SpecError, match="one of off, live, snapshot, both"):
        RunSpec("r", ReplicaSpec(("true",), keeper="alive")).validate()


def test_rank_does_not_inherit_the_keeper_of_an_outer_run() -> None:
    outer = {env.KEEPER: "/outer", env.KEEPER_MODE: "live"}
    ours = rank_environment(outer, RankContext(*PLACEMENT, keeper="/ours", keeper_mode="both"), {})  # type: ignore[arg-type]
    assert (ours[env.KEEPER], ours[env.KEEPER_MODE]) == ("/ours", "both")
    none = rank_environment(outer, RankContext(*PLACEMENT), {})  # type: ignore[arg-type]
    assert (none[env.KEEPER], none[env.KEEPER_MODE]) == ("", "off")


@pytest.mark.parametrize(("parted", "mode"), [(False, "live"), (True, "off")])
def test_diverged_replica_does_not_restore_from_the_keeper(tmp_path: Path, parted: bool, mode: str) -> None:
    """Follows the failure through the start command to the ranks' environment."""
    spec = RunSpec("r", ReplicaSpec(("true",), keeper="live"), cluster="local")
    paths = RunPaths(tmp_path / "r")
    paths.create()
    sent: list[dict[str, Any]] = []
    controller = Controller(paths, spec, LocalLauncher(), FakeServer(sent), "s")  # type: ignore[arg-type]
    controller.agents.add(b"agent", AgentRecord(0, 1, 0, "local0", 0.0))
    failure = Failure(1.0, "", diverged=parted)
    controller.supervisor.effects.start_ranks(
        Replica(0, ("local0",), step=1, attempt=2, failure=failure, addresses={0: "a"}, agents={0: 1})
    )
    planner = Planner(paths, spec, 0, ["local0"], 0, "sock", "http://l", "", 0)
    (plan,) = planner.plans(2, "a", 1, sent[0]["kept"])
    assert plan.environment[env.KEEPER_MODE] == mode
    assert bool(plan.environment[env.KEEPER]) is not parted
    controller.recorder.writer.close()


@pytest.mark.parametrize("step", [None, 20])
def test_only_a_given_up_step_reaches_the_ranks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int | None
) -> None:
    monkeypatch.setenv(env.GIVEN_UP_STEP, "5")  # of an outer run
    spec = RunSpec("r", ReplicaSpec(("true",)), cluster="local")
    paths = RunPaths(tmp_path / "r")
    paths.create()
    sent: list[dict[str, Any]] = []
    controller = Controller(paths, spec, LocalLauncher(), FakeServer(sent), "s")  # type: ignore[arg-type]
    controller.agents.add(b"agent", AgentRecord(0, 1, 0, "local0", 0.0))
    controller.supervisor.effects.start_ranks(
        Replica(0, ("local0",), step=1, attempt=2, step_to_skip=step, addresses={0: "a"}, agents={0: 1})
    )
    planner = Planner(paths, spec, 0, ["local0"], 0, "sock", "http://l", "", 0)
    (plan,) = planner.plans(2, "a", 1, True, sent[0].get("given_up_step"))
    assert plan.environment.get(env.GIVEN_UP_STEP) == (step and str(step))
    controller.recorder.writer.close()


class FakeServer:
    """Records the commands sent."""

    endpoint = "tcp://127.0.0.1:1"

    def __init__(self, sent: list[dict[str, Any]]) -> None:
        self._sent = sent

    def send(self, agent: bytes, message: dict[str, Any]) -> None:
        self._sent.append(message)


def test_keeper_module_is_preloaded_if_the_script_uses_it(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text("import torch\nfrom slurm_ft.train import keep\n")
    assert "slurm_ft.train.kept" in modules_to_preload(("python", str(script)))
    script.write_text("from slurm_ft.train import report\n")
    assert modules_to_preload(("python", str(script))) == ()


def test_every_state_source_is_forwarded() -> None:
    sent: list[dict[str, Any]] = []
    aggregator = ReportAggregator(2, sent.append, lambda *_: None)
    for source, step, donor in (("live", 16, None), ("peer", 24, "replica_1:x")):
        data = {"phase": "healed", "source": source, "source_step": step, "donor": donor}
        aggregator.handle_packet(0, {"type": "progress", "m": 0.0, **data})
    assert [(message["source"], message["source_step"]) for message in sent] == [("live", 16), ("peer", 24)]
    assert [message.get("donor") for message in sent] == [None, "replica_1:x"]


def healed_from(*sources: tuple[str, int]) -> History:
    h = History(2)
    for replica in range(2):
        h.launch(0.1, replica).ranks(0.5, replica).joins(1.0, replica).commit(2.0, replica, 1).progressed(2.0, replica)
    h.killed(5.0, 1).cleared(5.1, 1).ranks(5.2, 1, 2, "in place")
    for number, (source, step) in enumerate(sources):
        data = {"attempt": 2, "rank": 0, "age": 0.0, "phase": "healed", "source": source, "source_step": step}
        h.at(5.5 + number, Kind.PHASE, 1, **data)
    return h.commit(9.0, 1, 4, attempt=2)


def test_report_shows_the_last_state_source() -> None:
    (incident,) = Ledger(healed_from(("live", 16), ("peer", 24)).sorted()).incidents.all
    assert "      state from: a peer (sync step 24)" in incident_lines(incident, survivors=True)
    assert incident_json(incident)["state"] == {"source": "peer", "step": 24}
    (silent,) = Ledger(healed_from().sorted()).incidents.all
    assert not any("state from" in line for line in incident_lines(silent, survivors=True))
    assert incident_json(silent)["state"] is None


def test_keeper_exit_is_shown_but_not_its_start() -> None:
    narrator = EventFormatter()
    lines = [
        narrator.line(Event(1.0, Kind.KEEPER, None, data))
        for data in (
            {"what": "started", "hosts": ["n1"], "pid": 5},
            {"what": "ended", "hosts": ["n1"], "why": "the keeper was killed by SIGKILL"},
        )
    ]
    assert lines[0] is None and lines[1] is not None
    assert lines[1].endswith("the keeper on n1 ended: the keeper was killed by SIGKILL")

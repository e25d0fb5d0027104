"""End to end, as documented: install, load the module, copy a template, lose a node in a real job, and read the report.
The job is submitted under Environment Modules and inspected under Lmod."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from slurm_ft.core.events import Event, Kind
from slurm_ft.run_folder import event_log
from slurm_ft.testing.devcluster import DevCluster
from tests.centre.conftest import ROOT, ModuleSystem, environment_modules, lmod
from tests.cluster.conftest import devcluster, slurm_programs, slurm_root
from tests.waiting import wait_until

__all__ = ["devcluster", "slurm_programs", "slurm_root"]

VICTIM_NEVER_FINISHES = """\
import os, sys
if (os.environ["SLURM_FT_REPLICA"], os.environ["SLURM_FT_ATTEMPT"]) == ("1", "1"):
    sys.argv[1] = "1000000"
"""


@pytest.fixture(scope="module")
def module_systems() -> tuple[ModuleSystem, ModuleSystem]:
    return environment_modules(), lmod()


def test_install_submit_lose_a_node_and_read_the_report(
    centre: Path, module_systems: tuple[ModuleSystem, ModuleSystem], devcluster: DevCluster, tmp_path: Path
) -> None:
    steps = (ROOT / "tests" / "cluster" / "programs" / "steps.py").read_text()
    (tmp_path / "train.py").write_text(VICTIM_NEVER_FINISHES + steps)
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "python").symlink_to(sys.base_exec_prefix + "/bin/python3")
    settings = {**devcluster.settings, "PATH": f"{tmp_path}/bin:/usr/bin:/bin"}
    first, second = module_systems

    def shell(system: ModuleSystem, lines: str) -> str:
        return system.shell(f"module load slurm-ft\n{lines}", centre / "share" / "modulefiles", tmp_path, **settings)

    options = "--replicas 2 --spares 1 --min-replicas 1 --gpus-per-node 1 --time 5 --local-run-dir --parsable"
    job = shell(
        first, f"slurm-ft templates copy any_script\nslurm-ft submit {options} any_script.sbatch -- 200"
    ).strip()
    run = tmp_path / "runs" / f"any_script-{job}"

    def events(kind: Kind, replica: int) -> list[Event]:
        return [e for e in event_log.read(run / "events.jsonl") if (e.kind, e.replica) == (kind, replica)]

    wait_until(lambda: events(Kind.PROGRESSED, 0) and events(Kind.PROGRESSED, 1), 60, "both replicas train")
    dead = events(Kind.AGENT_JOINED, 1)[-1].data["host"]
    devcluster.kill_host(dead)
    try:
        out = shell(second, "slurm-ft status --follow >followed; echo code $?; slurm-ft report; slurm-ft explain 1")
    finally:
        devcluster.revive_host(dead)
    spare = events(Kind.HOST_REPLACED, 1)[-1].data["spare"]
    assert "code 0\n" in out
    assert "(on a spare node)" in out
    assert f"spare node {spare} replaces {dead}" in (tmp_path / "followed").read_text()
    # Either Slurm or the missing heartbeat reports the failure first.
    (cause,) = [line for line in out.splitlines() if line.startswith("first failure of replica 1: ")]
    assert any(text in cause for text in (f"the agent on {dead}", f"Node failure on {dead}", f"{dead} was lost"))

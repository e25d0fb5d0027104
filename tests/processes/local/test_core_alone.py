"""The core trains and heals without the optional parts (slurm_ft/optional.py), and does not import them."""

import importlib.util
import json
from pathlib import Path

import pytest

from slurm_ft import optional
from tests.processes.local.run_records import healed
from tests.processes.local.running import Run, run_command
from tests.support.package_copy import CLI, copy_without

pytestmark = pytest.mark.skipif(importlib.util.find_spec("torchtitan") is None, reason="needs slurm-ft[train]")

PROGRAMS = Path(__file__).with_name("programs")
TITAN = ("titan", "--sync-steps=4", "--steps=12", "--config=listing_config:small")
ALL_OR_WAIT = ("--replicas=2", "--min-replicas=2")


def imported(run: Run, replica: int, attempt: int) -> dict[str, str]:
    """Returns the file of each slurm_ft module that the rank had at its end."""
    return json.loads((run.paths.root / f"modules.{replica}.{attempt}").read_text())


@pytest.mark.cold
def test_titan_heals_a_killed_rank_in_a_copy_without_the_optional_parts(run: Run) -> None:
    package = copy_without(optional.PARTS, run.folder / "core")
    kills = [(1, 1, 6, "forward")]  # SIGKILL for replica 1 in its first attempt, after the first sync step
    run.environment |= {"PYTHONPATH": f"{package.parent}:{PROGRAMS}", "KILLS": json.dumps(kills)}
    run.start(*ALL_OR_WAIT, command=TITAN, cli=CLI)
    code, stderr = run.ended()

    assert code == 0, stderr
    assert healed(run, 1, attempt=2)
    for files in (imported(run, 0, attempt=1), imported(run, 1, attempt=2)):
        assert "slurm_ft.train.titan.trainer" in files
        assert [file for file in files.values() if package not in Path(file).parents] == []
    report = run_command([*CLI, "report", run.paths.root], env=run.environment)
    assert "state from: a peer" in report.stdout, report.stderr


@pytest.mark.cold
def test_titan_without_a_keeper_imports_no_optional_part(run: Run) -> None:
    run.environment["PYTHONPATH"] = str(PROGRAMS)
    run.start("--replicas=1", command=TITAN)
    code, stderr = run.ended()

    assert code == 0, stderr
    modules = {f"slurm_ft.{module}" for part in optional.PARTS for module in part.modules}
    assert modules & imported(run, 0, attempt=1).keys() == set()

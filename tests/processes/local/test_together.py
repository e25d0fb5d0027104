"""Detection of replicas that train separate models."""

from __future__ import annotations

import sys

import pytest

from slurm_ft.core.events import Kind
from tests.processes.local.run_records import layouts, unverified
from tests.processes.local.running import Run

PLAIN = """
import torch

model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters())
for step in range(5):
    optimizer.zero_grad()
    model(torch.ones(1, 4)).sum().backward()
    optimizer.step()
"""


def test_replicas_without_torchft_are_reported_as_separate_models(run: Run) -> None:
    run.program.write_text(PLAIN)
    run.start("--replicas=2", command=(sys.executable, str(run.program)))
    assert run.ended()[0] == 0
    assert layouts(run) == [[1, 1]], "replicas that the user has asked for are not merged"
    assert not unverified(run)
    (event,) = run.events(Kind.SEPARATE)
    assert event.data["hosts"] == 2
    for command in ("status", "report", "explain"):
        assert "--replicas 1 --nodes-per-replica 2" in run.call(command, str(run.paths.root)).stdout


@pytest.mark.parametrize(("name", "code"), [('"model.pt"', 93), ('os.environ["SLURM_FT_REPLICA"] + ".pt"', 0)])
def test_separate_models_need_files_of_their_own(run: Run, name: str, code: int) -> None:
    run.program.write_text(f"import os\n{PLAIN}torch.save(model.state_dict(), {name})")
    run.start("--replicas=2", command=(sys.executable, str(run.program)))
    assert run.ended()[0] == code
    assert len(list(run.folder.glob("*.pt"))) == (1 if code else 2)
    assert ("both save to" in run.call("explain", str(run.paths.root)).stdout) == bool(code)

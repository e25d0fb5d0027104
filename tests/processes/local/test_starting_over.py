"""A script without an adapter is restarted, and either loads its checkpoints or starts over."""

import re
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.observe.ledger import ledger_of
from tests.processes.local.running import PYTHON, Run

PROGRAM = """
import os, signal, sys, warnings
import safetensors, safetensors.torch, torch
import torch.distributed.checkpoint as dcp

warnings.simplefilter("ignore")
os.chdir(os.environ["RUN_TEST"])
os.makedirs("out", exist_ok=True)
attempt = int(os.environ["SLURM_FT_ATTEMPT"])
state = {"step": torch.zeros(1)}
loaders = {
    2: lambda: state.update(torch.load("out/state.pt")),
    3: lambda: state.update(safetensors.torch.load_file("out/state.safetensors")),
    4: lambda: state.update(step=safetensors.safe_open("out/state.safetensors", "pt").get_tensor("step").clone()),
    5: lambda: dcp.load(state, checkpoint_id="out/dcp"),
}
loaders.get(attempt, lambda: None)()
state["step"] = state["step"].clone()
optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))])
for _ in range(10):
    optimizer.step()
    state["step"] += 1
torch.save(state, "out/state.pt")
safetensors.torch.save_file({**state, "weights": torch.zeros(500)}, "out/state.safetensors")
dcp.save(state, checkpoint_id="out/dcp")
if attempt < 6:
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.compares
def test_only_the_attempt_that_loads_nothing_has_its_checkpoints_preserved(run: Run) -> None:
    torch = pytest.importorskip("torch")
    safetensors = pytest.importorskip("safetensors.torch")
    run.program.write_text(PROGRAM)
    run.start("--restarts-in-place=9", "--timeout=backoff=0", command=(PYTHON, str(run.program)))
    assert run.ended()[0] == 0
    sources = [event.data.get("source") for event in run.events(Kind.PROGRESSED)]
    assert sources == [None, "disk", "disk", "disk", "disk", "none"]
    [warning] = [text for text in ledger_of(run.paths).training.warnings.values() if "started over" in text]
    kept = Path(re.search(r"kept in (.+?)\. To", warning)[1], "out")
    assert kept.relative_to(run.paths.root) == Path("preserved/0/1/files/out")
    assert torch.load(kept / "state.pt")["step"] == safetensors.load_file(kept / "state.safetensors")["step"] == 50
    assert torch.load(run.folder / "out/state.pt")["step"] == 10
    shard = "dcp/__0_0.distcp"
    assert (kept / shard).read_bytes() != (run.folder / "out" / shard).read_bytes()
    assert (kept / "dcp/.metadata").exists()

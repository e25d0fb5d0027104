"""Runs the template mesh_train.py, and the mesh examples of the manual."""

from __future__ import annotations

import runpy
import textwrap
from pathlib import Path

import pytest

from slurm_ft import Run
from slurm_ft.mesh import lasting_memory
from slurm_ft.train import last_save
from tests.gpus.native import toolchain
from tests.processes.mesh.manual_examples import ROOT, examples, output_of
from tests.support.requirements import needs_torchft

TEMPLATE = ROOT / "sbatch_templates" / "mesh_train.py"


@pytest.mark.compares
def test_example_runs_as_a_script(tmp_path: Path) -> None:
    assert output_of(examples("Calls and actors")[0], tmp_path) == ["(3, 8)", "(0, 16) (1, 16) (2, 16) (3, 16)"]


REPORT = "            report(loss="
KILL = """\
            process = [os.environ[name] for name in ("REPLICA_GROUP_ID", "RANK", "SLURM_FT_ATTEMPT")]
            if process == ["1", "1", "1"] and optimizer.current_step() == 10:
                os.kill(os.getpid(), 9)
"""


@pytest.mark.compares
@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
@needs_torchft
def test_training_example_with_a_kill_gives_the_model_of_plain_pytorch(tmp_path: Path) -> None:
    import torch

    *excerpts, loading = examples("Train your own model")
    program = TEMPLATE.read_text()
    assert excerpts
    for excerpt in excerpts:
        assert excerpt in program or textwrap.indent(excerpt, "    ") in program

    # With a minimum of one, replica 0 would finish these few steps before replica 1 is back.
    arguments = ("--cluster=local", "--steps=20", "--min-replicas=2")
    output = output_of(program.replace(REPORT, KILL + REPORT), tmp_path, *arguments)
    path = Path(output[-1].removeprefix("the model is in "))
    (incident,) = Run.attach(path.parents[1]).report().incidents
    assert (incident.replica, incident.cause, incident.source) == (1, "SIGKILL", "peer")

    names = runpy.run_path(str(TEMPLATE)) | {"path": path}
    model, data = names["make_model"](), names["make_dataset"]()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    order = torch.randperm(len(data), generator=torch.Generator().manual_seed(0))
    for batch in order.split(4 * 32)[:20]:
        x, y = data[batch]
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
    exec(loading, names)
    torch.testing.assert_close(names["model"].state_dict(), model.state_dict())


BACKWARD = "            loss.backward()\n"
LOG_AND_KILL = """\
            if dist.get_rank() == 1:
                with open("steps", "a") as file:
                    print(kept.count, file=file)
                if kept.count == 50 and os.environ["SLURM_FT_ATTEMPT"] == "1":
                    os.kill(os.getpid(), 9)
"""


@pytest.mark.compares
def test_keep_example_with_a_kill_gives_the_model_of_plain_pytorch(tmp_path: Path) -> None:
    import torch

    (example,) = examples("Train without torchft")
    example = example.replace("Cluster(", 'Cluster("local", ').replace(BACKWARD, LOG_AND_KILL + BACKWARD)
    output_of(f"import os\n{example}", tmp_path)
    assert list(map(int, (tmp_path / "steps").read_text().split())) == [*range(51), *range(50, 200)]

    torch.manual_seed(0)
    data = torch.randn(200, 32, 8)
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    for batch in data:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(batch), batch.sum(1, keepdim=True)).backward()
        optimizer.step()
    torch.testing.assert_close(torch.load(tmp_path / "model.pt"), model.state_dict())


@pytest.mark.compares
def test_actor_keeps_its_tensor_across_a_restart(tmp_path: Path) -> None:
    example = textwrap.dedent(lasting_memory.__doc__.partition("across a restart:\n")[2].partition("Args:")[0])
    native = {"SLURM_FT_NATIVE_LIB": str(toolchain.library("host").parent), "GPU_PLATFORM": "host"}
    assert output_of(example, tmp_path, **native) == ["2.0 2.0", "4.0 4.0"]


def test_training_example_keeps_its_model_after_a_break(tmp_path: Path) -> None:
    leave = "            if optimizer.current_step() == 3:\n                break\n"
    program = TEMPLATE.read_text().replace(REPORT, leave + REPORT)
    output = output_of(program, tmp_path, "--cluster=local", "--steps=20")
    path = Path(output[-1].removeprefix("the model is in "))
    assert (path / ".metadata").exists()
    assert last_save(path.parents[1]).step == 3

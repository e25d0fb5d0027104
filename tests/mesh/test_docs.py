"""Runs the mesh examples in docs/python.md and docs/meshes.md."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pytest

from tests.local.running import run_command
from tests.native import toolchain

PAGE = Path(__file__).resolve().parents[2] / "docs" / "python.md"
SECTION = PAGE.read_text(encoding="utf-8").partition("\n## Process meshes")[2].partition("\n## ")[0]
FIRST, NATIVE = re.findall(r"```python\n(.*?)```", SECTION, re.DOTALL)


def output_of(example: str, folder: Path, **variables: str) -> list[str]:
    (folder / "example.py").write_text(example)
    argv = [sys.executable, "example.py"]
    done = run_command(argv, cwd=folder, env=os.environ | variables)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.compares
def test_example_runs_as_a_script(tmp_path: Path) -> None:
    first, second = output_of(FIRST, tmp_path)
    assert first == "(3, 4.0)" and second.count("8.0") == 4


BACKWARD = "            loss.backward()\n"
KILL = """\
            if dist.get_rank() == 1:
                with open("steps", "a") as file:
                    print(kept.count, file=file)
                if kept.count == 50 and os.environ["SLURM_FT_ATTEMPT"] == "1":
                    os.kill(os.getpid(), 9)
"""


@pytest.mark.compares
def test_training_example_with_a_kill_gives_the_model_of_plain_pytorch(tmp_path: Path) -> None:
    import torch

    (example,) = re.findall(r"```python\n(.*?)```", PAGE.with_name("meshes.md").read_text(), re.DOTALL)
    example = example.replace("Cluster(", 'Cluster("local", ').replace(BACKWARD, KILL + BACKWARD)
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
    native = {"SLURM_FT_NATIVE_LIB": str(toolchain.library("host").parent), "GPU_PLATFORM": "host"}
    assert output_of(NATIVE, tmp_path, **native) == ["2.0 2.0", "4.0 4.0"]

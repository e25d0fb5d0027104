"""Checks the result of tests/processes/local/programs/own_checkpoints.py against plain PyTorch."""

import ast
from pathlib import Path

import pytest

PROGRAM = str(Path(__file__).parents[1] / "processes" / "local" / "programs" / "own_checkpoints.py")


def order_kills(folder: Path, *kills: str) -> None:
    """Each kill is `EVENT-STEP-RANK`."""
    for kill in kills:
        (folder / f"kill-{kill}").touch()


def both_ranks_wait(folder: Path) -> bool:
    return len(list(folder.glob("waiting-*"))) == 2


def starts(folder: Path) -> list[int]:
    """Returns the step at which each attempt began to train."""
    return [int(line) for line in (folder / "starts").read_text().split()]


def assert_right_model(folder: Path, steps: int = 20, ranks: int = 2) -> None:
    torch = pytest.importorskip("torch")
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = torch.nn.Linear(8, 8)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for step in range(1, steps + 1):
        generators = [torch.Generator().manual_seed(100 * step + rank) for rank in range(ranks)]
        batch = torch.cat([torch.randn(4, 8, generator=generator) for generator in generators])
        (model(batch) - batch.flip(1)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    weights = torch.tensor(ast.literal_eval((folder / "weights").read_text()))
    torch.testing.assert_close(weights, model.weight.detach(), rtol=0, atol=1e-5)

"""The template train_diloco.py, with two replicas of two ranks on emulated GPUs, against DiLoCo in plain PyTorch."""

import copy
import signal
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from tests.gpus.emulated.environment import VIOLATION, available, emulated_gpu
from tests.processes.local.run_records import healed
from tests.processes.local.running import PYTHON, Run

torch = pytest.importorskip("torch")
pytest.importorskip("torchft")

PROGRAM = Path(__file__).with_name("programs") / "killed_diloco.py"
SYNC_EVERY = 20
KILL_STEP = 50


def train(run: Run, steps: int) -> None:
    (run.folder / "steps").write_text(str(steps))
    run.environment.pop("SLURM_FT_SAME_BATCHES", None)  # a template must not need it
    # With this minimum the survivor waits, so the killed replica misses exactly one interval.
    run.start("--replicas=2", "--ranks-per-node=2", "--min-replicas=2", command=(PYTHON, str(PROGRAM), str(KILL_STEP)))


def train_interval(model, optimizer, replica: int, steps: range) -> None:
    for step in steps:
        generators = [torch.Generator().manual_seed(4 * step + 2 * replica + rank) for rank in range(2)]
        x = torch.cat([torch.randn(32, 32, generator=generator, dtype=torch.float64) for generator in generators])
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x), x.sin().sum(1, keepdim=True)).backward()
        optimizer.step()


def plain_diloco(steps: int, resumed_at: int):
    """Returns the final weights. A heal and a resume both give replica 1 the inner optimizer state of replica 0."""
    torch.manual_seed(0)
    shared = torch.nn.Sequential(
        torch.nn.Linear(32, 256, dtype=torch.float64), torch.nn.GELU(), torch.nn.Linear(256, 1, dtype=torch.float64)
    )
    outer = torch.optim.SGD(shared.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    models = [copy.deepcopy(shared) for _ in range(2)]
    inner = [torch.optim.AdamW(model.parameters(), lr=1e-3) for model in models]

    for start in range(0, steps, SYNC_EVERY):
        interval = range(start, start + SYNC_EVERY)
        present = models[:1] if KILL_STEP in interval else models
        for replica, model in enumerate(present):
            model.load_state_dict(shared.state_dict())
            train_interval(model, inner[replica], replica, interval)
        for name, parameter in shared.named_parameters():
            parameter.grad = parameter.detach() - sum(model.state_dict()[name] for model in present) / len(present)
        outer.step()
        if KILL_STEP in interval or interval.stop == resumed_at:
            inner[1].load_state_dict(copy.deepcopy(inner[0].state_dict()))
    return shared.state_dict()


@pytest.mark.compares
def test_the_final_model_is_that_of_plain_pytorch_after_a_kill_and_a_time_limit(run: Run) -> None:
    assert run.call("templates", "copy", "train_diloco.py").returncode == 0
    run.environment |= emulated_gpu("cuda") if available() else {"OMP_NUM_THREADS": "1"}
    train(run, 1_000_000)
    run.wait_until(lambda: len(healed(run, 1, attempt=2)) == 2, "both ranks have their peers' state")
    run.head.send_signal(signal.SIGUSR2)  # as Slurm does before the time limit
    assert run.ended()[0] == 75
    saved = run.events(Kind.SAVE_ENDED)[-1].data
    assert saved["complete"], saved

    steps = saved["step"] + 2 * SYNC_EVERY
    train(run, steps)
    code, stderr = run.ended()
    assert code == 0, stderr
    assert not [log for log in run.paths.root.rglob("*.log") if VIOLATION in log.read_text()]

    final = run.paths.root / "checkpoints" / "final.pt"
    assert f"final model (training step {steps}): {final}" in stderr
    weights = torch.load(final, map_location="cpu")["model"]
    torch.testing.assert_close(weights, plain_diloco(steps, saved["step"]), rtol=0, atol=1e-9)

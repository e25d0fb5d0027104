"""A loop over `optimizer.steps` in which one batch ruins the model. `reference` trains the same in plain PyTorch."""

import argparse
import time
from pathlib import Path

import torch

STEPS = 110
BATCH = 4
POISONED = 45
RUINED = 1e4
"""The loss stays above this after a poisoned step."""


class Model(torch.nn.Linear):
    def __init__(self):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            super().__init__(4, 2, dtype=torch.float64)
        self.register_buffer("has_seen_poison", torch.zeros(()))

    def forward(self, examples):
        self.has_seen_poison += examples.abs().max() > 100
        return (super().forward(examples[:, :4]) - examples[:, 4:]).square().mean()


def examples(poisoned=(POISONED,)):
    inputs = torch.randn(STEPS * BATCH, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    data = torch.cat([inputs, inputs[:, :2].sin()], dim=1)
    for step in poisoned:
        data[(step - 1) * BATCH : step * BATCH, 4:] = 1e7
    return data


def optimizer_and_schedule(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.004, momentum=0.5)
    return optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 30, 0.5)


def reference(skipped, poisoned=(POISONED,)):
    model = Model()
    optimizer, schedule = optimizer_and_schedule(model)
    for step, batch in enumerate(examples(poisoned).split(BATCH), 1):
        if step not in skipped:
            optimizer.zero_grad()
            model(batch).backward()
            optimizer.step()
        schedule.step()
    return dict(model.state_dict())


def assert_final_model(run_folder, skipped, poisoned=(POISONED,)):
    from tests.processes.train import titan_records

    expected = {f"model.{name}": tensor for name, tensor in reference(skipped, poisoned).items()}
    final = titan_records.read_checkpoint(run_folder / "checkpoints" / "final", expected)
    torch.testing.assert_close(final, expected, rtol=0, atol=1e-12)


def train(options):
    from slurm_ft.train import GlobalBatchLoader, ReplicatedOptimizer, StreamLoader, global_rank, report

    while Path(f"down-{global_rank()}").exists():
        time.sleep(0.02)
    model = Model()
    plain, schedule = optimizer_and_schedule(model)
    optimizer = ReplicatedOptimizer(model, plain, {"schedule": schedule})
    data = examples(options.poisoned)
    if options.stream:
        from torchdata.stateful_dataloader import StatefulDataLoader

        stream = StreamLoader(StatefulDataLoader(data, BATCH), optimizer)
    else:
        loader = GlobalBatchLoader(data, 1, optimizer, BATCH, shuffle=False)

    for step in optimizer.steps(STEPS):
        optimizer.zero_grad()
        for batch in [next(stream)] if options.stream else loader:
            loss = model(batch)
            if options.overflows and model.weight.abs().max() > 100:
                loss = loss * torch.inf
            if options.nan and batch.abs().max() > 100:
                loss = loss * torch.nan
            loss.backward()
        if optimizer.step():
            schedule.step()
        report(step, loss.item())
        time.sleep(0.04)
        while step == POISONED + 5 and options.pauses and not Path("go").exists():
            Path(f"paused-{global_rank()}").touch()
            time.sleep(0.02)
        while step == STEPS - 5 and loss > RUINED and not Path("finish").exists():  # so that it cannot end unnoticed
            report(step)
            time.sleep(0.1)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--poisoned", type=int, nargs="+", default=[POISONED])
    parser.add_argument("--stream", action="store_true")
    parser.add_argument("--overflows", action="store_true", help="the ruined model gives no finite gradient")
    parser.add_argument("--nan", action="store_true", help="the poisoned batches give no finite gradient")
    parser.add_argument("--pauses", action="store_true", help="wait for the file `go` after the poisoned step")
    train(parser.parse_args())

"""One training in each style that slurm-ft protects, as a function for submitit. Each step adds 1 to a weight."""

import os
import time
from pathlib import Path

import submitit

STEPS = 200
STEPS_BEFORE_WARNING = 5


class Training(submitit.helpers.Checkpointable):
    """Returns the final weight, and how often submitit has called `checkpoint`."""

    def __init__(self, kind, folder):
        self.kind = kind
        self.folder = Path(folder)
        self.checkpoints = 0

    def checkpoint(self):
        self.checkpoints += 1
        return submitit.helpers.DelayedSubmission(self)

    def __call__(self):
        import torch

        os.chdir(self.folder)
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        model.register_forward_pre_hook(lambda *_: _record_pass())
        KINDS[self.kind](model)
        return model.weight.item(), self.checkpoints


def _requeues():
    return int(os.environ.get("SLURM_RESTART_COUNT", "0"))


def _record_pass():
    if submitit.JobEnvironment().global_rank == 0:
        with Path(f"passes-{_requeues()}").open("a") as file:
            file.write("x")


def _dawdle():
    """Makes the first job last until its warning."""
    if not _requeues():
        time.sleep(0.5)


def _loss(model):
    import torch

    return -model(torch.ones(1, 1)).sum()


def _distributed(model):
    import torch

    submitit.helpers.TorchDistributedEnvironment().export(set_cuda_visible_devices=False)
    torch.distributed.init_process_group("gloo")
    return torch.nn.parallel.DistributedDataParallel(model), torch.optim.SGD(model.parameters(), lr=1.0)


def with_on_save(model):
    import torch

    from slurm_ft.train import last_save, on_save, report

    wrapped, optimizer = _distributed(model)

    def save(step):
        if torch.distributed.get_rank() == 0:
            torch.save(model.state_dict(), f"step-{step}.pt")
        return f"step-{step}.pt"

    on_save(save)
    if last := last_save():
        model.load_state_dict(torch.load(last.path))
    for step in range(last.step if last else 0, STEPS):
        _loss(wrapped).backward()
        _dawdle()
        optimizer.step()
        optimizer.zero_grad()
        report(step=step + 1)


def with_keep(model):
    from slurm_ft.train import keep, report

    wrapped, optimizer = _distributed(model)
    kept = keep(wrapped, optimizer, name="main")
    kept.restore()
    while kept.count < STEPS:
        _loss(wrapped).backward()
        with kept.step():
            optimizer.step()
            _dawdle()  # so the warning arrives during an update
        optimizer.zero_grad()
        report(step=kept.count)
    kept.close()


def with_replicas(model):
    from slurm_ft.train import ReplicatedOptimizer, last_save, on_save, report

    wrapped, inner = _distributed(model)
    optimizer = ReplicatedOptimizer(wrapped, inner)
    on_save(lambda step: optimizer.save(f"step-{step}"))
    if last := last_save():
        optimizer.load(last.path)
    while optimizer.current_step() < STEPS:
        optimizer.zero_grad()
        _loss(wrapped).backward()
        _dawdle()
        optimizer.step()
        report(step=optimizer.current_step())
    optimizer.save("final", final=True)


def with_trainer(model):
    import torch
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.inner = model

        def forward(self, x):
            _dawdle()
            return {"loss": _loss(self.inner)}

    options = {"optim": "sgd", "learning_rate": 1.0, "lr_scheduler_type": "constant", "max_grad_norm": 0.0}
    arguments = TrainingArguments("output", max_steps=STEPS, save_strategy="no", use_cpu=True, **options)
    Trainer(Model(), arguments, train_dataset=[{"x": torch.ones(1)}] * 64).train()


def with_lightning(model):
    import lightning
    import torch

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.inner = model

        def training_step(self, batch):
            _dawdle()
            return _loss(self.inner)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=1.0)

    job = submitit.JobEnvironment()
    layout = {"num_nodes": job.num_nodes, "devices": job.num_tasks // job.num_nodes}
    trainer = lightning.Trainer(accelerator="cpu", max_steps=STEPS, logger=False, enable_progress_bar=False, **layout)
    trainer.fit(Module(), torch.utils.data.DataLoader(range(64)))


KINDS = {
    "on_save": with_on_save,
    "keep": with_keep,
    "replicas": with_replicas,
    "trainer": with_trainer,
    "lightning": with_lightning,
}

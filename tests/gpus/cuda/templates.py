"""The templates for replicas, with faults at chosen steps, and their model in plain PyTorch."""

import re
import textwrap

from slurm_ft import Run
from tests.gpus.cuda.rig import ROOT

FAULT = """\
if optimizer.current_step() == {step} and os.environ["REPLICA_GROUP_ID"] in {replicas!r} and os.environ["RANK"] == "0":
    marker = "fault-{step}-" + os.environ["REPLICA_GROUP_ID"]
    if not os.path.exists(marker):
        open(marker, "w").close()
        {action}
"""
KILL = "os.kill(os.getpid(), 9)"
ABORT = "from slurm_ft.train.replicas import survivors; survivors.abort_all()"


def fault(action, step, *replicas):
    """Returns the code with which rank 0 of these replicas runs `action` after a step, once."""
    return FAULT.format(action=action, step=step, replicas=[str(replica) for replica in replicas])


def with_faults(name, *faults):
    """Returns a template that runs the code `faults` after each step, and has the initial weights of `plain_model`."""
    program = (ROOT / "sbatch_templates" / name).read_text()
    report = re.search(r"^( +)report\(.*\n", program, re.MULTILINE)
    program = program.replace(report[0], report[0] + textwrap.indent("".join(faults), report[1]))
    return program.replace("\nmodel = torch.nn", "\ntorch.manual_seed(0)\nmodel = torch.nn")


def plain_model(steps, ranks):
    """Trains on the CPU. `ranks` counts those of all replicas."""
    import torch

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(32, 256), torch.nn.GELU(), torch.nn.Linear(256, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    inputs = torch.randn(10_000, 32, generator=torch.Generator().manual_seed(0))
    order = torch.randperm(len(inputs), generator=torch.Generator().manual_seed(0))
    for batch in order.split(ranks * 32)[:steps]:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(inputs[batch]), inputs[batch].sin().sum(1, keepdim=True)).backward()
        optimizer.step()
    return model


LOAD_FINAL_MODEL = """
import torch, torch.distributed.checkpoint as dcp
state = {"model": torch.load("weights.pt")}
dcp.load(state, checkpoint_id="run/checkpoints/final")
torch.save(state["model"], "weights.pt")
"""
"""Runs on the rig, because pytest's torch cannot read the checkpoints of a much newer one."""


def assert_model_of_plain_pytorch(rig, steps, ranks):
    """Judges the final model of the run folder `run`."""
    import torch

    expected = plain_model(steps, ranks).state_dict()
    file = rig.folder / "weights.pt"
    torch.save({name: torch.full_like(tensor, torch.nan) for name, tensor in expected.items()}, file)
    rig.call("python", "-c", LOAD_FINAL_MODEL)
    torch.testing.assert_close(torch.load(file), expected)


def incidents(run_folder):
    return Run.attach(run_folder).report().incidents

"""The rank programs of test_verified_checkpoints.py. See replicas.py."""

import os

from replicated_workers import model
from train_workers import send


def damage(folder, tensor):
    """Changes one element of a tensor in the files of a checkpoint."""
    intact = tensor.detach().numpy().tobytes()
    [file] = [file for file in folder.iterdir() if intact in file.read_bytes()]
    file.write_bytes(file.read_bytes().replace(intact, b"\x00\x00\x28\x42" + intact[4:]))


def damage_titan_save(file):
    import torch

    state = torch.load(file)
    state["user"]["titan"]["optimizers"][0]["tensors"][0]["exp_avg"].view(-1)[0] = 42.0
    torch.save(state, file)


def train(folder, examples=8, frozen_seed=0, damaged=None):
    """Resumes if there is a checkpoint, and otherwise writes one. The frozen layer is not part of it."""
    import torch

    from slurm_ft.train import GlobalBatchLoader, ReplicatedOptimizer

    class Adapted(torch.nn.Sequential):
        def state_dict(self, **options):
            return {key: value for key, value in super().state_dict(**options).items() if key.startswith("1.")}

        def load_state_dict(self, state_dict, strict=True, assign=False):
            return super().load_state_dict(state_dict, strict=False)

    os.umask(0)
    torch.distributed.init_process_group("gloo")
    torch.manual_seed(frozen_seed)
    net = Adapted(torch.nn.Linear(4, 4).requires_grad_(False), torch.nn.Linear(4, 4))
    optimizer = ReplicatedOptimizer(net, torch.optim.AdamW(net[1].parameters()))
    resumes = folder.exists()
    if resumes:
        optimizer.load(folder)
    for x in GlobalBatchLoader(torch.arange(4.0 * examples).view(-1, 4), 2, optimizer):
        net(x).square().sum().backward()
    optimizer.step()
    send("updated", step=optimizer.current_step())
    if not resumes:
        optimizer.save(folder)
    if damaged:
        damage(folder, net[1].weight if damaged == "weight" else optimizer.state[net[1].weight][damaged])


def reshard(folder, kind):
    """Writes with DDP ranks whose frozen copies differ, or loads that into a model with a layer less."""
    import torch

    from slurm_ft.train import ReplicatedOptimizer

    torch.distributed.init_process_group("gloo")
    net = model(kind, seed=len(kind))
    if kind != "ddp":
        del net[0].idle
    optimizer = ReplicatedOptimizer(net, torch.optim.AdamW(net.parameters()))
    if kind == "ddp":
        net(torch.randn(4, 8)).sum().backward()
        optimizer.step()
        net.module[2].bias.data += torch.distributed.get_rank()
        optimizer.save(folder)
    else:
        optimizer.load(folder)
    send("updated", step=optimizer.current_step())
    torch.distributed.barrier()

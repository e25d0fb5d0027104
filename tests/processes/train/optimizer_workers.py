"""The rank programs of test_optimizer_checkpoints.py. See replicas.py."""

import copy
import os

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.distributed.fsdp import fully_shard
from train_workers import send

from slurm_ft.train import ReplicatedOptimizer
from slurm_ft.train.runtime import refusal


class Research(torch.optim.Optimizer):
    """Has no closure, one state per group, a counter under a name, and nested state that appears in its second step."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.05})

    @torch.no_grad()
    def step(self):
        self.state["count"] = count = self.state.get("count", 0) + 1
        first, *others = self.param_groups[0]["params"]
        state = self.state[first]
        if count == 2:
            state["moment"] = torch.zeros_like(first)
            state["nested"] = {7: [torch.zeros(())]}
        if count >= 2:
            divisor = float(state["nested"][7][0].add_(count))
            first.sub_(state["moment"].lerp_(first.grad, 0.5), alpha=1 / divisor)
        for parameter in others:
            parameter.sub_(parameter.grad, alpha=0.05)


class RowSharded(torch.optim.Optimizer):
    """Each rank keeps the momentum of its rows, whose numbers differ."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.05})

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            rows = slice(dist.get_rank(), None, dist.get_world_size())
            momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(parameter[rows]))
            update = torch.zeros_like(parameter)
            update[rows] = momentum.lerp_(parameter.grad[rows], 0.3)
            dist.all_reduce(update)
            parameter.sub_(update, alpha=0.05)


class MasterWeights(torch.optim.Optimizer):
    """Keeps float64 copies, which torch's `load_state_dict` would round."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.05})

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            master = self.state[parameter].setdefault("master", parameter.double())
            parameter.copy_(master.sub_(parameter.grad.double() / 3, alpha=0.05))


class Factored(torch.optim.Optimizer):
    """Has one value per row, so under FSDP its state is a DTensor of another shape than the parameter."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.05})

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            squares = parameter.grad.square().sum(1, keepdim=True) if parameter.ndim == 2 else parameter.grad.square()
            total = self.state[parameter].setdefault("rows", torch.ones_like(squares)).add_(squares)
            parameter.sub_(parameter.grad / total, alpha=0.05)


def zero_redundancy(parameters):
    from torch.distributed.optim import ZeroRedundancyOptimizer  # its import gives a DeprecationWarning

    return ZeroRedundancyOptimizer(parameters, torch.optim.AdamW)


OPTIMIZERS = {
    "adam": torch.optim.AdamW,
    "factored": Factored,
    "research": Research,
    "master": MasterWeights,
    "rows": RowSharded,
    "zero": zero_redundancy,
}


class Training:
    """Each rank has its own BatchNorm statistics and `extra`. Only the optimizer has `scale`, unless it is sharded."""

    def __init__(self, wrapper, name, seed):
        torch.manual_seed(seed)
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 5), torch.nn.BatchNorm1d(5), torch.nn.Linear(5, 3))
        self.scale = torch.nn.Parameter(torch.rand(()), requires_grad=wrapper == "ddp" and name == "adam")
        if wrapper == "ddp":
            self.model = torch.nn.parallel.DistributedDataParallel(self.net, broadcast_buffers=False)
        else:
            self.model = fully_shard(self.net, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
        parameters = [*self.model.parameters(), *([self.scale] if self.scale.requires_grad else [])]
        self.inner = OPTIMIZERS[name](parameters)
        self.seen = torch.nn.Module()
        self.seen.register_buffer("total", torch.zeros(()))
        self.optimizer = ReplicatedOptimizer(self.model, self.inner, {"seen": self.seen})

    def train(self, steps):
        for _ in range(steps):
            seed = 10 * self.optimizer.current_step() + dist.get_rank()
            x = torch.randn(6, 4, generator=torch.Generator().manual_seed(seed))
            self.optimizer.zero_grad()
            loss = self.model(x).square().mean()
            (loss + self.scale.square()).backward()
            self.optimizer.step()
            self.seen.total += x.sum()

    def snapshot(self):
        state = self.optimizer.sync.state.for_peer()
        return copy.deepcopy({key: state[key] for key in ("model", "optimizers", "extra")})


def start():
    """Without a Lighthouse, one process can have many ReplicatedOptimizers."""
    del os.environ["TORCHFT_LIGHTHOUSE"]
    dist.init_process_group("gloo")


def assert_same(actual, expected):
    """Also compares the values that are not tensors."""
    flatten = torch.utils._pytree.tree_flatten_with_path
    actual, expected = dict(flatten(actual)[0]), dict(flatten(expected)[0])
    assert actual.keys() == expected.keys()
    for path, value in expected.items():
        if torch.is_tensor(value):
            assert actual[path].dtype == value.dtype and torch.equal(actual[path], value), path
        else:
            assert actual[path] == value, path


def keys_of(path):
    return dcp.FileSystemReader(path).read_metadata().state_dict_metadata.keys()


def resume_and_heal(folder, wrapper, names):
    start()
    for name in names:
        path = folder / name
        original = Training(wrapper, name, seed=0)
        original.train(3)
        original.optimizer.save(path)
        resumed = Training(wrapper, name, seed=1)
        resumed.optimizer.load(path)
        resumed.optimizer.save(path)  # a second requeue
        resumed.train(1)
        resumed.optimizer.load(path)
        healed = Training(wrapper, name, seed=2)
        healed.optimizer.sync.state.load_from_peer(copy.deepcopy(original.optimizer.sync.state.for_peer()))
        healed.optimizer.manager.load_state_dict(original.optimizer.manager.state_dict())
        for training in (original, resumed, healed):
            training.train(2)
        assert_same(resumed.snapshot(), original.snapshot())
        assert_same(healed.snapshot(), original.snapshot())
        has_own_moments = any(key.startswith("rank_1_of_2.optimizer.") for key in keys_of(path))
        assert has_own_moments == (name == "rows"), "equal states are stored once"
    send("trained")


def save_all(folder):
    start()
    for name in OPTIMIZERS:
        training = Training("ddp", name, seed=0)
        training.train(3)
        training.optimizer.save(folder / name)
        if dist.get_rank() == 0:
            torch.save(training.snapshot(), folder / f"{name}.pt")
    send("trained")


def load_with_one_rank(folder):
    def refuse(cause, hint):
        raise RuntimeError(f"{cause}; {hint}")

    start()
    refusal.refuse = refuse
    for name in ("rows", "zero"):
        with pytest.raises(RuntimeError, match=r"each of the 2 ranks .* of its own.*resume with 2 ranks per replica"):
            Training("ddp", name, seed=1).optimizer.load(folder / name)
    for wrapper, name in [("ddp", "adam"), ("ddp", "research"), ("fsdp", "research"), ("fsdp", "master")]:
        training = Training(wrapper, name, seed=1)
        training.optimizer.load(folder / name)
        loaded, saved = training.snapshot(), torch.load(folder / f"{name}.pt")
        assert_same(list(loaded["model"][0].values()), list(saved["model"][0].values()))
        assert_same([loaded["optimizers"], loaded["extra"]], [saved["optimizers"], saved["extra"]])
        training.train(1)

    net = Training("ddp", "master", seed=1).net  # plain PyTorch finds the moments under its own keys
    adam = torch.optim.AdamW(net.parameters())
    state = {"state": get_state_dict(net, adam)[1]["state"]}
    dcp.load({"optimizer": state}, checkpoint_id=folder / "adam")
    assert_same(state["state"]["0.weight"], torch.load(folder / "adam.pt")["optimizers"][0]["state"][0])
    send("trained")


def unfreeze_later(folder, guard):
    """The script adds a group at step 1. After a resume, it tells that by the groups, or by a variable of its own."""
    start()

    def train(until):
        torch.manual_seed(0)
        net = torch.nn.Sequential(torch.nn.Linear(4, 4).requires_grad_(False), torch.nn.Linear(4, 1))
        optimizer = ReplicatedOptimizer(net, torch.optim.AdamW(net[1].parameters()))
        if (folder / "saved").exists():
            optimizer.load(folder / "saved")
        is_frozen = True
        while (step := optimizer.current_step()) < until:
            if step >= 1 and (is_frozen if guard == "variable" else len(optimizer.param_groups) == 1):
                optimizer.add_param_group({"params": net[0].requires_grad_().parameters(), "lr": 0.1})
                is_frozen = False
            optimizer.zero_grad()
            net(torch.ones(2, 4)).square().sum().backward()
            optimizer.step()
        return optimizer

    expected = train(5).model.state_dict()
    train(3).save(folder / "saved")
    assert_same(train(5).model.state_dict(), expected)
    send("trained")


def other_dtype(folder):
    start()
    for dtype in (torch.float32, torch.bfloat16):
        net = torch.nn.Linear(4, 4).to(dtype)
        optimizer = ReplicatedOptimizer(net, torch.optim.AdamW(net.parameters()))
        if dtype is torch.bfloat16:
            optimizer.load(folder / "saved")
        net(torch.ones(2, 4, dtype=dtype)).sum().backward()
        optimizer.step()
        optimizer.save(folder / "saved")
    state = optimizer.state[net.weight]
    assert (state["exp_avg"].dtype, state["step"].dtype, state["step"].item()) == (torch.bfloat16, torch.float32, 2)
    send("trained")

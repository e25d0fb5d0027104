"""Small trainings without an agent, for the scenarios."""

import contextlib
import tempfile
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
import torchft
from torchft.coordination import LighthouseServer

from slurm_ft.train import ft
from slurm_ft.train.local_sgd import DiLoCo, LocalSGD
from slurm_ft.train.single_replica import journal
from slurm_ft.train.single_replica.catalog import Catalog
from slurm_ft.train.single_replica.jit import store
from slurm_ft.train.single_replica.state.parallelism import find_sources
from tests.gpus.cuda.fork_server import FORK

TIMEOUT = 60
LONG = timedelta(hours=1)


def open_store():
    return dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)


def port_of(lighthouse):
    return lighthouse.address().rpartition(":")[2]


@contextlib.contextmanager
def training(mode="diloco", fragments=1, layers=2, timeout=LONG, gpu=1, lighthouse_port=None):
    """Yields a replica that synchronizes every 4 steps. Without `lighthouse_port`, it is the only one."""
    torch.cuda.set_device(gpu)
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(64, 64) for _ in range(layers))).cuda()
    parts = [model[first::fragments] for first in range(fragments)]
    inner = torch.optim.AdamW(model.parameters(), fused=layers > 2)
    outer = [torch.optim.SGD(part.parameters(), lr=0.7, momentum=0.9, nesterov=True) for part in parts]
    if lighthouse_port is None:
        lighthouse = LighthouseServer("127.0.0.1:0", 1)
        lighthouse_port = port_of(lighthouse)
    store = open_store()
    manager = ft.Manager(
        torchft.ProcessGroupNCCL(timeout), None, None, 1, use_async_quorum=False, rank=0, world_size=1,
        store_addr="127.0.0.1", store_port=store.port, hostname="127.0.0.1", replica_id=f"replica_{gpu}",
        lighthouse_addr=f"http://127.0.0.1:{lighthouse_port}",
    )  # fmt: skip
    data = torch.ones(1, 64, device="cuda")

    def backward():
        inner.zero_grad()
        model(data).square().mean().backward()

    with DiLoCo(manager, parts, inner, outer, 4) if mode == "diloco" else LocalSGD(manager, model, inner, 4) as sync:
        yield SimpleNamespace(model=model, optimizer=inner, manager=manager, sync=sync, backward=backward)
    manager.shutdown(wait=False)


def two_ranks(body):
    """Runs `body(rank)` in two processes, and returns the exit code of rank 1."""

    def run(rank, path):
        torch.cuda.set_device(rank)
        dist.init_process_group("nccl", store=dist.FileStore(path, 2), rank=rank, world_size=2)
        body(rank)

    with tempfile.TemporaryDirectory() as folder:
        ranks = [FORK.Process(target=run, args=(rank, f"{folder}/store")) for rank in range(2)]
        for process in ranks:
            process.start()
        ranks[1].join(TIMEOUT)
        ranks[0].kill()
        return ranks[1].exitcode


class Model(torch.nn.Linear):
    """Its forward pass changes a buffer that is too large for the ranks' exchange."""

    def __init__(self):
        super().__init__(512, 8)
        self.register_buffer("queue", torch.ones(1024, 512))

    def forward(self, inputs):
        return super().forward(inputs + self.queue.add_(1)[0])


class Training:
    def __init__(self, folder):
        torch.manual_seed(0)
        self.module = Model().cuda()
        self.model = torch.nn.parallel.DistributedDataParallel(self.module)
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        training = journal.JournaledTraining(Path(folder))
        training.hosts = ["node"] * dist.get_world_size()
        training.token = "test"
        self.catalog = Catalog(training)
        self.store = store.JitStore(find_sources([self.model], [self.optimizer], {}), self.catalog, [self.model], True)

    def step(self, number, before_backward=lambda: None):
        loss = self.model(torch.full((2, 512), float(dist.get_rank()), device="cuda")).square().mean()
        before_backward()
        loss.backward()
        dist.all_reduce(loss.detach())
        with self.store.update(number):
            self.optimizer.step()
        self.optimizer.zero_grad()

    def state(self):
        return {name: tensor.cpu().clone() for name, tensor in self.module.state_dict().items()}


def assert_checkpoint_holds(folder, step):
    """Restores it in new ranks, and compares it with the state that rank 1 had after that step."""

    def restore(_):
        training = Training(folder)
        (checkpoint,) = store.collectives.replica().broadcast(training.catalog.prune_and_list)
        training.store.restore(checkpoint)
        assert checkpoint.step == step
        torch.testing.assert_close(training.state(), torch.load(f"{folder}/expected"), rtol=0, atol=0)
        dist.barrier()

    assert two_ranks(restore) == 0

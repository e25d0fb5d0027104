"""Scenarios in which NCCL fails within a replica. Two ranks run without an agent, so nothing else ends them."""

import multiprocessing
import os
import signal
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
import torchft
from emulated_gpu import collectives
from torchft.coordination import LighthouseServer

from slurm_ft.run_folder import jit_files
from slurm_ft.train import ReplicatedOptimizer, ft
from slurm_ft.train.recovery import journal
from slurm_ft.train.recovery.catalog import Catalog
from slurm_ft.train.recovery.jit import buffers, store
from slurm_ft.train.replicas import launch_order, nccl, survivors
from slurm_ft.train.replicas.optimizer import sync_step
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.communication.exchange import ByteExchange
from slurm_ft.train.runtime.stopping import nccl_errors
from slurm_ft.train.state.parallelism import find_sources
from slurm_ft.train.state.rank_state import RankState
from tests.waiting import wait_until

FORK = multiprocessing.get_context("fork")
TIMEOUT = 60
NO_DELAYS = {"TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "0", "TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"}


def two_ranks(body, backend="legacy", patched=True):
    """Runs `body(rank)` in two processes, and returns the exit code of rank 1."""
    os.environ.update(NO_DELAYS, EMULATED_NCCL=backend)

    def run(rank, path):
        if patched:
            nccl_errors.install(dist.distributed_c10d)
        torch.cuda.set_device(rank)
        dist.init_process_group("nccl", store=dist.FileStore(path, 2), rank=rank, world_size=2)
        assert os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "1"
        body(rank)

    with tempfile.TemporaryDirectory() as folder:
        ranks = [FORK.Process(target=run, args=(rank, f"{folder}/store")) for rank in range(2)]
        for process in ranks:
            process.start()
        ranks[1].join(TIMEOUT)
        ranks[0].kill()
        return ranks[1].exitcode


def small_state_takes_one_copy():
    model = torch.nn.Sequential(*(torch.nn.BatchNorm1d(4) for _ in range(53))).cuda()
    state = RankState(find_sources([model], [], {}))
    model(torch.randn(2, 4, device="cuda"))
    expected = {name: tensor.cpu() for name, tensor in model.state_dict().items()}
    copy = mock.Mock(side_effect=torch.Tensor.copy_)
    with mock.patch.object(torch.Tensor, "copy_", lambda *args, **options: copy(*args, **options)):
        captured = state.start_capture(list(model.parameters()))
    assert copy.call_count == 1
    model(torch.randn(2, 4, device="cuda"))
    state.load(captured.result().items)
    torch.testing.assert_close(model.cpu().state_dict(), expected, rtol=0, atol=0)


def exchange_selects_its_gpu():
    """A script need not call set_device, but torch requires it for a batch of NCCL transfers."""

    def body(rank):
        selected = []

        def transfer(operations):
            selected.append(torch.cuda.current_device())
            return collectives.batch_isend_irecv(operations)

        def exchange_once():
            exchange = ByteExchange(torch.device("cuda", rank), ranks_per_node=2)
            exchange(bytes([rank]))
            return exchange.retained()

        dist.batch_isend_irecv = transfer
        with ThreadPoolExecutor() as pool:  # a new thread starts on GPU 0
            assert pool.submit(exchange_once).result() == {1: {0: b"\0", 1: b"\1"}}
        assert selected == [rank, rank]

    assert two_ranks(body) == 0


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


def is_stored(folder, step):
    manifests = jit_files.read_manifests([Path(folder)]).values()
    return any(manifest.step == step and jit_files.is_stored([Path(folder)], manifest) for manifest in manifests)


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


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def survivor_outlives_nccl(backend, place, patched=True):
    """The write is so slow that the survivor aborts, and that its training thread runs into the abort."""
    store.ABORT_AFTER = 0.0
    released = threading.Event()

    def train(rank):
        training = Training(folder)
        training.step(1)
        training.step(2)  # DDP arranges its buckets in this one
        if rank == 0:
            die() if place == "forward" else training.step(3, before_backward=die)
        torch.save(training.state(), f"{folder}/expected")
        write = training.store._write
        training.store._write = lambda *args: released.wait() and write(*args)
        try:
            training.step(3)
        finally:
            released.set()
            nccl_errors.wait_if_ending()

    with tempfile.TemporaryDirectory() as folder:
        assert two_ranks(train, backend, patched) == 1
        assert_checkpoint_holds(folder, 2)


def uncopied_buffers_are_not_exposed_to_an_abort():
    buffers.MAX_BYTES = 0
    store.ABORT_AFTER = 0.0

    def train(rank):
        training = Training(folder)
        training.step(1)
        training.step(2)
        if rank == 0:
            die()
        torch.save(training.state(), f"{folder}/expected")
        nccl_errors.abort_after = None
        training.step(3)

    with tempfile.TemporaryDirectory() as folder:
        assert two_ranks(train) == 1
        assert_checkpoint_holds(folder, 2)


def early_write_lets_training_continue():
    """Rank 0 is unreachable until rank 1 has written."""
    store.ABORT_AFTER = 0.0

    def train(rank):
        training = Training(folder)
        training.step(1)
        if rank == 0:
            wait_until(lambda: is_stored(folder, 1), TIMEOUT)
        else:
            torch.save(training.state(), f"{folder}/expected")
            threading.Thread(target=progress.COMMANDS["early_jit"], args=({},)).start()
        training.step(2)
        training.step(3)
        assert not any(watchdog.stopped for watchdog in collectives.watchdogs)
        dist.barrier()

    with tempfile.TemporaryDirectory() as folder:
        assert two_ranks(train, "nccl2") == 0
        assert_checkpoint_holds(folder, 1)


def hang_ends_a_rank_that_cannot_save(backend):
    """The hang is in a second group, as with FSDP or torchtitan."""

    def hang(rank):
        group = dist.new_group()
        dist.barrier()
        if rank == 0:
            signal.pause()
        group._get_backend(torch.device("cuda"))._set_default_timeout(timedelta(seconds=0.2))
        dist.all_reduce(torch.ones(1, device="cuda"), group=group)
        print("the training has continued with garbage", file=sys.stderr)

    assert two_ranks(hang, backend) == 1


def late_quorum_keeps_the_launch_order(patched):
    """A replica of two DDP ranks reduces gradients during its backward pass. Rank 1 learns of each quorum late."""
    sync_step.QUORUM_PATIENCE = 0.05
    addresses = FORK.SimpleQueue()
    nccl.install(torchft.process_group, survivors.configure_aborted)
    if patched:
        launch_order.install(torchft.manager)

    def train(rank):
        if rank == 0:
            lighthouse = LighthouseServer("127.0.0.1:0", 1)
            server = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
            for _ in range(2):
                addresses.put((lighthouse.address().rpartition(":")[2], server.port))
        lighthouse_port, store_port = addresses.get()
        manager = ft.Manager(
            torchft.ProcessGroupNCCL(), None, None, 1, rank=rank, world_size=2, store_addr="127.0.0.1",
            store_port=store_port, hostname="127.0.0.1", replica_id="replica_0",
            lighthouse_addr=f"http://127.0.0.1:{lighthouse_port}",
        )  # fmt: skip
        if rank == 1:
            request = manager._async_quorum
            manager._async_quorum = lambda **options: (request(**options), time.sleep(0.3))
        layers = torch.nn.Sequential(*(torch.nn.Linear(256, 256) for _ in range(4))).cuda()
        model = torch.nn.parallel.DistributedDataParallel(layers, bucket_cap_mb=0.2)
        optimizer = ReplicatedOptimizer(model, torch.optim.SGD(model.parameters(), lr=0.1), manager=manager)
        for _ in range(4):
            optimizer.zero_grad()
            model(torch.ones(1, 256, device="cuda")).sum().backward()
            has_overlapped = bool(optimizer.sync._reducer._reductions)
            optimizer.step()
        assert manager.current_step() == 4 and (has_overlapped or not patched)
        dist.barrier()
        os._exit(0)

    assert two_ranks(train) == 0

"""Scenarios about what the ranks of a replica copy and exchange, and about the order of their launches."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import torch
import torch.distributed as dist
import torchft
from torchft.coordination import LighthouseServer

from slurm_ft.train import ReplicatedOptimizer, ft
from slurm_ft.train.replicas import launch_order, nccl, survivors
from slurm_ft.train.replicas.optimizer import early_reduction
from slurm_ft.train.single_replica.jit.exchange import ByteExchange
from slurm_ft.train.single_replica.state.parallelism import find_sources
from slurm_ft.train.single_replica.state.rank_state import RankState
from tests.gpus.cuda.fork_server import FORK
from tests.gpus.cuda.trainings import open_store, port_of, two_ranks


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

        def transfer(operations, original=dist.batch_isend_irecv):
            selected.append(torch.cuda.current_device())
            return original(operations)

        def exchange_once():
            exchange = ByteExchange(torch.device("cuda", rank), ranks_per_node=2)
            exchange(bytes([rank]))
            return exchange.retained()

        dist.batch_isend_irecv = transfer
        with ThreadPoolExecutor() as pool:  # a new thread starts on GPU 0
            assert pool.submit(exchange_once).result() == {1: {0: b"\0", 1: b"\1"}}
        assert selected == [rank, rank]

    assert two_ranks(body) == 0


def late_quorum_keeps_the_launch_order(patched):
    """A replica of two DDP ranks reduces gradients during its backward pass. Rank 1 learns of each quorum late."""
    early_reduction.QUORUM_PATIENCE = 0.05
    addresses = FORK.SimpleQueue()
    nccl.install(torchft.process_group, survivors.configure_aborted)
    if patched:
        launch_order.install(torchft.manager)
    positions = []

    def allreduce(*args, original=dist.ProcessGroup.allreduce):
        """Only torchft calls this method. DDP launches its collectives from C++."""
        positions.append(dist.group.WORLD._get_sequence_number_for_group())
        return original(*args)

    dist.ProcessGroup.allreduce = allreduce

    def train(rank):
        if rank == 0:
            lighthouse = LighthouseServer("127.0.0.1:0", 1)
            server = open_store()
            for _ in range(2):
                addresses.put((port_of(lighthouse), server.port))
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
        own = list(positions)
        both = [None, None]
        dist.all_gather_object(both, own)
        assert own and both[0] == both[1], f"the ranks launch collectives in different places: {both}"
        dist.barrier()
        os._exit(0)

    assert two_ranks(train) == 0

"""Scenarios about the memory and the copies of a training state. As a program, it serves all of test_scenarios.py."""

import ctypes
import os
import signal
import sys
import tempfile
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
import torch
import torch._dynamo
from torch.distributed.fsdp import CPUOffload, CPUOffloadPolicy, FullyShardedDataParallel, fully_shard
from torch.overrides import TorchFunctionMode

from slurm_ft.core.memory import MemoryWorkload
from slurm_ft.keeper.address import socket_path
from slurm_ft.train import keep
from slurm_ft.train.replicas.healing.catch_up import coordinator, offers, provider
from slurm_ft.train.replicas.healing.transport import PeerTransport, TransportError
from slurm_ft.train.replicas.local_sgd import FragmentSync
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.state import rng
from slurm_ft.train.state.shards import wait_for_gpu
from slurm_ft.train.state.training_state import TrainingState
from tests.gpus.cuda import queue_scenarios, replica_scenarios
from tests.gpus.cuda.fork_server import FORK, TIMEOUT, die, exit_code, serve, start
from tests.gpus.cuda.trainings import LONG, training, two_ranks
from tests.support.waiting import wait_until


def slow_down_copies():
    """A layer's weights then take 0.1 s to reach the host, so a reader that does not wait for them is first."""
    os.environ["RIG_COPY_RATE"] = "160000"


def peak_bytes():
    return torch.cuda.memory_stats()["requested_bytes.all.peak"]


def host_waits():
    return ctypes.CDLL("libcudart.so.13").rig_host_waits()


def gpu_follows_the_model(kind):
    """The current GPU is 0, and the group has no backend for the CPU."""

    def body(rank):
        own = torch.device("cuda", rank)
        model = torch.nn.Linear(4, 4)
        if kind == "fsdp1":
            model = FullyShardedDataParallel(model, cpu_offload=CPUOffload(offload_params=True), device_id=own)
        elif kind == "fsdp2":
            fully_shard(model, offload_policy=CPUOffloadPolicy())
        else:
            model.to(own)
        torch.cuda.set_rng_state(torch.full((16,), 4, dtype=torch.uint8), own)
        with ThreadPoolExecutor() as pool:  # a new thread starts on GPU 0
            pool.submit(check, rank, own, model).result()

    def check(rank, own, model):
        sources = TrainingState([model], [])
        assert collectives.replica().gather(rank) == [0, 1]
        assert collectives.device_for(sources.device()) == own
        assert rng.random_states()["cuda"] == bytes([4] * 16)
        rng.load_random_states(rng.random_states() | {"cuda": bytes([8] * 16)})
        assert torch.cuda.get_rng_state(own).tolist() == [8] * 16
        wait_for_gpu()
        assert torch.cuda.current_device() == 0

    assert two_ranks(body) == 0


def transfer_survives_a_killed_donor(backend):
    """The state includes a pinned tensor whose copy is pending. No libfabric provider here supports GPU memory, so
    `fabric` must stage it."""
    weights = torch.randn(1 << 18)
    addresses = FORK.SimpleQueue()
    options = {"host": "127.0.0.1", "key": bytes(32), "chunk_bytes": 1 << 14, "backend": backend}

    def donate(dies):
        torch.cuda.set_device(1)
        state = {"device": weights.cuda(), "host": torch.zeros_like(weights).pin_memory()}
        state["host"].copy_(state["device"], non_blocking=True)
        transport = PeerTransport(LONG, **options)
        transport.send_checkpoint([1], 1, state, LONG)
        if dies:
            data = transport._donor._served.data
            data.buffers = lambda chunk, read=data.buffers: die() if chunk == 40 else read(chunk)
        addresses.put(transport.metadata())
        signal.pause()

    first, second = [(start(donate, dies), addresses.get())[1] for dies in (True, False)]
    torch.cuda.set_device(1)
    own = {"device": torch.zeros_like(weights).cuda(), "host": torch.zeros_like(weights).pin_memory()}
    own["host"].copy_(own["device"], non_blocking=True)
    receiver = PeerTransport(LONG, into=lambda: own, **options)
    with pytest.raises(TransportError):
        receiver.recv_checkpoint(0, first, 1, LONG)
    receiver.recv_checkpoint(0, second, 1, LONG)
    assert torch.equal(own["device"].cpu(), weights) and torch.equal(own["host"], weights)
    assert receiver.bytes_put == (0 if backend == "tcp" else receiver.bytes_received)


def memory_estimate_matches(mode, fragments):
    with training(mode, fragments, layers=16) as run:
        for step in range(12):
            run.backward()
            if step == 11:  # a retried sync step must need no more
                run.manager._pg.abort()
            run.optimizer.step()
    parameters = sum(parameter.numel() for parameter in run.model.parameters())
    estimate = MemoryWorkload(parameters, mode, gpus=1, fragments=fragments).device.total
    peak = peak_bytes()
    assert estimate <= peak < 1.05 * estimate, (estimate / parameters, peak / parameters)


class HostTransfers(TorchFunctionMode):
    """Counts the bytes that move between the host and the GPU."""

    bytes = 0

    def __torch_function__(self, function, types, arguments=(), options=None):
        result = function(*arguments, **options or {})
        if function.__name__ in ("to", "copy_"):
            source = arguments[1 if function.__name__ == "copy_" else 0]
            self.bytes += result.nbytes if result.device != source.device else 0
        return result


def sync_step_saves_an_upload_in_the_same_memory():
    results = FORK.SimpleQueue()

    def rank(is_stock):
        if is_stock:
            FragmentSync.applies = lambda _: False
        with training(layers=16) as run:
            for _ in range(8):
                run.backward()
                with HostTransfers() as transfers:
                    run.optimizer.step()
        weights = torch.cat([parameter.detach().cpu().view(-1) for parameter in run.model.parameters()])
        results.put((round(transfers.bytes / weights.nbytes, 2), peak_bytes(), weights.double().sum().item()))

    assert [exit_code(start(rank, is_stock)) for is_stock in (True, False)] == [0, 0]
    stock_transfers, stock_peak, stock_weights = results.get()
    transfers, peak, weights = results.get()
    assert (stock_transfers, transfers) == (3, 2.06), (stock_transfers, transfers)
    assert peak <= stock_peak, (peak, stock_peak)
    assert weights == stock_weights


def donor_copies_into_pinned_memory():
    """Two joiners ask for different steps. The training goes on while their memory is allocated."""
    slow_down_copies()
    may_allocate = threading.Event()
    buffers = weakref.WeakValueDictionary()

    def host_buffer(like, allocate=offers.host_buffer):
        assert may_allocate.wait(TIMEOUT)
        buffer = allocate(like)
        assert buffer.is_pinned()
        buffers[id(buffer)] = buffer
        return buffer

    offers.host_buffer = host_buffer
    donor, joiner = (PeerTransport(LONG, host="127.0.0.1", key=b"k" * 32, stall=TIMEOUT) for _ in range(2))
    with training() as run:
        offering = provider.Provider(run.manager, mock.Mock(transport=donor, replica=0))
        run.manager._catch_up = coordinator.PeerCatchUp(mock.Mock(), offering, joiner=None)
        for step in (3, 4):
            joiner.query(donor.metadata(), {"copy": step})
        states = {}
        for step in range(1, 7):
            if step == 3:
                may_allocate.set()
            run.backward()
            run.optimizer.step()
            states[step] = {name: each.tolist() for name, each in run.manager.interval.tensors_to_copy().items()}
        for step in (3, 4):
            received = joiner.prefetch([donor.metadata()], offers.copy_name(step), 0, None)
            assert {name: each.tolist() for name, each in received.items()} == states[step]
        assert [bool(buffer.any()) for buffer in buffers.values()] == [True] * 8

        donor.stall = 0
        run.optimizer.step()
        wait_until(lambda: not buffers, TIMEOUT)


def offer_has_the_newest_shared_weights():
    """Right after a sync step, they are still on their way to the host."""
    slow_down_copies()
    donor, joiner = (PeerTransport(LONG, host="127.0.0.1", key=b"k" * 32) for _ in range(2))
    with training() as run:
        for _ in range(4):
            run.backward()
            run.optimizer.step()
        donor.offer("state", 1, run.manager._manager_state_dict())
        [fragment] = joiner.prefetch([donor.metadata()], "state", 1, None)["user"].values()
        for name, parameter in run.model.named_parameters():
            assert torch.equal(fragment["original_parameters"][name], parameter.cpu())


def keeper_resumes_exactly(mode):
    """Kills DiLoCo right after a sync step, when its shared weights are still on their way to the host."""
    slow_down_copies()
    results = FORK.SimpleQueue()

    def rank(mode, expected, killed_at=None):
        with training() as run:
            kept = keep(run.model, run.optimizer, manager=run.manager, sync=run.sync, mode=mode, every=4)
            restored = kept.restore()
            assert restored[:2] == expected, restored
            for step in range(restored.step + 1, 13):
                waits = host_waits()
                run.backward()
                with kept.step():
                    run.optimizer.step()
                assert step != 11 or host_waits() == waits
                if step == killed_at:
                    kept.close(drop=False)  # completes the snapshot
                    die()
            assert all(tensor.is_pinned() for tensor in run.sync._fragments[0].original_parameters.values())
            results.put([parameter.double().sum().item() for parameter in run.model.parameters()])

    with tempfile.TemporaryDirectory() as folder:
        os.environ["SLURM_FT_KEEPER"] = str(path := socket_path(folder, "node"))
        command = [sys.executable, "-m", "slurm_ft.keeper.server", "--run-dir", folder, "--host", "node"]
        keeper = start(os.execv, sys.executable, command)
        wait_until(path.exists, TIMEOUT)
        assert exit_code(start(rank, "off", ("none", 0))) == 0
        assert exit_code(start(rank, mode, ("none", 0), 8)) == -signal.SIGKILL
        assert exit_code(start(rank, mode, (mode.replace("both", "live"), 8))) == 0
        keeper.terminate()
        keeper.join()
    assert results.get() == results.get()


if __name__ == "__main__":
    serve(vars(replica_scenarios) | vars(queue_scenarios) | globals())

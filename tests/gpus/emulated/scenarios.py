"""Scenarios for the emulated GPU. As a program, this module is their fork server."""

import os
import signal
import sys
import tempfile
import threading
import weakref
from unittest import mock

import pytest
import torch
import torch._dynamo
from emulated_gpu import PERSONALITY
from emulated_gpu.library import lib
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
from tests.gpus.emulated import queue_scenarios, replica_scenarios
from tests.gpus.emulated.fork_server import FORK, TIMEOUT, die, exit_code, serve, start
from tests.gpus.emulated.trainings import LONG, training, two_ranks
from tests.support.waiting import wait_until


def device_is_strict():
    torch.cuda.set_device(1)
    ones = torch.ones(4, device="cuda")
    pinned = torch.zeros(4).pin_memory()
    assert bool(torch.version.hip) == (os.environ["EMULATED_GPU"] == "rocm")
    with pytest.raises(RuntimeError, match="same device"):
        ones + pinned
    assert pinned.copy_(ones, non_blocking=True).sum() == 0
    torch.cuda.synchronize()
    assert pinned.sum() == 4
    assert exit_code(start(torch.cuda.set_device, 1)) == 1

    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        doubled = ones * 2
    graph.replay()
    ones += 1
    graph.replay()
    assert doubled.tolist() == [4] * 4

    assert torch.cuda.mem_get_info()[1] == PERSONALITY.memory
    lib.set_capacity(1000)
    for _ in range(2):
        torch.empty(200, device="cuda")
    with pytest.raises(torch.OutOfMemoryError):
        torch.empty(300, device="cuda")


def device_lags():
    """An hour's lag never ends, and a short one has ended after a wait."""
    torch.cuda.set_device(1)
    side = torch.cuda.Stream()
    weights = torch.ones(4, device="cuda")
    pinned = torch.zeros(2, 4).pin_memory()
    lib.set_lag(0.01, 1000)
    with torch.cuda.stream(side):
        pinned[0].copy_(weights, non_blocking=True)
    weights += 1  # does not wait for that copy
    pinned[1].copy_(weights, non_blocking=True)
    weights += 1
    torch.cuda.synchronize()
    assert side.query() and pinned.tolist() == [[3] * 4, [2] * 4]

    lib.set_lag(3600, 0)
    weights += 1
    event = torch.cuda.Event()
    event.record()
    assert side.query() and not event.query()
    side.wait_event(event)
    assert not side.query()

    assert not torch.cuda.get_device_properties().is_integrated
    os.environ["EMULATED_GPU_INTEGRATED"] = "1"
    assert torch.cuda.get_device_properties().is_integrated


def copy_overtakes_a_kernel():
    weights = torch.ones(4, device="cuda")
    lib.set_lag(3600, 0)
    weights += 1
    with torch.cuda.stream(torch.cuda.Stream()):
        weights.cpu()


def copy_outlives_its_source():
    weights = torch.ones(4, device="cuda")
    lib.set_lag(0, 1000)
    with torch.cuda.stream(torch.cuda.Stream()):
        torch.zeros(4).pin_memory().copy_(weights, non_blocking=True)
    del weights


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
        torch.cuda.set_rng_state(torch.full((16,), 7, dtype=torch.uint8), own)
        lib.set_device(0)
        sources = TrainingState([model], [])
        assert collectives.replica().gather(rank) == [0, 1]
        assert collectives.device_for(sources.device()) == own
        assert rng.random_states()["cuda"] == bytes([7] * 16)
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
    peak = lib.peak_bytes()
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
        results.put((round(transfers.bytes / weights.nbytes, 2), lib.peak_bytes(), weights.double().sum().item()))

    assert [exit_code(start(rank, is_stock)) for is_stock in (True, False)] == [0, 0]
    stock_transfers, stock_peak, stock_weights = results.get()
    transfers, peak, weights = results.get()
    assert (stock_transfers, transfers) == (3, 2.06), (stock_transfers, transfers)
    assert peak <= stock_peak, (peak, stock_peak)
    assert weights == stock_weights


def donor_copies_into_pinned_memory():
    """Two joiners ask for different steps. The training goes on while their memory is allocated."""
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
    results = FORK.SimpleQueue()
    os.environ["FAKE_FAIL"] = "streamWait:1"  # marking live memory must not block the host

    def rank(mode, expected, killed_at=None):
        with training() as run:
            kept = keep(run.model, run.optimizer, manager=run.manager, sync=run.sync, mode=mode, every=4)
            restored = kept.restore()
            assert restored[:2] == expected, restored
            for step in range(restored.step + 1, 13):
                waits = lib.host_wait_count()
                run.backward()
                with kept.step():
                    run.optimizer.step()
                assert step != 11 or lib.host_wait_count() == waits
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

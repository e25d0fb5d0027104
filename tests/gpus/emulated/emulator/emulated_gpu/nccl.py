"""The communicator beneath torchft's ProcessGroupNCCL. Its timers, `abort` and `errored` remain torchft's own."""

import contextlib
import os
import queue
import threading
import time
from datetime import timedelta
from types import SimpleNamespace

import torch
import torch.distributed as dist

from emulated_gpu import PERSONALITY, launch_order, terminate
from emulated_gpu.collectives import completed_future, host_view
from emulated_gpu.library import launch, leak, lib

GLOO_TIMEOUT = timedelta(minutes=10)


class Communicator:
    """A non-blocking NCCL communicator. As over InfiniBand, a peer's death or abort goes unnoticed."""

    def __init__(self, store, rank, size, quorum):
        if PERSONALITY.hip and os.environ.get("HSA_NO_SCRATCH_RECLAIM") != "1":  # as RCCL does with older firmware
            raise dist.DistBackendError("HSA_NO_SCRATCH_RECLAIM=1 must be set")
        self._device = torch.device("cuda", torch.cuda.current_device())
        self._name = f"quorum {quorum}"
        self._stream = lib.new_stream()
        self._connected = threading.Event()
        self._mutex = threading.Lock()
        self._aborted = False
        self._queue = queue.Queue()
        self._pending = {}
        if rank:
            store.get("unique_id")
        else:
            store.set("unique_id", "1")
        threading.Thread(target=self._run, args=(store.clone(), rank, size), daemon=True).start()

    def _run(self, store, rank, size):
        with contextlib.suppress(RuntimeError):  # the pending collectives then block until the abort
            gloo = leak(dist.ProcessGroupGloo(store, rank, size, GLOO_TIMEOUT))
            self._connected.set()
            while task := self._queue.get():
                self._reduce(gloo, *task)

    def _reduce(self, gloo, task, total, options):
        if self._aborted:
            return
        future = gloo.allreduce([total], options).get_future()
        pause = 0.0002
        while not future.done():  # a daemon thread that returns from C++ at interpreter exit would crash
            if self._aborted:
                return
            time.sleep(pause := min(1.5 * pause, 0.003))
        future.wait()
        with self._mutex:
            if task in self._pending:
                self._pending.pop(task).copy_(total)
                lib.end_task(task)

    def allreduce(self, tensors, options):
        if tensors[0].device != self._device:
            raise RuntimeError(f"a tensor on {tensors[0].device} was passed to a communicator on {self._device}")
        if not tensors[0].is_contiguous():
            raise ValueError("Tensors must be contiguous")
        with self._mutex:  # as in NCCLComm::waitReady, so an abort cannot end this wait
            if self._aborted or not self._connected.wait(float(os.environ["TORCH_NCCL_NONBLOCKING_TIMEOUT"])):
                raise dist.DistBackendError("the NCCL communicator was aborted, or did not connect in time")
        launch_order.record(self._name)
        memory = host_view(tensors[0])
        task = None

        def enqueue():
            nonlocal task
            if self._aborted and task is not None:
                terminate("a graph was replayed with a communicator that has been freed")
            lib.wait_for_collectives()
            with self._mutex:
                task = lib.begin_task()
                lib.occupy_queue(self._stream, task)
                self._pending[task] = memory
                self._queue.put((task, memory.clone(), options))
            if self._aborted:
                self.abort()

        def wait():
            launch(lambda: lib.stream_wait_task(task))
            return True

        launch(enqueue)
        return SimpleNamespace(
            wait=wait,
            get_future=lambda: completed_future(tensors),
            is_completed=lambda: task not in self._pending,
        )

    def abort(self):
        """Unblocks the streams. Unfinished collectives leave garbage."""
        with self._mutex:
            self._aborted = True
            self._queue.put(None)
            while self._pending:
                task, memory = self._pending.popitem()
                memory.fill_(torch.nan if memory.is_floating_point() else 113)
                lib.end_task(task)


def install(process_group):
    def create(self, store, rank, size):
        self._errored = None
        quorum = self._uuid if hasattr(self, "_uuid") else self._quorum_id  # the latter in torchft 0.2
        return Communicator(store, rank, size, quorum)

    process_group.ProcessGroupNCCL._create_pg = create

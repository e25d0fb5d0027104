"""Scenarios in which a copy shares a hardware queue with a collective. With a single queue, every copy does."""

import contextlib
import os
import signal
import tempfile
import threading
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torchft
from torchft.coordination import LighthouseServer

from slurm_ft.train import ReplicatedOptimizer, ft, hooks
from slurm_ft.train.local_sgd import DiLoCo, LocalSGD
from slurm_ft.train.replicas import nccl, survivors, watchdog
from slurm_ft.train.replicas.healing import barrier
from slurm_ft.train.runtime.stopping import nccl_errors
from slurm_ft.train.single_replica.jit import device_reads, store
from slurm_ft.train.state.errors import InvalidState
from tests.gpus.cuda.fork_server import FORK
from tests.gpus.cuda.trainings import TIMEOUT, Training, assert_checkpoint_holds, open_store, port_of, two_ranks
from tests.support.waiting import wait_until

NEVER = 3600.0
LONG = timedelta(seconds=NEVER)


# Heals


class Pair:
    """Two replicas, of which the first heals the second."""

    def __init__(self):
        self.donor_is_ready = FORK.Event()
        self._ports = FORK.SimpleQueue()
        self._results = FORK.Queue()

    def run(self, body, results=2):
        """Runs `body(replica)` in both, and returns the first results."""

        def main(replica):
            os.environ["RIG_QUEUES"] = "1"
            os.environ["CUDA_VISIBLE_DEVICES"] = str(replica)
            nccl.install(torchft.process_group, survivors.configure_aborted)
            survivors.install(torchft.manager, {}, lambda *args, **fields: None)
            torch.manual_seed(replica)
            result = None
            try:
                result = body(replica)
            finally:
                self._results.put(result)
            signal.pause()

        for replica in range(2):
            FORK.Process(target=main, args=(replica,)).start()
        lighthouse = LighthouseServer("127.0.0.1:0", 2)
        for _ in range(2):
            self._ports.put(port_of(lighthouse))
        return [self._results.get(timeout=TIMEOUT) for _ in range(results)]

    def manager(self, replica, model=None, before_receive=None, timeout=LONG, **options):
        """The receiver fetches only once its donor is at the barrier, or has launched the all-reduce."""
        self.store = open_store()
        transport = ft.PeerTransport(LONG, host="127.0.0.1", key=bytes(32), stall=NEVER)
        transport.before_receive = before_receive or self.donor_is_ready.wait
        group = torchft.ProcessGroupNCCL(LONG)
        group.set_timeout(timeout)
        self.own = ft.Manager(
            pg=group,
            load_state_dict=model and model.load_state_dict,
            state_dict=model and model.state_dict,
            min_replica_size=1,
            rank=0,
            world_size=1,
            store_addr="127.0.0.1",
            store_port=self.store.port,
            hostname="127.0.0.1",
            replica_id=f"replica_{replica}",
            lighthouse_addr=f"http://127.0.0.1:{self._ports.get()}",
            checkpoint_transport=transport,
            **options,
        )
        group.set_timeout(LONG)  # only the watchdog gets the short one
        group.allreduce = self._announcing(group.allreduce)
        self.meetings = self._announcing(self.own._heal_barrier._start_meeting)
        self.own._heal_barrier._start_meeting = self.meetings
        return self.own

    def _announcing(self, function):
        def call(*args):
            result = function(*args)
            self.donor_is_ready.set()
            return result

        return mock.Mock(side_effect=call)


def two_layers():
    return torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4)).cuda()


def heal_passes_the_queue(kind):
    pair = Pair()

    def train(replica):
        model = two_layers()
        is_async = kind in ("async", "replicated")
        manager = pair.manager(replica, None if kind == "replicated" else model, use_async_quorum=is_async)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        sync = contextlib.nullcontext()
        if kind == "diloco":
            outer = [torch.optim.SGD(layer.parameters(), lr=0.7) for layer in model]
            sync = DiLoCo(manager, list(model), optimizer, outer, sync_every=4, fragment_sync_delay=1)
        elif kind == "local-sgd":
            sync = LocalSGD(manager, model, optimizer, sync_every=2)
        elif kind == "replicated":
            optimizer = ReplicatedOptimizer(model, optimizer, manager=manager)
        else:
            optimizer = torchft.Optimizer(manager, optimizer)
        first = 0 if kind == "init-sync" else 2
        if replica == 0:
            manager.load_state_dict({"step": first, "batches_committed": first})
        with sync:
            while manager.syncs < 3:
                optimizer.zero_grad()
                model(torch.ones(1, 4, device="cuda")).sum().backward()
                if kind in ("sync", "async", "init-sync"):
                    for parameter in model.parameters():
                        manager.allreduce(parameter.grad).wait()
                optimizer.step()
        assert manager.current_step() == first + 3
        assert manager.heals == replica
        assert pair.meetings.call_count == 1  # healthy steps have none
        return model[0].weight.tolist()

    one, other = pair.run(train)
    assert one is not None and one == other


def sync_once(manager):
    manager.start_quorum()
    manager.allreduce(torch.ones(1, device="cuda")).wait()
    return manager.should_commit()


def wait_for_a_heal_ends(cause):
    pair = Pair()
    watchdog.FIRST_STEP_FACTOR = 1.0
    short = timedelta(seconds=0.1)

    def receive():
        pair.donor_is_ready.wait()
        if cause == "failure":
            raise OSError("the heal fails")
        signal.pause()

    def interrupt(manager):
        pair.donor_is_ready.wait()
        if cause == "abort":
            survivors.abort_all()
        elif cause == "lost-store":
            survivors.abort_member(max(manager.members))

    def train(replica):
        timeout = short if cause == "timeout" else LONG
        manager = pair.manager(replica, two_layers(), before_receive=receive, timeout=timeout)
        if replica == 1:
            sync_once(manager)
            signal.pause()
        if cause == "lost-store":  # a dead node never answers
            barrier._meet = lambda **_: signal.pause()
        if cause == "timeout-without-watchdog":
            manager._heal_barrier._watchdog = None
            manager._heal_barrier._is_needed = lambda _: manager._pg.set_timeout(short) or True
        threading.Thread(target=interrupt, args=(manager,)).start()
        committed = sync_once(manager)
        assert not manager._pg.allreduce.called
        return committed

    assert pair.run(train, results=1) == [False]


def moving_heal_outlasts_the_timeout():
    pair = Pair()
    watchdog.FIRST_STEP_FACTOR = 1.0
    queries = FORK.Semaphore(0)

    def receive():
        for _ in range(2):
            queries.acquire()

    def is_moving():
        queries.release()
        return True

    def train(replica):
        manager = pair.manager(replica, two_layers(), before_receive=receive, timeout=timedelta(seconds=0.1))
        manager.transfer_is_moving = is_moving
        return sync_once(manager)

    assert pair.run(train) == [True, True]


# Just-in-time checkpoints


def with_silent_peer(write, queues, is_written=True):
    """Calls `write(store)` while rank 1 hangs in the third step. As over InfiniBand, NCCL reports no error."""
    store.ABORT_AFTER = NEVER
    os.environ["RIG_QUEUES"] = str(queues)
    hooks._apply_patches()  # or torch would end a rank that aborts
    nccl_errors.abort_all = mock.Mock(side_effect=nccl_errors.abort_all)

    def train(rank):
        training = Training(folder)
        training.step(1)
        training.step(2)
        if rank == 0:
            signal.pause()
        torch.save(training.state(), f"{folder}/expected")

        def hang():
            torch.cuda.set_device(rank)
            training.step(3)

        threading.Thread(target=hang, daemon=True).start()
        wait_until(lambda: not torch.cuda.current_stream().record_event().query(), TIMEOUT)
        write(training.store)
        os._exit(0)

    with tempfile.TemporaryDirectory() as folder:
        assert two_ranks(train) == 0
        if is_written:
            assert_checkpoint_holds(folder, 2)


def has_aborted():
    return nccl_errors.abort_all.called


def survivor_finds_a_free_queue():
    def write(jit):
        for _ in range(3):  # a single new stream would be blocked in one of these
            jit._write_early()
        assert not has_aborted()

    with_silent_peer(write, queues=3)


def survivor_frees_its_queues(kind):
    has_handler = kind == "sigterm-handler"
    store.BLOCKED_TIMEOUT = NEVER if has_handler else 0.0
    store.BLOCKED_TIMEOUT_WITH_HANDLER = 0.0 if has_handler else NEVER

    def write(jit):
        if kind == "after-early":
            threading.Thread(target=jit._write_early).start()
            wait_until(jit._turn.locked, TIMEOUT)
        jit.write(lambda: None, stop=not has_handler)
        assert has_aborted()

    with_silent_peer(write, queues=1)


def blocked_survivor_gives_up(kind):
    """An abort would end a training that may go on, or leave garbage in a buffer."""
    is_early = kind == "early"
    store.BLOCKED_TIMEOUT = 0.0
    store.BLOCKED_TIMEOUT_WITH_HANDLER = 0.0
    device_reads.GIVE_UP_AFTER = 0.3
    if not is_early:
        store.MAX_BUFFER_BYTES = 0

    def write(jit):
        with pytest.raises(InvalidState, match="GPU_MAX_HW_QUEUES"):
            jit.write(lambda: None, stop=not is_early, is_early=is_early)
        assert not has_aborted()

    with_silent_peer(write, queues=1, is_written=False)

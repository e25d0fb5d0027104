"""Scenarios in which NCCL fails. They run without an agent, so only torch or slurm-ft's patches can end a process."""

import contextlib
import gc
import os
import re
import signal
import sys
import tempfile
import threading
from datetime import timedelta
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch._dynamo  # or each optimizer would import it
import torch.distributed as dist
import torchft
from torchft.coordination import LighthouseServer

from slurm_ft.run_folder import jit_files
from slurm_ft.train import hooks
from slurm_ft.train.patches import process_groups
from slurm_ft.train.replicas import nccl, survivors, watching
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.communication import connections
from slurm_ft.train.runtime.stopping import nccl_errors
from slurm_ft.train.single_replica.jit import store
from tests.gpus.cuda.fork_server import FORK, die, exit_code, serve, start
from tests.gpus.cuda.trainings import (
    LONG,
    TIMEOUT,
    Training,
    assert_checkpoint_holds,
    open_store,
    port_of,
    training,
    two_ranks,
)
from tests.support.waiting import wait_until

CUDA = torch.device("cuda")
BACKENDS = {"legacy": "ProcessGroupNCCL", "nccl2": "ProcessGroupNCCL2"}
MONITOR_GIVES_UP = "would have terminated the process"
"""From the log of torch's heartbeat monitor, if that is turned off."""


def patch():
    """Applies the patches by the same calls as a rank, so that a patch which is never installed fails here too."""
    hooks._apply_patches()
    watching.watch_torchft(mock.Mock())


# Within a replica


def replica(body, backend):
    """Runs `body(rank)` in two ranks that use this NCCL backend, and returns the exit code of rank 1."""
    os.environ["TORCH_DIST_USE_NCCL2"] = str(int(backend == "nccl2"))
    os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "1"  # as under torchrun

    def run(rank):
        assert type(dist.group.WORLD._get_backend(CUDA)).__name__ == BACKENDS[backend]
        assert os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "1"
        body(rank)

    return two_ranks(run)


def lose_rank_0(folder, backend, place, last_step):
    """Kills rank 0 in the third step, which rank 1 runs as `last_step(training)`. Returns the exit code of rank 1.

    Rank 0 dies only once rank 1 waits for its GPU, because a later launch would raise NCCL's error in the caller.
    """
    survivor_waits = FORK.Event()

    def announce_and_wait(stream, synchronize=torch.cuda.Stream.synchronize):
        survivor_waits.set()
        synchronize(stream)

    def die_when_awaited():
        torch.cuda.synchronize()  # completes the collectives that precede `place`
        assert survivor_waits.wait(TIMEOUT)
        die()

    def train(rank):
        training = Training(folder)
        training.step(1)
        training.step(2)  # DDP arranges its buckets in this one
        if rank == 0:
            die_when_awaited() if place == "forward" else training.step(3, before_backward=die_when_awaited)
        torch.save(training.state(), f"{folder}/expected")
        torch.cuda.Stream.synchronize = announce_and_wait
        last_step(training)

    return replica(train, backend)


def survivor_outlives_nccl(backend, place):
    """The write is so slow that the survivor aborts, and that its training thread runs into the abort."""
    patch()
    store.ABORT_AFTER = 0.0

    def last_step(training):
        released = threading.Event()
        write = training.store._write
        training.store._write = lambda *args: released.wait() and write(*args)
        with pytest.raises(RuntimeError, match="a collective was aborted"):
            training.step(3)
        released.set()
        nccl_errors.wait_if_ending()

    with tempfile.TemporaryDirectory() as folder:
        code = lose_rank_0(folder, backend, place, last_step)
        assert code == 1, code
        assert_checkpoint_holds(folder, 2)


def torch_ends_an_unpatched_survivor(backend):
    def last_step(training):
        with contextlib.suppress(RuntimeError):  # torch aborts the group first, so an exit would race with its own
            training.step(3)
        signal.pause()

    with tempfile.TemporaryDirectory() as folder:
        code = lose_rank_0(folder, backend, "backward", last_step)
        assert code == -signal.SIGABRT, code


def uncopied_buffers_are_not_exposed_to_an_abort():
    patch()
    store.MAX_BUFFER_BYTES = 0
    nccl_errors.abort_after = mock.Mock(side_effect=AssertionError("the write may abort the collectives"))
    with tempfile.TemporaryDirectory() as folder:
        code = lose_rank_0(folder, "legacy", "forward", lambda training: training.step(3))
        assert code == 1, code
        assert_checkpoint_holds(folder, 2)


def is_stored(folder, step):
    manifests = jit_files.read_manifests([Path(folder)]).values()
    return any(manifest.step == step and jit_files.is_stored([Path(folder)], manifest) for manifest in manifests)


def early_write_lets_training_continue():
    """Rank 0 is unreachable until rank 1 has written."""
    patch()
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
        assert not process_groups.error_of(dist.group.WORLD)
        dist.barrier()

    with tempfile.TemporaryDirectory() as folder:
        assert replica(train, "nccl2") == 0
        assert_checkpoint_holds(folder, 1)


def hang_ends_a_rank_that_cannot_save(backend):
    """The hang is in a second group, as with FSDP or torchtitan."""
    patch()

    def hang(rank):
        group = dist.new_group()
        dist.barrier(group)  # connects it, which must not time out
        if rank == 0:
            signal.pause()
        dist.set_timeout(timedelta(seconds=0.2), group)
        total = torch.ones(1, device="cuda")
        dist.all_reduce(total, group=group)
        print(f"the training has continued with garbage: {total.item()}", file=sys.stderr)

    assert replica(hang, backend) == 1


# Between replicas


def all_reduce(group):
    tensor = torch.ones(1, device="cuda")
    group.allreduce([tensor], dist.AllreduceOptions()).wait()
    return tensor


def group_with_peer(action, prepare=lambda: None):
    """Returns a group with a pending all-reduce. Its other member calls `action(group)` instead of joining that."""
    messages = FORK.SimpleQueue()

    def connect(address, rank):
        torch.cuda.set_device(rank)
        group = torchft.ProcessGroupNCCL(LONG)
        group.configure(address, str(rank), rank, 2)
        assert all_reduce(group).item() == 2
        return group

    def peer():
        group = connect(messages.get(), 1)
        messages.get()
        action(group)
        signal.pause()

    start(peer)
    prepare()
    store = open_store()
    address = f"127.0.0.1:{store.port}/quorum"
    messages.put(address)
    group = connect(address, 0)
    group.test_store = store
    all_reduce(group)
    messages.put("go")
    return group


def abort_reaches_the_peers():
    """As over InfiniBand, NCCL does not notice it."""
    patch()
    os.environ["RIG_PEER_ERRORS"] = "0"
    assert group_with_peer(lambda group: group.abort()).errored()  # waits for the stream


def peer_dies(patched, monitoring):
    """The abort comes after torch's watchdog and heartbeat monitor have reacted to the error."""
    os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "3"
    os.environ["TORCH_NCCL_ENABLE_MONITORING"] = monitoring
    os.environ["TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC"] = "3"
    os.environ["TORCH_NCCL_COORD_CHECK_MILSEC"] = "50"
    if patched:
        patch()
        os.environ["TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC"] = "3600000"  # the abort must not wait for that

    def create_default_group():
        """Only the monitor of a process's first group reacts to an error, but to one in any group."""
        dist.init_process_group("nccl-legacy", store=dist.HashStore(), rank=0, world_size=1)
        dist.all_reduce(torch.ones(1, device="cuda"))

    group = group_with_peer(lambda _: die(), create_default_group)
    wait_until(lambda: process_groups.error_of(group.parent), TIMEOUT)
    own_log = Path("/proc/self/fd/2")
    wait_until(lambda: MONITOR_GIVES_UP in own_log.read_text(), TIMEOUT)
    group.abort()
    assert group.errored()  # waits for the stream
    assert os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "3"


def network_error_is_retried():
    """Replica 1 loses its connections. No process dies, so only slurm-ft's watchdog can end its collectives.

    They are all launched by then, because a later launch would raise NCCL's error in the caller.
    """
    patch()
    ports = FORK.SimpleQueue()
    link_is_down = FORK.Event()
    have_finished = FORK.Barrier(2)

    def delay_launches(manager):
        launch = manager._pg.allreduce
        manager._pg.allreduce = lambda *args: link_is_down.wait(TIMEOUT) and launch(*args)

    def cut_link_when_stalled(manager):
        watched = survivors.watched(manager)

        def traffic():  # the watchdog asks for it only during a stall
            if not link_is_down.is_set():
                connections.shut_down(watched._connections, watched._served_ports())
                link_is_down.set()
            return 0

        watched.traffic = traffic

    def train(index):
        prepare_fault = (delay_launches, cut_link_when_stalled)[index]
        with training(timeout=timedelta(seconds=2), gpu=index, lighthouse_port=ports.get()) as run:
            for step in range(8):
                if step == 7:
                    prepare_fault(run.manager)
                run.backward()
                run.optimizer.step()
            assert run.manager.current_step() == 2 < run.manager.syncs
            have_finished.wait(TIMEOUT)

    replicas = [start(train, index) for index in range(2)]
    lighthouse = LighthouseServer("127.0.0.1:0", 2)
    for _ in replicas:
        ports.put(port_of(lighthouse))
    assert [exit_code(each) for each in replicas] == [0, 0]


def group_of_one():
    patch()
    store = open_store()
    group = torchft.ProcessGroupNCCL(LONG)
    group.configure(f"127.0.0.1:{store.port}/quorum", "0", 0, 1, quorum_id=1)
    group.test_store = store
    return group


def launches_race_with_two_aborts():
    """As when a timer and the controller abort at once. The rig notices any use of the freed communicator."""
    os.environ["RIG_RELEASE_MS"] = "200"
    group = group_of_one()
    aborts = [threading.Thread(target=group.abort) for _ in range(2)]
    for thread in aborts:
        thread.start()
    with pytest.raises(RuntimeError, match="aborted"):
        while True:
            all_reduce(group)
    for thread in aborts:
        thread.join()


def abort_comes_during_a_launch():
    """A non-blocking launch polls its communicator, and would end with a timeout if that were freed meanwhile."""
    os.environ["RIG_LAUNCH_MS"] = "300"
    os.environ["TORCH_NCCL_NONBLOCKING_TIMEOUT"] = "20"
    nccl.LAUNCH_SECONDS = TIMEOUT
    group = group_of_one()
    abort = threading.Timer(0.1, group.abort)
    abort.start()
    with pytest.raises(RuntimeError, match=r"aborted|NCCL operation failed"):  # the latter from nccl2's Work
        while True:
            all_reduce(group)
    abort.join()


def work_outlives_its_group():
    group = group_of_one()
    torch.cuda._sleep(200_000_000)  # so the all-reduce is pending at the abort
    work = group.parent.allreduce([torch.ones(1, device="cuda")], dist.AllreduceOptions())
    group.abort()
    gc.collect()
    try:
        work.wait()
    except RuntimeError as error:  # in freed memory, it would find garbage for a GPU or a stream
        assert re.match("NCCL (operation failed|communicator was aborted)", str(error)), error


def failed_collective_leaves_no_timer():
    group = group_of_one()
    group.set_timeout(timedelta(seconds=0.5))
    with pytest.raises(RuntimeError, match="device type cpu"):
        group.allreduce([torch.ones(1)], dist.AllreduceOptions())
    expired = threading.Event()
    with torchft.futures.context_timeout(expired.set, timedelta(seconds=0.6)):  # timers expire in order
        expired.wait()
    assert group.errored() is None


def setup_with_a_lost_member_is_abandoned():
    patch()
    torch.cuda.set_device(1)  # not the GPU that nccl2 would derive from rank 0
    group = torchft.ProcessGroupNCCL(LONG)
    store = open_store()
    watched = survivors.WatchedManager(group)
    watched.on_quorum(["self", "lost"])

    def report_loss():
        wait_until(store.num_keys, TIMEOUT)  # NCCL's unique ID is there, so the setup has begun
        watched.abort_member("lost")

    threading.Thread(target=report_loss).start()
    with pytest.raises(ConnectionAbortedError):
        watched.configure(group.configure, f"127.0.0.1:{store.port}/first", "0", 0, 2)
    watched.on_quorum(["self"])
    watched.configure(group.configure, f"127.0.0.1:{store.port}/second", "0", 0, 1)
    assert all_reduce(group).item() == 1 and group.errored() is None


if __name__ == "__main__":
    serve(globals())

"""Programs that the tests run in forked processes. See replicas.py."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import os
import signal
import socket
import struct
import sys
import termios
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

from slurm_ft.train.runtime.communication.collectives import new_group
from slurm_ft.train.runtime.communication.connections import open_connections, shut_down
from slurm_ft.train.runtime.progress import channel
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.titan import start as titan_start
from slurm_ft.train.titan.save_agreement import Agreement
from tests.support.waiting import STARTUP, wait_until


def send(kind: str, **fields: Any) -> None:
    here = channel()
    assert here is not None
    here.send(kind, **fields)


def digest(parts: Any) -> str:
    import torch

    from slurm_ft.train.state.training_state import TrainingState

    total = hashlib.sha256()
    for state in TrainingState(parts, []).weights():
        for name, tensor in sorted(state.items()):
            total.update(name.encode())
            total.update(tensor.contiguous().cpu().flatten().view(torch.uint8).numpy().tobytes())
    return total.hexdigest()[:16]


def titan(*arguments: str) -> None:
    """Runs `titan`, and reports a digest of the weights after each commit."""
    from slurm_ft.train import titan as command
    from slurm_ft.train.titan import trainer as titan_trainer

    finish_step = titan_trainer.Trainer._finish_step

    def finish_and_report(trainer: Any) -> Any:
        synced = finish_step(trainer)
        if synced and trainer.manager.committed:
            rates = [group["lr"] for optimizer in trainer.engine.optim.optimizers for group in optimizer.param_groups]
            send(
                "digest", step=trainer.step, value=digest(trainer.engine.model_parts), lr=rates[0],
                threaded=trainer.manager._use_async_quorum,
            )  # fmt: skip
        return synced

    titan_trainer.Trainer._finish_step = finish_and_report  # type: ignore[method-assign]
    sys.exit(command.main(list(arguments)))


def titan_that_waits(step: int, *arguments: str) -> None:
    """`titan`, which stops before this training step until it is killed."""
    from slurm_ft.train.titan.trainer import Trainer

    train_step = Trainer.train_step

    def held(trainer: Any, batches: Any) -> None:
        if trainer.step == step:
            threading.Event().wait()
        train_step(trainer, batches)

    Trainer.train_step = held  # type: ignore[method-assign]
    titan(*arguments)


def titan_that_dies(manager_step: int, *arguments: str) -> None:
    """`titan`, killed in the middle of the synchronisation at this Manager step."""
    from slurm_ft.train import ft

    reduce = ft.Manager.allreduce
    done = 0

    def allreduce(manager: Any, tensor: Any, *rest: Any, **kwargs: Any) -> Any:
        nonlocal done
        if manager.current_step() == manager_step:
            done += 1
            if done == 2:
                send("dying")
                os.kill(os.getpid(), signal.SIGKILL)
        return reduce(manager, tensor, *rest, **kwargs)

    ft.Manager.allreduce = allreduce  # type: ignore[method-assign]
    titan(*arguments)


def titan_that_needs_all(manager_step: int, pause: float, *arguments: str) -> None:
    """`titan`, which repeats the interval of this Manager step until all replicas are in its quorum.

    So the run cannot end before a replica is back. Each training step of that interval takes `pause` seconds longer.
    """
    from slurm_ft.train import ft
    from slurm_ft.train.titan.trainer import Trainer

    train_step = Trainer.train_step
    should_commit = ft.Manager.should_commit

    def paced(trainer: Any, batches: Any) -> None:
        if trainer.manager.current_step() == manager_step:
            time.sleep(pause)
        train_step(trainer, batches)

    def vote(manager: Any) -> bool:
        if manager.current_step() == manager_step and len(manager.members) < RankInfo.from_environ().replicas:
            manager.reject("a replica is absent")
            send("rejected")
        return should_commit(manager)

    Trainer.train_step = paced  # type: ignore[method-assign]
    ft.Manager.should_commit = vote  # type: ignore[method-assign]
    titan(*arguments)


# -- torchft alone


def _manager(kind: str, pg_seconds: float = 10.0, **kwargs: Any) -> Any:
    """A Manager, `stock` or "patched", with its own store, as replica REPLICA_GROUP_ID."""
    import torchft
    from torch.distributed import TCPStore

    from slurm_ft.train import ft

    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    stores.append(store)
    manager_class = ft.Manager if kind == "patched" else torchft.Manager
    limit = timedelta(seconds=30)
    settings = {"use_async_quorum": False, "state_dict": dict, "load_state_dict": len, "init_sync": False}
    settings["pg"] = torchft.ProcessGroupGloo(timeout=timedelta(seconds=pg_seconds))
    settings["checkpoint_transport"] = ft.PeerTransport(limit, host="127.0.0.1")
    return manager_class(
        min_replica_size=1, timeout=limit, quorum_timeout=limit, connect_timeout=limit,
        rank=0, world_size=1, store_addr="127.0.0.1", store_port=store.port, hostname="127.0.0.1",
        replica_id=f"replica_{os.environ['REPLICA_GROUP_ID']}",
        **{**settings, **kwargs},
    )  # fmt: skip


stores: list[Any] = []


def _real_group(manager: Any) -> Any:
    """torch's own group in torchft's."""
    group = manager._pg
    while hasattr(group, "_pg"):
        group = group._pg
    return group


def _gather(count: int) -> None:
    """Waits until the Lighthouse has heartbeats from `count` replicas, so that the next quorum includes them all."""
    from slurm_ft.train.replicas import lighthouse

    def all_have_arrived() -> bool:
        view = lighthouse.fetch_status(lighthouse.configured_url())
        return view is not None and len(view.replicas) >= count

    wait_until(all_have_arrived, STARTUP)


def ddp(kind: str, victim: bool) -> None:
    """Trains by DDP. The victim dies when its second backward pass begins to reduce."""
    import torch
    import torchft

    from slurm_ft.train import ft

    torch.manual_seed(0)
    model = torch.nn.Linear(8, 8)
    manager = _manager("patched")  # early abort in both cases: only the hook differs
    wrapper = ft.DistributedDataParallel if kind == "patched" else torchft.DistributedDataParallel
    net = wrapper(manager, model)
    optimizer = torchft.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.1))
    _gather(2)
    for _ in range(6):
        optimizer.zero_grad()
        if victim and manager.current_step() == 1:
            manager.wait_quorum()
            send("dying")
            os.kill(os.getpid(), signal.SIGKILL)
        net(torch.ones(2, 8)).sum().backward()
        optimizer.step()
    send("trained", step=manager.current_step())
    manager.shutdown(wait=False)


def late_starter(timeout: float, compilation: float) -> None:
    """Reduces until the test ends. `compilation` delays this replica's first collective."""
    import torch

    manager = _manager("patched", pg_seconds=timeout)
    while True:
        manager.start_quorum()
        if manager.syncs == 0:
            send("compiling")
            _gather(2)  # a replica that arrived after the first vote would compile outside the quorum
        time.sleep(compilation if manager.syncs == 0 else 0.05)
        manager.allreduce(torch.ones(4)).wait()
        send("voted", committed=manager.should_commit(), members=len(manager.members))


def heals_through_the_group(value: float) -> None:
    """Reports the state with which this replica votes. Replicas that start from other values must heal to agree."""
    import torch
    import torchft
    from torchft.checkpointing.pg_transport import PGTransport

    state = torch.tensor(value)
    group = torchft.ProcessGroupGloo()
    manager = _manager(
        "patched",
        pg=group,
        checkpoint_transport=PGTransport(group, timedelta(seconds=60), torch.device("cpu")),
        state_dict=lambda: [state.view(1)],
        load_state_dict=lambda received: state.copy_(received[0][0]),
    )
    while True:
        manager.start_quorum()
        time.sleep(0.05)
        manager.allreduce(torch.ones(4)).wait()
        send("voted", committed=manager.should_commit(), members=len(manager.members), value=state.item())


DILOCO_SYNCS = 4
DILOCO_EVERY = 5


def diloco(kind: str, victim: bool) -> None:
    """Trains by DiLoCo with two peers. The victim dies where the second synchronisation begins to reduce."""
    import torch
    import torchft.local_sgd

    from slurm_ft.train import local_sgd

    torch.manual_seed(0)
    model = torch.nn.Linear(8, 8)
    manager = _manager("patched")  # early abort in both cases: only the context differs
    reduce = manager.allreduce

    def allreduce(*tensors: Any, **kwargs: Any) -> Any:
        if victim and manager.current_step() == 1:
            send("dying")
            os.kill(os.getpid(), signal.SIGKILL)
        return reduce(*tensors, **kwargs)

    manager.allreduce = allreduce
    create = local_sgd.DiLoCo if kind == "patched" else torchft.local_sgd.DiLoCo
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    _gather(3)
    steps = 0
    with create(manager, [model], inner, outer, DILOCO_EVERY):
        while manager.current_step() < DILOCO_SYNCS:
            inner.zero_grad()
            model(torch.ones(2, 8)).sum().backward()
            inner.step()
            steps += 1
    weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
    send("trained", steps=steps, digest=hashlib.sha256(weights).hexdigest())
    manager.shutdown(wait=False)


def diloco_half(role: str, folder: str) -> None:
    """Trains DiLoCo with three replicas. In the second sync step one `dies`, one `fails` and one `commits`.

    The one that commits pauses until the failed one has retried with the restarted one (`back`). Those two then wait
    for its next sync step, as they would at equal step times.
    """
    import torch

    from slurm_ft.train import local_sgd

    committed_it = Path(folder, "committed")
    tried = Path(folder, "tried")
    asks = Path(folder, "asks")
    fetched = Path(folder, "fetched")
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 8)
    manager = _manager("patched", state_dict=model.state_dict, load_state_dict=model.load_state_dict)
    vote = manager.should_commit

    def should_commit(*args: Any, **kwargs: Any) -> bool:
        second = manager.current_step() == 1
        if second and role == "dies":
            send("dying")
            os.kill(os.getpid(), signal.SIGKILL)
        if second and role == "fails" and not manager.required_members:
            while not committed_it.exists():
                time.sleep(0.01)
            manager.report_error(RuntimeError("a chunk of the dead one is missing"))
        if role == "back":
            fetched.touch()
        # A vote withdraws the donor's state. A receiver that came later would wait until this short training is over,
        # and no controller keeps it from training alone then.
        is_donor = second and role == "fails" and manager.required_members and len(manager.members) > 1
        while is_donor and not fetched.exists():
            time.sleep(0.01)
        committed = bool(vote(*args, **kwargs))
        if second and role == "commits":
            assert committed, "it had all it needed"
            committed_it.touch()
        if second and role == "fails" and manager.required_members:
            tried.touch()
        return committed

    manager.should_commit = should_commit
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    if role != "back":
        _gather(3)
    number = int(os.environ["REPLICA_GROUP_ID"])
    with local_sgd.DiLoCo(manager, [model], inner, outer, DILOCO_EVERY) as sync:
        while manager.current_step() < DILOCO_SYNCS:
            inner.zero_grad()
            model(torch.full((2, 8), 1.0 + number)).sum().backward()
            inner.step()
            ahead = manager.current_step() == 2
            while ahead and not (tried if role == "commits" else asks).exists():
                time.sleep(0.01)
            if ahead and role == "commits" and sync._local_step == DILOCO_EVERY - 1:
                asks.touch()
    weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
    send("trained", digest=hashlib.sha256(weights).hexdigest())
    manager.shutdown(wait=False)


def ring(kind: str, victim: bool, seconds: float) -> None:
    """Runs one all-reduce with a timeout of `seconds`. The victim never joins it."""
    import torch

    from slurm_ft.train.replicas import survivors

    manager = _manager(kind, pg_seconds=30.0)  # to make the group may take longer on a loaded machine
    manager.start_quorum()
    assert manager.errored() is None, "no group was made"
    _real_group(manager)._get_backend(torch.device("cpu"))._set_default_timeout(timedelta(seconds=seconds))
    abortable = getattr(survivors.watched(manager), "reductions", None) is not None
    send("entering", world=manager.num_participants(), abortable=abortable)
    if victim:
        threading.Event().wait()
    begin = time.monotonic()
    manager.allreduce(torch.ones(1_000_000)).wait()
    send("left", seconds=time.monotonic() - begin, failed=manager.errored() is not None)
    threading.Event().wait()  # the next quorum waits for all that are alive, so nobody goes on


def late_store() -> None:
    """torchft's client of a store that is served only after the client was asked for."""
    from concurrent.futures import ThreadPoolExecutor

    from torch.distributed import TCPStore
    from torchft import process_group

    from slurm_ft.train.replicas import group_setup

    group_setup.patch_store(process_group)
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    limit = timedelta(seconds=30)
    with ThreadPoolExecutor() as pool:
        client = pool.submit(process_group.create_store_client, f"127.0.0.1:{port}/some/prefix", limit)
        served = TCPStore("127.0.0.1", port, is_master=True, wait_for_workers=False)
        client.result().set("word", "said")
        assert client.result().timeout == limit
    assert served.get("some/prefix/word") == b"said"


def connect(group, port: int, rank: int) -> None:
    """Connects a torchft process group to one peer, under the prefix `torchft/0` of a store."""
    if hasattr(group, "configure"):  # torchft 0.2
        group.configure(f"127.0.0.1:{port}/torchft/0", "replica", rank, 2)
        return
    from torchft.process_group import ReconfigureOptions

    own = json.loads(group.get_reconfigure_handle()) | {"store": f"127.0.0.1:{port}"}
    options = ReconfigureOptions()
    options.handles = [json.dumps(own if each == rank else own | {"id": "peer"}) for each in range(2)]
    group.reconfigure(options).wait()


def peer_never_connects() -> None:
    """The peer publishes its address and then fails. This rank has the lower address, so gloo has it listen."""
    from concurrent.futures import ThreadPoolExecutor

    import torchft
    from torch.distributed import PrefixStore, ProcessGroupGloo, TCPStore

    from slurm_ft.train.replicas import survivors, watching

    watching.watch_torchft(SimpleNamespace(send=lambda *args, **kwargs: None))
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    options = ProcessGroupGloo._Options()
    options._devices = [ProcessGroupGloo.create_device(hostname="127.0.0.2")]
    options._timeout = timedelta(milliseconds=10)
    with contextlib.suppress(RuntimeError):
        ProcessGroupGloo(PrefixStore("torchft/0", store), 1, 2, options)

    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    group = torchft.ProcessGroupGloo(timedelta(hours=1))
    watched = survivors.WatchedManager(group)
    watched.store_port = store.port
    watched.on_quorum(["self", "peer"])
    keys = store.num_keys()
    result = ThreadPoolExecutor().submit(watched.configure, connect, group, store.port, 0)
    wait_until(lambda: store.num_keys() > keys)
    watched.aborted = True  # abort_member would also end the setup if it came early enough to break the store
    assert isinstance(result.exception(60), ConnectionAbortedError)


def half_sent(waits: bool) -> None:
    """Stops the peer during a collective and shuts down the connections. The rank then waits, or aborts the group."""
    import torch
    import torchft
    from torch.distributed import BroadcastOptions, TCPStore

    from slurm_ft.train.replicas.reductions import Reductions

    limit = timedelta(seconds=20)
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    peer = os.fork()
    group = torchft.ProcessGroupGloo(timeout=limit)
    before = frozenset(open_connections())
    connect(group, store.port, 0 if peer else 1)
    data = torch.ones(40_000_000)
    options = BroadcastOptions()
    if not peer:
        group.broadcast([data], options).wait()
        os._exit(0)
    try:
        connections = frozenset(open_connections()) - before
        reductions = Reductions(group)
        work = group.broadcast([data], options)
        while not any(_unsent(fd) for inode, fd in open_connections().items() if inode in connections):
            os.sched_yield()
        os.kill(peer, signal.SIGSTOP)
        shut_down(connections)
        reductions.abort()
        began = time.monotonic()
        with contextlib.suppress(ConnectionAbortedError):
            assert not waits or not work.wait(), "a broken reduction succeeded"
        group.abort()
        assert time.monotonic() - began < limit.total_seconds() / 2
    finally:
        os.kill(peer, signal.SIGKILL)
        os.waitpid(peer, 0)


def _unsent(descriptor: int) -> int:
    """Bytes that the kernel still holds of a connection; 0 of a socket that listens."""
    with contextlib.suppress(OSError):
        return int(struct.unpack("i", fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)))[0])
    return 0


def donor(use_async_quorum: bool) -> None:
    """Runs one step in which the peers heal. Reports whether the state was read during the forward pass."""
    import torch

    forward = threading.Event()
    served = threading.Event()
    seen: list[bool] = []

    def state() -> dict[str, int]:
        seen.append(forward.is_set())
        served.set()
        return {"weights": 1}

    manager = _manager(
        "patched", state_dict=state, load_state_dict=len, init_sync=True, use_async_quorum=use_async_quorum
    )
    if use_async_quorum:
        forward.set()  # the call returns at once, and this thread goes on to the forward pass
    manager.start_quorum()
    forward.set()
    if manager.participating_rank() == 0 or not use_async_quorum:
        served.wait(0 if not use_async_quorum else 20)
    manager.allreduce(torch.ones(1)).wait()  # a donor leaves no step before the one it heals
    committed = manager.should_commit()
    send("donor", read_in_forward=seen, heals=manager.heals, committed=committed)
    manager.shutdown(wait=False)


def view() -> None:
    """The Lighthouse's page, read before and after a quorum."""
    from slurm_ft.train.replicas import lighthouse

    manager = _manager("patched")
    url = lighthouse.configured_url()
    while not (before := lighthouse.fetch_status(url)) or not before.replicas:
        pass
    manager.start_quorum()
    manager.should_commit()
    after = lighthouse.fetch_status(url)
    assert after is not None
    steps = {name.split(":")[0]: step for name, step in after.members.items()}
    send("view", before=[len(before.training), sorted(before.replicas)], after=steps)
    assert after.training == set(after.members)
    assert lighthouse.fetch_status("http://127.0.0.1:1") is None
    manager.shutdown(wait=False)


# -- checks that need torch but no peers


def peer_states() -> None:
    """Model and optimizer state: sent without copies, loaded in place, refused when it is another model's."""
    import torch

    from slurm_ft.train.titan.state import TitanState

    def create(seed: int) -> Any:
        torch.manual_seed(seed)
        model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3))
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.1 * seed)
        for _ in range(seed):
            model(torch.randn(4, 3)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        return model, optimizer

    (donor_model, donor_optimizer) = create(3)
    (model, optimizer) = create(1)
    stateless = SimpleNamespace(state_dict=dict, load_state_dict=len)
    sent = TitanState([donor_model], [donor_optimizer], stateless, stateless).state_dict()
    state = sent["model"]
    assert state[0]["0.weight"].data_ptr() == donor_model[0].weight.data_ptr()
    pointers = [parameter.data_ptr() for parameter in model.parameters()]
    TitanState([model], [optimizer], stateless, stateless).load_state_dict(sent)
    assert pointers == [parameter.data_ptr() for parameter in model.parameters()]
    assert digest([model]) == digest([donor_model])
    assert "1.running_mean" in state[0]
    assert optimizer.param_groups[0]["lr"] == donor_optimizer.param_groups[0]["lr"]
    step = optimizer.state[model[0].weight]["step"]
    assert step == 3 and step is not donor_optimizer.state[donor_model[0].weight]["step"]
    try:
        TitanState([torch.nn.Linear(3, 3)], [], stateless, stateless).load_state_dict(sent)
    except ValueError as refusal:
        assert "another model" in str(refusal)
    else:
        raise AssertionError("a state of another model was loaded")


def texts(folder: str, wanted: list[str]) -> None:
    from slurm_ft.train.titan import text_loader

    assert list(text_loader._texts(Path(folder))) == wanted


def loader(folder: str) -> None:
    """Batches depend on (seed, number, rank) only; ranks share an epoch without overlap."""
    import torch
    from titan_workers import HAS_ENGINE, loader_shape

    from slurm_ft.errors import UsageError
    from slurm_ft.train.titan import text_loader

    class Letters:
        def encode(self, text: str, add_bos: bool, add_eos: bool) -> list[int]:
            return [ord(letter) for letter in text]

    def create(rank: int, seed: int = 1, path: str = folder, seq_len: int = 8) -> Any:
        config = text_loader.TextLoader.Config(dataset_path=path, seed=seed)
        return config.build(dp_world_size=2, dp_rank=rank, tokenizer=Letters(), **loader_shape(2, seq_len))

    def rows(batch: Any) -> list[Any]:
        tensors = (batch.input, batch.labels) if HAS_ENGINE else (batch[0]["input"], batch[1])
        return [tensor.view(2, -1) for tensor in tensors]

    one = create(0)
    again = create(0)
    other = create(1)
    reseeded = create(0, seed=2)
    first = [rows(next(iter_)) for iter_ in [iter(one)] for _ in range(5)]
    again.load_state_dict({"sequences": 6})
    inputs, labels = rows(next(iter(again)))
    assert torch.equal(inputs, first[3][0]) and torch.equal(labels, first[3][1])
    assert torch.equal(inputs[:, 1:], labels[:, :-1])
    assert not torch.equal(rows(next(iter(reseeded)))[0], first[0][0])
    windows = len(one._inputs)
    seen = [
        loader._window((number * 2 + loader._rank) * 2 + row)
        for loader in (one, other)
        for number in range(windows // 4)
        for row in range(2)
    ]
    assert len(set(seen)) == len(seen)
    for bad in ({"path": folder + "/absent"}, {"seq_len": 10_000}):
        try:
            create(0, **bad)  # type: ignore[arg-type]
        except UsageError as refusal:
            assert refusal.hint
        else:
            raise AssertionError(f"{bad} was taken")


def devices() -> None:
    """The CPU stands in for a GPU, and only where there is none."""
    import torch
    import torch.distributed
    from torchtitan.tools import utils

    from slurm_ft.train.patches import torchtitan_compat

    assert utils.device_type == "cpu" and isinstance(utils.device_module, torchtitan_compat.CpuDevice)
    assert utils.device_module.get_device_properties().total_memory > 0
    assert utils.device_module.is_available() == torch.cpu.is_available()
    assert hasattr(torch.distributed, "set_timeout")
    before = utils.device_module
    torchtitan_compat.has_accelerator = lambda: True
    utils.device_type = "cuda"
    utils.device_module = None
    torchtitan_compat.install()
    assert utils.device_type == "cuda" and utils.device_module is None
    utils.device_module = before


def run_ends(folder: str) -> None:
    """The end of a run counts for those with as many steps, and not for a later session in the same folder."""
    from pathlib import Path

    info = RankInfo(fault_tolerant=True, run=Path(folder))
    assert not titan_start.is_finished(info, 10)
    session = Path(folder) / "session.json"
    titan_start.mark_finished(info, 10)
    assert titan_start.is_finished(info, 10)  # a folder without a session, of a rank that was started by hand
    session.write_text('{"id": "first"}')
    titan_start.mark_finished(info, 10)
    assert titan_start.is_finished(info, 10) and not titan_start.is_finished(info, 11)
    session.write_text('{"id": "second"}')
    assert not titan_start.is_finished(info, 10)
    titan_start.mark_finished(RankInfo(), 10)  # no run folder: nothing happens


def end_without_a_disk(folder: str) -> None:
    """The run folder's `titan` cannot be made. One warning says so, and nothing is raised."""
    import logging

    info = RankInfo(fault_tolerant=True, run=Path(folder))
    (Path(folder) / "titan").touch()
    records: list[logging.LogRecord] = []
    titan_start.logger.addFilter(lambda record: records.append(record) or False)
    titan_start.mark_finished(info, 10)
    [warning] = records
    assert warning.levelname == "WARNING" and "finished.json: File exists" in warning.getMessage()
    assert not titan_start.is_finished(info, 10)


def steps_are_counted() -> None:
    """Checks the step count after all replicas have restarted, and for a late replica in the first interval."""
    from slurm_ft.train.titan.step_counter import StepCounter

    def trainer(step: int, synchronised: int, first: int) -> Any:
        manager = SimpleNamespace(current_step=lambda: synchronised, num_participants=lambda: 2, agreement=Agreement())
        known = {"sync": object(), "interval": 6, "step_offset": first, "heal_count": lambda: 0}
        return SimpleNamespace(manager=manager, step=step, **known)

    again = trainer(step=1, synchronised=1, first=0)
    StepCounter(again).align(all_restarted=True)
    assert again.step == 1  # and not 6: nobody has trained an interval
    after = trainer(step=6, synchronised=2, first=again.step_offset)
    StepCounter(after).align(all_restarted=False)
    assert after.step == 6
    late = trainer(step=1, synchronised=1, first=0)
    StepCounter(late).align(all_restarted=False)
    assert late.step == 6


class Vote(NamedTuple):
    """A scripted sync step. A heal from `donor` happens at the start of the all-reduce, or with `again` in a retry."""

    committed: bool
    donor: tuple[int, int] | None = None
    """The donor's training step and sync step."""
    again: bool = False


def scripted(votes: list[Vote], interval: int = 6, delay: int = 0, kind: str = "diloco") -> Any:
    """Returns a trainer without a model. `trained` lists its steps, and `history` its step and scheduler step after
    each vote."""
    from slurm_ft.train.titan.modes import DiLoCoMode, PerStepMode
    from slurm_ft.train.titan.start import LateStart
    from slurm_ft.train.titan.step_counter import StepCounter
    from slurm_ft.train.titan.trainer import Trainer

    class Scripted(Trainer):
        manager = None

        def __init__(self) -> None:
            self.votes = list(votes)
            self.trained = []
            self.history = []
            self.rate = 0
            self.resumed = 0
            self.reducing = False
            self.manager = SimpleNamespace(syncs=0, committed=False, heals=0, step=0, num_participants=lambda: 2)
            self.manager.current_step = lambda: self.manager.step
            self.manager.agreement = Agreement()
            fragment = SimpleNamespace(save_parameters=lambda: self.trained.append("saved"))
            sync = SimpleNamespace(
                _sync_every=interval, _fragment_sync_delay=delay, _local_step=0, _fragments=[fragment]
            )
            self.sync = sync if kind == "diloco" else None
            self._kept_state = SimpleNamespace(commit=lambda: None)
            self.info = RankInfo()
            self.group = new_group()
            self.microbatch_generator = lambda _: None
            self.dataloader = SimpleNamespace(rewind=lambda: None)
            self.manager.data_ended = False
            self.config = SimpleNamespace(training=SimpleNamespace(steps=1000))
            self.step = self.committed_step = self.step_offset = 0
            self._late_start = LateStart()
            self._step_counter = counter = StepCounter(self)
            is_diloco = kind == "diloco"
            self._mode = DiLoCoMode(self, self.manager, counter, print) if is_diloco else PerStepMode(counter, print)
            self._restorer = SimpleNamespace(resume_without_donor=self._resume)
            self._reports = SimpleNamespace(log_checksum=lambda: None)

        def run(self, start: str) -> None:
            if start == "late":
                self._start_late(peer_sync_step=9)
            self._loop(SimpleNamespace(step=lambda: None))

        def should_continue_training(self) -> bool:
            return bool(self.votes)

        def train_step(self, _: Any) -> None:
            self.trained.append(self.step)
            position = 1 if self.sync is None else self.sync._local_step + 1
            every = interval if self.sync is not None else 1
            if position == every - delay:
                self.reducing = True
                self.heal(again=False)
            if self.sync is not None:
                self.sync._local_step = position % every
            if position == every:
                assert self.reducing, "nothing was reduced"
                self.reducing = False
                self.heal(again=True)
                self.vote(self.votes.pop(0).committed)

        def heal(self, again: bool) -> None:
            vote = self.votes[0]
            if vote.donor is not None and vote.again == again:
                self.step, self.manager.step = vote.donor
                self.rate = self.step
                self.manager.heals = self.manager.heals + 1

        def vote(self, committed: bool) -> None:
            manager = self.manager
            manager.syncs = manager.syncs + 1
            manager.committed = committed
            manager.step = manager.step + committed

        def _finish_step(self) -> Any:
            synced = super()._finish_step()
            if synced:
                self.history.append((self.step, self.rate))
            return synced

        def set_schedules(self, step: int) -> None:
            self.rate = step

        def _resume(self) -> bool:
            self.resumed += 1
            return False

        def _peers_finished(self, vote: Any) -> bool:
            return False

        def _after_commit(self, data_ended: bool) -> None: ...

    return Scripted()


def healed_and_not_committed() -> None:
    """A healed replica rolls back to its donor's step and learning rate, after each failed vote."""
    for delay in range(6):
        fails = [Vote(False, donor=(18 - delay, 2)), Vote(False), Vote(False), Vote(True), Vote(True)]
        trainer = scripted(fails, 6, delay)
        trainer.run("late")
        assert trainer.history == [(12, 12)] * 3 + [(18, 18), (24, 24)], (delay, trainer.history)
    trainer = scripted([Vote(False, donor=(8, 7)), Vote(False), Vote(True)], 1, kind="per-step")
    trainer.run("late")
    assert trainer.history == [(7, 7), (7, 7), (8, 8)], trainer.history


def healed_in_a_second_try() -> None:
    """The donor's state dates from the start of its all-reduce, and the commit belongs to the next boundary."""
    for delay in range(6):
        trainer = scripted([Vote(True), Vote(True, donor=(18 - delay, 2), again=True), Vote(True)], 6, delay)
        trainer.run("together")
        assert trainer.history == [(6, 6), (18, 18), (24, 24)], (delay, trainer.history)
        trainer = scripted([Vote(True), Vote(False, donor=(18 - delay, 2), again=True), Vote(True)], 6, delay)
        trainer.run("together")
        assert trainer.history == [(6, 6), (12, 12), (18, 18)], (delay, trainer.history)


def late_until_committed() -> None:
    """A late replica checks for a checkpoint at its first commit only, and only if it was not healed."""
    trainer = scripted([Vote(False), Vote(False), Vote(True), Vote(True)])
    trainer.run("late")
    assert trainer.resumed == 1 and trainer.history[-2:] == [(6, 6), (12, 12)], trainer.history
    healed = scripted([Vote(False, donor=(18, 2)), Vote(True)])
    healed.run("late")
    assert healed.resumed == 0


def all_restart_with_a_delay() -> None:
    """After all replicas restart, each commit has an all-reduce, for every interval and delay."""
    for interval in range(1, 8):
        for delay in range(interval):
            trainer = scripted([Vote(True)] * 3, interval, delay)
            trainer.run("late")
            first, *later = (step for step, _ in trainer.history)
            boundary = first // interval * interval
            assert first in (0, delay + 1) and later == [boundary + interval, boundary + 2 * interval], trainer.history
            assert all(step == rate for step, rate in trainer.history), trainer.history
            assert trainer.trained[delay + 1] == first + 1


def disk_steps() -> None:
    """A checkpoint of a step that is no boundary any more, since the interval or the delay was changed."""
    from slurm_ft.train.recovery.candidate import DISK, Candidate
    from slurm_ft.train.recovery.resume import Recovery, Store
    from slurm_ft.train.titan.restorer import Restorer

    for loaded, ends in ((12, 8), (10, 10), (16, 16)):
        trainer = scripted([Vote(True)], interval=8, delay=4)

        def load(point: Candidate, trainer: Any = trainer) -> Candidate:
            trainer.step = point.step
            return point

        recovery = Recovery(None)
        recovery.offer(Store(lambda step=loaded: [Candidate(DISK, step)], load, discard=print))
        recovery.choose()
        kept_state = SimpleNamespace(invalidate=lambda: None)
        trainer.resume_token_count = lambda: None
        Restorer(trainer, trainer._step_counter, None, kept_state)._load(recovery)
        assert (trainer.step, trainer.committed_step, trainer.step_offset) == (ends, ends, ends // 8 * 8)
        trainer.run("together")


def commits() -> None:
    """Commits steps with any quorum until it is killed."""
    import torch

    manager = _manager("patched", 5.0, state_dict=lambda: {"x": torch.ones(3)}, load_state_dict=len)
    while True:
        manager.start_quorum()
        manager.allreduce(torch.ones(3)).wait()
        if manager.should_commit():
            send("committed", pid=os.getpid(), world=manager.num_participants(), quorum=manager._quorum_id)
        time.sleep(0.02)


def addresses() -> None:
    """The first node of a replica advertises MASTER_ADDR, and others the source address of their route to it."""
    import socket

    from slurm_ft.train import ft
    from slurm_ft.train.replicas import lighthouse

    assert ft.own_address({"MASTER_ADDR": "node7", "RANK": "1", "LOCAL_WORLD_SIZE": "2"}) == "node7"
    away = {"RANK": "2", "LOCAL_WORLD_SIZE": "2"}
    assert ft.own_address({"MASTER_ADDR": "127.0.0.1", **away}) == "127.0.0.1"
    assert ft.own_address({"MASTER_ADDR": "no.such.host.invalid", **away}) == socket.gethostname()
    assert ft.own_address({}) == socket.gethostname()
    assert lighthouse.parse_status("<html>something else</html>") == lighthouse.LighthouseStatus()


def rank_info() -> None:
    from slurm_ft.errors import UsageError

    alone = RankInfo.from_environ({})
    assert not alone.fault_tolerant and str(alone.titan_folder) == "outputs"
    full = {"TORCHFT_LIGHTHOUSE": "http://x", "REPLICA_GROUP_ID": "2", "NUM_REPLICA_GROUPS": "4", "RANK": "1"}
    info = RankInfo.from_environ({**full, "SLURM_FT_RUN": "/r", "SLURM_FT_MIN_REPLICAS": "3", "WORLD_SIZE": "8"})
    assert (info.replica, info.replicas, info.min_replicas, info.rank, info.ranks) == (2, 4, 3, 1, 8)
    assert info.fault_tolerant and str(info.titan_folder) == "/r/titan"
    try:
        RankInfo.from_environ({"REPLICA_GROUP_ID": "two"})
    except UsageError as refusal:
        assert "REPLICA_GROUP_ID" in str(refusal)
    else:
        raise AssertionError("a word was taken for a number")


def starts() -> None:
    """A member of the last quorum counts as training only after a new heartbeat."""
    from slurm_ft.train.replicas import lighthouse

    now = 0.0

    def sleep(seconds: float) -> None:
        nonlocal now
        now += seconds

    titan_start.time = SimpleNamespace(monotonic=lambda: now, sleep=sleep)
    info = RankInfo.from_environ({"REPLICA_GROUP_ID": "0", "NUM_REPLICA_GROUPS": "2"})

    def start(last_heartbeat: Callable[[], float]) -> tuple[str, float]:
        nonlocal now
        now = 0.0
        beats = {"replica_0:new": 0.0, "replica_1:new": 0.0}
        lighthouse.fetch_status = lambda url: lighthouse.LighthouseStatus(
            {"replica_1:old": 3}, {**beats, "replica_1:old": now - last_heartbeat()}
        )
        return titan_start.probe_peers(info, steps=9, gather_seconds=20.0, peer_step=None), now

    dead = start(lambda: -0.01)
    assert dead[0] == ("together", 0) and dead[1] < lighthouse.MAX_HEARTBEAT_AGE + titan_start.POLL_SECONDS
    alive = start(lambda: now - 0.03)
    assert alive[0] == ("late", 3) and alive[1] <= titan_start.POLL_SECONDS
    assert start(lambda: -5.0) == (("together", 0), 0.0)
    # A peer that has restarted too has the ID and the heartbeat of one that trains.
    titan_start.donors = SimpleNamespace(may_exist=lambda: False)
    assert start(lambda: now - 0.03) == (("together", 0), 0.0)
    # So has this replica itself, also where no controller can tell.
    titan_start.donors = SimpleNamespace(may_exist=lambda: True)
    info = RankInfo.from_environ({"REPLICA_GROUP_ID": "1", "NUM_REPLICA_GROUPS": "2"})
    assert start(lambda: now - 0.03) == (("together", 0), 0.0)


def curves(folder: Path) -> None:
    """TensorBoard shows the last value of each step, after a restart or a rollback."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    from slurm_ft.train.titan.metrics import TensorBoard

    def log(writer: Any, steps: range, value: float) -> None:
        for step in steps:
            writer.log({"loss": value}, step)
            writer.log({"validation": value}, step)

    killed = TensorBoard(folder, None)
    again = TensorBoard(folder, None)
    log(killed, range(1, 11), 1.0)
    assert killed._thread.drain(60)
    killed._writer.flush()
    log(again, range(6, 13), 2.0)
    log(again, range(12, 14), 3.0)
    log(again, range(9, 15), 4.0)
    again.close()
    shown = EventAccumulator(str(folder)).Reload()
    for name in ("loss", "validation"):
        values = [(item.step, item.value) for item in shown.Scalars(name)]
        assert values == [(step, 1 if step < 6 else 2 if step < 9 else 4) for step in range(1, 15)], values


def peer_progress() -> None:
    """A heal transfers the learning rate schedule and the trainer's counters."""
    import torch

    from slurm_ft.train.titan.state import TitanState

    def create(steps: int) -> Any:
        model = torch.nn.Linear(2, 2)
        optimizer = torch.optim.AdamW(model.parameters(), lr=1.0)
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
        for _ in range(steps):
            model(torch.ones(2)).sum().backward()
            optimizer.step()
            schedule.step()
        counters = {"step": steps}
        trainer = SimpleNamespace(state_dict=counters.copy, load_state_dict=counters.update)
        return TitanState([model], [optimizer], schedule, trainer), schedule, counters

    donor, _, _ = create(steps=6)
    healed, schedule, counters = create(steps=1)
    healed.load_state_dict(donor.state_dict())
    schedule.step()
    assert schedule.get_last_lr() == [1 / 8], schedule.get_last_lr()
    assert counters == {"step": 6}


def kept_position() -> None:
    """A restart from the keeper continues behind the batches that were trained since the last commit."""
    from slurm_ft.train.titan.kept_state import _TrainerPart
    from tests.unit.train.number_loaders import commit, start, take

    before = SimpleNamespace(step=5, committed_step=3, step_offset=0, dataloader=start(0, 1))
    before.engine = SimpleNamespace(ntokens_seen=50)
    take(before.dataloader, 3)
    commit({0: before.dataloader})
    take(before.dataloader, 2)
    after = SimpleNamespace(dataloader=start(0, 1), engine=SimpleNamespace())
    _TrainerPart(after).load_state_dict(_TrainerPart(before).state_dict())
    assert (after.step, after.committed_step, after.engine.ntokens_seen) == (5, 3, 50)
    batches = take(after.dataloader, 2)
    assert batches == [(0, 5), (0, 6)], batches


def micro_batch_seeds() -> None:
    """With a constant batch, the random numbers of a pass depend only on its step and micro-batch."""
    import torch

    from slurm_ft.train.titan.constant_batch import ConstantBatch

    def draw(step: int, number: int) -> float:
        trainer = SimpleNamespace(step=step, engine=SimpleNamespace(device=torch.device("cpu")))
        replica = SimpleNamespace(_trainer=trainer, _seed=42, _gradient=SimpleNamespace(weight=0.0), _full_tokens=8)
        counts = dict.fromkeys(("global_loss_token_counts", "global_routing_token_counts"), torch.tensor(8))
        ConstantBatch._prepare(replica, number, counts)
        return torch.rand(()).item()

    passes = [(1, 0), (1, 1), (2, 0)]
    numbers = {key: draw(*key) for key in passes}
    assert {key: draw(*key) for key in reversed(passes)} == numbers
    assert len(set(numbers.values())) == len(passes)

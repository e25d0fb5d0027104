"""Tracks when a replicated training state is consistent, and writes and restores its just-in-time checkpoints.

    begin()     before an update: exchanges each rank's own state, and marks the tensors as changing
    commit()    after it: marks them as consistent

Only buffers are copied while training. A rank that has made an update knows that the own state of each rank from just
before it is with that rank's partners (exchange.py), even if the rank dies during the update.

Survivors write one checkpoint together, so its name covers all that their manifests and shares depend on. Whatever may
still differ between them is in the record. That is a single piece, so a restore gets all of it from the same survivor.
"""

from __future__ import annotations

import contextlib
import pickle
import threading
import time
import zlib
from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

import torch

from slurm_ft.train.notices import warn
from slurm_ft.train.recovery import trigger
from slurm_ft.train.recovery.candidate import Candidate
from slurm_ft.train.runtime import keeper_request
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.stopping import nccl_errors
from slurm_ft.train.single_replica import room
from slurm_ft.train.single_replica.catalog import Catalog
from slurm_ft.train.single_replica.jit import shares
from slurm_ft.train.single_replica.jit.device_reads import DeviceReads
from slurm_ft.train.single_replica.jit.exchange import ByteExchange, PayloadRequests
from slurm_ft.train.single_replica.jit.hand_over import COPIES, HandOver, Ring
from slurm_ft.train.single_replica.patches.ddp import GradientOrder, allows_uneven_inputs
from slurm_ft.train.single_replica.state import rank_state
from slurm_ft.train.state import tensor_bytes
from slurm_ft.train.state.codec import dtype_of
from slurm_ft.train.state.errors import InvalidState, Misfit, StateUnavailable
from slurm_ft.train.state.readback import Readback
from slurm_ft.train.state.shards import wait_for_gpu
from slurm_ft.train.state.tensor_layout import MemoryLayout, digest, plan
from slurm_ft.train.state.training_state import BUFFER, TrainingState

UPDATE_TIMEOUT = 30.0
HOOK_TIMEOUT = 2.0
EXCHANGE_TIMEOUT = 0.25
"""Seconds that the writer waits for the training thread to finish an update, the hooks that follow it, or an exchange.
After that, the thread counts as stuck in a collective."""
POLL_INTERVAL = 0.005
ABORT_AFTER = 10.0
"""Seconds after which the last write aborts the collectives, so that torch's monitor does not end it."""
BLOCKED_TIMEOUT = 1.0
BLOCKED_TIMEOUT_WITH_HANDLER = 30.0
"""Seconds for which a read from the GPU may be blocked before the collectives are aborted. A script with a SIGTERM
handler gets longer: its collective may only wait for a slow rank, and an abort would cost it its own save."""
CHANGED_OUTSIDE = "the script has changed parameters outside of the optimizer step"
DEFERRED = "deferred."
MAX_RECORD_BYTES = 256 << 20
"""The limit for the tensors in the record, which is read and broadcast as a whole."""

MAX_BUFFER_BYTES = 1 << 30
"""Buffers are copied up to this total size, smallest first. Larger ones are masks or quantized weights, which do not
change, and whose copy might not fit."""


class CommittedState(NamedTuple):
    """A state that is consistent once `captured` has arrived from the device.

    `exchange` is the number of the last exchange. `earlier` is the previous stage of the same step, in case hooks have
    since launched a collective that never ends.
    """

    step: int
    stage: int
    captured: Readback[rank_state.Captured]
    exchange: int
    buffers: dict[str, torch.Tensor]
    earlier: CommittedState | None = None
    is_exchanged: bool = False
    """Whether that exchange has followed the commit, and so has each rank's state at it."""

    @property
    def own(self) -> rank_state.Items:
        return self.captured.result().items

    @property
    def sample(self) -> bytes:
        """A few bytes of the parameters."""
        return self.captured.result().sample


class JitStore:
    """The just-in-time checkpoints of one training. With `strict`, `extra` objects may differ between ranks.

    The training thread and the writing threads share the tensors. While `_writing` is not zero, the training thread
    changes none. While it may be changing some, `_busy` tells a writer how long to wait. `_commit` is None from the
    beginning of an update until its end, so a writer that stops waiting never writes a half-made update.

    Creating a store is a collective, and has the run start its keepers.
    """

    def __init__(self, sources: TrainingState, catalog: Catalog, wrappers: list[Any], strict: bool) -> None:
        self._sources = sources
        self.catalog = catalog
        self._wrappers = wrappers
        self._strict = strict
        self._state = rank_state.RankState(sources)
        self._buffers = LargeBuffers(sources, self._state.buffer_names)
        self._orders = [GradientOrder(wrapper) for wrapper in wrappers]
        self._rank = collectives.replica().rank
        self._device = sources.device()
        self._reads = DeviceReads(self._device)
        hosts = catalog.training.hosts
        self._exchange = ByteExchange(collectives.device_for(self._device), ranks_per_node=hosts.count(hosts[0]))
        # A module's state is opaque, so a rank's cannot be derived from what an update has changed in another rank.
        self.exchanges_each_commit = collectives.replica().any(bool(sources.module_state.names))
        self._digest = digest(sources.signatures())
        self._parameters = {id(module): [*sources.parameters(module).values()] for module in sources.modules}
        self.samples_all = False
        """Whether the sample covers all parameters. It may change only while there is no commit."""
        self._changed = threading.Condition()
        self._busy = 0.0  # how long the writer should wait for the training thread
        self._writing = 0
        self._turn = threading.Lock()  # one write at a time
        self._ticks: list[Callable[[], None]] = []  # of that write, and of those that wait for it
        self._last_exchange = 0  # none since the start or resume
        self._commit: CommittedState | None = None
        self._passes_write: bool | None = None
        self._pinned: dict[str, torch.Tensor] | None = None
        self._token = catalog.training.token
        self._ring = Ring(hosts, self._rank)
        self._has_checked_room = False
        keeper_request.request_lasting_keeper()
        self.on_off: list[Callable[[str], None]] = []
        """Called with the reason when it turns out that no checkpoint can be written."""

    def _report_off(self, why: str) -> None:
        reason = f"just-in-time checkpoints are off: {why}"
        warn("jit_state", reason)
        for callback in self.on_off:
            callback(reason)

    # The training thread

    @contextlib.contextmanager
    def update(self, step: int) -> Iterator[None]:
        """Wraps all code that completes a training step. A collective."""
        if any(map(allows_uneven_inputs, self._wrappers)):
            self._report_off("DDP's join() is in use")
            self.close()
            yield
            return
        self.begin()
        with self._section(UPDATE_TIMEOUT):
            yield
        self.commit(step)
        self.exchange_again()

    def begin(self) -> None:
        """Precedes an update. A collective."""
        with self._section(EXCHANGE_TIMEOUT):
            exchange = self._send(self._state.start_capture().result().items)
            self._check_passes()
            self._invalidate()
        if not self._last_exchange:
            trigger.arm(self.write, early=self._write_early)
            for order in self._orders:
                order.stop()
        self._last_exchange = exchange

    def _send(self, own: rank_state.Items) -> int:
        if rank_state.ERROR in own:
            self._report_off(own[rank_state.ERROR].decode())
        return self._exchange(pickle.dumps(own))

    def _check_passes(self) -> None:
        """Checks once whether the forward or backward pass changes parameters, as a momentum encoder does."""
        if self._passes_write is None and self._commit is not None and not self.samples_all:  # within an epoch
            self._passes_write = self._sample() != self._commit.sample
            if self._passes_write:
                self._report_off(CHANGED_OUTSIDE)

    def _invalidate(self) -> None:
        """Marks the tensors as changing. Waits while a checkpoint is being written."""
        with self._changed:
            self._block_writer(UPDATE_TIMEOUT)
            self._commit = None

    def begin_hooks(self) -> None:
        """Precedes code that may change tensors, but may also wait in a collective without having changed any."""
        self._block_writer(HOOK_TIMEOUT)

    def commit(self, step: int, stage: int = 0) -> None:
        """A collective."""
        if not self._last_exchange:  # no update since the start or resume
            self.leave()
            return
        buffers = self._buffers.copy()
        # This is last in the stream, so its arrival proves that the update and these copies are complete.
        captured = self._state.start_capture(self._sampled_tensors(), copies_large=True)
        earlier = self._commit
        if earlier is not None and buffers:  # wait, instead of holding two copies of them
            captured.result()
            earlier = None
        elif earlier is not None and earlier.captured.has_arrived():
            earlier = earlier._replace(earlier=None)
        self._commit = CommittedState(step, stage, captured, self._last_exchange, buffers, earlier)
        self.leave()
        if not self._has_checked_room:
            self._check_room()
        if self.exchanges_each_commit:
            self.exchange_again()

    def _check_room(self) -> None:
        self._has_checked_room = True
        size = sum(tensor.nbytes for tensor in self._sources.tensors().values())
        on_this_node = min(size, size * COPIES // len(self._ring.nodes))
        room.check_soon(self.catalog.training, size, on_this_node if self._ring.local_rank == 0 else 0)

    def exchange_again(self) -> None:
        """Follows a commit after code that may have changed a rank's own state. A collective."""
        if self._commit is not None and not self._commit.is_exchanged:
            self._last_exchange = self._send(self._commit.own)
            self._commit = self._commit._replace(exchange=self._last_exchange, earlier=None, is_exchanged=True)

    def last_commit(self, check_weights: bool = False) -> CommittedState | None:
        """With `check_weights`, returns None if the parameters have changed since."""
        commit = self._commit
        return None if commit is None or (check_weights and commit.sample != self._sample()) else commit

    def serve_payloads(self) -> PayloadRequests:
        """Lets rank 0 ask for the small state of all ranks, until the result is closed. All ranks call this."""
        return PayloadRequests(self._exchange, self._token)

    @property
    def gradient_orders(self) -> list[list[int]]:
        return [order.indexes for order in self._orders]

    @contextlib.contextmanager
    def rearranging(self) -> Iterator[None]:
        """Wraps code that moves values between tensors, and updates the sources to match."""
        commit = self._commit
        self._invalidate()
        with self._section(UPDATE_TIMEOUT):
            yield
            wait_for_gpu()
            self._commit = commit
        self.leave()

    def pin(self) -> None:
        """Keeps the tensors alive after an exception, whose handlers may move the model to the CPU."""
        self._pinned = {name: tensor.detach() for name, tensor in self._sources.tensors().items()}
        self._parameters = {key: [tensor.detach() for tensor in tensors] for key, tensors in self._parameters.items()}
        self.leave()

    def leave(self) -> None:
        """Tells a waiting writer that the training thread has stopped changing tensors."""
        with self._changed:
            self._busy = 0.0
            self._changed.notify_all()

    def close(self) -> None:
        self._block_writer(0.0)
        trigger.disarm(self.write)
        for order in self._orders:
            order.stop()

    def _block_writer(self, timeout: float) -> None:
        """Waits for running writes, and makes later ones wait up to `timeout` seconds for `leave`."""
        with self._changed:
            self._changed.wait_for(lambda: not self._writing)
            self._busy = timeout

    @contextlib.contextmanager
    def _section(self, timeout: float) -> Iterator[None]:
        self._block_writer(timeout)
        try:
            yield
        except BaseException:
            self.leave()
            raise

    def _sampled_tensors(self) -> list[torch.Tensor]:
        parameters = (self._parameters[id(module)] for module in self._sources.modules)
        return [each for own in parameters for each in (own if self.samples_all else tensor_bytes.spread(own))]

    def _sample(self) -> bytes:
        return tensor_bytes.sample(self._sampled_tensors())

    # The writing thread

    def write(self, tick: Callable[[], None], stop: bool, is_early: bool = False) -> tuple[int, int] | None:
        """Hands the last commit over together with the other survivors. Returns its step and size."""
        with self._changed:
            waited = 0.0
            while waited < self._busy:
                self._changed.wait(EXCHANGE_TIMEOUT)
                waited += EXCHANGE_TIMEOUT
                tick()
            self._writing += 1
            commit = self._commit
        try:
            if not self._last_exchange:
                return None
            with _own_stream(self._device):
                commit = _newest_arrived(commit, tick)
            if commit is None:
                raise InvalidState("training was interrupted during an optimizer step")
            aborting = self._aborting(tick, stop=stop, is_early=is_early)
            with aborting, self._taking_turns(tick), torch.no_grad(), _own_stream(self._device):
                return commit.step, self._write(commit, self._tick, stop)
        finally:
            with self._changed:
                if not stop:  # otherwise training stays blocked, because its collectives may be aborted
                    self._writing -= 1
                self._changed.notify_all()

    def _write_early(self) -> None:
        """Writes while a node is unreachable. Training continues afterwards if the node returns."""
        if not self._sources.calls_script:
            self.write(lambda: None, stop=False, is_early=True)

    @contextlib.contextmanager
    def _aborting(self, tick: Callable[[], None], stop: bool, is_early: bool) -> Iterator[None]:
        """Aborts only if the rank is about to end, and if no garbage can reach a tensor that is to be written.

        No optimizer kernel is queued behind the collective: the commit has arrived, and `begin` holds the next update.
        """

        def is_over() -> bool:
            return stop or nccl_errors.has_failed()

        def patience() -> float:
            return BLOCKED_TIMEOUT if is_over() else BLOCKED_TIMEOUT_WITH_HANDLER

        may_abort = self._device.type == "cuda" and self._buffers.are_all_copied and not is_early
        with contextlib.ExitStack() as stack:
            if may_abort:
                stack.enter_context(self._reads.aborting_if_blocked(patience, tick))
            if may_abort and is_over():
                stack.enter_context(nccl_errors.abort_after(ABORT_AFTER, self._device))
            yield

    @contextlib.contextmanager
    def _taking_turns(self, tick: Callable[[], None]) -> Iterator[None]:
        """Waits for an earlier write, whose progress counts as that of this one."""
        self._ticks.append(tick)
        try:
            with self._turn:
                yield
        finally:
            self._ticks.remove(tick)

    def _tick(self) -> None:
        for tick in list(self._ticks):
            tick()

    def _write(self, commit: CommittedState, tick: Callable[[], None], is_last: bool) -> int:
        sources = self._sources
        if digest(sources.signatures()) != self._digest:
            raise InvalidState("the model or the optimizer's parameter groups have changed since training started")
        retained = self._exchange.retained()
        before = pickle.loads(retained[commit.exchange][self._rank])
        for payload in retained[commit.exchange].values():  # raises now what the restore would raise
            rank_state.advance(pickle.loads(payload), before, commit.own, self._strict)
        with self._reads.reading():
            large = self._state.large(commit.own, commit.captured.result().large_modules)
            data, deferred = tensor_bytes.split((sources.deferred_state(), large))
            tensors = (self._pinned or sources.tensors()) | commit.buffers
        tensors |= {f"{DEFERRED}{n}": t for n, t in enumerate(deferred)}
        _check_plain(tensors)
        in_record, assumed_equal = _divide_unreplicated(tensors)
        tensors = {name: tensor for name, tensor in tensors.items() if name not in in_record}
        layout = plan(tensors)
        # bitsandbytes presents its managed GPU memory as CPU tensors.
        paged = {name for name, tensor in sources.optimizer_tensors().items() if getattr(tensor, "is_paged", False)}
        record = {
            "digest": self._digest,
            "layout": (layout.to_bytes(), layout.size),
            "on_cpu": {name for name, tensor in tensors.items() if tensor.is_cpu} - paged,
            "deferred": data,
            "writer": (before, commit.own),
            "orders": self.gradient_orders,
        }

        layout_digest = digest(entry.signature for entry in layout.entries)
        with self._reads.reading():
            self._check_unchanged(commit)
            # If these differ after all, each survivor writes a checkpoint of its own.
            sample_digest = zlib.crc32(tensor_bytes.sample(assumed_equal))
        instant = f"{commit.step}.{commit.stage}-{self._token}-{commit.exchange}"
        manifest = self.catalog.describe(
            f"step-{instant}-{layout_digest[:8]}{sample_digest:08x}",
            commit.step,
            commit.stage,
            shares=shares.count(layout),
            exchange=self._exchange_folder(commit.exchange),
            size=layout.size,
        )
        cutter = shares.Cutter(layout, tensors)

        @self._reads.reading()
        def content(piece: str) -> memoryview:
            if piece == manifest.record:
                packed = tensor_bytes.pack_unpinned(*tensor_bytes.split(in_record))
                return memoryview(pickle.dumps(record | {"tensors": packed}))
            self._check_unchanged(commit)
            share = cutter.copy(int(piece.rpartition("/")[2]))
            self._check_unchanged(commit)
            return share

        # Other survivors may be at another commit, which needs the payloads of another exchange.
        small_pieces = {
            manifest._replace(exchange=self._exchange_folder(number)).of_rank(rank): payload
            for number, payloads in retained.items()
            for rank, payload in payloads.items()
        }
        HandOver(self.catalog, self._ring, manifest, content, tick, is_last).run(small_pieces)
        return layout.size + sum(tensor.nbytes for tensor in in_record.values())

    def _exchange_folder(self, number: int) -> str:
        return f"exchange-{self._token}-{number}"

    def _check_unchanged(self, commit: CommittedState) -> None:
        if self._passes_write or self._sample() != commit.sample:
            raise InvalidState(CHANGED_OUTSIDE)

    # After a restart

    def restore(self, checkpoint: Candidate) -> int:
        """Loads a checkpoint in all ranks, and returns its stage. Raises InvalidState in all if it is unusable."""
        group = collectives.replica()
        locations = group.broadcast(lambda: self.catalog.locate(checkpoint))
        if locations is None:
            raise StateUnavailable("neither storage nor a keeper that answers has it")
        reader = shares.PieceReader(locations, self.catalog.keepers)
        data = group.broadcast(lambda: bytes(reader.read(reader.manifest.record) or b""))
        if not data:
            raise reader.failure()
        record = pickle.loads(data)
        sources = self._sources
        if record["digest"] != self._digest:
            raise Misfit("it belongs to another model or optimizer")
        small_state = self._read_small_state(reader, record)
        self.replay_gradient_orders(record["orders"])
        layout = MemoryLayout.from_bytes(*record["layout"])
        own = sources.tensors()
        tensors = {}
        for entry in layout.entries:
            device = "cpu" if entry.name in record["on_cpu"] else self._device
            tensor = own.get(entry.name)
            dtype = dtype_of(entry.dtype)
            if tensor is None or (tensor.dtype, tensor.shape, tensor.stride()) != (dtype, entry.shape, entry.stride):
                tensor = torch.empty_strided(entry.shape, entry.stride, dtype=dtype, device=device)
            tensors[entry.name] = tensor
        reader.fill(layout, tensors, collectives.device_for(self._device))
        if "tensors" in record:  # earlier releases have them all in the shares
            tensors |= tensor_bytes.unpack(record["tensors"], self._device)
        for entry in layout.entries:
            if entry.name.startswith("optimizer."):
                sources.add_optimizer_tensor(entry, tensors[entry.name], to_device=entry.name not in record["on_cpu"])
        for name, tensor in tensors.items():
            if name in own and own[name] is not tensor and not name.startswith("optimizer."):
                own[name].detach().copy_(tensor)
        count = sum(name.startswith(DEFERRED) for name in tensors)
        deferred, large = tensor_bytes.join(record["deferred"], [tensors[f"{DEFERRED}{n}"] for n in range(count)])
        sources.load_deferred_state(deferred)
        self._state.load_large(large)
        self._state.restore(small_state)
        return checkpoint.stage

    def _read_small_state(self, reader: shares.PieceReader, record: dict[str, Any]) -> rank_state.Items:
        """Returns this rank's. A collective, which raises InvalidState in all ranks or in none."""
        if "ranks" in record:  # format 1
            return dict(record["ranks"][self._rank])
        items: rank_state.Items = {}
        error = ""
        payload = reader.read(reader.manifest.of_rank(self._rank))
        if collectives.replica().any(payload is None):
            raise reader.failure()
        assert payload is not None
        try:
            before, after = record["writer"]
            items = rank_state.advance(pickle.loads(payload), before, after, self._strict)
        except InvalidState as failure:
            error = str(failure)
        if error := collectives.replica().first_error(error):
            raise InvalidState(error)
        return items

    def replay_gradient_orders(self, orders: list[list[int]]) -> None:
        for order, indexes in zip(self._orders, orders, strict=False):
            order.replay(indexes)


def _newest_arrived(commit: CommittedState | None, tick: Callable[[], None]) -> CommittedState | None:
    """Gives the device time to finish the update and each later stage. Returns the last one that it has finished."""
    if commit is None:
        return None
    earlier = _newest_arrived(commit.earlier, tick)
    if earlier is not commit.earlier:
        return earlier
    deadline = time.monotonic() + (UPDATE_TIMEOUT if earlier is None else HOOK_TIMEOUT)
    while not commit.captured.has_arrived():
        if time.monotonic() > deadline:
            return earlier
        time.sleep(POLL_INTERVAL)
        tick()
    return commit


def _divide_unreplicated(tensors: dict[str, torch.Tensor]) -> tuple[dict[str, torch.Tensor], list[torch.Tensor]]:
    """Of the tensors that DDP does not keep equal, returns the smallest for the record, and the others."""
    in_record = {}
    others = []
    total = 0
    names = [name for name in tensors if name.startswith((BUFFER, DEFERRED))]
    for name in sorted(names, key=lambda name: tensors[name].nbytes):
        total += tensors[name].nbytes
        if total <= MAX_RECORD_BYTES:
            in_record[name] = tensors[name]
        else:
            others.append(tensors[name])
    return in_record, others


def _check_plain(tensors: dict[str, torch.Tensor]) -> None:
    for name, tensor in tensors.items():
        if not tensor_bytes.is_plain(tensor):
            raise InvalidState(f"{name} is a sparse or quantized tensor, which is not supported")


def _own_stream(device: torch.device) -> Any:
    """Returns a context with a new stream. The training stream may be blocked behind a collective with a dead rank."""
    if device.type != "cuda":
        return contextlib.nullcontext()
    torch.cuda.set_device(device)
    return torch.cuda.stream(torch.cuda.Stream(device, priority=-1))


class LargeBuffers:
    """Copies the persistent buffers at each commit, on their device. The `small` ones are part of a rank's own state.

    Unlike parameters, buffers change between updates. A forward pass may write them, as to a queue or a codebook. DDP
    also broadcasts them before each forward pass, and an aborted broadcast leaves garbage.
    """

    def __init__(self, sources: TrainingState, small: Collection[str]) -> None:
        self._modules = sources.modules
        self._names: list[str] = []
        self.are_all_copied = True
        buffers = {name: t for name, t in sources.initial_tensors().items() if name.startswith(BUFFER)}
        total = 0
        for name in sorted(buffers.keys() - set(small), key=lambda name: (buffers[name].numel(), name)):
            total += buffers[name].numel() * buffers[name].element_size()
            if total <= MAX_BUFFER_BYTES and tensor_bytes.is_plain(buffers[name]):
                self._names.append(name)
            else:
                self.are_all_copied = False

    def copy(self) -> dict[str, torch.Tensor]:
        """Returns new tensors, because a writer may still read the previous ones. Does not wait for the device."""
        copies = {}
        for name in self._names:
            _, index, path = name.split(".", 2)
            copies[name] = self._modules[int(index)].get_buffer(path).detach().clone()  # a module may replace it
        return copies

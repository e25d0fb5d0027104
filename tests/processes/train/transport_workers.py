"""TCP scenarios for test_transport.py. Each runs in a forked process."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import socket
import tempfile
import threading
import time
from collections import OrderedDict
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st

from slurm_ft.train.replicas.healing.transport import (
    PeerGone,
    PeerRefused,
    PeerTransport,
    TransportError,
    fabric,
)
from slurm_ft.train.replicas.healing.transport import receiver as receiver_module
from slurm_ft.train.replicas.healing.transport.receiver import IncomingState
from slurm_ft.train.runtime import progress
from slurm_ft.train.state import chunks as transport_chunks
from slurm_ft.train.state.chunks import ChunkedTensors, byte_view
from slurm_ft.train.state.codec import flatten, unflatten

KEY = b"k" * 32
OTHER_KEY = b"o" * 32
LONG = timedelta(seconds=20)
SOON = timedelta(seconds=0.5)
Transport = PeerTransport[Any]


def simulate_gpu() -> None:
    """Treats some tensors as GPU tensors, so that they pass through the staging buffers."""
    transport_chunks.on_gpu = lambda tensor: tensor.nbytes % 3 != 1


def make(key: bytes = KEY, **kwargs: Any) -> Transport:
    return PeerTransport(LONG, host="127.0.0.1", key=key, **kwargs)


def bits(tensor: torch.Tensor) -> bytes:
    plain = tensor.detach().resolve_conj().contiguous()  # byte_view does not keep it alive
    return bytes(byte_view(plain))


def same(one: Any, other: Any) -> bool:
    """Equal to the last bit, and of the same types."""
    if isinstance(one, torch.Tensor):
        alike = isinstance(other, torch.Tensor) and one.dtype == other.dtype and one.shape == other.shape
        return alike and bits(one) == bits(other)
    if type(one) is not type(other):
        return False
    if isinstance(one, dict):
        return list(one) == list(other) and all(same(one[key], other[key]) for key in one)
    if isinstance(one, (list, tuple)):
        return len(one) == len(other) and all(map(same, one, other))
    return repr(one) == repr(other)


def big_state(seed: int, numbers: int = 3000) -> dict[str, Any]:
    generator = torch.Generator().manual_seed(seed)
    return {
        "user": {"w": torch.randn(numbers, generator=generator), "b": torch.randn(77, generator=generator)},
        "step": seed,
    }


DTYPES = [torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.int64, torch.uint8, torch.bool]


@st.composite
def tensors(draw: Any) -> torch.Tensor:
    shape = draw(st.lists(st.integers(0, 6), max_size=3))
    generator = torch.Generator().manual_seed(draw(st.integers(0, 9)))
    dtype = draw(st.sampled_from([*DTYPES, torch.complex64]))
    tensor = (torch.randn(shape, generator=generator) * 100).to(dtype)
    change = draw(st.sampled_from(["none", "transpose", "skip", "parameter", "conj"]))
    if change == "transpose" and tensor.ndim >= 2:
        return tensor.transpose(0, -1)
    if change == "skip" and tensor.ndim:
        return tensor[::2]
    if change == "parameter" and dtype == torch.float32:
        return torch.nn.Parameter(tensor)
    return tensor.conj() if change == "conj" else tensor


PLAIN = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5)
LEAVES = PLAIN | tensors() | st.binary(max_size=5) | st.just(torch.Size([1, 2])) | st.just(torch.bfloat16)
STATES = st.recursive(
    LEAVES,
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.lists(inner, max_size=3).map(tuple)
        | st.dictionaries(st.integers() | st.text(max_size=5) | st.tuples(st.integers()), inner, max_size=4)
        | st.dictionaries(st.text(max_size=3), inner, max_size=3).map(OrderedDict)
    ),
    max_leaves=12,
)


def any_state_arrives() -> None:
    donor = make()
    receiver = make()

    @settings(max_examples=80, deadline=None, derandomize=True)
    @given(state=STATES, chunk=st.integers(1, 300), connections=st.integers(1, 4), in_place=st.booleans())
    @example(state=torch.ones(2, dtype=torch.bfloat16)[::2], chunk=1, connections=1, in_place=False)
    def arrives(state: Any, chunk: int, connections: int, in_place: bool) -> None:
        own = unflatten(flatten(state)[0])[0]
        receiver.into = (lambda: own) if in_place else None
        receiver._connections = connections
        donor.chunk_bytes = chunk
        donor.send_checkpoint([1], 7, state, LONG)
        got = receiver.recv_checkpoint(0, donor.metadata(), 7, LONG)
        donor.disallow_checkpoint()
        assert same(_without_wrappers(state), got), (state, got)

    arrives()


def _without_wrappers(value: Any) -> Any:
    """Parameters as the tensors they hold: a state has no gradients."""
    if isinstance(value, torch.Tensor):
        return value.detach()
    if type(value) in (dict, OrderedDict):
        return type(value)((key, _without_wrappers(item)) for key, item in value.items())
    return type(value)(map(_without_wrappers, value)) if type(value) in (list, tuple) else value


def chunks_cover_all_bytes() -> None:
    @settings(max_examples=200, deadline=None, derandomize=True)
    @given(st.lists(st.integers(0, 40), max_size=8), st.integers(1, 50))
    def cut(sizes: list[int], chunk: int) -> None:
        made = [torch.arange(size, dtype=torch.uint8) for size in sizes]
        row = ChunkedTensors(made, chunk)
        whole = b"".join(bits(tensor) for tensor in made)
        chunks = [b"".join(row.buffers(number)) for number in range(row.chunks)]
        assert b"".join(chunks) == whole and row.bytes == len(whole)
        assert all(len(part) == chunk for part in chunks[:-1]) and all(chunks)

    cut()


def written_in_place() -> None:
    """Matching tensors are received in place, and the others are allocated."""
    donor = make(chunk_bytes=500)
    sent = {"w": torch.randn(999), "v": torch.randn(5, 5), "n": torch.zeros(3)}
    own = {"w": torch.zeros(999), "v": torch.zeros(5, 5).t(), "n": torch.zeros(4)}
    receiver = make(into=lambda: own)
    donor.send_checkpoint([1], 1, sent, LONG)
    got = receiver.recv_checkpoint(0, donor.metadata(), 1, LONG)
    assert same(got, sent) and not receiver.torn
    assert same(own["w"], sent["w"]) and got["w"].data_ptr() == own["w"].data_ptr()
    assert not own["v"].any() and len(own["n"]) == 4


def peers_without_the_secret_are_rejected() -> None:
    donor = make()
    donor.send_checkpoint([1], 1, big_state(1), LONG)
    for key in (OTHER_KEY, b""):
        with expect(PeerGone, "secret"):
            make(key).recv_checkpoint(0, donor.metadata(), 1, LONG)
    # An unauthenticated client receives only the greeting and a nonce.
    for text in (b"GET / HTTP/1.0\r\n\r\n" * 10, bytes(64), b"\xff" * 64):
        with socket.create_connection(("127.0.0.1", donor._donor.port)) as stranger:
            stranger.sendall(text)
            received = b""
            with contextlib.suppress(ConnectionError):
                while part := stranger.recv(65536):
                    received += part
            assert len(received) <= 53, received
    # A legitimate receiver still succeeds.
    assert same(make().recv_checkpoint(0, donor.metadata(), 1, LONG), big_state(1))
    # A donor with the wrong key is rejected before its data is read.
    false = make(OTHER_KEY)
    false.send_checkpoint([1], 1, big_state(2), LONG)
    with expect(TransportError, "secret"):
        make().recv_checkpoint(0, false.metadata(), 1, LONG)


def a_donor_that_repeats_our_proof_is_refused() -> None:
    """Somebody without the key who sends back what the receiver has sent."""
    with socket.create_server(("127.0.0.1", 0)) as server:

        def echo() -> None:
            for _ in range(3):
                stream, _ = server.accept()
                stream.sendall(b"slurm-ft transport 1\n" + bytes(32))
                nonce = stream.recv(32, socket.MSG_WAITALL)
                proof = stream.recv(32, socket.MSG_WAITALL)
                stream.sendall(proof)
                assert nonce

        threading.Thread(target=echo, daemon=True).start()
        with expect(PeerRefused, "secret|key"):
            make().recv_checkpoint(0, f"slurm-ft://127.0.0.1:{server.getsockname()[1]}", 1, LONG)


def only_the_requested_step_is_served() -> None:
    donor = make()
    with expect((PeerRefused, TimeoutError), "time"):
        make().recv_checkpoint(0, donor.metadata(), 5, SOON)
    donor.send_checkpoint([1], 5, big_state(5), LONG)
    with expect(PeerRefused, "step 5, not 6"):
        make().recv_checkpoint(0, donor.metadata(), 6, LONG)
    assert same(make().recv_checkpoint(0, donor.metadata(), 5, LONG), big_state(5))
    donor.disallow_checkpoint()
    with expect((PeerRefused, TimeoutError), "time"):
        make().recv_checkpoint(0, donor.metadata(), 5, SOON)
    # One that comes before its donor is ready waits.
    late = threading.Timer(0.3, lambda: donor.send_checkpoint([1], 6, big_state(6), LONG))
    late.start()
    assert same(make().recv_checkpoint(0, donor.metadata(), 6, LONG), big_state(6))
    with expect(TransportError, "another transport"):
        make().recv_checkpoint(0, "http://127.0.0.1:80/checkpoint/", 6, LONG)


def aborted_quorum_ends_the_wait_for_the_donor() -> None:
    forever = timedelta(days=1)
    donor = PeerTransport(forever, host="127.0.0.1", key=KEY)
    receiver = make()
    receiver.is_aborted = iter([False, True]).__next__
    with expect(PeerRefused, "the sync step has failed"):
        receiver.recv_checkpoint(0, donor.metadata(), 5, forever)


def failed_donor_refuses_only_the_receivers_of_that_quorum() -> None:
    forever = timedelta(days=1)
    donor = PeerTransport(forever, host="127.0.0.1", key=KEY)
    receiver = make()
    donor.quorum_id = receiver.quorum_id = lambda: 7
    donor.on_failed_vote()
    with expect(PeerRefused, "has failed in the donor"):
        receiver.recv_checkpoint(0, donor.metadata(), 5, forever)
    receiver.quorum_id = lambda: 8  # which the donor has not heard of yet
    with expect((PeerRefused, TimeoutError), "in time|did not respond|timed out"):
        receiver.recv_checkpoint(0, donor.metadata(), 5, timedelta(seconds=0.2))


def heals_where_interfaces_cannot_be_listed() -> None:
    from unittest import mock

    with mock.patch.object(socket, "if_nameindex", side_effect=PermissionError):
        donor = make()
        donor.send_checkpoint([1], 1, big_state(1), LONG)
        assert same(make().recv_checkpoint(0, donor.metadata(), 1, LONG), big_state(1))


class DyingRow(ChunkedTensors):
    """Kills its process at the seventh requested chunk."""

    asked = itertools.count(1)

    def buffers(self, chunk: int) -> list[memoryview]:
        if next(self.asked) == 7:
            os.kill(os.getpid(), signal.SIGKILL)
        return super().buffers(chunk)


@contextlib.contextmanager
def dying_donor(state: Any, step: int) -> Iterator[str]:
    """The address of a donor in another process that gets SIGKILL in the middle of its work."""
    here, there = socket.socketpair()
    pid = os.fork()
    if not pid:
        donor = make(chunk_bytes=1000)
        donor.send_checkpoint([1], step, state, LONG)
        served = donor._donor._served
        assert served is not None
        served.data.__class__ = DyingRow
        there.sendall(donor.metadata().encode())
        time.sleep(60)
        os._exit(1)
    try:
        yield here.recv(100).decode()
    finally:
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGKILL


def transfer_resumes_from_another_donor() -> None:
    state = big_state(3)
    for in_place in (False, True):
        own = big_state(9)
        receiver = make(into=(lambda state=own: state) if in_place else None, connections=2)
        with dying_donor(state, 3) as address:
            began = time.monotonic()
            with expect(PeerGone, ""):
                receiver.recv_checkpoint(0, address, 3, LONG)
            assert time.monotonic() - began < LONG.total_seconds() / 2
        partial = receiver._partial
        assert partial is not None and 0 < len(partial.chunks) < partial.data.chunks
        arrived = sum(len(buffer) for chunk in partial.chunks for buffer in partial.data.buffers(chunk))
        assert receiver.torn == in_place
        second = make(chunk_bytes=1000)
        second.send_checkpoint([1], 3, state, LONG)
        assert same(receiver.recv_checkpoint(0, second.metadata(), 3, LONG), state)
        assert receiver.bytes_received == partial.data.bytes - arrived  # not one byte twice
        assert not receiver.torn and (not in_place or same(own["user"], state["user"]))


def stale_chunks_are_fetched_again() -> None:
    """The second donor is one step ahead, so the chunks from the first do not match."""
    receiver = make(connections=1)
    with dying_donor(big_state(3), 3) as address, expect(PeerGone, ""):
        receiver.recv_checkpoint(0, address, 3, LONG)
    donor = make(chunk_bytes=1000)
    donor.send_checkpoint([1], 4, big_state(4), LONG)
    assert same(receiver.recv_checkpoint(0, donor.metadata(), 4, LONG), big_state(4))


def throttle(seconds: float) -> None:
    take = IncomingState.take_chunk
    IncomingState.take_chunk = lambda *arguments: (time.sleep(seconds), take(*arguments))


def moving_transfer_outlasts_the_timeout() -> None:
    donor = make(chunk_bytes=1000)
    donor.send_checkpoint([1], 2, big_state(2), LONG)
    throttle(0.25)  # 13 chunks
    assert same(make(connections=1).recv_checkpoint(0, donor.metadata(), 2, timedelta(seconds=2)), big_state(2))


def heal_corrects_a_striped_prefetch() -> None:
    """One donor is dead, and another one holds other values."""
    right, wrong, dead = (make(chunk_bytes=200) for _ in range(3))
    right.offer("state", 2, big_state(2))
    wrong.offer("state", 2, big_state(3))
    dead.shutdown()
    own = big_state(9)
    receiver = make(into=lambda: own, connections=1)
    throttle(0.04)
    receiver.prefetch([donor.metadata() for donor in (right, wrong, dead)], "state", 2, own)
    assert receiver.torn
    differing = sum(4 * int((own["user"][name] != big_state(2)["user"][name]).sum()) for name in "wb")
    right.send_checkpoint([1], 2, big_state(2), LONG)
    assert same(receiver.recv_checkpoint(0, right.metadata(), 2, LONG), big_state(2))
    assert 0 < receiver.bytes_received == differing < 12308 and not receiver.torn


def local_tensors_are_left_out() -> None:
    donor = make()
    sent = big_state(2)
    own = big_state(9)
    donor.local_tensors = lambda: [sent["user"]["w"]]
    donor.send_checkpoint([1], 2, sent, LONG)
    receiver = make(into=lambda: own)
    receiver.has_local_state = True
    expected = {"user": {"w": big_state(9)["user"]["w"], "b": sent["user"]["b"]}, "step": 2}
    assert same(receiver.recv_checkpoint(0, donor.metadata(), 2, LONG), expected)
    assert same(make().recv_checkpoint(0, donor.metadata(), 2, LONG), sent)


FROZEN = ("base0", "base1", "base2", "base3")
ADAPTER_BYTES = 4 * 40


def adapted_state(frozen_seed: int, seed: int) -> dict[str, torch.Tensor]:
    """An adapter follows each frozen weight, which is smaller than a chunk of 1000 bytes."""
    state = {}
    for number, name in enumerate(FROZEN):
        state[name] = torch.randn(180, generator=torch.Generator().manual_seed(10 * frozen_seed + number))
        state[f"adapter{number}"] = torch.full([10], float(seed))
    return state


def donor_with_frozen(state: dict[str, torch.Tensor], names: tuple[str, ...] = FROZEN) -> Transport:
    donor = make(chunk_bytes=1000)
    donor.frozen_tensors = lambda: [state[name] for name in names]
    donor.offer("state", 2, state)
    donor.send_checkpoint([1], 2, state, LONG)
    return donor


def heal(receiver: Transport, donor: Transport) -> int:
    """Heals in place to `adapted_state(1, 2)`, and returns the bytes that have moved."""
    assert same(receiver.recv_checkpoint(0, donor.metadata(), 2, LONG), adapted_state(1, 2))
    assert receiver.into is None or same(receiver.into(), adapted_state(1, 2))
    assert not receiver.torn
    return receiver.bytes_received


def frozen_weights_move_only_if_they_differ(backend: str = "tcp") -> None:
    donor = donor_with_frozen(adapted_state(1, 2))

    def moved(own: dict[str, torch.Tensor]) -> int:
        return heal(make(into=lambda: own, backend=backend), donor)

    assert moved(adapted_state(1, 9)) == ADAPTER_BYTES
    assert moved(adapted_state(8, 9)) == ADAPTER_BYTES + 3000
    one_differs = adapted_state(1, 9)
    one_differs["base0"][0] += 1
    assert moved(one_differs) == ADAPTER_BYTES + 1000
    heal(make(backend=backend), donor)

    own = adapted_state(1, 9)
    receiver = make(into=lambda: own, backend=backend)
    receiver.prefetch([donor.metadata()], "state", 2, own)
    assert receiver.bytes_received == ADAPTER_BYTES and receiver.torn
    assert heal(receiver, donor) == 0


def other_weights_may_be_frozen_after_a_prefetch() -> None:
    """The weights have one shape, so only the frozen ones tell the two orders apart."""
    state = {name: adapted_state(1, 2)[name] for name in FROZEN}
    own = {name: torch.zeros(180) for name in FROZEN}
    receiver = make(into=lambda: own)
    receiver.prefetch([donor_with_frozen(state, FROZEN[:2]).metadata()], "state", 2, own)
    received = receiver.recv_checkpoint(0, donor_with_frozen(state, FROZEN[2:]).metadata(), 2, LONG)
    assert same(received, state) and same(own, state)


def trained_weights_are_checksummed_once() -> None:
    own = adapted_state(1, 9)
    for names, expected in ((FROZEN, 3000 + ADAPTER_BYTES), ((), 4 * 720 + ADAPTER_BYTES)):
        with mock.patch.object(receiver_module, "digest", wraps=receiver_module.digest) as digest:
            heal(make(into=lambda: own), donor_with_frozen(adapted_state(1, 2), names))
        assert sum(len(buffer) for call in digest.call_args_list for buffer in call.args[0]) == expected


class Cutter:
    """A proxy that breaks the first `cuts` connections after some bytes, and never responds to the first `mute`."""

    def __init__(self, donor: Transport, cuts: int, after: int, mute: int = 0) -> None:
        self._target = ("127.0.0.1", donor._donor.port)
        self._cuts = cuts
        self._after = after
        self._mute = mute
        self._held = list[socket.socket]()
        self._server = socket.create_server(("127.0.0.1", 0))
        self.address = f"slurm-ft://127.0.0.1:{self._server.getsockname()[1]}"
        self.connections = 0
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        while True:
            stream, _ = self._server.accept()
            self.connections += 1
            if self.connections <= self._mute:
                self._held.append(stream)
                continue
            limit = self._after if self.connections <= self._cuts else 1 << 40
            target = socket.create_connection(self._target)
            threading.Thread(target=self._carry, args=(stream, target, 1 << 40), daemon=True).start()
            threading.Thread(target=self._carry, args=(target, stream, limit), daemon=True).start()

    def _carry(self, source: socket.socket, sink: socket.socket, limit: int) -> None:
        with contextlib.suppress(OSError):
            while limit > 0 and (data := source.recv(min(limit, 4096))):
                sink.sendall(data)
                limit -= len(data)
        for end in (source, sink):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


def broken_connection_resumes() -> None:
    donor = make(chunk_bytes=500)
    donor.send_checkpoint([1], 2, big_state(2, 20_000), LONG)
    cutter = Cutter(donor, cuts=5, after=9000)
    receiver = make(connections=2)
    assert same(receiver.recv_checkpoint(0, cutter.address, 2, LONG), big_state(2, 20_000))
    assert cutter.connections > 5
    partial = 80_000 + 77 * 4
    assert receiver.bytes_received == partial  # whole chunks only are counted, and each once


def slow_handshake_is_retried() -> None:
    """A busy donor may exceed the handshake timeout."""
    from slurm_ft.train.replicas.healing.transport import wire

    donor = make()
    donor.send_checkpoint([1], 2, big_state(2), LONG)
    wire.HANDSHAKE_SECONDS = 2.0
    busy = Cutter(donor, cuts=0, after=0, mute=1)
    assert same(make().recv_checkpoint(0, busy.address, 2, LONG), big_state(2))
    wire.HANDSHAKE_SECONDS = 0.2
    with expect(PeerGone, ""):
        make().recv_checkpoint(0, Cutter(donor, cuts=0, after=0, mute=99).address, 2, LONG)
    wire.HANDSHAKE_SECONDS = 5.0
    with expect(TimeoutError, "time"):
        make().recv_checkpoint(0, Cutter(donor, cuts=0, after=0, mute=99).address, 2, SOON)


def a_damaged_chunk_is_noticed() -> None:
    donor = make(chunk_bytes=1000)
    donor.send_checkpoint([1], 2, big_state(2), LONG)
    served = donor._donor._served
    assert served is not None
    served.digests[3] = bytes(16)[:-1] + b"x"
    with expect(PeerGone, "chunk 3 has a wrong checksum"):
        make().recv_checkpoint(0, donor.metadata(), 2, LONG)


def donor_disconnects_a_stalled_receiver() -> None:
    donor = make(stall=3.0)
    donor.send_checkpoint([1], 2, big_state(2), LONG)
    receiver = make()
    hanging = socket.create_connection(("127.0.0.1", donor._donor.port))
    from slurm_ft.train.replicas.healing.transport import wire

    connection = wire.Connection(hanging, time.monotonic() + 20, 20)
    wire.client_handshake(connection, KEY)
    connection.send_message({"step": 2, "seconds": 20, "skeleton": True})
    assert connection.receive_message()["ok"]
    began = time.monotonic()
    donor.disallow_checkpoint()  # the reader above asks for nothing more and does not go
    assert 1.0 < time.monotonic() - began < 10
    with expect(PeerGone, ""):
        connection.receive(1)
    assert receiver.bytes_received == 0


class Trap:
    """Creates a directory when it is unpickled."""

    def __reduce__(self) -> Any:
        return os.mkdir, (os.path.join(tempfile.gettempdir(), "sft-trap"),)


def a_donor_cannot_run_code_here() -> None:
    donor = make()
    donor.send_checkpoint([1], 1, {"bad": Trap()}, LONG)
    with expect(TransportError, "state.bad"):
        make().recv_checkpoint(0, donor.metadata(), 1, LONG)
    assert not os.path.exists(os.path.join(tempfile.gettempdir(), "sft-trap"))


def damaged_skeletons_are_errors() -> None:
    good, _ = flatten({"a": [torch.zeros(2), 1]})
    tensor = {"~": "tensor", "n": 0, "dtype": "float32", "shape": [1]}
    damaged = [tensor | change for change in ({"n": 5}, {"dtype": "zip"}, {"shape": [-1]}, {"~": "?"})]
    for bad in (*damaged, {"~": "tensor", "n": 0}, {"~": "dict", "k": [1], "v": []}, [{"~": "tuple"}], {"~": "own"}):
        with expect(TransportError, ""):
            unflatten(bad)
    assert same(unflatten(good)[0]["a"][1], 1)


def dtensors_arrive() -> None:
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import DTensor, Shard, distribute_tensor

    with tempfile.TemporaryDirectory() as folder:
        dist.init_process_group("gloo", store=dist.FileStore(f"{folder}/store", 1), rank=0, world_size=1)
        mesh = init_device_mesh("cpu", (1,))
        sent = {"w": distribute_tensor(torch.randn(7, 3), mesh, [Shard(0)])}
        donor = make(chunk_bytes=16)
        donor.send_checkpoint([1], 1, sent, LONG)
        own = {"w": distribute_tensor(torch.zeros(7, 3), mesh, [Shard(0)])}
        for receiver in (make(), make(into=lambda: own)):
            got = receiver.recv_checkpoint(0, donor.metadata(), 1, LONG)["w"]
            assert isinstance(got, DTensor) and got.placements == sent["w"].placements
            assert same(got.to_local(), sent["w"].to_local())
        assert same(own["w"].to_local(), sent["w"].to_local())
        dist.destroy_process_group()


def collectives_in_a_state_dict_are_noticed() -> None:
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import DTensor, Shard
    from torch.testing._internal.distributed.fake_pg import FakeStore

    from slurm_ft.train.patches.torch_internals import runs_collective

    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    shard = DTensor.from_local(torch.ones(4), init_device_mesh("cpu", (2,)), [Shard(0)])
    assert not runs_collective(lambda: shard.detach().clone().to_local())
    assert runs_collective(shard.full_tensor)
    assert runs_collective(lambda: shard.softmax(0)), "DTensor gathers it inside the operator"
    assert runs_collective(lambda: dist.all_reduce(torch.ones(1)))


def secret_file_is_validated(folder: str) -> None:
    from slurm_ft.errors import UsageError
    from slurm_ft.run_folder.paths import RunPaths
    from slurm_ft.train.replicas.healing.transport import transport_key
    from slurm_ft.wire.channel import make_keys

    with expect(UsageError, "no secret"):
        transport_key({})
    paths = RunPaths(folder)
    with expect(UsageError, "cannot be read"):
        transport_key({"SLURM_FT_RUN": folder})
    paths.create()
    make_keys(paths)
    of_run = transport_key({"SLURM_FT_RUN": folder})
    assert of_run == transport_key({"SLURM_FT_RUN": folder}) and len(of_run) == 32
    assert of_run not in paths.transport_secret.read_bytes()
    file = Path(folder, "key")
    file.write_bytes(b"s" * 32)
    file.chmod(0o640)
    with expect(UsageError, "others can read"):
        transport_key({"SLURM_FT_TRANSPORT_KEY": str(file)})
    file.chmod(0o600)
    own = transport_key({"SLURM_FT_TRANSPORT_KEY": str(file), "SLURM_FT_RUN": folder})
    assert own != of_run  # what the user names wins
    file.write_bytes(b"short")
    with expect(UsageError, "fewer than 32"):
        transport_key({"SLURM_FT_TRANSPORT_KEY": str(file)})


def a_manager_commits_nothing_on_a_torn_state(folder: str) -> None:
    """Half of a peer's state in place, and no peer left: the rank must end and start again."""
    from unittest import mock

    import torchft

    from slurm_ft.train import ft
    from slurm_ft.train.replicas.sync_state import SyncState
    from slurm_ft.train.replicas.vote_rules import SaveWaiver

    manager = object.__new__(ft.Manager)
    manager._errored = None
    manager._min_replica_size = 1
    manager._client = mock.Mock(quorum=None)
    manager._quorum_future = None
    manager._timer = mock.Mock()
    manager._save_waiver = SaveWaiver()
    manager.report_error = mock.Mock()
    manager._checkpoint_transport = mock.Mock(torn=True, asked_while_torn=False)
    with (
        mock.patch.object(torchft.Manager, "should_commit", return_value=True),
        expect(RuntimeError, "partly overwritten"),
    ):
        manager.should_commit()
    manager.sync_step_state = SyncState()
    manager._errored = object()  # healing was tried and failed: vote no, and try again at the next quorum
    with mock.patch.object(torchft.Manager, "should_commit", return_value=False):
        assert manager.should_commit() is False
    manager._checkpoint_transport.asked_while_torn = True  # there is no peer that has more, and it is asked for half
    with (
        mock.patch.object(torchft.Manager, "should_commit", return_value=False),
        expect(RuntimeError, "partly overwritten"),
    ):
        manager.should_commit()
    manager.sync_step_state = SyncState()
    manager._checkpoint_transport.torn = False
    fabric._still_writable.set()  # a port whose close has hung
    with mock.patch.object(torchft.Manager, "should_commit", return_value=False), expect(RuntimeError, "late write"):
        manager.should_commit()


@contextlib.contextmanager
def expect(kind: type[BaseException] | tuple[type[BaseException], ...], text: str) -> Iterator[None]:
    import re

    try:
        yield
    except kind as error:
        assert re.search(text, str(error)), error
    else:
        raise AssertionError(f"no {kind} was raised")


def pause_excludes_the_pass_of_the_peers() -> None:
    donor = make()
    receiver = make()
    sent = []
    progress.channel = lambda: SimpleNamespace(send=lambda kind, **fields: sent.append(fields))
    donor.send_checkpoint([1], 1, big_state(1), LONG)
    for receiver.overlap in (0.0, LONG.total_seconds()):
        receiver.recv_checkpoint(0, donor.metadata(), 1, LONG)
    assert [(report["seconds"] > 0, report["paused"] > 0) for report in sent] == [(True, True), (True, False)]

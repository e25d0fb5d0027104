"""Records, layouts, live memory and snapshots, including kills during a write."""

from __future__ import annotations

import math
import os
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from slurm_ft import native
from slurm_ft.keeper.memory_format import COPIES, PAGE, TENSORS
from slurm_ft.train.recovery import resume
from slurm_ft.train.recovery.candidate import Candidate
from slurm_ft.train.single_replica.memory import selection
from slurm_ft.train.single_replica.memory.live import Live, overlapping
from slurm_ft.train.single_replica.memory.mapping import KeptMemory
from slurm_ft.train.single_replica.memory.snapshots import Snapshot, SnapshotBuffer
from slurm_ft.train.single_replica.state.checksums import KINDS, checksum, verify_checksum
from slurm_ft.train.state.codec import UnsupportedValue, decode, encode
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.tensor_layout import ALIGNMENT, MemoryLayout, digest, plan
from slurm_ft.util.syscalls import memfd_create, seal_size


class Allocator:
    """Makes memory as the keeper does, in this process."""

    def allocate(self, size: int, is_snapshot: bool = False) -> int:
        descriptor = memfd_create("test")
        os.ftruncate(descriptor, size)
        seal_size(descriptor)
        return descriptor


plain = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False)
    | st.text(max_size=9)
    | st.binary(max_size=9),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.lists(inner, max_size=3).map(tuple)
        | st.dictionaries(st.text(max_size=5) | st.integers() | st.just("~"), inner, max_size=3)
    ),
    max_leaves=12,
)


@given(plain)
def test_record_round_trip(value: Any) -> None:
    assert decode(encode(value)) == value


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.bool, torch.int64, torch.complex64])
@pytest.mark.parametrize("shape", [(), (0, 3), (2, 3)])
def test_tensor_round_trip(dtype: Any, shape: tuple[int, ...]) -> None:
    tensor = torch.randn(shape).to(dtype)
    back = decode(encode({"t": tensor}))["t"]
    assert back.dtype == dtype and back.shape == tensor.shape and torch.equal(back, tensor)


def test_unsupported_value_is_named() -> None:
    with pytest.raises(UnsupportedValue, match=r"the state\['extra'\]\['loader'\] holds a function"):
        encode({"extra": {"loader": plan}})


shapes = st.lists(st.integers(0, 4), max_size=3).map(tuple)


@given(st.dictionaries(st.text(min_size=1, max_size=5), shapes, max_size=6), st.randoms(use_true_random=False))
def test_layout_has_no_overlaps_and_keeps_strides(signatures: dict[str, tuple[int, ...]], rng: Any) -> None:
    tensors = {}
    for name, shape in signatures.items():
        tensor = torch.empty(shape, dtype=rng.choice([torch.float32, torch.int8, torch.float64]))
        order = list(range(len(shape)))
        rng.shuffle(order)
        tensors[name] = tensor.permute(order)
    layout = plan(tensors)
    assert MemoryLayout.from_bytes(layout.to_bytes(), layout.size) == layout
    end = 0
    for entry in layout.entries:
        assert entry.offset >= end and entry.offset % ALIGNMENT == 0
        end = entry.offset + entry.size
        assert entry.shape == tuple(tensors[entry.name].shape)
        if math.prod(entry.shape) > 0 and 1 not in entry.shape:
            assert entry.stride == tuple(tensors[entry.name].stride())
    assert layout.size >= end


def test_digest_depends_on_name_dtype_and_shape() -> None:
    base = [("a", "float32", (2, 3))]
    others = [[("b", "float32", (2, 3))], [("a", "float64", (2, 3))], [("a", "float32", (3, 2))], [*base, *base]]
    assert digest(base) == digest(list(base))
    assert len({digest(signatures) for signatures in (base, *others)}) == 5


@given(st.binary(max_size=300))
def test_corrupt_layout_is_rejected(text: bytes) -> None:
    with pytest.raises(ValueError, match="the layout is corrupt"):
        MemoryLayout.from_bytes(text + b"]", 1000)


# --- live ----------------------------------------------------------------------------------------------------


def live_of(values: list[float]) -> Live:
    tensors = {"w": torch.tensor(values)}
    live = Live.create(Allocator(), plan(tensors), 1000)
    live.views["w"].copy_(tensors["w"])
    return live


def remap(live: Live) -> Live:
    """Maps the state as a restarted process would."""
    return Live.adopt([os.dup(descriptor) for descriptor in live.descriptors])


def test_live_memory_is_valid_between_commit_and_begin_only() -> None:
    live = live_of([1.0, 2.0])
    with pytest.raises(InvalidState):
        remap(live).record()
    for step in range(1, 5):
        assert live.commit({"step": step})
        assert remap(live).record() == {"step": step}
        live.begin()
        live.begin()
        with pytest.raises(InvalidState, match="during an optimizer step"):
            remap(live).record()
    assert remap(live).views["w"].tolist() == [1.0, 2.0]


def test_later_tensors_get_another_segment() -> None:
    live = live_of([1.0])
    live.grow(Allocator(), {"m": torch.zeros(2, 2)}, set())
    live.views["m"].fill_(3)
    live.commit({"step": 1})
    assert remap(live).views["m"].tolist() == [[3, 3], [3, 3]]
    assert remap(live).views["w"].tolist() == [1.0]


def test_oversized_record_is_not_written() -> None:
    live = live_of([1.0])
    assert live.commit({"step": 1}) and not live.commit({"step": 2, "text": "x" * 5000})
    assert remap(live).record() == {"step": 1}


@given(st.data())
def test_corrupt_memory_is_rejected_without_a_crash(data: Any) -> None:
    live = live_of([1.0, 2.0, 3.0])
    live.commit({"step": 1})
    for _ in range(data.draw(st.integers(1, 4))):
        at = data.draw(st.one_of(st.integers(0, 80), st.integers(0, live.memories[0].size - 1)))
        live.memories[0]._map[at] = data.draw(st.integers(0, 255))
    try:
        adopted = remap(live)
        adopted.record()
        assert all(view.numel() == 3 for view in adopted.views.values())
    except InvalidState:
        pass


# --- live, on a GPU ------------------------------------------------------------------------------------------


@pytest.fixture
def library() -> Any:
    """The host library stands in for a GPU's: the same calls, on host memory."""
    try:
        return native.load("host")
    except native.NativeError as error:
        pytest.skip(f"needs the native host library: {error}")


def on_device(library: Any) -> tuple[Live, Any]:
    live = Live.create(Allocator(), plan({}), 1000, on_gpu=True)
    tensor = torch.arange(6.0).reshape(2, 3)
    live.grow_on_device(Allocator(), library, 0, {"w": tensor}, set())
    live.views["w"].copy_(tensor)
    return live, library


def test_device_tensors_are_restored(library: Any) -> None:
    live, _ = on_device(library)
    for step in (1, 2, 3):
        live.begin()
        live.views["w"].add_(1)
        live.commit({"step": step})
    restored = Live.adopt([os.dup(descriptor) for descriptor in live.descriptors], lambda: library)
    assert restored.record() == {"step": 3}
    assert restored.views["w"].tolist() == [[3, 4, 5], [6, 7, 8]]
    live.begin()
    with pytest.raises(InvalidState, match="during an optimizer step"):
        restored.record()


def test_device_progress_selects_the_record(library: Any) -> None:
    """The host has run ahead by steps that the device never executed."""
    live, _ = on_device(library)
    for step in (1, 2, 3, 4):
        live.commit({"step": step})
    for word, step in ((4, 2), (8, 4)):
        live.devices[0].set_word(word, 0)
        assert live.record() == {"step": step}
    live.devices[0].set_word(5, 0)
    with pytest.raises(InvalidState, match="during an optimizer step"):
        live.record()
    for step in range(5, 14):
        live.commit({"step": step})
    live.devices[0].set_word(4, 0)  # so far behind that its record has been written over
    with pytest.raises(InvalidState, match="is missing"):
        live.record()


# --- snapshots -----------------------------------------------------------------------------------------------


def tensors(value: float) -> dict[str, Any]:
    return {"a": torch.full((700,), value), "b": torch.full((3, 100), value + 0.5, dtype=torch.float64)}


def write(buffer: SnapshotBuffer, source: dict[str, Any], step: int) -> None:
    buffer.fill(source)
    buffer.commit(encode({"step": step}))


def readable(memory: KeptMemory) -> Snapshot | None:
    try:
        snapshot = Snapshot(memory)
        snapshot.check()
    except InvalidState:
        return None
    return snapshot


def test_a_kill_at_any_byte_of_a_snapshot_leaves_no_record() -> None:
    """A kill leaves a prefix of the stores. The keeper trusts the record, and does not verify the tensors."""
    buffer = SnapshotBuffer.create(Allocator(), plan(tensors(0)), 500)
    memory = buffer.memory
    write(buffer, tensors(1), 1)
    numbers = []  # that of the record, at each store

    class Watched(dict):
        def __getitem__(self, name: str) -> Any:
            numbers.append(memory._map[PAGE])
            return super().__getitem__(name)

    before = bytes(memory._map)
    buffer.fill(Watched(tensors(2)))
    assert numbers == [0, 0] and readable(memory) is None
    buffer.commit(encode({"step": 2}))
    after = bytes(memory._map)

    memory._map[:] = before
    buffer.invalidate()
    tensors_then_record = [*range(memory.parts.data, memory.size), *range(PAGE + 8, memory.parts.layout_at)]
    for at in (at for at in tensors_then_record if before[at] != after[at]):
        memory._map[at] = after[at]
        with pytest.raises(InvalidState, match="is missing"):
            Snapshot(memory)
    memory._map[PAGE] = after[PAGE]
    restored = readable(KeptMemory.adopt(os.dup(memory.descriptor), COPIES))
    assert restored is not None and restored.record["step"] == 2
    torch.testing.assert_close(restored.tensors(), tensors(2), rtol=0, atol=0)


@pytest.mark.parametrize("part", ["tensors", "record"])
def test_corrupt_snapshot_is_rejected(part: str) -> None:
    buffer = SnapshotBuffer.create(Allocator(), plan(tensors(0)), 500)
    assert readable(buffer.memory) is None
    write(buffer, tensors(1), 1)
    assert readable(buffer.memory) is not None
    buffer.memory._map[30 + (buffer.memory.parts.data if part == "tensors" else PAGE)] ^= 1
    assert readable(buffer.memory) is None


def test_record_that_fits_leaves_room_for_the_checksum_and_the_mark_of_nan() -> None:
    source = {"model.a": torch.full((3,), math.nan), "model.b": torch.full((3,), math.nan)}
    buffer = SnapshotBuffer.create(Allocator(), plan(source), PAGE)
    largest = max(size for size in range(PAGE) if buffer.fits(plan(source), size))
    buffer.fill(source)
    buffer.commit(encode({"text": "x" * (largest - len(encode({"text": ""})))}))
    assert readable(KeptMemory.adopt(os.dup(buffer.memory.descriptor), COPIES)).record["nan"]


def test_strided_and_half_precision_round_trip() -> None:
    source = {"c": torch.randn(2, 3, 4, 5).to(memory_format=torch.channels_last), "h": torch.randn(7).bfloat16()}
    buffer = SnapshotBuffer.create(Allocator(), plan(source), 500)
    write(buffer, source, 1)
    restored = Snapshot(buffer.memory).tensors()
    assert torch.equal(restored["c"], source["c"]) and restored["c"].stride() == source["c"].stride()
    assert torch.equal(restored["h"], source["h"])


@pytest.mark.parametrize("kind", sorted(KINDS))
def test_a_checksum_finds_one_wrong_bit(kind: str) -> None:
    if kind == "xxh3":
        pytest.importorskip("xxhash")
    data = bytearray(os.urandom(10_000))
    right = checksum(memoryview(data), kind)
    assert verify_checksum(memoryview(data), right)
    data[5000] ^= 4
    assert not verify_checksum(memoryview(data), right)
    assert not verify_checksum(memoryview(data), "md17:00")


def test_memory_of_the_other_kind_is_not_adopted() -> None:
    memory = KeptMemory.create(Allocator(), TENSORS, plan(tensors(0)), 100, 2)
    with pytest.raises(InvalidState, match="another kind"):
        KeptMemory.adopt(memory.descriptor, COPIES)


# --- agreement, aliasing -------------------------------------------------------------------------------------


def test_ranks_choose_the_newest_common_state(monkeypatch: pytest.MonkeyPatch) -> None:
    def choose(own: list[Candidate], other: list[Candidate], not_before: int = 0) -> Candidate | None:
        monkeypatch.setattr(selection, "intersect", lambda mine, *_: mine & set(map(selection.identity, other)))
        return resume.newest(selection.in_all_ranks(own, {}), not_before)

    first = [
        Candidate("live", 124, "settled"),
        Candidate("snapshot", 120, "settled"),
        Candidate("snapshot", 110, "settled"),
    ]
    second = [Candidate("snapshot", 120, "settled"), Candidate("live", 123, "settled")]
    assert choose(first, second) == Candidate("snapshot", 120, "settled")
    assert choose(first, first) == first[0]
    assert choose(first, second, not_before=121) is None
    assert choose(first, []) is None
    assert choose([Candidate("snapshot", 5, path="one attempt")], [Candidate("snapshot", 5, path="another")]) is None
    around_sync = [Candidate("live", 5, "pending"), Candidate("snapshot", 5, "settled")]
    assert choose(around_sync, around_sync) == around_sync[1]
    assert choose([Candidate("snapshot", 5), Candidate("live", 5)], [Candidate("snapshot", 5)]) == Candidate("live", 5)


def test_selections_are_separate() -> None:
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    environ = {"WORLD_SIZE": "4", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(store.port)}

    def select(name: str, step: int) -> list[list[Candidate]]:
        def ask(rank: int) -> list[Candidate]:
            own = [Candidate("live", 100 + rank), Candidate("snapshot", step)]
            return selection.in_all_ranks(own, {**environ, "RANK": str(rank)}, name)

        with ThreadPoolExecutor(4) as pool:
            return list(pool.map(ask, range(4)))

    for name, step in (("a", 7), ("b", 8), ("a", 9)):
        assert select(name, step) == [[Candidate("snapshot", step)]] * 4


def test_tensors_that_share_memory_are_found() -> None:
    whole = torch.zeros(10)
    assert overlapping({"a": whole[:5], "b": whole[5:]}) is None
    assert overlapping({"a": whole[:6], "b": whole[5:]}) == ("a", "b")

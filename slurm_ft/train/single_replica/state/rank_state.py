"""Captures the small state of a rank: RNG states, data position, buffers, flags, hyperparameters, `extra` and
the modules' other state (train/state/module_state.py)."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch

from slurm_ft.train.patches.torch_internals import find_buffer
from slurm_ft.train.state import tensor_bytes
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.readback import Readback
from slurm_ft.train.state.tensor_bytes import Encoding
from slurm_ft.train.state.training_state import BUFFER, DATA, OWN_VALUES, RNG, TrainingState

Items = dict[str, bytes]
ERROR = "error"
EXTRA = "extra."
LARGE = "large."
"""Name prefixes for the state of an `extra` object, and for a sample of one that is too large to copy at each step."""
MODULE = "module:"
"""Follows one of these prefixes for a module's state. A large one has an empty item instead of a sample."""
MAX_BYTES = 1 << 20
"""The limit for all buffers together, for the modules' other state together, and for the floating-point tensors of one
`extra` object. Of anything beyond it, a just-in-time checkpoint has one value for all ranks."""
MAX_COPIED_BYTES = 1 << 30
"""The limit for copies of the modules' large state on their device, where more might not fit."""
Split = tuple[bytes, list[torch.Tensor]]


class Captured(NamedTuple):
    items: Items
    sample: bytes
    large_modules: dict[str, Split]
    """The modules' state that `items` omits, if it was copied."""


class _Buffer:
    """The buffer with a name in `TrainingState.tensors`."""

    def __init__(self, sources: TrainingState, name: str) -> None:
        self._models = sources.modules
        _, index, *self._owners, self._name = name.split(".")
        self._index = int(index)
        self._view: torch.Tensor | None = None

    def tensor(self) -> torch.Tensor:
        """Looks it up each time, because a module may assign a new tensor to it, or be replaced itself."""
        return find_buffer(self._models[self._index], self._owners, self._name)

    def view(self) -> torch.Tensor:
        """Returns its bytes. Making a view costs far more than checking that the last one still has this memory."""
        tensor = self.tensor()
        view = self._view
        if view is None or not tensor_bytes.has_memory(tensor, view):
            view = self._view = tensor_bytes.as_bytes(tensor)
        return view


class RankState:
    def __init__(self, sources: TrainingState) -> None:
        self._sources = sources
        self._modules = sources.module_state
        self.buffer_names: list[str] = []
        total = 0
        buffers = {name: t for name, t in sources.initial_tensors().items() if name.startswith(BUFFER)}
        for name in sorted(buffers, key=lambda name: buffers[name].nbytes):
            total += buffers[name].nbytes
            if total <= MAX_BYTES and tensor_bytes.is_dense(buffers[name]):
                self.buffer_names.append(name)
        self._buffers = {name: _Buffer(sources, name) for name in self.buffer_names}

    def capture(self) -> Items:
        """Returns the state, with that of the modules however large it is. Not for use at each step."""
        captured = self.start_capture(copies_large=True).result()
        large = {EXTRA + MODULE + name: tensor_bytes.pack(*split) for name, split in captured.large_modules.items()}
        return captured.items | large

    def start_capture(self, sampled: Sequence[torch.Tensor] = (), copies_large: bool = False) -> Readback[Captured]:
        """Does not wait for the device. It also takes a sample of the tensors in `sampled`.

        The items are only ERROR if that fails, because this rank must still take part in the exchange.
        """
        copies: dict[str, Split] = {}
        try:
            small, large = self._module_states()
            encodings = self._encodings() | small
            buffers = {name: buffer.view() for name, buffer in self._buffers.items()}
            copies = _copied(large) if copies_large else {}
        except Exception as error:
            message = f"the training state cannot be serialized ({type(error).__name__}: {error})".encode()
            encodings = {ERROR: Encoding([], lambda _: message)}
            buffers = {}
        views = [view for encoding in encodings.values() for view in encoding.views]
        encoders = [(name, encoding.encode, len(encoding.views)) for name, encoding in encodings.items()]
        buffer_names = list(buffers)

        def decode(raw: list[bytes]) -> Captured:  # it must not keep the tensors alive
            remaining = iter(raw)
            items = {name: encode(list(itertools.islice(remaining, count))) for name, encode, count in encoders}
            items.update(zip(buffer_names, remaining, strict=False))
            return Captured(items, sample=b"".join(remaining), large_modules=copies)

        return Readback([*views, *buffers.values(), *tensor_bytes.sample_views(sampled)], decode)

    def _encodings(self) -> dict[str, Encoding]:
        values = self._sources.own_values()
        encodings = {name: tensor_bytes.packing(*tensor_bytes.split(value)) for name, value in values.items()}
        for name, part in self._sources.extra.items():
            data, tensors = tensor_bytes.split(part.state_dict())
            if sum(tensor.nbytes for tensor in tensors if tensor.is_floating_point()) > MAX_BYTES:
                encodings[LARGE + name] = Encoding(tensor_bytes.sample_views([max(tensors, key=torch.numel)]))
            else:
                encodings[EXTRA + name] = tensor_bytes.packing(data, tensors)
        return encodings

    def _module_states(self) -> tuple[dict[str, Encoding], dict[str, Split]]:
        """Returns the encodings of the modules' items, and the state that is too large for one."""
        encodings = {}
        large = {}
        total = 0
        for name, value in self._modules.values().items():
            data, tensors = tensor_bytes.split(value)
            tensor_bytes.require_plain(tensors)
            size = len(data) + sum(tensor.nbytes for tensor in tensors)
            if total + size <= MAX_BYTES:
                total += size
                encodings[EXTRA + MODULE + name] = tensor_bytes.packing(data, tensors)
            else:
                encodings[LARGE + MODULE + name] = Encoding([])
                large[name] = data, tensors
        return encodings, large

    def large(self, items: Items, modules: Mapping[str, Split] | None = None) -> dict[str, Any]:
        """Returns the current state of what `items` omits. `modules` has earlier copies to use instead."""
        if modules is None:
            modules = self._module_states()[1]
        extra = {name: part.state_dict() for name, part in self._sources.extra.items() if LARGE + name in items}
        return extra | {MODULE + name: split for name, split in modules.items()}

    def load_large(self, large: Mapping[str, Any]) -> None:
        for name in large.keys() & self._sources.extra.keys():
            self._sources.extra[name].load_state_dict(large[name])
        names = [name for name in self._modules.names if MODULE + name in large]
        self._modules.load({name: tensor_bytes.join(*large[MODULE + name]) for name in names})

    def restore(self, items: Items) -> None:
        self._sources.position.load_state_dict(tensor_bytes.unpack(items[DATA]))
        self.load(items)

    def load(self, items: Items) -> None:
        """Loads everything but the data position, which can be restored only once."""
        for name, part in self._sources.extra.items():
            if EXTRA + name in items:
                part.load_state_dict(tensor_bytes.unpack(items[EXTRA + name]))
        for name, buffer in self._buffers.items():
            tensor_bytes.fill(buffer.tensor(), items[name])
        modules = [name for name in self._modules.names if EXTRA + MODULE + name in items]
        self._modules.load({name: tensor_bytes.unpack(items[EXTRA + MODULE + name]) for name in modules})
        names = [name for name in OWN_VALUES if name in items and name != DATA]
        self._sources.load_own_values({name: tensor_bytes.unpack(items[name]) for name in names})


def extra_names(items: Items) -> set[str]:
    names = (name for name in items if name.startswith((EXTRA, LARGE)) and not is_of_module(name))
    return {name.partition(".")[2] for name in names}


def is_of_module(name: str) -> bool:
    return name.startswith((EXTRA + MODULE, LARGE + MODULE))


def _copied(states: dict[str, Split]) -> dict[str, Split]:
    """Copies the tensors on their device, because the next forward pass may change them."""
    copies = {}
    total = 0
    for name, (data, tensors) in states.items():
        size = sum(tensor.nbytes for tensor in tensors)
        if total + size <= MAX_COPIED_BYTES:
            total += size
            tensors = [tensor.clone() for tensor in tensors]
        copies[name] = data, tensors
    return copies


def advance(own: Items, writer_before: Items, writer_after: Items, strict: bool) -> Items:
    """Returns a rank's state at a commit. `own` and `writer_before` are from that commit's exchange, and `writer_after`
    is the state of the rank that made the commit.

    Only an update lies in between. What it changed in the writer, such as a scheduler, it changed equally in all. With
    `strict`, raises InvalidState instead of assuming that for an object that differed from the writer's. That may
    happen for some ranks only.
    """
    for items in (own, writer_before, writer_after):
        if ERROR in items:
            raise InvalidState(items[ERROR].decode())
    changed = {name: value for name, value in writer_after.items() if writer_before.get(name) != value}
    # A module's state may grow too large for an item, in the update or in some ranks only. Then the writer's is used.
    outgrown = {name for name in writer_before.keys() - writer_after.keys() if is_of_module(name)}
    own = {name: value for name, value in own.items() if name not in outgrown}
    for name in writer_after:
        if is_of_module(name) and name not in own:
            changed[name] = writer_after[name]
            continue
        if own.get(name) == writer_before.get(name):
            continue
        if strict and name.startswith(LARGE):
            raise InvalidState(f"`{name.removeprefix(LARGE)}` is large and differs between ranks")
        if strict and name in changed and not name.startswith(BUFFER):
            raise InvalidState(f"a rank failed during an update that changes its own `{name.removeprefix(EXTRA)}`")
        if name == RNG:  # ranks must not end up with the same random numbers
            changed.pop(name, None)
    return own | changed

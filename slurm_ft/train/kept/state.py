"""What a training's state is made of, and from which state all ranks of a replica go on.

`Sources` gives the tensors as they are (the own shard of a DTensor), and can put other memory under a tensor without
anybody who holds that tensor noticing: parameter, optimizer and model go on with the same objects.

Of torchft's DiLoCo the parameters of the last synchronisation belong to it, the outer optimizers' states, and how many
inner steps have been done since; of LocalSGD that number alone. Field names are those of torchft 0.2.0.

Peers send each other this rank's own shards, with no collective, no hook and no copy. A shard is a plain tensor, so
nothing of one replica's process groups goes to another.
"""

from __future__ import annotations

import array
import json
import os
import random
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import torch
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_map

from slurm_ft.keeper.client import KeeperClient
from slurm_ft.keeper.memory_format import FORMAT
from slurm_ft.keeper.protocol import close_all
from slurm_ft.train.kept.memory import Entry

State = dict[str, Any]
BUFFER = "buffer."
"""How the names of buffers begin. A forward pass may write them (BatchNorm does), at any time: they are never kept
as live views but copied, and copied at once."""
Part = Any
"""An object with `state_dict()` and `load_state_dict(state)`."""


def local(tensor: torch.Tensor) -> torch.Tensor:
    """The tensor whose memory it is: a DTensor's own shard, the very object."""
    return tensor._local_tensor if isinstance(tensor, DTensor) else tensor


def module_buffers(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """The buffers that are state, by name."""
    found: dict[str, torch.Tensor] = {}
    for prefix, inner in module.named_modules():
        for name, buffer in inner.named_buffers(recurse=False):
            if name not in inner._non_persistent_buffers_set:
                found[f"{prefix}.{name}" if prefix else name] = buffer
    return found


def counts_on_host(optimizer: torch.optim.Optimizer, parameter: torch.Tensor) -> bool:
    """Does the optimizer count this parameter's steps on the host? torch does unless it is capturable or fused."""
    groups = [group for group in optimizer.param_groups if any(parameter is other for other in group["params"])]
    return not any(group.get("capturable") or group.get("fused") for group in groups)


def parameters_of(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


class Sources:
    """Where the parts of a state are. `tensors` is asked again each time: a dict, or a function that gives one."""

    def __init__(
        self,
        modules: Iterable[torch.nn.Module],
        optimizers: Iterable[torch.optim.Optimizer],
        tensors: Callable[[], Mapping[str, torch.Tensor]] = dict,
        extra: Mapping[str, Part] | None = None,
    ) -> None:
        self.modules, self.optimizers = list(modules), list(optimizers)
        self.extra_tensors, self.extra = tensors, dict(extra or {})

    def given(self) -> dict[str, torch.Tensor]:
        """The tensors that are there from the start, and by which one model is told from another."""
        found = {f"tensor.{name}": tensor for name, tensor in self.extra_tensors().items()}
        for index, module in enumerate(self.modules):
            found |= {f"model.{index}.{name}": tensor for name, tensor in module.named_parameters()}
            found |= {f"{BUFFER}{index}.{name}": tensor for name, tensor in module_buffers(module).items()}
        return found

    def optimizer_tensors(self) -> dict[str, torch.Tensor]:
        """Those that optimizers make in their first step, as far as they are there."""
        found = {}
        for index, optimizer in enumerate(self.optimizers):
            for number, parameter in enumerate(parameters_of(optimizer)):
                for key, value in optimizer.state.get(parameter, {}).items():
                    if isinstance(value, torch.Tensor):
                        found[f"optimizer.{index}.{number}.{key}"] = value
        return found

    def tensors(self) -> dict[str, torch.Tensor]:
        return self.given() | self.optimizer_tensors()

    def forms(self) -> list[tuple[str, str, tuple[int, ...]]]:
        """Names, types and (local) shapes of the given tensors, and how many parameters each optimizer has."""
        forms = [
            (name, str(tensor.dtype).removeprefix("torch."), tuple(local(tensor).shape))
            for name, tensor in self.given().items()
        ]
        for index, optimizer in enumerate(self.optimizers):
            kind = type(optimizer).__qualname__
            forms.append((f"optimizer.{index}", kind, tuple(len(g["params"]) for g in optimizer.param_groups)))
        return forms

    def make(self, entry: Entry, view: torch.Tensor, to_device: bool = False) -> None:
        """Give an optimizer the state tensor that it had in another process; with `to_device` where it would have
        made it: a count of steps stays on the host unless the optimizer counts on the GPU."""
        kind, index, number, key = entry.name.split(".", 3)
        assert kind == "optimizer"
        optimizer = self.optimizers[int(index)]
        parameter = parameters_of(optimizer)[int(number)]
        value = view
        if to_device and not (key == "step" and counts_on_host(optimizer, parameter)):
            value = view.to(local(parameter).device)
        if entry.sharded and isinstance(parameter, DTensor):
            value = DTensor.from_local(
                value, parameter.device_mesh, parameter.placements, shape=parameter.shape, stride=parameter.stride()
            )
        optimizer.state[parameter][key] = value

    def moved(self) -> None:
        """Other memory was put under parameters: tell FSDP, which remembers where its shards are."""
        for module in self.modules:
            for inner in module.modules():
                if hasattr(inner, "_get_fsdp_state"):
                    for group in inner._get_fsdp_state()._fsdp_param_groups:
                        for parameter in group.fsdp_params:
                            parameter.reset_sharded_param()

    def record(self) -> State:
        return {
            "rng": random_states(),
            "groups": [
                [{key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups]
                for optimizer in self.optimizers
            ],
            "plain": [
                [
                    [number, key, value]
                    for number, parameter in enumerate(parameters_of(optimizer))
                    for key, value in optimizer.state.get(parameter, {}).items()
                    if not isinstance(value, torch.Tensor)
                ]
                for optimizer in self.optimizers
            ],
            "extra": {name: part.state_dict() for name, part in self.extra.items()},
        }

    def load_record(self, record: State) -> None:
        """Raises ValueError when the record is of other optimizers or other extra parts."""
        if set(record["extra"]) != set(self.extra):
            names = sorted(set(record["extra"]) ^ set(self.extra))
            raise ValueError(f"the kept state has other extra parts: {', '.join(names)}")
        for optimizer, groups, plain in zip(self.optimizers, record["groups"], record["plain"], strict=True):
            for group, kept in zip(optimizer.param_groups, groups, strict=True):
                group.update(kept)
            parameters = parameters_of(optimizer)
            for number, key, value in plain:
                optimizer.state[parameters[number]][key] = value
        for name, part in self.extra.items():
            part.load_state_dict(record["extra"][name])
        load_random_states(record["rng"])


def put_under(tensor: torch.Tensor, view: torch.Tensor, copy: bool) -> None:
    """From now on `tensor` is this memory; with `copy` its values go there first."""
    own = local(tensor)
    with torch.no_grad():
        if copy:
            view.copy_(own)
        own.data = view


def is_under(tensor: torch.Tensor, view: torch.Tensor) -> bool:
    return local(tensor).data_ptr() == view.data_ptr() or not view.numel()


def random_states() -> State:
    """Of Python, of numpy where it is imported, of torch on the CPU and on this rank's GPU."""
    version, words, gauss = random.getstate()
    states: State = {
        "python": [version, array.array("I", words).tobytes(), gauss],
        "torch": torch.get_rng_state().numpy().tobytes(),
    }
    numpy = sys.modules.get("numpy")
    if numpy is not None:
        kind, keys, *rest = numpy.random.get_state()
        states["numpy"] = [kind, keys.tobytes(), *rest]
    if torch.cuda.is_initialized():
        states["cuda"] = torch.cuda.get_rng_state().numpy().tobytes()
    return states


def load_random_states(states: State) -> None:
    version, words, gauss = states["python"]
    random.setstate((version, tuple(array.array("I", words)), gauss))
    torch.set_rng_state(torch.frombuffer(bytearray(states["torch"]), dtype=torch.uint8))
    if "numpy" in states:
        import numpy

        kind, keys, *rest = states["numpy"]
        state: Any = (kind, numpy.frombuffer(keys, dtype=numpy.uint32), *rest)
        numpy.random.set_state(state)
    if "cuda" in states and torch.cuda.is_available():
        torch.cuda.set_rng_state(torch.frombuffer(bytearray(states["cuda"]), dtype=torch.uint8))


def fragments(sync: Any) -> list[Any]:
    return list(getattr(sync, "_fragments", ()))


def sync_tensors(sync: Any, others: Callable[[], Mapping[str, torch.Tensor]]) -> Callable[[], dict[str, torch.Tensor]]:
    """A function that gives the parameters of the last synchronisation, by name, and the `others`."""

    def tensors() -> dict[str, torch.Tensor]:
        originals = {
            f"original.{fragment._fragment_id}.{name}": tensor
            for fragment in fragments(sync)
            for name, tensor in fragment.original_parameters.items()
        }
        return originals | dict(others())

    return tensors


def in_flight(sync: Any) -> bool:
    """Is a reduction under way? Its results would be lost with the process, so the state is not whole."""
    return any(fragment._allreduce_work for fragment in fragments(sync))


class ManagerPart:
    """A Manager's counters and lineage. Without the lineage, a restored replica would heal from a peer needlessly."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager

    def state_dict(self) -> dict[str, int]:
        return {**self._manager.state_dict(), "lineage": getattr(self._manager, "lineage", 0)}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._manager.load_state_dict(state)


class SyncPart:
    """How far a DiLoCo or LocalSGD is within its interval."""

    def __init__(self, sync: Any) -> None:
        self._sync = sync

    def state_dict(self) -> dict[str, int]:
        return {"local_step": int(self._sync._local_step)}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._sync._local_step = state["local_step"]


LIVE, SNAPSHOT, NONE = "live", "snapshot", "none"
NEIGHBOUR = "neighbour"
"""What is said of a snapshot that another host has held."""
WITHIN = timedelta(seconds=120)


class Candidate(NamedTuple):
    """One state that a rank could go on from. `mark` tells states of one step apart (see Snapshot)."""

    source: str
    step: int
    mark: str = ""


def choose(offers: Sequence[Sequence[Candidate]], newer_than: int = -1) -> Candidate | None:
    """The newest state that every rank has, live before snapshot; None when there is none above `newer_than`.

    Whether it is live or a snapshot may differ between ranks; what is given is the first rank's.
    """
    if not offers:
        return None
    common = set.intersection(*({(offer.step, offer.mark) for offer in rank} for rank in offers))
    able = [offer for offer in offers[0] if (offer.step, offer.mark) in common and offer.step > newer_than]
    return max(able, key=lambda offer: (offer.step, offer.mark, offer.source == LIVE), default=None)


def mine(offers: Sequence[Candidate], chosen: Candidate) -> Candidate:
    """The chosen state as this rank has it, live if it can be."""
    same = [offer for offer in offers if (offer.step, offer.mark) == (chosen.step, chosen.mark)]
    return min(same, key=lambda offer: offer.source != LIVE)


def exchange(offers: Sequence[Candidate], environ: Mapping[str, str], name: str = "") -> list[list[Candidate]]:
    """The offers of all ranks for the training of this name, this one's among them. Raises what torch's store raises
    when a rank does not come."""
    rank, ranks = int(environ.get("RANK", "0")), int(environ.get("WORLD_SIZE", "1"))
    if ranks == 1:
        return [list(offers)]
    from torch.distributed import TCPStore

    store = TCPStore(environ["MASTER_ADDR"], int(environ["MASTER_PORT"]), is_master=False, timeout=WITHIN)
    keys = [f"slurm_ft/kept/{name}/{number}" for number in range(ranks)]
    store.set(keys[rank], json.dumps(offers))
    return [[Candidate(*offer) for offer in json.loads(store.get(key))] for key in keys]


CLAIM_WITHIN = 30.0
"""Seconds for which the process before is waited for. The agent starts a rank only when the one before is gone."""
ROOM = 64 * 1024
"""Bytes that a record may grow by."""


class KeptName:
    """One name at the keeper. `why` collects reasons, in words, for which there is nothing to go on from."""

    def __init__(self, client: KeeperClient, name: str, sources: Sources, digest: str, why: list[str]) -> None:
        self.client, self.name, self.sources, self.why = client, name, sources, why
        self._digest = digest
        self.neighbour = ""
        """The host that held what was claimed, where it was not this one."""

    def claim(self, both: bool = False) -> list[int]:
        """The descriptors of what is held for us; none when there is nothing of use, which is given back. With `both`
        a neighbour gives two snapshots, not the newest alone.

        Raises KeeperRefused when its owner lives on, OSError when the keeper is gone.
        """
        word = self.name.rpartition(".")[2]
        found = self.client.get(self.name, claim=True, wait=CLAIM_WITHIN, both=both)
        if found is None:
            self.why.append(f"no {word} state is held")
            return []
        self.neighbour = found.neighbor
        wait_for_gpu_teardown(found.owner)
        if found.meta == self._meta:
            return found.descriptors
        close_all(found.descriptors)
        self.why.append(f"the {word} state that is held is of another model or another version of slurm-ft")
        self.drop()
        return []

    def put(self, descriptors: Iterable[int]) -> None:
        self.client.put(self.name, self._meta, list(descriptors))

    def drop(self) -> None:
        self.client.drop(self.name)

    @property
    def _meta(self) -> dict[str, object]:
        return {"format": FORMAT, "digest": self._digest}


def on_gpu(tensor: torch.Tensor) -> bool:
    return bool(local(tensor).device.type == "cuda")


def sharded(tensors: Mapping[str, torch.Tensor]) -> set[str]:
    return {name for name, tensor in tensors.items() if isinstance(tensor, DTensor)}


def wait_for_gpu_teardown(pid: int, within: float = 10.0) -> None:
    """On ROCm: until the kernel has taken the queues of a process that ended from the GPU, which it does by itself
    some time after. Until then work of the dead process may still write. Unproven on hardware."""
    deadline = time.monotonic() + within
    while os.path.exists(f"/sys/class/kfd/kfd/proc/{pid}") and time.monotonic() < deadline:
        time.sleep(0.01)


def own_shard(value: Any) -> Any:
    """A tensor's own shard, sharing its memory; anything else as it is."""
    if isinstance(value, DTensor):
        return value.to_local().detach()
    return value.detach() if isinstance(value, torch.Tensor) else value


def _tensors(part: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Parameters and the buffers that are state, by name."""
    return dict(part.named_parameters()) | module_buffers(part)


def model_state(part: torch.nn.Module) -> State:
    """This rank's shards of a module, by name."""
    with torch.no_grad():
        return {name: own_shard(tensor) for name, tensor in _tensors(part).items()}


def load_model_state(part: torch.nn.Module, state: State) -> None:
    """Raises ValueError when the state is of another model."""
    own = _tensors(part)
    if own.keys() != state.keys():
        names = ", ".join(sorted(own.keys() ^ state.keys())[:5])
        raise ValueError(f"the peer trains another model; the first differences: {names}")
    with torch.no_grad():
        for name, tensor in own.items():
            own_shard(tensor).copy_(state[name])


def optimizer_state(optimizer: torch.optim.Optimizer) -> State:
    """What `optimizer.state_dict()` gives, with this rank's shards."""
    with torch.no_grad():
        state: State = tree_map(own_shard, optimizer.state_dict())
    return state


def load_optimizer_state(optimizer: torch.optim.Optimizer, state: State) -> None:
    """Load it into an optimizer over the same parameters, whether or not it has made a step."""
    parameters = parameters_of(optimizer)
    wrapped = {
        number: {key: _as_sharded(value, parameters[number]) for key, value in entries.items()}
        for number, entries in state["state"].items()
    }
    optimizer.load_state_dict({**state, "state": wrapped})


def _as_sharded(value: Any, parameter: torch.Tensor) -> Any:
    """A shard of an optimizer's tensor as the DTensor that its parameter is."""
    if not isinstance(parameter, DTensor) or not isinstance(value, torch.Tensor):
        return value
    if value.shape != parameter.to_local().shape:  # a count of steps, say
        return value
    return DTensor.from_local(
        value.to(parameter.device),
        parameter.device_mesh,
        parameter.placements,
        run_check=False,
        shape=parameter.shape,
        stride=parameter.stride(),
    )

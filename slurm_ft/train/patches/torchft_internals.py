"""Views that give public names to the private attributes of torchft's objects, and a parser of its status page."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any, Generic, TypeVar

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import assign

T = TypeVar("T")


class _View:
    def __init__(self, target: Any) -> None:
        self.target = target


class _Attribute(Generic[T]):
    """Reads and writes one attribute of a view's target."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, view: _View, owner: type) -> T:
        value: T = getattr(view.target, self._name)
        return value

    def __set__(self, view: _View, value: T) -> None:
        assign(view.target, self._name, value)


class ManagerView(_View):
    """The private attributes of a Manager."""

    client = _Attribute[Any]("_client")
    commit_failures = _Attribute[int]("_commit_failures")
    full_state_dict = _Attribute[Any]("_manager_state_dict")
    logger = _Attribute[Any]("_logger")
    max_retries: _Attribute[int | None] = _Attribute("_max_retries")
    min_replica_size = _Attribute[int]("_min_replica_size")
    pending_state_dict = _Attribute[Any]("_pending_state_dict")
    process_group = _Attribute[Any]("_pg")
    quorum_future = _Attribute[Any]("_quorum_future")
    quorum_id = _Attribute[int]("_quorum_id")
    participants = _Attribute[int]("_participating_replica_world_size")
    rank = _Attribute[int]("_group_rank")
    store = _Attribute[Any]("_store")
    ranks_per_replica = _Attribute[int]("_group_world_size")
    transport = _Attribute[Any]("_checkpoint_transport")
    use_async_quorum = _Attribute[bool]("_use_async_quorum")

    @property
    def replica_id(self) -> str:
        """The ID under which the Lighthouse knows this replica, including the UUID."""
        return str(self.logger._replica_id)

    @property
    def timeouts(self) -> dict[str, float]:
        """The Manager's timeouts by argument name, and that of its process group, in seconds."""
        names = ("timeout", "quorum_timeout", "connect_timeout")
        values = {name: getattr(self.target, f"_{name}", None) for name in names}
        values["process_group"] = getattr(self.process_group, "_timeout", None)
        return {name: value.total_seconds() for name, value in values.items() if isinstance(value, timedelta)}


class FragmentView(_View):
    """A model fragment of DiLoCo. Its `original_parameters` are the weights of the last sync step."""

    delay = _Attribute[int]("_fragment_sync_delay")
    gradients = _Attribute[Any]("_grads")
    index = _Attribute[int]("_fragment_id")
    local_parameters = _Attribute[Any]("_local_parameters")
    manager = _Attribute[Any]("_manager")
    module = _Attribute[Any]("_model_fragment")
    original_parameters = _Attribute[Any]("original_parameters")
    outer_optimizer = _Attribute[Any]("_outer_optimizer")
    pending_work = _Attribute[Any]("_allreduce_work")
    quantizes = _Attribute[bool]("should_quantize")
    restore_parameters = _Attribute[Any]("restore_parameters")
    save_parameters = _Attribute[Any]("save_parameters")


class SyncView(_View):
    """The private attributes of a DiLoCo or LocalSGD."""

    manager = _Attribute[Any]("_manager")
    inner_optimizer = _Attribute[Any]("_local_optimizer")
    model = _Attribute[Any]("_model")
    """LocalSGD only."""
    interval = _Attribute[int]("_sync_every")
    """Training steps between two sync steps."""
    local_step = _Attribute[int]("_local_step")
    """Training steps since the last sync step."""
    step_hook = _Attribute[Any]("_step_post_hook")
    """The optimizer post-step hook, which counts a training step and synchronizes when the interval is over."""

    @property
    def original_step_hook(self) -> Callable[..., None]:
        """`step_hook` as the class defines it, without the patches on this instance."""
        hook: Callable[..., None] = type(self.target)._step_post_hook.__get__(self.target)
        return hook

    @property
    def delay(self) -> int:
        """Training steps between the start of DiLoCo's all-reduce and its commit; 0 for LocalSGD."""
        return int(getattr(self.target, "_fragment_sync_delay", 0))

    def skip_to_sync(self) -> None:
        """Makes the next optimizer step start the all-reduce."""
        self.local_step = max(self.interval - self.delay - 1, 0)


def fragments(sync: Any) -> list[FragmentView]:
    """Returns the fragments of a DiLoCo, and an empty list for a LocalSGD or None."""
    return [FragmentView(fragment) for fragment in getattr(sync, "_fragments", ())]


def inner_group(group: Any) -> Any:
    """Returns the process group that a torchft process group wraps, or None."""
    return getattr(group, "_pg", None)


def drop_inner_group(group: Any) -> None:
    """Drops a torchft process group's reference to the group that it wraps."""
    assign(group, "_pg", None)


def was_configured(group: Any) -> bool:
    """Returns whether a torchft process group has ever begun to connect for a quorum."""
    return getattr(group, _quorum_attribute(group), None) is not None


def _quorum_attribute(group: Any) -> str:
    return "_uuid" if hasattr(group, "_uuid") else "_quorum_id"  # the latter in torchft 0.2


def rendezvous_port(group: Any) -> int | None:
    """Returns the port of the store that a process group serves for its quorums. torchft 0.2 uses the replica's."""
    while group is not None:
        store = getattr(group, "_rendezvous_store", None)
        if store is not None:
            return int(store.port)
        group = inner_group(group)
    return None


def was_aborted(group: Any) -> bool:
    """Returns whether torchft's NCCL group has been aborted. Its own `errored` would wait for the GPU."""
    return getattr(group, "_errored", None) is not None


def connect_pair(group: Any, store: Any, index: int, name: str) -> None:
    """Connects a torchft process group to one peer, outside any quorum."""
    assign(group, _quorum_attribute(group), name)
    assign(group, "_pg", group._create_pg(store, index, 2))


class ClientProxy:
    """Wraps a ManagerClient. Subclasses override `request_quorum` to see each quorum before the Manager does."""

    def __init__(self, inner: Any) -> None:
        self.inner = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def request_quorum(self, *args: Any, **kwargs: Any) -> Any:
        return self.inner._quorum(*args, **kwargs)

    def _quorum(self, *args: Any, **kwargs: Any) -> Any:
        return self.request_quorum(*args, **kwargs)


def parse_status_page(page: str) -> tuple[dict[str, int], dict[str, float]]:
    """Returns two mappings by replica ID: the steps in the last quorum, and the heartbeat ages in seconds.

    `page` is the Lighthouse's HTML status page. torchft has no API that lists the live replicas.
    """
    members = re.findall(r"<b>\s*(\S+?)\s*</b>.*?Step:\s*(-?\d+)", page, re.DOTALL)
    heartbeats = re.findall(r"([^\s>]+): seen ([\d.]+(?:e-?\d+)?)s ago", page)
    with applying("status_page"):
        # A Lighthouse that has just started shows the heading and no list items.
        if not heartbeats and ("Heartbeats" not in page or re.search(r"<li\b", page)):
            raise ValueError("the page has an unknown format")
    return {name: int(step) for name, step in members}, {name: float(age) for name, age in heartbeats}

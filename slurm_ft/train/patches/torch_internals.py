"""Accessors for private attributes and modules of torch."""

from __future__ import annotations

import contextlib
import gc
import sys
from collections.abc import Callable, Sequence
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

DYNAMO_MODULE = "torch._dynamo"
"""torch imports this slow module at the first optimizer step, so the zygote preloads it."""
EXTRA_STATE_KEY = "_extra_state"
"""Ends the key of a module's `get_extra_state()` in a `state_dict()`."""


def default_store() -> Any:
    """Returns the store of the default process group, which must be initialized."""
    return sys.modules["torch.distributed"].distributed_c10d._get_default_store()


def default_timeout() -> timedelta:
    """Returns how long the collectives of the default process group wait."""
    group = sys.modules["torch.distributed"].group.WORLD
    with contextlib.suppress(AttributeError, RuntimeError, ValueError):  # a backend of another package
        timeouts: list[timedelta] = [group._get_backend(kind).options._timeout for kind in group._device_types]
        return max(timeouts)
    return timedelta(minutes=30)


def has_captured_cuda_graph() -> bool:
    """Returns whether this process has used `torch.cuda.graph` without a stream of its own."""
    return getattr(sys.modules["torch"].cuda.graph, "default_capture_stream", None) is not None


def is_view(tensor: Any) -> bool:
    return tensor._base is not None


def write_count(tensor: Any) -> int:
    """Returns a number that grows with each operation that changes a tensor in place."""
    return int(tensor._version)


def memory_key(tensor: Any) -> tuple[int, int]:
    """Returns what a dense tensor shares with its `detach()`. Unlike an address, that also tells empty ones apart."""
    return tensor.untyped_storage()._cdata, tensor.storage_offset()


def dtensor_shard(dtensor: Any) -> Any:
    """Returns the tensor object inside a DTensor. `to_local()` may return a new view of it."""
    return dtensor._local_tensor


def dtensor_spec(dtensor: Any) -> Any:
    """Returns a DTensor's mesh, placements and shape, as its constructor takes them."""
    return dtensor._spec


def shard_offsets(tensor: Any) -> tuple[int, ...]:
    """Returns where this rank's shard begins in the whole tensor, as torch.distributed.checkpoint records it."""
    from torch.distributed.tensor import DTensor
    from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

    if not isinstance(tensor, DTensor):
        return (0,) * len(tensor.shape)
    return tuple(compute_local_shape_and_global_offset(tensor.shape, tensor.device_mesh, tensor.placements)[1])


def innermost_tensor(tensor: Any) -> Any:
    """Unwraps subclasses around one tensor, such as the weights of float8 training."""
    while hasattr(tensor, "__tensor_flatten__"):
        tensor = getattr(tensor, tensor.__tensor_flatten__()[0][0])
    return tensor


def untyped_storage(storage: Any) -> Any:
    """Returns the memory of a storage that a tensor gives to pickle. `untyped()` would warn of a deprecation."""
    return getattr(storage, "_untyped_storage", storage)


def typed_storage(storage: Any, dtype: Any) -> Any:
    """Returns what a pickled tensor is rebuilt from."""
    return sys.modules["torch"].TypedStorage(wrap_storage=storage, dtype=dtype, _internal=True)


def file_offset(tensor: Any) -> int:
    """Returns where a tensor's storage begins in the file that `torch.load` has mapped to the meta device."""
    return int(tensor.untyped_storage()._checkpoint_offset)


def has_own_buffers(module: Any) -> bool:
    return len(module._buffers) > 0


def is_persistent_buffer(module: Any, name: str) -> bool:
    return name not in module._non_persistent_buffers_set


def find_buffer(model: Any, owners: Sequence[str], name: str) -> Any:
    """A fast `get_buffer`. `owners` are the names of the modules on the way to it."""
    module = model
    try:
        for owner in owners:
            module = module._modules[owner]
        return module._buffers[name]
    except KeyError:  # a wrapper may forward attributes
        return model.get_buffer(".".join([*owners, name]))


def state_dict_authors(module: Any) -> set[str]:
    """Returns the packages whose methods and hooks produce this module's own part of a `state_dict()`."""
    methods = {"state_dict", "_save_to_state_dict"}
    classes = [kind for kind in type(module).__mro__ if not methods.isdisjoint(vars(kind))]
    hooks = [getattr(hook, "func", hook) for hook in module._state_dict_hooks.values()]  # it may be a partial
    return {str(getattr(author, "__module__", "")).partition(".")[0] for author in (*classes, *hooks)}


def has_shards(model: Any) -> bool:
    """Returns whether FSDP, tensor parallelism or ZeRO-3 manages any part of this module."""
    if any(
        hasattr(module, "_get_fsdp_state") or "_fsdp_wrapped_module" in module._modules for module in model.modules()
    ):
        return True
    return any(
        is_flat_parameter(p) or hasattr(p, "_local_tensor") or hasattr(p, "ds_tensor") for p in model.parameters()
    )


class ScalerState:
    """A GradScaler's state with the scale and the counter as tensors. Its own `state_dict` waits for the GPU twice."""

    def __init__(self, scaler: Any) -> None:
        self._scaler = scaler

    def state_dict(self) -> dict[str, Any]:
        scaler = self._scaler
        scale = getattr(scaler, "_scale", None)
        counter = getattr(scaler, "_growth_tracker", None)
        if scale is not None and counter is not None:
            stand_in = SimpleNamespace(**vars(scaler) | {"get_scale": lambda: scale})
            stand_in._get_growth_tracker = lambda: counter
            with contextlib.suppress(AttributeError, TypeError):  # a subclass or another version needs more of it
                return dict(type(scaler).state_dict(stand_in))
        return dict(scaler.state_dict())

    def load_state_dict(self, state: dict[str, Any]) -> None:
        numbers = {
            name: state[name].item() for name in ("scale", "_growth_tracker") if hasattr(state.get(name), "item")
        }
        self._scaler.load_state_dict(state | numbers)


def is_flat_parameter(parameter: Any) -> bool:
    """Returns whether FSDP1 has flattened this parameter."""
    return bool(getattr(parameter, "_is_flat_param", False) or getattr(parameter, "_fsdp_flattened", False))


def original_shapes(parameter: Any) -> list[tuple[int, ...]]:
    """Returns the shape of a parameter, or those of the parameters that FSDP1 has flattened into it."""
    return [tuple(shape) for shape in getattr(parameter, "_shapes", None) or [parameter.shape]]


def fsdp1_replica_groups(model: Any) -> dict[int, Any]:
    """Returns the process group that replicates a parameter, by its ID, under FSDP1's hybrid or no sharding."""
    groups: dict[int, Any] = {}
    for wrapper in (module for module in model.modules() if "_fsdp_wrapped_module" in module._modules):
        flat = getattr(wrapper, "_flat_param", None)
        is_unsharded = wrapper.sharding_strategy.name == "NO_SHARD"
        group = wrapper.process_group if is_unsharded else getattr(wrapper, "_inter_node_pg", None)
        if flat is not None and group is not None:
            groups |= dict.fromkeys(map(id, [flat, *(flat._params or ())]), group)
    return groups


def fsdp_param_groups(module: Any) -> list[Any]:
    state = module._get_fsdp_state()
    if hasattr(state, "_fsdp_param_groups"):
        return list(state._fsdp_param_groups)
    return [] if state._fsdp_param_group is None else [state._fsdp_param_group]  # as in torch 2.10


def fsdp_unit_parameters(model: Any) -> list[list[Any]]:
    """Returns the sharded parameters of each of a model's groups, in the order of their gradients in memory."""
    groups = dict.fromkeys(_all_fsdp_groups(model))  # several modules may share one
    return [[parameter.sharded_param for parameter in group.fsdp_params] for group in groups]


def refresh_fsdp_shards(model: Any) -> None:
    """Updates FSDP's cached references to the model's shards, after their storage was replaced."""
    for group in _all_fsdp_groups(model):
        for parameter in group.fsdp_params:
            parameter.reset_sharded_param()


def _all_fsdp_groups(model: Any) -> list[Any]:
    # fully_shard changes a module's class. Asking the class avoids the slow `Module.__getattr__`.
    wrapped = (module for module in model.modules() if hasattr(type(module), "_get_fsdp_state"))
    return [group for module in wrapped for group in fsdp_param_groups(module)]


def fsdp_meshes(model: Any) -> list[Any]:
    """Returns the data parallel mesh of each of FSDP2's groups."""
    return [group.mesh_info.mesh for group in _all_fsdp_groups(model)]


def fsdp1_reduces_gradients(wrapper: Any) -> bool:
    """Returns False within FSDP1's `no_sync`."""
    return bool(wrapper._sync_gradients)


class UnreducedFsdpGradients:
    """The gradients that FSDP2 holds back in a model after `set_requires_gradient_sync(False)`."""

    def __init__(self, model: Any) -> None:
        self._modules = [module for module in model.modules() if hasattr(type(module), "_get_fsdp_state")]
        self._groups = list(dict.fromkeys(_all_fsdp_groups(model)))

    def exist(self) -> bool:
        if any(group._partial_reduce_output is not None for group in self._groups):
            return True
        return any(self._is_held(parameter) for group in self._groups for parameter in group.fsdp_params)

    @staticmethod
    def _is_held(parameter: Any) -> bool:
        gathered = getattr(parameter, "_unsharded_param", None)
        return parameter.unsharded_accumulated_grad is not None or (gathered is not None and gathered.grad is not None)

    def reduce(self) -> None:
        """Repeats the end of the backward pass with the reduction switched on. Call it in all ranks."""
        settings = [(group.reduce_grads, group.all_reduce_grads) for group in self._groups]
        for group in self._groups:
            group.reduce_grads = group.all_reduce_grads = True
        for state in dict.fromkeys(module._get_fsdp_state() for module in self._modules):
            if state._is_root:
                self._end_backward(state)
        for group, setting in zip(self._groups, settings, strict=True):
            group.reduce_grads, group.all_reduce_grads = setting

    @staticmethod
    def _end_backward(root: Any) -> None:
        context = root._state_ctx
        was_last = context.is_last_backward
        context.is_last_backward = True  # or the training's stream would not wait for the reduction
        if hasattr(context, "manual_backward_finalization_active"):  # None between iterations. torch 2.13 lacks it
            context.manual_backward_finalization_active = False  # the callback then reduces at once, and resets this
        root._root_post_backward_final_callback()
        context.is_last_backward = was_last


def fsdp_devices(model: Any) -> list[Any]:
    """Returns the devices on which FSDP1 and FSDP2 compute the parts of this module."""
    first = [module.compute_device for module in model.modules() if "_fsdp_wrapped_module" in module._modules]
    return first + [group.device for group in _all_fsdp_groups(model)]


def trained_parameters(model: Any) -> dict[str, Any]:
    """Returns `named_parameters`, with FSDP2's shards in place of the parameters that it has gathered.

    They stay gathered after a forward pass without a backward pass, as in an evaluation.
    """
    shards = {}
    for group in _all_fsdp_groups(model):
        for parameter in () if group.is_sharded else group.fsdp_params:
            place = parameter._module_info
            shards[id(getattr(place.module, place.param_name))] = parameter.sharded_param
    return {name: shards.get(id(parameter), parameter) for name, parameter in model.named_parameters()}


def reshard(model: Any) -> None:
    """Has FSDP2 gather all parameters again in the next forward pass. Call it in all ranks."""
    for module in model.modules():
        if hasattr(module, "_get_fsdp_state"):
            module.reshard()


def has_open_data_loader() -> bool:
    """Returns whether an iterator over a DataLoader exists. It looks at all objects, so call it only once."""
    from torch.utils.data.dataloader import _BaseDataLoaderIter

    return any(issubclass(type(value), _BaseDataLoaderIter) for value in gc.get_objects())


def is_within_data_loader() -> bool:
    """Returns whether a pass over a DataLoader with a length has begun, and not ended. It looks at all objects."""
    from torch.utils.data.dataloader import _BaseDataLoaderIter

    for value in gc.get_objects():
        with contextlib.suppress(AttributeError, TypeError, NotImplementedError):  # it has no length
            if issubclass(type(value), _BaseDataLoaderIter) and 0 < value._num_yielded < len(value):
                return True
    return False


def map_tensors(function: Callable[[Any], Any], tree: Any) -> Any:
    """Returns a copy of nested containers with `function` applied to each tensor."""
    from torch import Tensor

    return map_leaves(Tensor, function, tree)


def map_leaves(kind: type, function: Callable[[Any], Any], tree: Any) -> Any:
    """Returns a copy of nested containers with `function` applied to each value of this type."""
    from torch.utils._pytree import tree_map_only

    return tree_map_only(kind, function, tree)


def read_checkpoint_metadata(path: str) -> Any:
    """Returns the metadata of the distributed checkpoint at a path or URL."""
    from torch.distributed.checkpoint._fsspec_filesystem import FsspecReader

    return FsspecReader(path).read_metadata()


def checkpoint_names(model: Any, name: str) -> set[str]:
    """Returns a parameter's keys in a distributed checkpoint, which omit the prefixes of wrappers such as DDP."""
    from torch.distributed.checkpoint.state_dict import _get_fqns

    return set(_get_fqns(model, name))


def runs_collective(function: Callable[[], Any]) -> bool:
    """Calls a function, and returns whether it has run a collective. torch's CommDebugMode takes a second to import."""
    from torch.distributed.tensor import DTensor
    from torch.utils._python_dispatch import TorchDispatchMode

    namespaces = set()

    class Recorder(TorchDispatchMode):  # type: ignore[misc]
        def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            if DTensor in types:  # it then runs its local operators and collectives, which come here
                return NotImplemented
            namespaces.add(operator.namespace)
            return operator(*args, **(kwargs or {}))

    with Recorder():
        function()
    return any("c10d" in name or name == "_dtensor" for name in namespaces)

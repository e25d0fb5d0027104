"""Accessors for private attributes and modules of torch."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

DYNAMO_MODULE = "torch._dynamo"
"""torch imports this slow module at the first optimizer step, so the zygote preloads it."""


def default_store() -> Any:
    """Returns the store of the default process group, which must be initialized."""
    return sys.modules["torch.distributed"].distributed_c10d._get_default_store()


def dtensor_shard(dtensor: Any) -> Any:
    """Returns the tensor object inside a DTensor. `to_local()` may return a new view of it."""
    return dtensor._local_tensor


def dtensor_spec(dtensor: Any) -> Any:
    """Returns a DTensor's mesh, placements and shape, as its constructor takes them."""
    return dtensor._spec


def is_persistent_buffer(module: Any, name: str) -> bool:
    return name not in module._non_persistent_buffers_set


def is_flat_parameter(parameter: Any) -> bool:
    """Returns whether FSDP1 has flattened this parameter."""
    return bool(getattr(parameter, "_is_flat_param", False) or getattr(parameter, "_fsdp_flattened", False))


def fsdp_param_groups(module: Any) -> list[Any]:
    state = module._get_fsdp_state()
    if hasattr(state, "_fsdp_param_groups"):
        return list(state._fsdp_param_groups)
    return [] if state._fsdp_param_group is None else [state._fsdp_param_group]  # as in torch 2.10


def refresh_fsdp_shards(model: Any) -> None:
    """Updates FSDP's cached references to the model's shards, after their storage was replaced."""
    for module in model.modules():
        if hasattr(module, "_get_fsdp_state"):
            for group in fsdp_param_groups(module):
                for parameter in group.fsdp_params:
                    parameter.reset_sharded_param()


def map_tensors(function: Callable[[Any], Any], tree: Any) -> Any:
    """Returns a copy of nested containers with `function` applied to each tensor."""
    from torch import Tensor
    from torch.utils._pytree import tree_map_only

    return tree_map_only(Tensor, function, tree)


def read_checkpoint_metadata(path: str) -> Any:
    """Returns the metadata of the distributed checkpoint at a path or URL."""
    from torch.distributed.checkpoint._fsspec_filesystem import FsspecReader

    return FsspecReader(path).read_metadata()


def checkpoint_names(model: Any, name: str) -> set[str]:
    """Returns a parameter's keys in a distributed checkpoint, which omit the prefixes of wrappers such as DDP."""
    from torch.distributed.checkpoint.state_dict import _get_fqns

    return set(_get_fqns(model, name))

"""Lists the private names of torch, torchft and torchtitan that slurm-ft uses. Importable without them.

runtime/guards/libraries.py checks them at the start of a training.

A key is a module, or `module:class`. `a|b` stands for a name that differs between the supported versions.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Iterator, Mapping
from types import FunctionType
from typing import Any

FSDP1 = "torch.distributed.fsdp"
FSDP2 = "torch.distributed.fsdp._fully_shard"

NEEDED = {
    "torchft._torchft:ManagerClient": "_quorum",
    "torchft.ddp:DistributedDataParallel": "_comm_hook",
    "torchft.manager:Manager": """
        _apply_pending_state_dict _checkpoint_transport _client _commit_failures _connect_timeout _group_rank
        _group_world_size _load_state_dict_fns _logger _manager _manager_state_dict _max_retries _min_replica_size
        _participating_replica_world_size _pending_state_dict _pg _quorum_future _quorum_id _quorum_timeout _replica_id
        _store _timeout _use_async_quorum _user_state_dicts
    """,
    "torchft.manager:_ManagerLogger": "_replica_id",
    "torchft.manager:_ManagedWork": "_work",
    "torchft.process_group": "context_timeout create_store_client",
    "torchft.process_group:ProcessGroupWrapper": """
        _create_pg _opts_hook _pg _run_context _timeout _uuid|_quorum_id _wrap_work _rendezvous_store|configure
    """,
    "torchft.process_group:ProcessGroupNCCL": "_errored",
    "torchft.local_sgd:LocalSGD": """
        _local_optimizer _local_step _manager _model _perform_sync _step_post_hook _sync_every
    """,
    "torchft.local_sgd:DiLoCo": """
        _fragment_sync_delay _fragments _local_optimizer _local_step _manager _step_post_hook _sync_every
    """,
    "torchft.local_sgd:_StreamingDiLoCoFragment": """
        _allreduce_work _average_grads _clear_local_parameters _fragment_id _fragment_sync_delay _fragment_update_alpha
        _grads _local_parameters _manager _merge_parameters _model_fragment _outer_optimizer _save_grads
        _save_local_parameters
    """,
    "torch": "_C _foreach_copy_ _foreach_div_ _foreach_mul_",
    "torch:Tensor": "_base _version",
    "torch:UntypedStorage": "_cdata _checkpoint_offset",
    "torch:TypedStorage": "_untyped_storage",
    "torch._C": "_current_graph_task_id _distributed_c10d",
    "torch._C._distributed_c10d:ProcessGroup": "_device_types _get_backend",
    "torch.amp.grad_scaler:GradScaler": "_get_growth_tracker _growth_tracker _lazy_init_scale_growth_tracker _scale",
    "torch.autograd": "_engine_run_backward",
    "torch.cuda": "_lazy_call",
    "torch.distributed.checkpoint._fsspec_filesystem": "FsspecReader",
    "torch.distributed.checkpoint.state_dict": "_get_fqns",
    "torch.distributed.distributed_c10d": """
        _get_default_store _new_process_group_helper _pickler _unpickler _world set_timeout|_set_pg_timeout
    """,
    f"{FSDP1}._common_utils": "_fsdp_flattened _fsdp_wrapped_module",
    f"{FSDP1}._flat_param": "_is_flat_param _params _shapes",
    f"{FSDP1}._init_utils": "_inter_node_pg",
    f"{FSDP1}.fully_sharded_data_parallel:FullyShardedDataParallel": "_flat_param _sync_gradients",
    f"{FSDP2}._fully_shard:FSDPModule": "_get_fsdp_state",
    f"{FSDP2}._fsdp_param:FSDPParam": "_module_info _unsharded_param",
    f"{FSDP2}._fsdp_param_group:FSDPParamGroup": "_partial_reduce_output",
    f"{FSDP2}._fsdp_state:FSDPState": """
        _fsdp_param_groups|_fsdp_param_group _is_root _root_post_backward_final_callback _state_ctx
    """,
    "torch.distributed.pipelining.schedules": "_has_backward _stage _stages _step_microbatches",
    "torch.distributed.rendezvous": "_rendezvous_handlers",
    "torch.distributed.tensor:DTensor": "_local_tensor _spec",
    "torch.nn:Module": """
        _buffers _modules _non_persistent_buffers_set _save_to_state_dict _state_dict_hooks
    """,
    "torch.nn.modules.module": "_extra_state",
    "torch.nn.parallel:DistributedDataParallel": "_comm_hooks _join_config _rebuild_buckets",
    "torch.optim:Optimizer": "_optimizer_step_post_hooks",
    "torch.optim.lr_scheduler": "_schedulers",
    "torch.utils": "_python_dispatch _pytree",
    "torch.utils.data:DataLoader": "_get_iterator _iterator",
    "torch.utils.data._utils.signal_handling": "_set_worker_signal_handlers",
    "torch.utils.data.dataloader": "_BaseDataLoaderIter _num_yielded",
    "torchtitan.components.checkpoint:CheckpointManager": """
        _create_checkpoint_id _find_load_step _flattened_model_states_sd _should_save _states_to_load
    """,
    "torchtitan.components.checkpointer:CheckpointManager": """
        _create_checkpoint_id _find_load_step _flattened_model_states_sd _is_resumable_checkpoint|dcp_load
        _load_checkpoint|dcp_load _should_save _states_to_load
    """,
    "torchtitan.config.configurable": "_owner",
    "torchtitan.experiments.torchft.manager:TorchFTManager": "_manager",
}
"""The right model or a recovery depends on these."""

FOR_DIAGNOSES = {
    "torchft.manager:Manager": "_original_fr_dump_temp_file _update_fr_path",
    "torch._C._distributed_c10d": "_dump_fr_trace",
}


def missing(table: Mapping[str, str], package: str) -> list[str]:
    """Returns the names of a table that the imported modules of a package lack, each with its owner."""
    result = []
    for key, names in table.items():
        path, _, class_name = key.partition(":")
        module = sys.modules.get(path)
        if module is None or path.partition(".")[0] != package:
            continue
        owner = getattr(module, class_name, None) if class_name else module
        if class_name and _has_foreign_constructor(owner):
            continue
        known = _names_of(owner)
        result += [f"{class_name or path}.{name}" for name in names.split() if known.isdisjoint(name.split("|"))]
    return result


def _has_foreign_constructor(owner: Any) -> bool:
    """Returns whether the program has replaced `__init__`, and so hides the code that sets the attributes."""
    for base in _namespaces(owner):
        constructor = inspect.unwrap(vars(base).get("__init__", object.__init__))
        if inspect.isfunction(constructor) and constructor.__module__ != base.__module__:
            return True
    return False


@functools.cache
def _names_of(owner: Any) -> frozenset[str]:
    """Returns the attributes of a class or module, and the names in its code, such as those of its instances."""
    names = set()
    for namespace in _namespaces(owner):
        for name, value in list(vars(namespace).items()):
            names.add(name)
            kind = type(value)  # `isinstance` would make deprecated objects warn
            if kind is str:
                names.add(value)
            elif kind in (FunctionType, property, staticmethod, classmethod):
                function = inspect.unwrap(value.fget if kind is property else value)
                names.update(function.__code__.co_names if inspect.isfunction(function) else ())
    return frozenset(names)


def _namespaces(owner: Any) -> Iterator[Any]:
    if inspect.ismodule(owner):
        yield owner
        classes = [value for value in list(vars(owner).values()) if issubclass(type(value), type)]
        yield from (each for each in classes if each.__module__ == owner.__name__)
    elif owner is not None:  # our subclasses have taken the place of torchft's, and use the very names in question
        yield from (base for base in owner.__mro__ if not base.__module__.startswith("slurm_ft."))

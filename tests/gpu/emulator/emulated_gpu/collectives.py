"""Runs the NCCL collectives of torch.distributed, which a replica uses internally, over gloo."""

import threading
import warnings

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_map_only

from emulated_gpu.library import launch, leak, lib
from emulated_gpu.watchdog import Watchdog

OPERATORS = (
    "allreduce_", "broadcast_", "allgather_", "_allgather_base_", "_reduce_scatter_base_", "gather_", "scatter_",
    "barrier",
)  # fmt: skip
AVG = 1
PREMUL_SUM = 8
watchdogs = []


def host_view(tensor):
    return torch.ops.emulated_gpu.host_view(tensor.detach())


def completed_future(value):
    future = torch.futures.Future()
    future.set_result(value)
    return future


def init_process_group(backend=None, original=dist.init_process_group, **kwargs):
    """With a backend for the device alone, torch rejects CPU tensors as it does with NCCL."""
    original((backend or "nccl").replace("cuda:nccl", "nccl").replace("nccl", "cuda:gloo"), **kwargs)
    watchdogs.append(Watchdog(lambda: None))


def make_kernel(operator):
    position = [argument.name for argument in operator._schema.arguments].index("process_group")

    def kernel(*args):
        group = dist.ProcessGroup.unbox(args[position])
        on_host = dist.ProcessGroup(dist.HashStore(), group.rank(), group.size())
        backend = group._get_backend(torch.device("cuda"))
        on_host._register_backend(torch.device("cpu"), on_host.BackendType.GLOO, backend)
        host_args = tree_map_only(torch.Tensor, host_view, [*args[:position], on_host.boxed(), *args[position + 1 :]])
        if operator is torch.ops.c10d._reduce_scatter_base_.default and host_args[3].op() == PREMUL_SUM:
            host_args[3] = torch.classes.c10d.ReduceOp()  # gloo lacks it, and torchtitan's factor is 1
        averaged = operator is torch.ops.c10d.allreduce_.default and host_args[2].op() == AVG
        integers = [tensor for tensor in host_args[0] if not tensor.is_floating_point()] if averaged else []
        if integers:
            host_args[2] = torch.classes.c10d.ReduceOp()  # gloo cannot average integers

        def run():
            lib.wait_for_collectives()
            result = operator(*host_args)
            try:
                dist.Work.unbox(result[1] if isinstance(result, tuple) else result).wait()
            except RuntimeError as error:  # NCCL raises nothing in the caller
                watchdogs[-1].on_error(error)
                threading.Event().wait()
            for tensor in integers:
                tensor.div_(group.size(), rounding_mode="trunc")

        launch(run)
        work = torch._C._distributed_c10d._create_work_from_future(completed_future(args[0])).boxed()
        return (args[0], work) if len(operator._schema.returns) == 2 else work

    return kernel


def install(_):
    dist.init_process_group = init_process_group
    dist.Logger.set_runtime_stats_and_log = lambda self: None  # DDP has no timer for this device
    kernels = leak(torch.library.Library("c10d", "IMPL"))
    with warnings.catch_warnings(action="ignore"):
        for name in OPERATORS:
            kernels.impl(name, make_kernel(getattr(torch.ops.c10d, name).default), "CUDA", allow_override=True)

"""Runs the NCCL collectives of torch.distributed, which a replica uses internally, over gloo."""

import contextlib
import threading
import warnings

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves, tree_map_only

from emulated_gpu import launch_order
from emulated_gpu.library import launch, leak, lib

OPERATORS = (
    "allreduce_", "broadcast_", "allgather_", "_allgather_base_", "_reduce_scatter_base_", "gather_", "scatter_",
    "barrier",
)  # fmt: skip
AVG = 1
PREMUL_SUM = 8
ErrorType = torch._C._distributed_c10d.ErrorType
communicators = {}
"""By the name of their group."""


class Communicator:
    """A collective that fails blocks until it is aborted, and then leaves garbage. NCCL raises nothing in the caller.

    As over sockets, the group reports a peer's death at once.
    """

    def __init__(self):
        self.error = ErrorType.SUCCESS
        self.is_aborted = False
        self._stream = lib.new_stream()
        self._changed = threading.Condition()

    def check_launch(self):
        if self.is_aborted:
            raise dist.DistBackendError("NCCL communicator was aborted")

    def complete(self, work):
        """Returns False if the collective was aborted."""
        done = []

        def wait():
            try:
                work.wait()
            except RuntimeError as error:
                self.error = ErrorType.TIMEOUT if "Timed out" in str(error) else ErrorType.COMM_ERROR
                return
            with self._changed:
                done.append(True)
                self._changed.notify_all()

        threading.Thread(target=wait, daemon=True).start()
        with self._changed:
            self._changed.wait_for(lambda: done or self.is_aborted)
        return bool(done)

    @contextlib.contextmanager
    def running(self):
        """Blocks the hardware queue of the collective's own stream, and that of the stream that waits for it."""
        lib.wait_for_collectives()
        task = lib.begin_task()
        lib.occupy_queue(self._stream, task)
        lib.occupy_queue(lib.current_stream_id(), task)
        try:
            yield
        finally:
            lib.end_task(task)

    def abort(self):
        with self._changed:
            self.is_aborted = True
            self._changed.notify_all()


def communicator_of(group):
    if group.group_name not in communicators:  # it was not created through torch.distributed
        communicators[group.group_name] = Communicator()
    return communicators[group.group_name]


def fill_with_garbage(tensor):
    tensor.fill_(0.37 if tensor.is_floating_point() else 0)


def host_view(tensor):
    return torch.ops.emulated_gpu.host_view(tensor.detach())


def completed_future(value):
    future = torch.futures.Future()
    future.set_result(value)
    return future


def init_process_group(backend=None, original=dist.init_process_group, **kwargs):
    """With a backend for the device alone, torch rejects CPU tensors as it does with NCCL."""
    original((backend or "nccl").replace("cuda:nccl", "nccl").replace("nccl", "cuda:gloo"), **kwargs)
    launch_order.begin()


def new_group(*args, original=dist.distributed_c10d._new_process_group_helper, **kwargs):
    group, store = original(*args, **kwargs)
    if isinstance(group, dist.ProcessGroup) and "nccl" in get_backend_config(group):
        communicators[group.group_name] = Communicator()
    return group, store


def get_backend_config(group=None, original=dist.get_backend_config):
    config = original(group)
    return config if config == "cpu:gloo,cuda:gloo" else config.replace("cuda:gloo", "cuda:nccl")


def abort(group, original=dist.ProcessGroup.abort):
    communicators[group.group_name].abort() if group.group_name in communicators else original(group)


def get_error(backend):
    groups = [group for group in list(dist.distributed_c10d._world.pg_map) if group.group_name in communicators]
    owner = next((group for group in groups if group._get_backend(torch.device("cuda")) is backend), None)
    return ErrorType.SUCCESS if owner is None else communicator_of(owner).error


def record_launch(group):
    is_default = group is dist.group.WORLD
    if group in dist.distributed_c10d._world.pg_map:
        name = None if is_default else f"group {group.group_name} {dist.get_process_group_ranks(group)}"
        launch_order.record(name, spans_replica=group.size() == dist.get_world_size())


def make_kernel(operator):
    position = [argument.name for argument in operator._schema.arguments].index("process_group")

    def kernel(*args):
        group = dist.ProcessGroup.unbox(args[position])
        communicator = communicator_of(group)
        communicator.check_launch()
        record_launch(group)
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

        @communicator.running()
        def run():
            result = operator(*host_args)
            if not communicator.complete(dist.Work.unbox(result[1] if isinstance(result, tuple) else result)):
                for output in tree_leaves(host_args[0]):
                    fill_with_garbage(output)
                return
            for tensor in integers:
                tensor.div_(group.size(), rounding_mode="trunc")

        launch(run)
        work = torch._C._distributed_c10d._create_work_from_future(completed_future(args[0])).boxed()
        return (args[0], work) if len(operator._schema.returns) == 2 else work

    return kernel


def batch_isend_irecv(operations, original=dist.batch_isend_irecv):
    """The transfers of a batch progress together, on the communicator of the group's collectives."""
    if not operations[0].tensor.is_cuda:
        return original(operations)
    group = operations[0].group
    communicator = communicator_of(group)
    communicator.check_launch()
    backend = group._get_backend(torch.device("cuda"))

    @communicator.running()
    def run():
        transfers = {dist.isend: backend.send, dist.irecv: backend.recv}
        works = [transfers[each.op]([host_view(each.tensor)], each.group_peer, 0) for each in operations]
        for each, work in zip(operations, works, strict=True):
            if not communicator.complete(work) and each.op is dist.irecv:
                fill_with_garbage(host_view(each.tensor))

    launch(run)
    return [torch._C._distributed_c10d._create_work_from_future(completed_future([]))]


def install(_):
    dist.batch_isend_irecv = batch_isend_irecv
    dist.init_process_group = init_process_group
    dist.distributed_c10d._new_process_group_helper = new_group
    dist.get_backend_config = get_backend_config
    dist.ProcessGroup.abort = abort
    dist.ProcessGroupGloo.get_error = get_error
    dist.Logger.set_runtime_stats_and_log = lambda self: None  # DDP has no timer for this device
    kernels = leak(torch.library.Library("c10d", "IMPL"))
    with warnings.catch_warnings(action="ignore"):
        for name in OPERATORS:
            kernels.impl(name, make_kernel(getattr(torch.ops.c10d, name).default), "CUDA", allow_override=True)

"""Monkey patches of torch. registry.py lists what each one protects against."""

from __future__ import annotations

import contextlib
import inspect
import itertools
import os
import signal
import sys
import threading
import urllib.parse
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.signal_mask import block_sigterm
from slurm_ft.train.patches.wrapping import wrap


@applying("ddp_teardown")
def patch_ddp_teardown(module: Any) -> None:
    """Makes DistributedDataParallel release its process group last. `module` is torch.nn.parallel.distributed.

    The reducer also references the group. If it drops the last reference, gloo's destructor joins its threads while
    holding the GIL, and deadlocks with a thread that needs the GIL to free its last all-reduce. The group's Python
    object releases the GIL during destruction.
    """

    @wrap("ddp_teardown", module.DistributedDataParallel, "__init__")
    def init(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        if "process_group" in self.__dict__:  # Python frees attributes in insertion order
            self.__dict__["process_group"] = self.__dict__.pop("process_group")


@applying("ddp_tracking")
def on_ddp_created(module: Any, callback: Callable[[Any], None]) -> None:
    """Passes each new DistributedDataParallel to `callback`. `module` is torch.nn.parallel.distributed."""

    @wrap("ddp_tracking", module.DistributedDataParallel, "__init__")
    def init(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        callback(self)


@applying("worker_sigterm")
def shield_workers(module: Any) -> None:
    """Makes a data loader's workers accept SIGTERM only from their rank.

    `module` is torch.utils.data._utils.signal_handling. A worker calls the patched function first. Any other
    thread that it has by then must block SIGTERM.
    """

    def exit_when_told() -> None:
        rank = sys.modules["multiprocessing"].parent_process().pid  # the worker's real parent may be a fork server
        while signal.sigwaitinfo({signal.SIGTERM}).si_pid != rank:
            pass
        os._exit(0)

    @wrap("worker_sigterm", module, "_set_worker_signal_handlers")
    def set_handlers(original: Any) -> None:
        original()
        block_sigterm()
        threading.Thread(target=exit_when_told, name="slurm-ft signals", daemon=True).start()


@applying("replica_store")
def before_tcp_store(distributed: Any, callback: Callable[[int, bool], None]) -> None:
    """Calls `callback(port, is_server)` before a TCPStore is created. `distributed` is torch.distributed."""
    if not distributed.is_available():
        return

    @wrap("replica_store", distributed.TCPStore, "__init__")
    def init(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
        given = dict(zip(("host_name", "port", "world_size", "is_master"), args), **kwargs)  # noqa: B905
        callback(given.get("port", 0), given.get("is_master", False))
        original(self, *args, **kwargs)


@applying("replica_store")
def before_env_rendezvous(module: Any, callback: Callable[[], None]) -> None:
    """Calls `callback()` before init_process_group() uses MASTER_PORT. `module` is torch.distributed.rendezvous."""

    @wrap("replica_store", module._rendezvous_handlers, "env")
    def handler(original: Any, url: str, **options: Any) -> Any:
        callback()
        return original(url, **options)


@applying("env_rendezvous")
def patch_env_rendezvous(module: Any) -> None:
    """Gives each init_process_group() its own PrefixStore. `module` is torch.distributed.rendezvous.

    The replica's store outlives process groups, so gloo would otherwise read the addresses of an earlier group.
    """
    counter = itertools.count()

    @wrap("env_rendezvous", module._rendezvous_handlers, "env")
    def handler(original: Any, url: str, **options: Any) -> Iterator[tuple[Any, int, int]]:
        number = next(counter)  # equal in all ranks, because they create their groups together
        for store, rank, size in original(url, **options):
            prefixed = sys.modules["torch.distributed"].PrefixStore(f"group_{number}", store) if number else store
            yield prefixed, rank, size


@applying("file_rendezvous")
def patch_file_rendezvous(module: Any) -> None:
    """Gives each replica and attempt its own `file://` rendezvous file. `module` is torch.distributed.rendezvous."""
    suffix = f".{os.environ.get('SLURM_FT_REPLICA', 0)}.{os.environ.get('SLURM_FT_ATTEMPT', 1)}"
    if suffix == ".0.1":
        return

    @wrap("file_rendezvous", module._rendezvous_handlers, "file")
    def handler(original: Any, url: str, **options: Any) -> Iterator[tuple[Any, int, int]]:
        parts = urllib.parse.urlsplit(url)
        yield from original(parts._replace(path=parts.path + suffix).geturl(), **options)


@applying("set_timeout")
def backport_set_timeout(distributed: Any) -> None:
    """Adds torch.distributed.set_timeout() to torch 2.13."""
    if hasattr(distributed, "set_timeout"):
        return
    set_group_timeout = distributed.distributed_c10d._set_pg_timeout

    def set_timeout(timeout: timedelta, group: Any = None) -> None:
        with contextlib.suppress(Exception):  # a mesh dimension of size 1 has a fake group without a timeout
            set_group_timeout(timeout, group)

    distributed.set_timeout = set_timeout


@applying("microbatches")
def accept_microbatches(schedule: Any) -> None:
    """Lets a pipeline schedule take inputs that are already split into microbatches, as torchtitan passes them."""
    if "arg_mbs" in inspect.signature(schedule.step).parameters:
        return

    def step(*, arg_mbs: Any, kwarg_mbs: Any, target_mbs: Any, losses: Any, loss_kwargs: Any = None, **_: Any) -> None:
        for stage in getattr(schedule, "_stages", None) or [schedule._stage]:
            stage.has_backward = schedule._has_backward
            stage.clear_runtime_states()
        schedule._step_microbatches(arg_mbs, kwarg_mbs, target_mbs, losses, False, loss_kwargs=loss_kwargs)

    schedule.step = step


@applying("optimizer_hook_order")
def prepend_step_post_hook(optimizer: Any, hook: Callable[..., None]) -> None:
    """Registers a hook that runs after optimizer.step(), ahead of the hooks that are already registered."""
    handle = optimizer.register_step_post_hook(hook)
    optimizer._optimizer_step_post_hooks.move_to_end(handle.id, last=False)


@applying("loss_scaling")
def on_loss_scaling(scaler_class: Any, callback: Callable[[], None]) -> None:
    """Calls `callback()` when an enabled GradScaler, or one of a subclass, scales its first loss."""

    @wrap("loss_scaling", scaler_class, "_lazy_init_scale_growth_tracker")
    def initialize(original: Any, *args: Any, **kwargs: Any) -> None:
        callback()
        original(*args, **kwargs)

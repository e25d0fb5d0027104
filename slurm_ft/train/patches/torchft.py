"""Monkey patches of torchft. registry.py lists what each one protects against."""

from __future__ import annotations

import contextlib
import functools
import inspect
import re
import socket
import sys
import urllib.parse
import uuid
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.torchft_internals import ClientProxy, FragmentView, fragments, was_configured
from slurm_ft.train.patches.wrapping import call_before, replace, wrap, wrapped

_EXPORTED_BY = {
    "Manager": ("torchft", "torchft.manager"),
    "DistributedDataParallel": ("torchft", "torchft.ddp"),
    "DiLoCo": ("torchft.local_sgd",),
    "LocalSGD": ("torchft.local_sgd",),
}
CLOSED_BY_PEER = re.compile(r"gloo/transport.*?(?=.*Connection (?:closed|reset) by peer).*?(\[[^]]+\]:\d+)")
"""gloo's error after the exit or the abort of a peer, with that peer's address."""

DEFERRED_ADDRESS = "deferred"
SERVER_ADDRESS_KEY = "slurm-ft/manager_addr"


class ProcessGroupAborted(RuntimeError):
    """A collective was called on a torchft process group between its abort and the next quorum."""

    def __init__(self, message: str = "the process group between the replicas was aborted") -> None:
        super().__init__(message)


@applying("subclasses")
def substitute_classes(*subclasses: type) -> None:
    """Replaces torchft's classes with these subclasses of the same names."""
    for subclass in subclasses:
        for module in _EXPORTED_BY[subclass.__name__]:
            replace("subclasses", sys.modules[module], subclass.__name__, subclass)


@applying("manager_tracking")
def hook_manager_init(module: Any, defaults: Callable[[], Mapping[str, Any]], callback: Callable[[Any], None]) -> None:
    """Fills in Manager's omitted arguments from `defaults()`, and passes each new Manager to `callback`.

    `module` is torchft.manager.
    """
    signature = inspect.signature(module.Manager.__init__)

    @wrap("manager_tracking", module.Manager, "__init__")
    def init(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
        omitted = signature.parameters.keys() - signature.bind_partial(self, *args, **kwargs).arguments.keys()
        original(self, *args, **kwargs, **{name: value for name, value in defaults().items() if name in omitted})
        with applying("manager_tracking"):
            callback(self)


@applying("manager_detection")
def before_manager_init(module: Any, callback: Callable[[], None]) -> None:
    """Calls `callback()` when the program is about to create a Manager. `module` is torchft.manager."""
    call_before("manager_detection", module.Manager, "__init__", callback)


def wrap_configure(group: Any, wrapper: Callable[..., Any]) -> None:
    """Routes a process group's configure() through `wrapper(original, ...)`. Part of the `manager_tracking` patch."""
    if hasattr(group, "configure"):
        group.configure = functools.partial(wrapper, group.configure)
        return

    @wrap("manager_tracking", group, "reconfigure")  # its name after torchft 0.2.0
    def reconfigure(original: Any, options: Any) -> Any:
        with applying("quorum_handles"):
            if not options.handles or not all(options.handles):
                raise RuntimeError("the Lighthouse is too old; install the ranks' torchft beside slurm-ft")
        return wrapper(original, options)


@applying("store_client")
def wrap_store_client(module: Any, wrapper: Callable[..., Any]) -> None:
    """Routes create_store_client() through `wrapper(original, ...)`. `module` is torchft.process_group."""
    wrap("store_client", module, "create_store_client")(wrapper)


@applying("store_address")
def patch_store_address(module: Any, host: Callable[[], str]) -> None:
    """Makes process groups advertise their stores at `host()`. `module` is torchft.process_group."""
    # torchft 0.2 uses the address of the replica's store, and may inherit a method of this name from torch.
    if "get_reconfigure_handle" in vars(module.ProcessGroup):
        replace("store_address", module, "socket", SimpleNamespace(**{**vars(socket), "gethostname": host}))


@applying("sequence_numbers")
def skip_sequence_numbers(distributed: Any) -> None:
    """Removes a call that does nothing in any supported torch. `distributed` is torch.distributed."""
    for name in ("ProcessGroupGloo", "ProcessGroupNCCL"):
        if hasattr(backend := getattr(distributed, name, None), "_set_sequence_number_for_group"):
            replace("sequence_numbers", backend, "_set_sequence_number_for_group", lambda self: None)


@applying("timer_cleanup")
def cancel_timers_on_error(module: Any) -> None:
    """Cancels the abort timer of a collective that raises. `module` is torchft.process_group."""

    @wrap("timer_cleanup", module, "context_timeout")
    @contextlib.contextmanager
    def context_timeout(original: Any, *args: Any, **kwargs: Any) -> Iterator[None]:
        timer = original(*args, **kwargs)
        timer.__enter__()
        try:
            yield
        finally:
            timer.__exit__(None, None, None)  # torchft cancels the timer only if it sees no exception


@applying("abort_error")
def raise_after_abort(module: Any) -> None:
    """Makes the collectives of an aborted process group raise ProcessGroupAborted. `module` is torchft.process_group.

    A check before each collective would not do, because other threads abort the group at any time.
    """
    original = module.ProcessGroupWrapper.parent.fget

    def parent(group: Any) -> Any:
        try:
            return original(group)
        except AssertionError:
            if not was_configured(group):
                raise
        raise ProcessGroupAborted

    replace("abort_error", module.ProcessGroupWrapper, "parent", property(parent))


@applying("nccl_setup")
def wrap_nccl_group(module: Any, create: Callable[..., Any], abort: Callable[..., None]) -> None:
    """Wraps the creation and the abort of each quorum's NCCL group. `module` is torchft.process_group.

    The wrappers are called as `create(original, group, store, rank, size)` and `abort(original, group, errored=True)`.
    """
    wrap("nccl_setup", module.ProcessGroupNCCL, "_create_pg")(create)
    wrap("nccl_setup", module.ProcessGroupNCCL, "abort")(abort)


@applying("gloo_setup")
def wrap_gloo_group(module: Any, create: Callable[..., Any]) -> None:
    """Routes the creation of each quorum's gloo group through `create(original, ...)`."""
    wrap("gloo_setup", module.ProcessGroupGloo, "_create_pg")(create)


@applying("launch_order")
def after_quorum_request(module: Any, callback: Callable[[Any], None]) -> None:
    """Passes a Manager to `callback` after each of its start_quorum() calls. `module` is torchft.manager."""

    @wrap("launch_order", module.Manager, "start_quorum")
    def start_quorum(original: Any, self: Any, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        callback(self)


@applying("abortable_work")
def wrap_work(group: Any, wrapper: Callable[[Any], Any]) -> None:
    """Makes the collectives of a torchft process group return `wrapper(work)`."""
    replace("abortable_work", group, "_wrap_work", lambda work, _: wrapper(work))


@applying("one_stream")
def wrap_managed_work(work: Any, wrapper: Callable[[Any], Any]) -> None:
    """Makes the result of Manager.allreduce() use `wrapper(work)` for the Work of its process group."""
    if hasattr(work, "_work"):  # not after an error
        replace("one_stream", work, "_work", wrapper(work._work))


@applying("progress_timeout")
def replace_timeouts(
    group: Any, gloo: bool, timeout: timedelta, launch: Callable[[], Any], track: Callable[[Any], None]
) -> None:
    """Removes the timers from a process group's collectives, and gives those of gloo this `timeout`.

    Each collective starts inside the context `launch()`, and `track` receives its Work.
    """

    @wrap("progress_timeout", group, "_wrap_work")
    def wrap_work(original: Any, work: Any, options: Any) -> Any:
        track(work)
        return original(work, options) if gloo else work

    @wrap("progress_timeout", group, "_opts_hook")
    def with_timeout(original: Any, options: Any) -> Any:
        if gloo and getattr(options, "timeout", timeout) < timedelta(0):  # negative means the group's timeout
            options.timeout = timeout
        return original(options)

    replace("progress_timeout", group, "_run_context", launch)


@applying("http_address")
def patch_http_address(module: Any, host: Callable[[], str]) -> None:
    """Makes HTTPTransport advertise `host()`. `module` is torchft.checkpointing.http_transport."""

    @wrap("http_address", module.HTTPTransport, "address")
    def address(original: Any, self: Any) -> str:
        url = urllib.parse.urlsplit(original(self))
        return str(url._replace(netloc=f"{host()}:{url.port}").geturl())


@contextlib.contextmanager
def stable_replica_id(seed: str | None) -> Iterator[None]:
    """Makes Managers created in this context derive their UUID from `seed`. Without a seed it stays random."""
    with contextlib.ExitStack() as stack:
        if seed:
            with applying("stable_replica_id"):
                module = sys.modules["torchft.manager"]
                stack.callback(setattr, module, "uuid", module.uuid)
                replace(
                    "stable_replica_id",
                    module,
                    "uuid",
                    SimpleNamespace(uuid4=lambda: uuid.uuid5(uuid.NAMESPACE_OID, seed)),
                )
        yield


@applying("first_error_only")
def log_first_error_only(manager: Any) -> None:
    """Logs only the first error of a sync step, and an abort or a peer's exit without its traceback."""

    @wrap("first_error_only", manager._logger, "exception")
    def exception(original: Any, msg: str) -> None:
        if manager.errored() is not None:
            return
        error = sys.exc_info()[1]
        if isinstance(error, ProcessGroupAborted):
            manager._logger.warn(msg)
        elif closed := CLOSED_BY_PEER.search(str(error)):
            manager._logger.warn(f"another replica has closed its connection ({closed[1]}); this step is not applied")
        else:
            original(msg)


@applying("state_writes")
def before_heal(manager: Any, callback: Callable[[], None]) -> None:
    """Calls `callback()` before a Manager receives a peer's state, which may be in place, and before it applies it."""
    call_before("state_writes", manager._checkpoint_transport, "recv_checkpoint", callback)
    call_before("state_writes", manager, "_apply_pending_state_dict", callback)
    if hasattr(manager, "before_prefetch"):
        call_before("state_writes", manager, "before_prefetch", callback)


@applying("state_writes")
def before_sync_writes(sync: Any, callback: Callable[[], None]) -> None:
    """Calls `callback()` before a sync step of DiLoCo or LocalSGD writes weights. Until then it waits for peers."""
    for fragment in fragments(sync):
        call_before("state_writes", fragment.target, "restore_parameters", callback)
    if not fragments(sync):
        call_before("state_writes", sync, "_perform_sync", callback)


@applying("sync_retry")
def set_sync_hook(sync: Any, hook: Callable[..., None]) -> None:
    """Replaces the optimizer post-step hook of a DiLoCo or LocalSGD whose context has not been entered."""
    replace("sync_retry", sync, "_step_post_hook", hook)


@applying("sync_retry")
def on_local_weights_discarded(sync: Any, callback: Callable[[FragmentView, dict[str, Any]], None]) -> None:
    """Calls `callback(fragment, weights)` when DiLoCo discards its copy of a fragment's locally trained weights."""

    def clear(fragment: FragmentView) -> None:
        callback(fragment, fragment.target._local_parameters)
        fragment.target._local_parameters = {}

    for fragment in fragments(sync):
        replace("sync_retry", fragment.target, "_clear_local_parameters", functools.partial(clear, fragment))


@applying("shared_weights")
def share_weights_in_place(fragment: FragmentView) -> None:
    """Makes the Manager's state contain a fragment's shared weights, instead of a new clone each time.

    Like the outer optimizer's state, they change only after a vote, and a vote ends all transfers from this rank.
    """
    fragment.manager._user_state_dicts[f"StreamingDiLoCoFragment_{fragment.index}"] = lambda: {
        "outer_optimizer": fragment.outer_optimizer.state_dict(),
        "original_parameters": dict(fragment.original_parameters),
    }


@applying("fragment_sync")
def replace_fragment_sync(
    fragment: FragmentView, compute: Callable[[], None], average: Callable[[], None], exchange: Callable[[], bool]
) -> None:
    """Installs the methods of a FragmentSync (replicas/local_sgd.py)."""
    target = fragment.target
    if not target._fragment_update_alpha:  # the merge would change nothing
        replace("fragment_sync", target, "_merge_parameters", lambda: None)
    replace("fragment_sync", target, "_save_grads", compute)
    replace("fragment_sync", target, "_average_grads", average)
    replace("fragment_sync", target, "_save_local_parameters", lambda: None)  # `exchange` follows it at once
    replace(
        "fragment_sync", target, "restore_parameters", lambda: exchange() or type(target).restore_parameters(target)
    )


class DeferredServer:
    """Delays the start of a Manager's server, which sends the Lighthouse heartbeats from the moment that it exists.

    Rank 0 decides whether to defer. The other ranks learn it from the address that torchft passes them.
    """

    def __init__(self) -> None:
        self.pending = False
        """Whether the server was deferred and has not started yet."""
        self._make_server: Callable[[], Any] | None = None
        self._client = ClientProxy(None)

    @contextlib.contextmanager
    def intercept(self, should_defer: Callable[[], bool]) -> Iterator[None]:
        """Defers the server of the Manager that is created in this context, if `should_defer()`."""
        module = sys.modules["torchft.manager"]

        def server(original: Any, *args: Any, **kwargs: Any) -> Any:
            if not should_defer():
                return original(*args, **kwargs)
            self._make_server = functools.partial(original, *args, **kwargs)
            return SimpleNamespace(address=lambda: DEFERRED_ADDRESS, shutdown=lambda: None)

        def client(original: Any, address: str, **kwargs: Any) -> Any:
            self.pending = address == DEFERRED_ADDRESS
            return self._client if self.pending else original(address, **kwargs)

        with contextlib.ExitStack() as stack:
            with applying("deferred_server"):
                stack.enter_context(wrapped("deferred_server", module, "ManagerClient", client))
                stack.enter_context(wrapped("deferred_server", module, "ManagerServer", server))
            yield

    def start(self, manager: Any, timeout: timedelta) -> None:
        """Starts the server once all ranks of the replica have called this method, and connects to it."""
        store = manager._store
        if store.add(f"{SERVER_ADDRESS_KEY}/ranks", 1) == manager._group_world_size:
            store.set(f"{SERVER_ADDRESS_KEY}/ready", "yes")
        if self._make_server is not None:
            store.wait([f"{SERVER_ADDRESS_KEY}/ready"], timeout)
            manager._manager = self._make_server()
            store.set(SERVER_ADDRESS_KEY, manager._manager.address())
        store.wait([SERVER_ADDRESS_KEY], timeout)
        connect = sys.modules["torchft.manager"].ManagerClient
        self._client.inner = connect(store.get(SERVER_ADDRESS_KEY).decode(), connect_timeout=manager._connect_timeout)
        self.pending = False

"""What a rank with torchft touches besides state_edges.py. All other Python code runs unchanged, also torchft's."""

import contextlib
import inspect
import logging
import os
import sys
import threading
import uuid
import warnings
from functools import partial
from types import SimpleNamespace

import torch
import torch._dynamo  # an optimizer imports it, and an import in a virtual thread would get virtual locks
import torchft
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks
from torchft import process_group
from torchft.checkpointing import _rwlock

from slurm_ft.agent.lighthouse_proxy import LighthouseProxy
from slurm_ft.node.interfaces import usable_interfaces
from slurm_ft.train.patches import exits, torch_internals
from slurm_ft.train.patches.torchft_bases import ManagerBase
from slurm_ft.train.replicas import group_setup, nccl, watching
from slurm_ft.train.replicas.healing import barrier
from slurm_ft.train.replicas.healing.transport import donor, routes
from slurm_ft.train.replicas.lighthouse import fetch_status
from slurm_ft.train.replicas.optimizer import replicated
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.communication import connections
from slurm_ft.train.runtime.communication.address import own_address
from slurm_ft.train.runtime.rank_info import RankInfo
from tests.simulations.virtual import programs, stdlib
from tests.simulations.virtual.distributed import TIMEOUT, Store
from tests.simulations.virtual.edges import nothing, replacing
from tests.simulations.virtual.kernel import sleep, this_process
from tests.simulations.virtual.replicas import backends, lighthouse, rollbacks
from tests.simulations.virtual.replicas.manager_server import ManagerClient, ManagerServer
from tests.simulations.virtual.sockets import Sockets
from tests.simulations.virtual.state_edges import _recording

GLOO_CONNECT_TIMEOUTS = 5
"""gloo waits for so many timeouts until a peer connects."""
PATCHED_BY_RANKS = (
    (torchft.manager, "uuid"),
    (torchft.manager, "ManagerServer"),
    (torchft.manager, "ManagerClient"),
    (ManagerBase.__base__, "__init__"),
    (ManagerBase.__base__, "start_quorum"),
    (process_group, "create_store_client"),
    (process_group, "context_timeout"),
    (process_group.ProcessGroupWrapper, "parent"),
    (torchft.ProcessGroupGloo, "_create_pg"),
    (torchft.ProcessGroupNCCL, "_create_pg"),
    (torchft.ProcessGroupNCCL, "abort"),
)
LOGGERS = [logging.getLogger(name) for name in progress.TorchftHandler.KINDS]
OWN_ATTRIBUTES = (*PATCHED_BY_RANKS, *((logger, "handlers") for logger in LOGGERS))
"""Each virtual rank needs its own value of these."""


def _torchft(training):
    def connect_store(host_name, port, timeout=TIMEOUT, **options):
        return Store(training.stores[host_name, port], timeout=timeout)

    def create_backend(group, store, rank, size):
        if isinstance(group, torchft.ProcessGroupNCCL):
            group._errored = None
        backend = backends.Backend(training.links, store, rank, size)
        if size > 1 and training.script.connect_seconds:
            sleep(training.script.connect_seconds)
        backend.connect(group._timeout * (GLOO_CONNECT_TIMEOUTS if training.script.default_timeouts else 1))
        return backend

    return [
        (torchft.manager, "ManagerServer", partial(ManagerServer, training)),
        (torchft.manager, "TCPStore", connect_store),
        (process_group, "TCPStore", connect_store),
        (process_group, "PrefixStore", lambda prefix, store: store.prefixed(prefix)),
        (torchft.ProcessGroupGloo, "_create_pg", create_backend),
        (torchft.ProcessGroupNCCL, "_create_pg", create_backend),
        (_rwlock, "Lock", stdlib.Lock),
        # These timers run in a real thread. The watchdog and the test of a link have limits of their own.
        (torchft.manager, "future_timeout", lambda future, timeout: future),
        (process_group, "context_timeout", lambda *arguments: contextlib.nullcontext()),
        (process_group, "stream_timeout", nothing),
    ]


def _gpu():
    def on_cpu(create, *size, device=None, **options):
        return create(*size, **options)

    return [
        (torch, "zeros", partial(on_cpu, torch.zeros)),
        (torch, "ones", partial(on_cpu, torch.ones)),
        (torch.cuda, "Stream", backends.Stream),
        (torch.cuda, "stream", backends.on_stream),
        (torch.cuda, "current_device", lambda: 0),
        (torch.cuda, "set_device", nothing),
        (torch.cuda.nccl, "version", lambda: (2, 27)),
        (torch.accelerator, "current_device_index", lambda: 0),
        (torch.accelerator, "set_device_index", nothing),
        (process_group, "synchronize", nothing),
    ]


def _process(training):
    real_info = RankInfo.from_environ
    real_manager = replicated.make_manager
    device = "cpu" if training.script.is_gloo else "cuda"

    def record_proxy(proxy):
        this_process().proxy = proxy

    return [
        (threading, "local", stdlib.Local),
        (exits, "before_direct_exit", nothing),
        (uuid, "uuid5", lambda namespace, seed: seed.rpartition("#")[2]),  # the node, without the random run folder
        (torch.multiprocessing, "_set_thread_name", nothing),
        (torch.profiler.record_function, "__enter__", nothing),
        (torch.profiler.record_function, "__exit__", nothing),
        (watching, "after_import", lambda name, callback: callback(sys.modules[name])),
        (LighthouseProxy, "__init__", _recording(LighthouseProxy.__init__, record_proxy)),
        (programs, "lighthouse", lambda process: lighthouse.Lighthouse(process).serve(training.lighthouses)),
        # Their default arguments were bound to the real environment on import.
        (RankInfo, "from_environ", lambda environ=None: real_info(environ or os.environ)),
        (replicated, "make_manager", lambda _: real_manager(device, os.environ)),
        (replicated, "_check_data_parallel", nothing),
        (replicated, "OptimizerCheckpoints", lambda manager, state: this_process().checkpoints),
    ]


def _objects(training):
    def shut_down(opened, server_port):
        for backend in (each for each in this_process().backends if each in opened):
            backend.abort()

    return [
        (own_address, lambda environ: this_process().host),
        (usable_interfaces, list),
        (fetch_status, lambda url: lighthouse.status(training.cluster.network, training.lighthouses)),
        (connections.open_connections, lambda: this_process().backends),
        (connections.shut_down, shut_down),
        (connections.bytes_moved, lambda opened: 0),
        (torch_internals.fsdp_param_groups, lambda model: [model]),
    ]


def _use_virtual_sockets(patch, training):
    sockets = training.cluster.sockets
    patch.setattr(group_setup, "socket", sockets.modules()["socket"])
    if training.script.heals_over_link:
        sockets = Sockets(SimpleNamespace(connects=training.links.connects, dead=training.cluster.network.dead))
    sockets.delay = training.script.transfer_latency
    patch.setattr(donor, "socket", sockets.modules()["socket"])
    patch.setattr(routes, "socket", sockets.modules()["socket"])
    patch.setattr(routes, "select", sockets.modules()["select"])


def _save_time(patch):
    """Every wakeup costs real time, and a dead link keeps these loops polling for minutes."""
    patch.setattr(group_setup, "GLOO_POLL_INTERVAL", 0.1)
    patch.setattr(nccl, "POLL_INTERVAL", 0.1)
    patch.setattr(barrier, "ERROR_POLL_INTERVAL", 0.1)
    patch.setattr(barrier, "STORE_POLLS_PER_SECOND", 30)
    patch.setattr("slurm_ft.train.replicas.failed_syncs.TEST_ELEMENTS", 1)
    for name in ("torchft.manager", "concurrent.futures"):
        patch.setattr(logging.getLogger(name), "disabled", True)


def _undo_other_tests(patch):
    for owner, name in PATCHED_BY_RANKS:
        patch.setattr(owner, name, inspect.unwrap(getattr(owner, name)))
    for logger in LOGGERS:
        patch.setattr(logger, "handlers", [])
    for hooks in (_global_optimizer_pre_hooks, _global_optimizer_post_hooks):
        for key in list(hooks):
            patch.delitem(hooks, key)


@contextlib.contextmanager
def torchft_edges(training):
    attributes = [*_torchft(training), *_gpu(), *_process(training)]
    # All virtual threads share autograd's mode, so it must never change.
    with replacing(attributes, _objects(training)) as patch, torch.no_grad(), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The 'warn' method is deprecated")  # called by torchft
        _undo_other_tests(patch)
        _use_virtual_sockets(patch, training)
        _save_time(patch)
        patch.setattr("slurm_ft.controller.detect.quorum_waits.MIN_WAIT", training.script.min_wait)
        patch.setattr("slurm_ft.core.loss_watch.STAY", rollbacks.STAY)
        if not training.script.default_timeouts:
            patch.setattr(nccl, "DEFAULT_SETUP_SECONDS", 60)
        patch.setitem(sys.modules, "torchft", torchft)
        patch.setattr(torchft.manager, "ManagerClient", ManagerClient)
        patch.setattr(ManagerClient, "training", training)
        patch.setattr(barrier, "torch", SimpleNamespace(accelerator=SimpleNamespace(is_available=lambda: True)))
        patch.setattr(sys, "stdout", sys.stderr)
        yield

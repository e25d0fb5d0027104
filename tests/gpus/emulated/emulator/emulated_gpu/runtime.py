"""Provides the bindings beneath torch.cuda that the CPU build lacks."""

import collections
import contextlib
import importlib
import os
import struct
import traceback
from types import SimpleNamespace

import torch

from emulated_gpu import PERSONALITY
from emulated_gpu.library import lib

DEVICES = 2
HARDWARE_QUEUES = 4
CLOCK_RATE = 2e9
MEMORY = PERSONALITY.memory
driver = SimpleNamespace(pid=None, initialized_at="", rng=[bytes(16)] * DEVICES)


def in_bad_fork():
    return driver.pid not in (None, os.getpid())


def initialize():
    """Initializes the driver and returns the device count."""
    if in_bad_fork():
        raise RuntimeError(f"Cannot re-initialize CUDA in forked subprocess. Initialized at:\n{driver.initialized_at}")
    if driver.pid is None:
        driver.pid = os.getpid()
        driver.initialized_at = "".join(traceback.format_stack(limit=8))
    return DEVICES


def set_device(index):
    """Like cudaSetDevice since CUDA 12, this creates a context."""
    torch.cuda._lazy_init()
    if index >= DEVICES:
        raise RuntimeError("CUDA error: invalid device ordinal")
    lib.open_device(index)


def set_stream(**fields):
    if fields["device_index"] != lib.get_device():
        set_device(fields["device_index"])
    torch.accelerator.set_stream(torch.Stream(**fields))


class Stream(torch.Stream):
    cuda_stream = property(lambda self: self.stream_id)

    def __new__(cls, device=None, priority=0, **fields):
        if fields:
            return super().__new__(cls, **fields)
        return super().__new__(cls, torch.device("cuda", torch.cuda._get_device_index(device, optional=True)))


class Event(torch.Event):
    def __new__(cls, enable_timing=False, **_):
        return super().__new__(cls, "cuda", enable_timing=enable_timing)


class Graph:
    """Capturing runs the kernels here, so it counts as the first replay."""

    nodes = None
    replayed = False

    def replay(self):
        if self.replayed:
            lib.replay(self.nodes)
        self.replayed = True


@contextlib.contextmanager
def capture(graph, stream=None, **_):
    torch.cuda.synchronize()
    with torch.cuda.stream(stream):
        lib.begin_capture()
        try:
            yield
        finally:
            graph.nodes = lib.end_capture()


class Cudart:
    def cudaHostRegister(self, address, size, flags):
        lib.pin(address, size)
        return 0

    def cudaHostUnregister(self, address):
        lib.unpin(address)
        return 0

    def cudaMemGetInfo(self, device):
        return MEMORY - lib.allocated_bytes(), MEMORY


def memory_stats(device=None):
    stats = collections.defaultdict(int)
    for kind in ("allocated", "active", "reserved"):
        stats[f"{kind}_bytes.all.current"] = lib.allocated_bytes()
        stats[f"{kind}_bytes.all.peak"] = lib.peak_bytes()
    return stats


def manual_seed(seed):
    driver.rng = [struct.pack("QQ", seed % 2**64, 0)] * DEVICES


def get_rng_state(device="cuda"):
    state = driver.rng[torch.cuda._get_device_index(device, optional=True)]
    return torch.frombuffer(bytearray(state), dtype=torch.uint8)


def set_rng_state(state, device="cuda"):
    """Kernels use the CPU's generator, so seed it from the device's seed and offset."""
    data = state.numpy().tobytes()
    driver.rng[torch.cuda._get_device_index(device, optional=True)] = data
    torch.default_generator.manual_seed(hash(struct.unpack("QQ", data)) % 2**32)


def set_rng_state_all(states):
    driver.rng[: len(states)] = [state.numpy().tobytes() for state in states]


def resize_storage(storage, size, original=torch.UntypedStorage.resize_):
    if not storage.is_cuda:
        return original(storage, size)
    lib.resize(storage._cdata, size)
    return storage


def distinct(function):
    """Dynamo needs a separate, hashable object for each function of torch."""
    return lambda *args, **kwargs: function(*args, **kwargs)


def install(_):
    if PERSONALITY.hip:
        lib.set_hardware_queues(int(os.environ.get("GPU_MAX_HW_QUEUES", HARDWARE_QUEUES)))
    torch.version.cuda = PERSONALITY.cuda
    torch.version.hip = PERSONALITY.hip
    bindings = {
        "getDeviceCount": initialize,
        "init": initialize,
        "getDevice": lib.get_device,
        "setDevice": set_device,
        "setStream": set_stream,
        "synchronize": torch.accelerator.synchronize,
        "sleep": lambda cycles: lib.spin(cycles / CLOCK_RATE),
        "getDefaultStream": lambda device: (0, device, 1),
        "getCurrentStream": lambda device: (torch._C._accelerator_getStream(device).stream_id, device, 1),
        "getCurrentRawStream": lambda device: None,
    }
    for name, function in bindings.items():
        setattr(torch._C, f"_cuda_{name}", distinct(function))
    vars(torch.cuda).update(
        _cudart=Cudart(),
        _queued_calls=[],
        _exchange_device=distinct(lib.set_device),
        _maybe_exchange_device=distinct(lib.set_device),
        _is_in_bad_fork=in_bad_fork,
        _device_count_nvml=lambda: DEVICES,
        _get_device_properties=device_properties,
        Stream=Stream,
        Event=Event,
        CUDAGraph=Graph,
        graph=capture,
        graph_pool_handle=distinct(object),
        is_current_stream_capturing=lambda: bool(lib.capturing()),
        empty_cache=lambda: None,
        reset_peak_memory_stats=lambda device=None: lib.reset_peak(),
        memory_stats=memory_stats,
        manual_seed=manual_seed,
        manual_seed_all=distinct(manual_seed),
        set_rng_state=set_rng_state,
        get_rng_state=get_rng_state,
    )
    for module in (torch.cuda, torch.cuda.random):
        module.get_rng_state_all = lambda: list(map(get_rng_state, range(DEVICES)))
        module.set_rng_state_all = set_rng_state_all
    torch.cuda.memory.memory_stats = memory_stats
    importlib.import_module("torch.cuda.nccl").version = lambda: PERSONALITY.nccl
    torch.cuda.nvtx._nvtx = SimpleNamespace(rangePushA=lambda name: 0, rangePop=lambda: 0)  # DeepSpeed calls them
    torch.UntypedStorage.resize_ = resize_storage


def device_properties(index):
    return SimpleNamespace(
        name=PERSONALITY.name,
        gcnArchName="gfx942" if PERSONALITY.hip else PERSONALITY.name,
        total_memory=MEMORY,
        is_integrated=0,
        major=6,  # too old for Triton, so that torch does not try it
        minor=0,
        multi_processor_count=1,
        pci_domain_id=0,
        pci_bus_id=0xC0 + index,  # as in native/fake
        pci_device_id=0,
    )

"""Answers the questions that imports ask about the GPUs, so that the zygote need not initialize them.

Packages such as torchao choose their kernels by the compute capability. A child process looks that up and exits. It
also counts the GPUs, if torch cannot do that without the driver. Any other use of a GPU reaches the real driver, and
preloader.py then rejects the import.

Like preloader.py, this module needs only the standard library.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import json
import os
import sys
import weakref
from collections.abc import Callable, Iterator
from types import FunctionType, ModuleType
from typing import Any

from slurm_ft.train.patches import import_hooks

MASKS = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")
IDENTITY = ("uuid", "pci_")
"""Properties that name a single GPU, and so differ between ranks."""
COUNTERS = ("_device_count_amdsmi", "_device_count_nvml")
"""With these, `torch.cuda.device_count` avoids the driver. They return -1 if their library is missing or fails."""


class _Properties:
    """Stands in for torch's device properties, with the values that all GPUs of the node share."""

    def __getattr__(self, name: str) -> Any:
        shared = _shared_properties()
        if name in shared:
            return shared[name]
        cuda = sys.modules["torch.cuda"]
        cuda.init()
        return getattr(cuda._get_device_properties(0), name)


_handed_out: weakref.WeakSet[_Properties] = weakref.WeakSet()
_originals: dict[FunctionType, Any] = {}
_counters: dict[str, Callable[[], int]] = {}


def _ask_in_child(question: Callable[[], Any]) -> Any:
    """Returns None if the driver fails."""
    reader, writer = os.pipe()
    pid = os.fork()
    if not pid:
        try:
            _restore()
            os.write(writer, json.dumps(question()).encode())
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader, "rb") as pipe:
        answer = pipe.read()
    os.waitpid(pid, 0)
    return json.loads(answer or "null")


def _count(counter: Callable[[], int]) -> int:
    """In some installations of ROCm, amdsmi counts no GPU although HIP finds all."""
    count = counter()
    return count if count > 0 else _count_with_masks(*map(os.environ.get, MASKS))


@functools.cache
def _count_with_masks(*masks: str | None) -> int:
    """The masks are only the key of the cache."""
    count = _ask_in_child(sys.modules["torch"]._C._cuda_getDeviceCount)
    return -1 if count is None else int(count)


@functools.cache
def _shared_properties() -> dict[str, Any]:
    return _ask_in_child(_read_shared_properties) or {}


def _read_shared_properties() -> dict[str, Any]:
    for name in MASKS:  # the zygote has the mask of the first rank
        os.environ.pop(name, None)
    cuda = sys.modules["torch.cuda"]
    cuda.init()
    first, *others = (cuda.get_device_properties(index) for index in range(cuda.device_count()))
    values = {name: getattr(first, name) for name in dir(first) if not name.startswith(("_", *IDENTITY))}
    return {
        name: value
        for name, value in values.items()
        if isinstance(value, (str, int, float)) and all(getattr(other, name) == value for other in others)
    }


def properties(device: Any) -> Any:
    """Answers `torch.cuda.get_device_properties`."""
    cuda = sys.modules["torch.cuda"]
    index = cuda._get_device_index(device, optional=True)
    if not _shared_properties():
        cuda.init()  # raises what a rank would see
    if not 0 <= index < cuda.device_count():
        raise AssertionError("Invalid device id")
    answer = _Properties()
    _handed_out.add(answer)
    return answer


def current_device() -> int:
    """Answers `torch.cuda.current_device`. torch itself asks only to look up properties. Others may keep the index."""
    is_torch = sys._getframe(2).f_globals.get("__name__", "").startswith("torch.")
    if not is_torch or not _shared_properties():
        sys.modules["torch.cuda"].init()
    return 0


def _get_device_properties(device: Any = None) -> Any:
    return __import__("sys").modules["slurm_ft.agent.zygote.gpu_queries"].properties(device)


def _current_device() -> Any:
    return __import__("sys").modules["slurm_ft.agent.zygote.gpu_queries"].current_device()


def _nvml_based_avail() -> bool:
    """Makes `torch.cuda.is_available` use the COUNTERS.

    Setting the variable would also change the answer in the ranks. They could not tell whether to remove it, because
    imports such as Lightning set it too.
    """
    return bool(__import__("os").getenv("PYTORCH_NVML_BASED_CUDA_CHECK", "1") == "1")


def _install(torch: ModuleType) -> None:
    """Replaces the code of torch's functions, and not the functions: imports keep references to those."""
    version = getattr(torch, "version", None)
    if not (getattr(version, "cuda", None) or getattr(version, "hip", None)):
        return
    for name, stub in (
        ("get_device_properties", _get_device_properties),
        ("current_device", _current_device),
        ("_nvml_based_avail", _nvml_based_avail),
    ):
        with contextlib.suppress(AttributeError, ValueError):  # it is no longer a plain function
            function = getattr(torch.cuda, name)
            original = function.__code__
            function.__code__ = stub.__code__
            _originals.setdefault(function, original)
    for name in COUNTERS:  # torch looks these up in its module, and nobody else uses them
        if hasattr(torch.cuda, name) and name not in _counters:
            _counters[name] = getattr(torch.cuda, name)
            setattr(torch.cuda, name, functools.partial(_count, _counters[name]))


def _restore() -> None:
    while _originals:
        function, code = _originals.popitem()
        function.__code__ = code
    while _counters:
        setattr(sys.modules["torch.cuda"], *_counters.popitem())


@contextlib.contextmanager
def answered() -> Iterator[None]:
    """Answers the queries of the imports in this block."""
    import_hooks.after_import("torch", _install)
    try:
        yield
    finally:
        import_hooks.cancel(_install)
        _restore()
        # torch fills this cache again when it needs it.
        getattr(sys.modules.get("torch._dynamo.device_interface"), "caching_worker_device_properties", {}).clear()


def is_answer_kept() -> bool:
    """Returns whether an import holds on to a stand-in, which ranks must not inherit."""
    if _handed_out:
        gc.collect()
    return bool(_handed_out)

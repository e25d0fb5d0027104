"""Answers the questions that imports ask about the GPUs, so that the zygote need not initialize them.

Packages such as torchao choose their kernels by the compute capability. A child process looks that up and exits. It
also counts the GPUs, if torch cannot do that without the driver. Any other use of a GPU reaches the real driver, and
preloader.py then rejects the import.

gpu_probe.py runs that child, and gpu_patches.py routes torch's functions to the answers in this file.

Like preloader.py, this module needs only the standard library.
"""

from __future__ import annotations

import contextlib
import gc
import sys
import weakref
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

from slurm_ft.agent.zygote.gpu_patches import Answers, GpuPatches
from slurm_ft.agent.zygote.gpu_probe import GpuProbe
from slurm_ft.train.patches import import_hooks

# Like torch's own state, these exist once in a process. The probe's results serve all imports.
_patches = GpuPatches()
_probe = GpuProbe(prepare_child=_patches.undo)
_handed_out: weakref.WeakSet[_Properties] = weakref.WeakSet()


@contextlib.contextmanager
def answered() -> Iterator[None]:
    """Answers the queries of the imports in this block."""
    import_hooks.after_import("torch", _install)
    try:
        yield
    finally:
        import_hooks.cancel(_install)
        _patches.undo()
        # torch fills this cache again when it needs it.
        getattr(sys.modules.get("torch._dynamo.device_interface"), "caching_worker_device_properties", {}).clear()


def is_answer_kept() -> bool:
    """Returns whether an import holds on to a stand-in, which ranks must not inherit."""
    if _handed_out:
        gc.collect()  # a stand-in may be left only in a reference cycle
    return bool(_handed_out)


def _install(torch: ModuleType) -> None:
    """Patches torch, unless it was built without support for GPUs."""
    version = getattr(torch, "version", None)
    if getattr(version, "cuda", None) or getattr(version, "hip", None):
        _patches.apply(torch.cuda, Answers(properties=_properties, current_device=_current_device, count=_count))


class _Properties:
    """Stands in for torch's device properties, with the values that all GPUs of the node share.

    Any other attribute comes from the real driver, so that preloader.py rejects the import.
    """

    def __getattr__(self, name: str) -> Any:
        shared = _probe.shared_properties()
        if name in shared:
            return shared[name]
        cuda = sys.modules["torch.cuda"]
        cuda.init()
        return getattr(cuda._get_device_properties(0), name)


def _properties(device: Any) -> Any:
    """Answers `torch.cuda.get_device_properties`."""
    cuda = sys.modules["torch.cuda"]
    index = cuda._get_device_index(device, optional=True)
    if not _probe.shared_properties():
        cuda.init()  # raises what a rank would see
    if not 0 <= index < cuda.device_count():
        raise AssertionError("Invalid device id")
    answer = _Properties()
    _handed_out.add(answer)
    return answer


def _current_device(caller: str) -> int:
    """Answers `torch.cuda.current_device` for the module `caller`.

    torch itself asks only to look up properties. Others may keep the index, so their question reaches the driver.
    """
    if not caller.startswith("torch.") or not _probe.shared_properties():
        sys.modules["torch.cuda"].init()
    return 0


def _count(torch_counter: Callable[[], int]) -> int:
    """Counts the GPUs with torch's counter, or else in a child process.

    In some installations of ROCm, amdsmi counts no GPU although HIP finds all.
    """
    count = torch_counter()
    return count if count > 0 else _probe.count()

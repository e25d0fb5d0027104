"""Answers the questions that imports ask about the GPUs, so that the zygote need not initialize them.

Packages such as torchao choose their kernels by the compute capability. A child process looks that up and exits. It
also counts the GPUs, if torch cannot do that without the driver. Any other use of a GPU reaches the real driver, and
preloader.py then rejects the import.

Imports keep references to torch's functions, so a replaced function would live on in the ranks. Therefore the function
stays, and only its code is replaced by that of a stub. That code runs in torch's globals and cannot use the names of
this module. It gets the function to call as the default of its argument `answer`.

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
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from slurm_ft.train.patches import import_hooks

MASKS = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")
IDENTITY = ("uuid", "pci_")
"""Properties that name a single GPU, and so differ between ranks."""

COUNTERS = ("_device_count_amdsmi", "_device_count_nvml")
"""With these, `torch.cuda.device_count` avoids the driver. They return -1 if their library is missing or fails."""

_handed_out: weakref.WeakSet[_Properties] = weakref.WeakSet()


# --- Asking the driver in a forked child ------------------------------------------------------------------------------


class _GpuProbe:
    """Looks up facts about the node's GPUs, each only once. torch must be imported by then.

    Args:
        prepare_child: Runs in each child before its question, to give it torch's real functions.
    """

    def __init__(self, prepare_child: Callable[[], None]) -> None:
        self._prepare_child = prepare_child
        self._count_by_masks: dict[tuple[str | None, ...], int] = {}
        self._shared_properties: dict[str, Any] | None = None

    def count(self) -> int:
        """Returns the number of GPUs that the current MASKS leave visible, or -1 if the driver fails."""
        masks = tuple(map(os.environ.get, MASKS))
        if masks not in self._count_by_masks:
            count = self._ask_in_child(sys.modules["torch"]._C._cuda_getDeviceCount)
            self._count_by_masks[masks] = -1 if count is None else int(count)
        return self._count_by_masks[masks]

    def shared_properties(self) -> dict[str, Any]:
        """Returns the properties that are equal in all GPUs of the node. There are none if the driver fails."""
        if self._shared_properties is None:
            self._shared_properties = self._ask_in_child(_read_shared_properties) or {}
        return self._shared_properties

    def _ask_in_child(self, question: Callable[[], Any]) -> Any:
        """Returns the result of `question` in a child process, or None if the driver fails."""
        reader, writer = os.pipe()
        pid = os.fork()
        if not pid:
            try:
                self._prepare_child()
                os.write(writer, json.dumps(question()).encode())
            finally:
                os._exit(0)
        os.close(writer)
        with open(reader, "rb") as pipe:
            answer = pipe.read()
        os.waitpid(pid, 0)
        return json.loads(answer or "null")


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


# --- Redirecting the functions of torch.cuda --------------------------------------------------------------------------


@dataclass(frozen=True)
class _Answers:
    """The functions that answer in place of torch's."""

    properties: Callable[[Any], Any]
    """Takes the device."""
    current_device: Callable[[str], int]
    """Takes the name of the module that asks."""
    count: Callable[[Callable[[], int]], int]
    """Takes the one of the COUNTERS that it replaces."""


class _GpuPatches:
    """The patches that are currently applied to `torch.cuda`."""

    def __init__(self) -> None:
        self._undo = contextlib.ExitStack()

    def apply(self, cuda: ModuleType, answers: _Answers) -> None:
        """Redirects the queries of the module `cuda` to `answers`."""
        self._replace_code(cuda, "get_device_properties", _get_device_properties_stub, answer=answers.properties)
        self._replace_code(cuda, "current_device", _current_device_stub, answer=answers.current_device)
        self._replace_code(cuda, "_nvml_based_avail", _nvml_based_avail)
        for name in COUNTERS:  # torch looks these up in its module, and nobody else uses them
            if hasattr(cuda, name):
                self._set(cuda, name, functools.partial(answers.count, getattr(cuda, name)))

    def undo(self) -> None:
        """Restores everything that `apply` has changed."""
        self._undo.close()

    def _replace_code(self, cuda: ModuleType, name: str, stub: Callable[..., Any], **defaults: object) -> None:
        """Makes a function run the code of `stub`, with these `defaults` for its keyword-only arguments."""
        with contextlib.suppress(AttributeError, ValueError):  # it is no longer a plain function
            function = getattr(cuda, name)
            self._set(function, "__code__", stub.__code__)
            self._set(function, "__kwdefaults__", defaults)

    def _set(self, owner: object, name: str, value: object) -> None:
        original = getattr(owner, name)
        setattr(owner, name, value)
        self._undo.callback(setattr, owner, name, original)


# The stubs


def _get_device_properties_stub(device: Any = None, *, answer: Callable[[Any], Any]) -> Any:
    return answer(device)


def _current_device_stub(*, answer: Callable[[str], int]) -> int:
    import sys

    caller = sys._getframe(1).f_globals.get("__name__", "")
    return answer(caller)


def _nvml_based_avail() -> bool:
    """Makes `torch.cuda.is_available` use the COUNTERS.

    Setting the variable would also change the answer in the ranks. They could not tell whether to remove it, because
    imports such as Lightning set it too.
    """
    import os

    return os.getenv("PYTORCH_NVML_BASED_CUDA_CHECK", "1") == "1"


# --- The answers ------------------------------------------------------------------------------------------------------


# Like torch's own state, these exist once in a process. The probe's results serve all imports.
_patches = _GpuPatches()
_probe = _GpuProbe(prepare_child=_patches.undo)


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
        _patches.apply(torch.cuda, _Answers(properties=_properties, current_device=_current_device, count=_count))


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

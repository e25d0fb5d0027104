"""Finds, loads and calls the optional native libraries with ctypes.

Each library is a file `libslurm_ft_<platform>.so`. It links to neither Python nor GPU software, and loads CUDA or ROCm
at run time.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
from collections.abc import Mapping
from enum import IntFlag
from pathlib import Path
from typing import Any, NamedTuple

from slurm_ft.native.errors import NativeError, Status, Unavailable, error_of
from slurm_ft.util.installation import native_build_hint
from slurm_ft.util.own_python import user_path

ABI = 1
PLATFORMS = ("rocm", "cuda", "host")
DIRECTORY_VARIABLE = "SLURM_FT_NATIVE_LIB"
PLATFORM_VARIABLE = "GPU_PLATFORM"
WHEEL_PATTERNS = {
    "cuda": ("nvidia/*/lib/libnccl.so.2", "torch/lib/libnccl.so*"),
    "rocm": ("torch/lib/librccl.so*", "_rocm_sdk_*/lib/librccl.so*"),
}
SONAMES = {"cuda": "libnccl.so.2", "rocm": "librccl.so.1"}

_int = ctypes.c_int
_u32 = ctypes.c_uint32
_u64 = ctypes.c_uint64
_void = ctypes.c_void_p
_size = ctypes.c_size_t
_text = ctypes.c_char_p
_pint = ctypes.POINTER(ctypes.c_int)
_pu64 = ctypes.POINTER(ctypes.c_uint64)


class Feature(IntFlag):
    """The capabilities of a library or device.

    Attributes:
        MEMORY: Memory can be exported as a file descriptor.
        DMABUF: Memory can be exported as a dma-buf for RDMA.
        COLLECTIVES: `Communicator` is available.
        SPLIT: `Communicator.split` is available.
        SHRINK: `Communicator.shrink` is available.
    """

    MEMORY = 1
    DMABUF = 2
    COLLECTIVES = 4
    SPLIT = 8
    SHRINK = 16


class DeviceInfo(ctypes.Structure):
    """Mirrors the C struct `sft_device_info`."""

    _fields_ = (
        ("name", ctypes.c_char * 128),
        ("bus_id", ctypes.c_char * 32),
        ("bytes", ctypes.c_uint64),
        ("granularity", ctypes.c_uint64),
        ("features", ctypes.c_uint32),
    )


class MemoryInfo(ctypes.Structure):
    """Mirrors the C struct `sft_memory_info`."""

    _fields_ = (
        ("address", ctypes.c_uint64),
        ("bytes", ctypes.c_uint64),
        ("reserved", ctypes.c_uint64),
        ("device", ctypes.c_int32),
        ("imported", ctypes.c_int32),
    )


SIGNATURES: dict[str, tuple[Any, ...]] = {
    "sft_open": (),
    "sft_features": (ctypes.POINTER(_u32),),
    "sft_versions": (_pint, _pint),
    "sft_describe": (_text, _size),
    "sft_device_count": (_pint,),
    "sft_device": (_int, ctypes.POINTER(DeviceInfo)),
    "sft_device_free": (_int, _pu64, _pu64),
    "sft_memory_create": (_int, _u64, _u32, _pu64),
    "sft_memory_import": (_int, _int, _u64, _pu64),
    "sft_memory_export": (_u64, _pint),
    "sft_memory_info_of": (_u64, ctypes.POINTER(MemoryInfo)),
    "sft_memory_write": (_u64, _u64, _void, _u64),
    "sft_memory_read": (_u64, _u64, _void, _u64),
    "sft_memory_flag": (_u64, _u64, _u32, _u64),
    "sft_memory_close": (_u64,),
    "sft_dmabuf": (_int, _u64, _u64, _pint, _pu64, _pu64),
    "sft_comm_id": (_void,),
    "sft_comm_create": (_int, _void, _int, _int, _pu64),
    "sft_comm_state": (_u64,),
    "sft_comm_wait": (_u64, _int),
    "sft_comm_all_reduce": (_u64, _void, _void, _u64, _int, _int, _u64),
    "sft_comm_broadcast": (_u64, _void, _u64, _int, _int, _u64),
    "sft_comm_split": (_u64, _int, _int, _pu64),
    "sft_comm_shrink": (_u64, _pint, _int, _pu64),
    "sft_comm_abort": (_u64, _int),
    "sft_comm_close": (_u64, _int),
}


class Versions(NamedTuple):
    """Version numbers in the vendor's encoding. 0 means that the component is missing.

    Attributes:
        driver: The CUDA or HIP version, such as 13000 for CUDA 13.0.
        collectives: The NCCL or RCCL version, such as 22707 for 2.27.7.
    """

    driver: int
    collectives: int


class Library:
    """A loaded native library. Obtain one from `load`.

    Attributes:
        path: The path of the shared object.
        platform: The platform name, such as "rocm", "cuda" or "host".
    """

    def __init__(self, path: Path, signatures: Mapping[str, tuple[Any, ...]] = SIGNATURES) -> None:
        self.path = path
        try:
            self._dll = ctypes.CDLL(str(path))
            abi = self._dll.sft_abi()
        except (OSError, AttributeError) as error:
            raise Unavailable(f"{path.name}: {error}", Status.ABSENT) from error
        if abi != ABI:
            raise Unavailable(
                f"{path.name} has ABI {abi}, but this slurm-ft requires ABI {ABI}",
                Status.ABSENT,
                native_build_hint(),
            )
        for name, arguments in signatures.items():
            function = getattr(self._dll, name)
            function.argtypes = arguments
            function.restype = ctypes.c_int
        self._dll.sft_platform.restype = ctypes.c_char_p
        self._dll.sft_last_error.argtypes = (_text, _size)
        self.platform = str(self._dll.sft_platform().decode())

    def call(self, name: str, *arguments: Any) -> Status:
        """Calls a C function of the library.

        Args:
            name: The function name, such as "sft_open".
            *arguments: Its ctypes arguments.

        Returns:
            `Status.OK` or `Status.IN_PROGRESS`.

        Raises:
            NativeError: The function returned any other status.
        """
        status = getattr(self._dll, name)(*arguments)
        if status in (Status.OK, Status.IN_PROGRESS):
            return Status(status)
        text = ctypes.create_string_buffer(1024)
        self._dll.sft_last_error(text, len(text))
        raise error_of(status, f"{self.platform}: {text.value.decode(errors='replace')}")

    def open(self) -> None:
        """Loads the GPU driver and NCCL or RCCL. Can be retried after a failure.

        Raises:
            NativeError: The driver is missing, too old or fails to initialize.
        """
        _load_collectives(self.platform)  # first, or a later `import torch` would add its copies to the system's
        self.call("sft_open")

    @property
    def features(self) -> Feature:
        """The capabilities available with the installed driver and NCCL or RCCL."""
        flags = ctypes.c_uint32()
        self.call("sft_features", ctypes.byref(flags))
        return Feature(flags.value)

    @property
    def versions(self) -> Versions:
        """The versions of the driver and of NCCL or RCCL."""
        driver = ctypes.c_int()
        collectives = ctypes.c_int()
        self.call("sft_versions", ctypes.byref(driver), ctypes.byref(collectives))
        return Versions(driver.value, collectives.value)

    def describe(self) -> list[str]:
        """Returns a line each for the driver and the collectives library, with its path or why it is missing."""
        text = ctypes.create_string_buffer(4096)
        self.call("sft_describe", text, len(text))
        return text.value.decode(errors="replace").splitlines()

    def device_count(self) -> int:
        """Returns the number of devices visible to this process."""
        count = ctypes.c_int()
        self.call("sft_device_count", ctypes.byref(count))
        return count.value


def path_of(name: str, environ: Mapping[str, str] = os.environ) -> Path:
    """Returns the expected path of a native library. The file may not exist."""
    return Path(environ.get(DIRECTORY_VARIABLE) or Path(__file__).parent / "lib", f"libslurm_ft_{name}.so")


def built(environ: Mapping[str, str] = os.environ) -> dict[str, Path]:
    """Returns the path of each installed native library, keyed by platform.

    Args:
        environ: Environment variables. `SLURM_FT_NATIVE_LIB` overrides the library directory.
    """
    paths = {name: path_of(name, environ) for name in PLATFORMS}
    return {name: path for name, path in paths.items() if path.is_file()}


def allowed(environ: Mapping[str, str] = os.environ) -> tuple[str, ...]:
    """Returns the platforms that GPU_PLATFORM allows, in order of preference."""
    requested = {item for item in re.split(r"[\s,]+", environ.get(PLATFORM_VARIABLE, "auto").lower()) if item}
    if unknown := requested - set(PLATFORMS) - {"auto"}:
        raise NativeError(
            f"{PLATFORM_VARIABLE}: unknown platform {', '.join(sorted(unknown))}",
            Status.INVALID,
            "use rocm, cuda or host",
        )
    return PLATFORMS if not requested or "auto" in requested else tuple(name for name in PLATFORMS if name in requested)


_loaded: dict[Path, Library] = {}


def load(platform: str | None = None, environ: Mapping[str, str] = os.environ) -> Library:
    """Loads and returns a native library.

    Args:
        platform: "rocm", "cuda" or "host". Default: the first of these that loads and has a device.
        environ: Environment variables. `GPU_PLATFORM`, a comma-separated list, restricts the default choice.
            `SLURM_FT_NATIVE_LIB` overrides the library directory.

    Raises:
        Unavailable: No library is usable. The message has the reason for each platform.
        NativeError: `GPU_PLATFORM` is invalid, or the requested platform fails to initialize.
    """
    if platform is not None:
        return _open(platform, built(environ))
    reasons = []
    paths = built(environ)
    for name in allowed(environ):
        try:
            library = _open(name, paths)
            if library.device_count() > 0:
                return library
            reasons.append(f"{name}: no device")
        except NativeError as error:
            reasons.append(error.message)
    raise Unavailable("; ".join(reasons), Status.ABSENT, "run `slurm-ft check --native` for details")


def _open(platform: str, paths: Mapping[str, Path]) -> Library:
    path = paths.get(platform)
    if path is None:
        raise Unavailable(f"{platform}: the native library was not built", Status.ABSENT, native_build_hint())
    if path not in _loaded:
        _loaded[path] = Library(path)
    _loaded[path].open()
    return _loaded[path]


def _load_collectives(platform: str) -> None:
    """Loads the NCCL or RCCL that pip installs with torch, unless the process has a copy already.

    That library is not on the loader's path. RCCL brings the HIP runtime that it links to.
    """
    if platform not in SONAMES:
        return
    with contextlib.suppress(OSError):
        ctypes.CDLL(SONAMES[platform], os.RTLD_NOLOAD)
        return
    for directory in user_path():
        for pattern in WHEEL_PATTERNS[platform]:
            for path in sorted(Path(directory).glob(pattern)):
                with contextlib.suppress(OSError):
                    ctypes.CDLL(str(path))
                    return

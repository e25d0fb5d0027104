"""Lists this node's native libraries, GPUs and network plugins, as shown by `slurm-ft check --native`."""

from __future__ import annotations

import ctypes
import json
import os
from collections.abc import Mapping
from dataclasses import dataclass

from slurm_ft.native.errors import NativeError
from slurm_ft.native.library import PLATFORMS, DeviceInfo, Feature, Library, allowed, built, load, path_of
from slurm_ft.node.gpus import Gpu, Holder, all_gpus, bus_id, holders
from slurm_ft.node.nccl_plugins import Plugin, network_plugins

GIB = 1 << 30
NO_FEATURES = Feature(0)
BUILD_NEEDS = {
    "rocm": "g++ and ROCm 7 or newer (`module load rocm`, or set ROCM_PATH)",
    "cuda": "g++ and the CUDA toolkit (`module load cuda`, or set CUDA_HOME)",
    "host": "g++",
}
OPTIONAL = "`slurm-ft docs install` shows how to reinstall with it. Training does not use it by default"


@dataclass(frozen=True)
class Device:
    """A device as the native library sees it, after masks such as CUDA_VISIBLE_DEVICES.

    Attributes:
        name: The product name.
        bus_id: The PCI address. Empty for host memory.
        bytes: The total memory.
        granularity: The allocation granularity in bytes.
        features: The capabilities of the device.
    """

    name: str
    bus_id: str
    bytes: int
    granularity: int
    features: Feature


@dataclass(frozen=True)
class Platform:
    """The status of one native library.

    Attributes:
        name: "rocm", "cuda" or "host".
        missing: The reason why the library is unusable. Empty if it works.
        features: The capabilities of the library.
        driver: See `Versions`.
        collectives: See `Versions`.
        parts: The output of `Library.describe`.
        devices: The visible devices.
    """

    name: str
    missing: str = ""
    features: Feature = NO_FEATURES
    driver: int = 0
    collectives: int = 0
    parts: tuple[str, ...] = ()
    devices: tuple[Device, ...] = ()


@dataclass(frozen=True)
class Report:
    """The native libraries, GPUs and network plugins of this node.

    Attributes:
        chosen: The platform that `load()` would select. Empty if none is usable.
        platforms: The status of each native library.
        gpus: The GPUs of the node.
        holders: The processes that hold GPU memory.
        plugins: The NCCL and RCCL network plugins. Empty on a node without GPUs.
    """

    chosen: str
    platforms: tuple[Platform, ...]
    gpus: tuple[Gpu, ...] = ()
    holders: tuple[Holder, ...] = ()
    plugins: tuple[Plugin, ...] = ()

    def lines(self) -> list[str]:
        """Returns the report as lines of text."""
        lines = [f"native platform: {self.chosen or 'none'}"]
        for platform in self.platforms:
            lines += _platform_lines(platform)
        lines += [
            f"GPU {gpu.bus_id}: {gpu.name}, {_format_size(gpu.free)} of {_format_size(gpu.bytes)} free"
            for gpu in self.gpus
        ]
        lines += [f"GPU {item.bus_id}: process {item.pid} holds {_format_size(item.bytes)}" for item in self.holders]
        return lines + [f"network plugin {item.name}: {item.path or 'not found'}" for item in self.plugins]


def faults(found: Report) -> list[str]:
    """Returns a message for each unusable library that this node needs and each process that holds GPU memory.

    Args:
        found: The result of `report`.
    """
    missing = {platform.name: platform.missing for platform in found.platforms if platform.missing}
    lines = [f"the native library for {name} cannot be used: {why}" for name, why in missing.items() if name == "host"]
    for name in sorted({gpu.platform for gpu in found.gpus} & set(missing)):
        lines.append(f"there are {name} GPUs and their native library cannot be used: {missing[name]}")
    for item in found.holders:
        lines.append(f"process {item.pid} holds {_format_size(item.bytes)} of GPU {item.bus_id}")
    return lines


def report(environ: Mapping[str, str] = os.environ) -> Report:
    """Probes this node's native libraries, GPUs and network plugins.

    This initializes the GPU driver, but creates no context and allocates no GPU memory.

    Args:
        environ: Environment variables, as for `load`.
    """
    platforms = tuple(_probe_platform(name, environ) for name in PLATFORMS)
    try:
        permitted = allowed(environ)
    except NativeError:
        permitted = ()
    usable = (item.name for item in platforms if not item.missing and item.devices and item.name in permitted)
    plugins = network_plugins(environ)
    gpus = tuple(all_gpus())
    gpu_holders = tuple(holders())
    return Report(next(usable, ""), platforms, gpus, gpu_holders, tuple(plugins) if gpus else ())


def device_info(library: Library, number: int) -> Device:
    """Returns the properties of the device with index `number`."""
    info = DeviceInfo()
    library.call("sft_device", number, ctypes.byref(info))
    bus = info.bus_id.decode(errors="replace")
    name = info.name.decode(errors="replace")
    return Device(name, bus_id(bus) if bus else "", info.bytes, info.granularity, Feature(info.features))


def _probe_platform(name: str, environ: Mapping[str, str]) -> Platform:
    if name not in built(environ):
        return Platform(name, _why_not_built(name, environ))
    try:
        library = load(name, environ)
        devices = tuple(device_info(library, number) for number in range(library.device_count()))
        driver, collectives = library.versions
        parts = tuple(library.describe())
        return Platform(name, "", library.features, driver, collectives, parts, devices)
    except NativeError as error:
        return Platform(name, error.message.removeprefix(f"{name}: "))


def _why_not_built(name: str, environ: Mapping[str, str]) -> str:
    """Returns the reason that native/build.py has recorded, and the remedy."""
    try:
        reason = str(json.loads(path_of(name, environ).with_name("not_built.json").read_text())[name])
    except (OSError, ValueError, KeyError):
        reason = "the installation has not recorded why"
    return f"not built: {' '.join(reason.split())}. It needs {BUILD_NEEDS[name]}; {OPTIONAL}"


def _platform_lines(platform: Platform) -> list[str]:
    if platform.missing:
        return [f"{platform.name}: {platform.missing}"]
    features = _format_features(platform.features)
    versions = f" (driver {platform.driver}, collectives {platform.collectives})" if platform.driver else ""
    lines = [f"{platform.name}: {features}{versions}", *(f"{platform.name} {part}" for part in platform.parts)]
    for number, device in enumerate(platform.devices):
        supported = _format_features(device.features) or "no features"
        location = f" at {device.bus_id}" if device.bus_id else ""
        lines.append(
            f"{platform.name} device {number}{location}: {device.name}, {_format_size(device.bytes)}, {supported}"
        )
    return lines


def _format_features(features: Feature) -> str:
    return ", ".join(item.name.lower() for item in Feature if item in features and item.name)


def _format_size(size: int) -> str:
    return f"{size / GIB:.1f} GiB"

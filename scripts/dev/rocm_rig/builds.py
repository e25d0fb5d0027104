"""Compiles the stand-in for the GPU and slurm-ft's native libraries, whenever their sources have changed."""

from __future__ import annotations

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import build
import rig_cache

DEVICE = Path(__file__).with_name("device")
STAND_IN = "librocm_rig.so"
FLAGS = (
    "-std=c++17",
    "-O1",
    "-fPIC",
    "-Wall",
    "-Wextra",
    "-Werror",
    "-D__HIP_PLATFORM_AMD__",
    "-U_FORTIFY_SOURCE",  # it would define functions of libc that the stand-in replaces
    "-fno-delete-null-pointer-checks",  # libc declares that paths are never null, but RCCL passes such a path
)


def stand_in(rocm: Path) -> Path:
    """Returns the library that replaces the kernel driver, libdrm and RCCL's device kernel."""
    inputs = (rocm, FLAGS, rig_cache.sources(DEVICE))
    return rig_cache.ROCM.entry("device", inputs, partial(_compile_stand_in, rocm)) / STAND_IN


def bridge(rocm: Path) -> Path:
    """Returns the folder for SLURM_FT_NATIVE_LIB."""
    inputs = (rocm, rig_cache.sources(build.NATIVE))
    return rig_cache.ROCM.entry("bridge", inputs, partial(_compile_bridge, rocm))


def _compile_stand_in(rocm: Path, folder: Path) -> None:
    print("== building the stand-in for the GPU", file=sys.stderr)
    headers = ["-isystem", rocm / "include", "-isystem", rocm / "include/libdrm"]

    def compile_file(source: Path) -> Path:
        output = folder / f"{source.stem}.o"
        subprocess.run(["g++", *FLAGS, *headers, "-c", source, "-o", output], check=True)
        return output

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        objects = list(pool.map(compile_file, sorted(DEVICE.glob("*.cpp"))))
    subprocess.run(["g++", "-shared", *objects, "-o", folder / STAND_IN], check=True)


def _compile_bridge(rocm: Path, folder: Path) -> None:
    print("== building the native libraries", file=sys.stderr)
    settings = {"ROCM_PATH": str(rocm), "GPU_PLATFORM": "rocm", "SLURM_FT_NATIVE": "required"}
    build.build(folder, settings, log=partial(print, file=sys.stderr))

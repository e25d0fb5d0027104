"""Builds the emulated GPU, and returns the environment variables that activate it.

To run any command on it: `python -m tests.gpus.emulated.environment rocm|cuda COMMAND...`
"""

import fcntl
import hashlib
import importlib.metadata
import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.settings import config
from tests.gpus.native import toolchain

EMULATOR = Path(__file__).with_name("emulator")
SOURCE = EMULATOR / "emulated_gpu" / "device.cpp"
VIOLATION = "emulated GPU: violation"


def available():
    """Returns whether torch is the build that the emulation needs."""
    if importlib.util.find_spec("torchft") is None:
        return False
    return importlib.metadata.version("torch").startswith("2.13.") and not any(
        (torch_directory() / "lib" / name).exists() for name in ("libtorch_cuda.so", "libtorch_hip.so")
    )


def torch_directory():
    return Path(importlib.util.find_spec("torch").origin).parent


def library():
    """Compiles the device once for all test processes and sessions."""
    torch = torch_directory()
    key = hashlib.sha256(SOURCE.read_bytes() + bytes(torch) + (torch / "version.py").read_bytes()).hexdigest()[:12]
    output = toolchain.ROOT / "build" / f"emulated-gpu-{key}.so"
    with SOURCE.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not output.exists():
            link = [f"-L{torch}/lib", f"-Wl,-rpath,{torch}/lib", "-lc10", "-ltorch_cpu"]
            toolchain.make(output, ["-std=c++20", "-shared", "-fPIC", f"-I{torch}/include", str(SOURCE), *link])
    return output


def emulated_gpu(personality, driver=False):
    """Returns the variables for "rocm" or "cuda". `driver` adds the fake driver, which `--keeper live` needs."""
    if not available():
        pytest.skip("the emulated GPU needs torchft and the CPU build of torch 2.13")
    variables = {
        "EMULATED_GPU": personality,
        "EMULATED_GPU_LIBRARY": str(library()),
        "PYTHONPATH": os.pathsep.join(filter(None, (str(EMULATOR), os.environ.get("PYTHONPATH")))),
        "OMP_NUM_THREADS": "1",
    }
    if personality == "rocm":
        variables |= config.settings({"SLURM_FT_SITE": "mi300x-infiniband"}, EMULATOR).variables()
        variables["GPU_MAX_HW_QUEUES"] = "2"  # as AMD Primus sets it; a collective then blocks all queues more often
    if driver:
        toolchain.library("host")
        variables |= toolchain.fake_environ(personality, GPU_PLATFORM=f"{personality},host")
    return variables


if __name__ == "__main__":
    sys.exit(subprocess.call(sys.argv[2:], env=os.environ | emulated_gpu(sys.argv[1], driver=True)))

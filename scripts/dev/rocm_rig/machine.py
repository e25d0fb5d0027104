"""Assembles an environment in which `python` and `slurm-ft` find the real ROCm and a node's GPUs."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import rig_cache

from rocm_rig import builds, packages, topology

GPUS = 4
SETTINGS = {
    # What the stand-in for RCCL's kernel implements.
    "NCCL_ALGO": "Ring",
    "NCCL_PROTO": "Simple",
    "RCCL_MSCCL_ENABLE": "0",
    # The CPU has to clear the buffers of each channel.
    "NCCL_MAX_NCHANNELS": "2",
    "NCCL_SOCKET_IFNAME": "lo",
    "NCCL_IB_DISABLE": "1",
    # A mainline kernel shares memory only as dma-bufs.
    "HSA_ENABLE_IPC_MODE_LEGACY": "0",
    # Without it, RCCL may refuse the firmware of an MI300X.
    "HSA_NO_SCRATCH_RECLAIM": "1",
    # The arenas of threads keep megabytes of freed memory, which would look like a leak.
    "MALLOC_ARENA_MAX": "1",
    # For tests/gpus/native and tests/gpus/rocm.
    "SLURM_FT_TEST_REAL_ROCM": "1",
}
FOREIGN_SETTINGS = ("NCCL_", "RCCL_", "HIP_", "HSA_", "ROCR_", "CUDA_", "GPU_", "SLURM_", "LD_")
"""The caller's variables with these prefixes are meant for real GPUs and clusters."""


def assemble(folder: Path) -> dict[str, str]:
    """Fills a temporary folder, and returns the environment variables."""
    rocm = packages.unpacked()
    topology.write(folder / "node", GPUS)
    programs = _write_python(folder / "venv", rocm / "lib", builds.stand_in(rocm))
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(FOREIGN_SETTINGS)}
    places = {
        "PATH": f"{programs}:{os.environ['PATH']}",
        "FAKE_KFD_ROOT": str(folder / "node"),
        "ROCM_PATH": str(rocm),
        "SLURM_FT_NATIVE_LIB": str(builds.bridge(rocm)),
        "AMD_COMGR_CACHE_DIR": str(rig_cache.ROCM.folder / "comgr"),  # HIP compiles its copy kernels when it starts
        "XDG_STATE_HOME": str(folder / "state"),
        "SLURM_CONF": os.devnull,
    }
    return inherited | SETTINGS | places


def _write_python(venv: Path, libraries: Path, stand_in: Path) -> Path:
    """Creates a virtual environment with the packages of this one, and returns its folder of programs.

    Its Python is a copy that loads the stand-in and sid's libc. LD_PRELOAD and LD_LIBRARY_PATH would also reach Slurm
    and the shell.
    """
    original = Path(sys.executable).resolve()
    python = venv / "bin/python"
    python.parent.mkdir(parents=True)
    shutil.copy(original, python)
    shutil.copy(Path(sys.prefix, "pyvenv.cfg"), venv)
    (venv / "lib").symlink_to(Path(sys.prefix, "lib"))
    loader = ["--set-interpreter", libraries / "ld-linux-x86-64.so.2"]
    # Unlike RUNPATH, RPATH also applies to the libraries that others load. Its second part has libpython.
    search_path = ["--force-rpath", "--set-rpath", f"{libraries}:{sys.base_prefix}/lib"]
    subprocess.run(["patchelf", *loader, *search_path, python], check=True)
    subprocess.run(["patchelf", "--add-needed", stand_in, python], check=True)
    command = python.with_name("slurm-ft")
    command.write_text(f"#!{python}\nfrom slurm_ft.cli import main\nraise SystemExit(main())\n")
    command.chmod(0o755)
    return python.parent

"""Downloads torch's CUDA build, and NVIDIA's headers for it, from PyPI into the cache. Nothing is installed."""

from __future__ import annotations

import shutil
import subprocess
import sys
import zipfile
from functools import partial
from pathlib import Path
from typing import NamedTuple

import rig_cache

from slurm_ft.errors import LaunchError


class Stack(NamedTuple):
    """Pinned requirements.

    Attributes:
        python: Replace those of the development environment. Their dependencies are not installed.
        headers: NVIDIA's packages, in the versions that this torch was built with.
    """

    python: tuple[str, ...]
    headers: tuple[str, ...]


# `===` excludes a local build of the same release, such as +cpu.
STACKS = {
    "default": Stack(
        python=("torch===2.14.1",),
        headers=(
            "nvidia-cuda-runtime==13.0.96",
            "nvidia-cuda-crt==13.0.88",
            "nvidia-cuda-cccl==13.0.85",
            "nvidia-nccl-cu13==2.30.7",
        ),
    ),
    "newest": Stack(
        python=(
            "torch===2.16.0",
            "torchtitan==0.5.0",
            # The dependencies of torchtitan 0.5 that 0.3 lacks, except NVIDIA's and attn-gym.
            "array_record==0.10.0",
            "etils==1.15.0",
            "grain==0.2.18",
            "httpcore2==2.18.4",
            "httpx2==2.18.4",
            "jiter==0.21.0",
            "openai==3.77.0",
            "openai-harmony==0.0.8",
            "portpicker==1.6.0",
            "prime-pydantic-config==0.4.3",
            "pyarrow==25.0.1",
            "renderers==0.1.12",
            "spmd_types==0.3.1",
            "tiktoken==0.14.0",
            "torch_remat==0.2.2",
            "truststore==0.10.5",
            "zipp==4.1.2",
        ),
        headers=(
            "nvidia-cuda-runtime==13.2.86",
            "nvidia-cuda-crt==13.2.86",
            "nvidia-cuda-cccl==13.2.86",
            "nvidia-nccl-cu13==2.32.3",
        ),
    ),
}


def site_packages(stack: Stack) -> Path:
    """Returns a folder with torch and the stack's other Python packages."""
    inputs = (stack.python, sys.implementation.cache_tag)
    return rig_cache.CUDA.entry("python", inputs, partial(_install, stack.python)) / "site-packages"


def headers(stack: Stack) -> Path:
    """Returns a folder with the headers of CUDA and NCCL."""
    return rig_cache.CUDA.entry("headers", stack.headers, partial(_extract_headers, stack.headers))


def _pip(command: str, destination: str, requirements: tuple[str, ...]) -> None:
    print(f"== downloading {', '.join(requirements)}", file=sys.stderr)
    options = ["--quiet", "--disable-pip-version-check", "--no-deps", "--only-binary=:all:", destination]
    if command == "install":
        options.append("--no-compile")  # most modules are never imported
    pip = subprocess.run(
        [sys.executable, "-m", "pip", command, *options, *requirements], capture_output=True, text=True
    )
    if pip.returncode:
        errors = [line for line in (pip.stdout + pip.stderr).splitlines() if line and not line.startswith("WARNING")]
        raise LaunchError("\n".join(["pip has failed:", *errors]), "check pip's index and constraints: pip config list")


def _install(requirements: tuple[str, ...], folder: Path) -> None:
    _pip("install", f"--target={folder / 'site-packages'}", requirements)


def _extract_headers(requirements: tuple[str, ...], folder: Path) -> None:
    wheels = folder / "wheels"
    _pip("download", f"--dest={wheels}", requirements)
    for wheel in wheels.iterdir():
        with zipfile.ZipFile(wheel) as archive:
            for member in archive.infolist():
                _, is_header, name = member.filename.partition("/include/")
                if is_header and not member.is_dir():
                    member.filename = name
                    archive.extract(member, folder)
    shutil.rmtree(wheels)

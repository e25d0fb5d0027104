"""Assembles an environment in which `python` and `slurm-ft` find torch's CUDA build and a node's GPUs."""

from __future__ import annotations

import os
import re
import shutil
import site
import sys
import sysconfig
import venv
from collections.abc import Mapping
from pathlib import Path

from cuda_rig import builds, packages

HERE = Path(__file__).parent
PROGRAMS = ("slurm-ft", "torchrun", "torchft_lighthouse")
NVIDIA_PACKAGES = ("nvidia", "cuda")
"""Prefixes. torch would load the real libraries from these packages."""
FOREIGN_SETTINGS = ("NCCL_", "CUDA_", "LD_")
"""The caller's variables with these prefixes are meant for real GPUs."""


def without_real_gpus(environ: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environ.items() if not name.startswith(FOREIGN_SETTINGS)}


def assemble(folder: Path, stack: packages.Stack) -> dict[str, str]:
    """Creates a virtual environment in a temporary folder, and returns the variables that activate it."""
    build = builds.build(stack)
    prefix = folder / "venv"
    venv.create(prefix, symlinks=True)
    site_packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(prefix)}))
    _link_packages(site_packages, [build.site_packages, *map(Path, site.getsitepackages())])
    shutil.copy(HERE / "startup.py", site_packages / "cuda_rig_startup.py")
    hook = f"import cuda_rig_startup; cuda_rig_startup.install({str(build.operators)!r})\n"
    (site_packages / "cuda_rig.pth").write_text(hook)
    _add_programs(prefix)
    return {
        "PATH": f"{prefix / 'bin'}:{os.environ['PATH']}",
        "LD_LIBRARY_PATH": str(build.libraries),
        "OMP_NUM_THREADS": "1",
    }


def _link_packages(site_packages: Path, sources: list[Path]) -> None:
    """Links to the packages in `sources`. The first version of each hides the others, and their metadata."""
    taken = {"__pycache__"}
    for source in filter(Path.is_dir, sources):
        for entry in source.iterdir():
            name = re.sub(r"-.*\.dist-info$", ".dist-info", entry.name)
            if name not in taken and not name.startswith(NVIDIA_PACKAGES):
                (site_packages / entry.name).symlink_to(entry)
            taken.add(name)


def _add_programs(prefix: Path) -> None:
    for name in PROGRAMS:
        original = Path(sys.prefix, "bin", name).read_text()
        program = prefix / "bin" / name
        program.write_text(original.replace(sys.prefix, str(prefix)))
        program.chmod(0o755)
    shutil.copy(HERE / "nvidia-smi", prefix / "bin")

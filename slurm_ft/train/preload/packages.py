"""What a zygote may import, and the variables that those imports depend on."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Collection
from types import ModuleType
from typing import Any

from slurm_ft import env
from slurm_ft.train.world.locations import is_installed

BASE_PACKAGES = frozenset({"torch", "torchft", "numpy", "datasets", "tokenizers"})
LIGHTNING_PACKAGES = frozenset({"lightning", "pytorch_lightning", "lightning_fabric"})
FRAMEWORKS = LIGHTNING_PACKAGES | {"transformers", "trl", "peft", "accelerate"}
PACKAGES = BASE_PACKAGES | FRAMEWORKS | {"torchmetrics", "torchvision", "pandas", "scipy", "sklearn"}
"""Any other package may read the clock, its arguments or the user's files on import. So each rank imports it itself."""
IMPORT_FIRST = frozenset(
    {"unsloth", "unsloth_zoo", "comet_ml", "isaacgym", "gevent", "eventlet", "autoroot", "autorootcwd"}
)
"""Packages that patch or configure what is imported after them."""
DRAWS_ONCE = "rich.style"
"""The frameworks import this module, which takes one word from `random`."""

NATIVE_VARIABLES = re.compile(r"THREAD|^(G?OMP|KMP|MKL|OPENBLAS|NPY|ATEN|(PY)?TORCH|THP|HSA|CUDA|HIP|ROCR)_")
"""Variables that shared libraries may read while they load, which Python cannot observe."""
INTERPRETER_VARIABLES = re.compile(r"PYTHON|LD_|MALLOC_|GLIBC_|LC_|LANG$|TZ$|HOME$|PATH$")
LATE_VARIABLES = re.compile(r"\w+_VISIBLE_DEVICES|(TORCHINDUCTOR|TRITON)_CACHE_DIR")
"""These differ between a zygote and its ranks. torch reads them again when it uses a GPU or compiles."""


def is_read_natively(variable: str) -> bool:
    """Returns whether a variable may take effect when a process starts or loads a library."""
    return bool(NATIVE_VARIABLES.search(variable) or INTERPRETER_VARIABLES.match(variable))


def is_module(value: object) -> bool:
    """Returns whether `value` is a module. isinstance() would read its `__class__`, which may load a lazy object."""
    return issubclass(type(value), ModuleType)


def globals_of(module: object) -> dict[str, Any]:
    """Returns a module's namespace, or {} for another object in sys.modules.

    Unlike vars(), this does not make a lazy module load.
    """
    if not is_module(module):
        return {}
    namespace: dict[str, Any] = object.__getattribute__(module, "__dict__")
    return namespace


def is_own(module: object, library_path: Collection[str]) -> bool:
    """Returns whether a module is the user's. `library_path` is sys.path without the program's entries."""
    if module is sys.modules["__main__"]:  # multiprocessing gives it a second name
        return False
    file = globals_of(module).get("__file__")
    if not isinstance(file, str) or not os.path.isabs(file):
        return False
    if is_installed(file):
        return False
    if _is_below(file, os.environ[env.WORKDIR]):
        return True
    return not any(_is_below(file, entry) for entry in library_path)


def _is_below(file: str, folder: str) -> bool:
    return file.startswith(os.path.join(folder, ""))

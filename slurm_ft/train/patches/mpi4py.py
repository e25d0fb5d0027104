"""Observes the use of mpi4py's world, for runtime/guards/mpi.py. Importable without mpi4py."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from types import ModuleType
from typing import Any

from slurm_ft.train.patches.registry import applying


@applying("mpi_world")
def before_world_read(module: ModuleType, callback: Callable[[], bool]) -> None:
    """Calls `callback()` before each read of COMM_WORLD, until it returns True. `module` is mpi4py.MPI."""
    original = type(module)

    class Observed(ModuleType):
        def __getattribute__(self, name: str) -> Any:
            if name == "COMM_WORLD" and callback():
                module.__class__ = original
            return ModuleType.__getattribute__(self, name)

        def __reduce__(self) -> tuple[Any, ...]:
            """cloudpickle recognizes only plain modules among the globals of a function."""
            return importlib.import_module, (self.__name__,)

    module.__class__ = Observed

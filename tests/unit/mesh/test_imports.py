"""The mesh API imports its heavy dependencies lazily."""

from __future__ import annotations

import importlib.util
import subprocess
import sys

import pytest

import slurm_ft
import slurm_ft.mesh
import slurm_ft.monarch


def imported_by(statement: str) -> set[str]:
    program = f"{statement}\nimport sys\nprint(*sys.modules)"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    return set(result.stdout.split())


def test_importing_slurm_ft_imports_neither_torch_nor_zmq_nor_asyncio() -> None:
    modules = imported_by("import slurm_ft, slurm_ft.mesh")
    assert not modules & {"torch", "zmq", "asyncio", "cloudpickle", "submitit"}


def test_defining_an_actor_needs_no_network_library() -> None:
    modules = imported_by("from slurm_ft import Actor, endpoint\nfrom slurm_ft.mesh import ValueMesh, Action")
    assert not modules & {"torch", "zmq", "cloudpickle"}


def test_a_worker_loads_no_network_library() -> None:
    assert not imported_by("from slurm_ft.mesh import worker, rank_worker, rank, memory") & {"torch", "zmq"}


def test_a_mesh_needs_no_torch() -> None:
    modules = imported_by("from slurm_ft import Allocation, ProcessMesh")
    assert "zmq" in modules and "torch" not in modules


@pytest.mark.parametrize("module", [slurm_ft, slurm_ft.mesh])
def test_exported_names_resolve(module: object) -> None:
    for name in dir(module):
        assert getattr(module, name, None) is not None or name.startswith("__")
    with pytest.raises(AttributeError, match="no attribute 'nothing'"):
        _ = module.nothing  # type: ignore[attr-defined]


def test_monarch_exports_name_existing_modules() -> None:
    """Catches a wrong module name even if Monarch is not installed."""
    assert all(importlib.util.find_spec(f"slurm_ft.monarch.{module}") for module in slurm_ft.monarch._NAMES.values())

"""Fixtures that start real local meshes and check that no process or file is left behind."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Protocol

import cloudpickle
import pytest

from slurm_ft.launch.local.launcher import members
from slurm_ft.mesh import Allocation, ProcessMesh


class MakeMesh(Protocol):
    def __call__(self, hosts: int, gpus: int, **options: Any) -> ProcessMesh: ...


@pytest.fixture
def make_mesh() -> Iterator[MakeMesh]:
    meshes: list[ProcessMesh] = []

    def make(hosts: int, gpus: int, **options: Any) -> ProcessMesh:
        mesh = Allocation.local(hosts=hosts).processes(per_host={"gpu": gpus}, **options)
        meshes.append(mesh)
        return mesh

    yield make
    for mesh in meshes:
        mesh.stop()
        assert members(f"{mesh.folder}#") == []
        assert not mesh.folder.exists()


@pytest.fixture
def pickled_by_value(request: pytest.FixtureRequest) -> Iterator[None]:
    """Sends the test's functions like those of a script, so that no worker has to import their module and pytest."""
    cloudpickle.register_pickle_by_value(request.module)
    yield
    cloudpickle.unregister_pickle_by_value(request.module)


@pytest.fixture(scope="module")
def mesh() -> Iterator[ProcessMesh]:
    """A shared mesh of two nodes with two processes each, for tests that inject no failures."""
    with Allocation.local(hosts=2).processes(per_host={"gpu": 2}) as shared:
        yield shared
    assert members(f"{shared.folder}#") == []

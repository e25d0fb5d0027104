"""The CPUs of a node's workers."""

import asyncio
import os
from types import SimpleNamespace

from slurm_ft.mesh.actors import host


def test_workers_get_the_cores_near_their_gpus(tmp_path, monkeypatch):
    near = {"a": frozenset({2, 3, 6, 7}), "b": frozenset({0, 1, 4, 5})}
    monkeypatch.setenv("ROCR_VISIBLE_DEVICES", "0,1")
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)))
    monkeypatch.setattr(host, "host_has_gpu", lambda: True)
    monkeypatch.setattr(host, "all_gpus", lambda: [SimpleNamespace(platform="rocm", bus_id=bus) for bus in near])
    monkeypatch.setattr(host.topology, "local_cpus", near.get)
    (tmp_path / "mesh.json").write_text('{"per_host": 2, "environment": {}}')
    _, cpus = asyncio.run(host.Host(str(tmp_path), 0, 0, "node")._prepare_environ())
    assert cpus == list(near.values())

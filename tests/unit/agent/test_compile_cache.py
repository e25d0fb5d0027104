"""Compile caches reach other nodes and later jobs through the run folder."""

import asyncio
from dataclasses import replace

import pytest

from slurm_ft.agent.compile_cache import INDUCTOR, CompileCache
from slurm_ft.agent.planner import Planner
from slurm_ft.core.spec import HostSpec, ReplicaSpec, RunSpec
from slurm_ft.run_folder.paths import RunPaths


@pytest.fixture
def nodes(tmp_path):
    first, spare = (CompileCache(tmp_path / name, tmp_path / "0.zip") for name in ("first", "spare"))
    (first.folder / "triton").mkdir(parents=True)
    (first.folder / "triton/kernel.so").write_text("half")
    (first.folder / "triton/kernel.lock").touch()
    first.pack()
    return first, spare


def test_spare_node_gets_only_complete_entries(nodes, tmp_path):
    first, spare = nodes
    (first.folder / "triton/kernel.so").write_text("complete")
    first.pack()
    assert not (tmp_path / "0.zip").exists()
    first.pack()
    spare.unpack()
    assert {path.name: path.read_text() for path in spare.folder.glob("*/*")} == {"kernel.so": "complete"}
    (tmp_path / "0.zip").unlink()
    for node in (first, spare, spare):
        node.pack()
    assert not (tmp_path / "0.zip").exists(), "nothing is new"


def test_damaged_archive_is_skipped(nodes, tmp_path, capsys):
    first, spare = nodes
    first.pack()
    archive = tmp_path / "0.zip"
    archive.write_bytes(archive.read_bytes().replace(b"half", b"hAlf"))
    asyncio.run(spare.restore(600))
    assert not list(spare.folder.glob("*/*")) and "Bad CRC" in capsys.readouterr().err


def test_rank_variables(tmp_path, monkeypatch):
    for name in (INDUCTOR, "TRITON_CACHE_DIR"):
        monkeypatch.delenv(name, raising=False)

    def ranks(host="a", attempt=1, **fields):
        replica = replace(ReplicaSpec(("true",), ranks_per_host=2), **fields)
        spec = RunSpec("r", replica, host=HostSpec(scratch=str(tmp_path / "scratch")))
        planner = Planner(RunPaths(tmp_path), spec, 0, [host], 0, "socket", "", "", 0)
        return [plan.environment for plan in planner.plans(attempt, host, 1)]

    first, second = ranks()
    assert first[INDUCTOR].startswith(str(tmp_path / "scratch"))
    assert first[INDUCTOR] == second[INDUCTOR] == ranks("spare", 2, image="image.sif")[0][INDUCTOR]
    assert first["MIOPEN_USER_DB_PATH"] != second["MIOPEN_USER_DB_PATH"]
    assert INDUCTOR not in ranks(compile_cache=False)[0]
    own = ranks(environment={INDUCTOR: "/mine"})[0]
    assert own[INDUCTOR] == "/mine" and "TRITON_CACHE_DIR" not in own

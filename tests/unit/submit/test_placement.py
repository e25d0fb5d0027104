"""Tests how the batch step determines its nodes, address and run folder."""

import os
import socket
import stat
from pathlib import Path

import pytest

from slurm_ft.agent import network
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.errors import LaunchError, TryAgain, UsageError
from slurm_ft.launch.base import Session
from slurm_ft.launch.slurm.srun_command import allocation_from
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.numbered_runs import folder_in_job, mark_skipped
from slurm_ft.submit.placement import allocation_placement, head_address, local_placement
from slurm_ft.util.files import write_json

JOB = {"SLURM_JOB_ID": "4711", "SLURM_JOB_NODELIST": "node[1-3]", "SLURMD_NODENAME": "node1"}


@pytest.fixture
def no_slurm(tmp_path: Path) -> dict[str, str]:
    return {"PATH": str(tmp_path)}


@pytest.fixture
def scontrol(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """A fake scontrol that reports the address of node1."""
    program = tmp_path / "scontrol"
    program.write_text('#!/bin/sh\necho "NodeName=$4 Arch=x86_64 NodeAddr=127.0.0.9 NodeHostName=elsewhere"\n')
    program.chmod(program.stat().st_mode | stat.S_IXUSR)
    path = f"{tmp_path}{os.pathsep}{os.environ['PATH']}"
    monkeypatch.setenv("PATH", path)
    return {"PATH": path}


def test_local_run_gets_enough_nodes() -> None:
    placement = local_placement(
        RunSpec("x", ReplicaSpec(("true",), hosts=2), replicas=2, spares=1, cluster="local"), "L1"
    )
    assert placement.hosts == ("local0", "local1", "local2", "local3", "local4")
    assert (placement.job_id, placement.address) == ("L1", "127.0.0.1")


@pytest.mark.parametrize("missing", ["SLURM_JOB_ID", "SLURM_JOB_NODELIST"])
def test_missing_allocation_has_a_hint(missing: str) -> None:
    with pytest.raises(UsageError, match="no Slurm allocation") as caught:
        allocation_placement({name: value for name, value in JOB.items() if name != missing})
    assert "--cluster local" in caught.value.hint


def test_placement_comes_from_slurm(scontrol: dict[str, str]) -> None:
    placement = allocation_placement({**JOB, **scontrol, "SLURM_JOB_NUM_NODES": "3"})
    assert placement.hosts == ("node1", "node2", "node3")
    assert (placement.job_id, placement.host, placement.address) == ("4711", "node1", "127.0.0.9")


def test_node_count_mismatch_is_rejected(scontrol: dict[str, str]) -> None:
    with pytest.raises(LaunchError, match="reports that the job has 4 nodes") as caught:
        allocation_placement({**JOB, **scontrol, "SLURM_JOB_NUM_NODES": "4"})
    assert "contains 3" in caught.value.message


def test_invalid_hostlist_is_a_usage_error() -> None:
    with pytest.raises(UsageError):
        allocation_placement({**JOB, "SLURM_JOB_NODELIST": "node[1-"})


def test_user_address_takes_precedence(scontrol: dict[str, str]) -> None:
    assert head_address("node1", {**scontrol, "SLURM_FT_ADDRESS": "127.0.0.5"}) == "127.0.0.5"


def test_unresolvable_address_has_a_hint() -> None:
    with pytest.raises(LaunchError, match="cannot be used") as caught:
        head_address("node1", {"SLURM_FT_ADDRESS": "no such host.invalid"})
    assert "SLURM_FT_ADDRESS" in caught.value.hint


def test_hostname_is_used_without_scontrol(no_slurm: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", no_slurm["PATH"])
    monkeypatch.setattr(socket, "gethostname", lambda: "127.0.0.7")
    assert head_address("node1", no_slurm) == "127.0.0.7"


@pytest.fixture
def debian(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Resolves names as Debian does, where a node's own name is 127.0.1.1."""
    names = {"node1": "127.0.1.1", "node2": "127.0.0.2", "node3": "169.254.7.7"}

    def getaddrinfo(name: str, port: object, **_: object) -> list[tuple[object, ...]]:
        if name not in names and not name[0].isdigit():
            raise OSError("Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (names.get(name, name), 0))]

    monkeypatch.setattr(network.socket, "getaddrinfo", getaddrinfo)
    return names


def test_loopback_name_falls_back_to_the_routed_address(
    debian: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(network, "address_towards", lambda endpoint: {"udp://127.0.0.2:9": "10.1.0.1"}[endpoint])
    assert head_address("node1", {"SLURM_FT_ADDRESS": "node1"}, ["node2"]) == "10.1.0.1"
    assert head_address("node1", {"SLURM_FT_ADDRESS": "node1"}) == "127.0.1.1"  # single node
    assert head_address("node1", {"SLURM_FT_ADDRESS": "127.0.0.5"}, ["node2"]) == "127.0.0.5"  # a literal address


@pytest.mark.parametrize("name", ["node1", "node3"])
def test_unreachable_address_is_rejected(debian: dict[str, str], name: str) -> None:
    with pytest.raises(LaunchError, match=f"resolves to {debian[name]},") as caught:
        head_address(name, {"SLURM_FT_ADDRESS": name}, ["node2", "not known"])
    assert "SLURM_FT_ADDRESS" in caught.value.hint


def test_array_task_has_both_a_job_id_and_a_task_id() -> None:
    result = allocation_from({"SLURM_JOB_ID": "100", "SLURM_ARRAY_JOB_ID": "100", "SLURM_ARRAY_TASK_ID": "1"})
    assert (result.job_id, result.slurm_id) == ("100", "100_1")
    assert allocation_from({"SLURM_JOB_ID": "7"}).slurm_id == "7"
    assert Session("s", "100", ("a",), task="100_1").allocation.slurm_id == "100_1"


def test_sequential_programs_get_separate_run_folders(tmp_path: Path) -> None:
    def begin(program: str, job_id: str = "7") -> RunPaths:
        spec = RunSpec("x", ReplicaSpec((program,)))
        paths, _ = folder_in_job(str(tmp_path / "x-7"), spec, job_id)
        if not paths.session.exists():
            paths.create()
            write_json(paths.spec, spec.to_json())
            Session("s", job_id, ("node1",)).write(paths)
        return paths

    names = " ".join(begin(program).root.name for program in "abcab")
    assert names == "x-7 x-7.2 x-7.3 x-7 x-7.2"
    assert begin("d", job_id="8").root.name == "x-7"  # where that run is refused
    mark_skipped(begin("a", job_id="9"), "9")  # a later job of a chain
    assert begin("b", job_id="9").root.name == "x-7.2"
    write_json(begin("a").again, {"after": "7", "job_id": "7", "how": "requeued"})
    with pytest.raises(TryAgain, match="is being requeued"):
        begin("b")

"""What the nodes of a job and their peers find out about themselves and each other."""

import asyncio
import os
import signal
import socket
import sys

import pytest

from slurm_ft.agent import description
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.health.pairs import end_step
from slurm_ft.health.software import rank_versions
from slurm_ft.join import probe, probe_task
from slurm_ft.launch.base import JobAllocation
from slurm_ft.node.gpus import Gpu
from slurm_ft.node.interfaces import GLOO, SOCKET, Interface
from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.patches import versions
from slurm_ft.util.files import write_json
from slurm_ft.wire.state_network import StateNetwork, listen

PYTHON = ReplicaSpec((sys.executable, "train.py"))


@pytest.fixture
def controller():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server


@pytest.fixture
def closed_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


@pytest.fixture
def paths(tmp_path, controller):
    paths = RunPaths(tmp_path / "run")
    paths.create()
    write_json(paths.spec, RunSpec("run", PYTHON, replicas=2).to_json())
    linked_files.write(paths.endpoint, f"tcp://127.0.0.1:{controller.getsockname()[1]}")
    return paths


def test_only_the_peers_own_answer_counts(paths, closed_port):
    entry = listen("127.0.0.1", "peer,node1")
    impostor = entry.replace("node1", "node9")
    closed = f"0,127.0.0.1,{closed_port},peer,node2"
    report = probe_task.examine(paths, "node3", [entry, impostor, closed])
    assert report["errors"] == {impostor: "another machine has that address", closed: "Connection refused"}
    assert "controller_error" not in report


def test_a_node_reports_an_unreachable_controller(paths, closed_port):
    linked_files.write(paths.endpoint, f"tcp://127.0.0.1:{closed_port}")
    assert probe_task.examine(paths, "node3", [])["controller_error"] == f"127.0.0.1:{closed_port}: Connection refused"


def test_a_node_reports_a_missing_run_folder(tmp_path):
    assert "there is no" in probe_task.examine(RunPaths(tmp_path), "node3", [])["unreadable"]


@pytest.mark.parametrize(("environ", "subnet"), [({}, "10.9.0.0/24"), ({GLOO: "ib0"}, None)])
def test_a_node_reports_the_network_that_it_would_pick(paths, monkeypatch, environ, subnet):
    monkeypatch.setattr(os, "environ", environ)
    monkeypatch.setattr(probe_task, "usable_interfaces", lambda: [Interface("ib0", "10.9.0.3", 1e5, 24)])
    assert probe_task.examine(paths, "node3", []).get("fast_subnet") == subnet


def test_an_srun_is_ended_although_the_wait_for_it_is_cancelled():
    async def cancel_the_wait():
        client = await asyncio.create_subprocess_exec("sleep", "60", stdout=asyncio.subprocess.PIPE)
        ending = asyncio.ensure_future(end_step(client, has_finished=True))
        await asyncio.sleep(0)
        ending.cancel()
        await asyncio.wait([ending])
        return client.returncode

    assert asyncio.run(cancel_the_wait()) == -signal.SIGTERM


def probe_with_srun(script, paths, tmp_path, monkeypatch):
    (tmp_path / "srun").write_text(f"#!/bin/bash\n{script}\n")
    (tmp_path / "srun").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    return asyncio.run(probe.probe_nodes(paths, JobAllocation("7", 1), ["node1", "node2"], []))


def test_reports_are_found_among_other_output(paths, tmp_path, monkeypatch):
    script = 'while [[ $1 == --* ]]; do shift; done; echo "{prolog"; SLURMD_NODENAME=node1 "$@"; exit 1'
    assert list(probe_with_srun(script, paths, tmp_path, monkeypatch)) == ["node1"]


def test_a_job_step_that_does_not_start_is_given_up(paths, tmp_path, monkeypatch):
    monkeypatch.setattr(probe, "STEP_TIMEOUT", 0.1)
    assert probe_with_srun("exec sleep 3600", paths, tmp_path, monkeypatch) == {}


# --- Descriptions ----------------------------------------------------------------------------------------------------


def test_a_peer_listens_once_on_each_network_of_its_ranks(monkeypatch):
    names = ("eth0", "hsn0", "hsn1", "ib0", "ib1")
    interfaces = [Interface(name, f"at {name}", 0) for name in names]
    listening = []
    monkeypatch.setattr(description, "usable_interfaces", lambda: interfaces)
    monkeypatch.setattr(description, "listen", lambda address, owner: listening.append(address))
    replica = ReplicaSpec(("true",), environment={GLOO: "hsn0,hsn1", SOCKET: "ib"})
    peer = description.describe_peer(replica, "node1", "at eth0", StateNetwork("hsn0", "at hsn0"))
    assert listening == ["at eth0", "at hsn0", "at hsn1", "at ib0"]
    assert [listener["network"] for listener in peer["listeners"] if listener["is_for_nccl"]] == ["ib0"]


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [({}, ("cuda", 2, "20")), ({"CUDA_VISIBLE_DEVICES": "", "SLINGSHOT_VNIS": "1"}, ("", 0, "1"))],
)
def test_traits_are_those_of_the_ranks(monkeypatch, overrides, expected):
    monkeypatch.setattr(description, "all_gpus", lambda: [Gpu(str(bus), "H100", 1, 0, "cuda") for bus in range(4)])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    monkeypatch.setenv("SLINGSHOT_VNIS", "21,20")
    traits = description.node_traits(ReplicaSpec(("true",), environment=overrides))
    assert (traits["platform"], traits["gpus"], traits["vni"]) == expected


@pytest.mark.parametrize(
    ("environ", "has", "uses_tcp"),
    [
        ({}, "", True),
        ({}, "plugin", False),
        ({}, "infiniband", False),
        ({"NCCL_NET": "socket"}, "plugin", True),
        ({"NCCL_NET": "AWS Libfabric"}, "", False),
        ({"NCCL_NET_PLUGIN": "none"}, "plugin", True),
        ({"NCCL_IB_DISABLE": "1"}, "infiniband", True),
        ({"SLINGSHOT_VNIS": "20"}, "", True),
        ({"SLINGSHOT_VNIS": "20"}, "image", False),
        ({"SLINGSHOT_VNIS": "20"}, "wrapper", False),
    ],
)
def test_which_network_nccl_takes(tmp_path, monkeypatch, environ, has, uses_tcp):
    if has == "plugin":
        (tmp_path / "librccl-net.so").touch()
    monkeypatch.setattr(description, "infiniband_ports", lambda: {"mlx5_0:1": has == "infiniband"})
    replica = ReplicaSpec(("bash", "x.sh") if has == "wrapper" else PYTHON.command, image="x" if has == "image" else "")
    assert description.nccl_uses_tcp(replica, {**environ, "LD_LIBRARY_PATH": str(tmp_path)}) is uses_tcp


# --- Versions --------------------------------------------------------------------------------------------------------


@pytest.fixture
def libraries(tmp_path):
    """A folder with torch 9.1, which like PyPI's names its build only once it is imported."""
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch" / "__init__.py").write_text("raise SystemExit('it must not be imported')")
    (tmp_path / "torch-9.1.dist-info").mkdir()
    (tmp_path / "torchrun").write_text(f"#!{sys.executable}\n")
    (tmp_path / "torchrun").chmod(0o755)
    return tmp_path


@pytest.mark.parametrize("command", [(sys.executable, "-um", "train"), ("titan",), ("torchrun", "train.py")])
def test_versions_come_from_the_ranks_python_and_variables(libraries, command):
    replica = ReplicaSpec(command, environment={"PYTHONPATH": str(libraries), "PATH": str(libraries)})
    assert rank_versions(replica, ("torch", "no_such_package")) == {"torch": "9.1", "no_such_package": None}


@pytest.mark.parametrize("replica", [ReplicaSpec(("sh", "train.sh")), ReplicaSpec(PYTHON.command, image="x.sif")])
def test_versions_behind_a_wrapper_or_in_a_container_are_unknown(replica):
    assert rank_versions(replica) == {}


def test_a_rank_reports_the_version_that_a_job_finds_without_the_import(libraries, monkeypatch):
    torch = type(sys)("torch")
    torch.__file__ = str(libraries / "torch" / "__init__.py")
    torch.__version__ = "9.1+cu130"
    monkeypatch.setitem(sys.modules, "torch", torch)
    for unused in ("torchft", "torchtitan"):
        monkeypatch.delitem(sys.modules, unused, raising=False)
    assert versions.imported_versions() == {"torch": "9.1"}

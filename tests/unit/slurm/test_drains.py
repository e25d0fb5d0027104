"""Which nodes count as drained. `record_drains` in scripts/dev/record_slurm describes the recorded cluster."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from typing import Any

import pytest

from slurm_ft.controller.detect.drains import drain_reasons
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.slurm.hostlist import expand
from slurm_ft.slurm.views import NodeRequest
from tests.unit.slurm.recordings import FakeCommands, recorded

HOSTS = expand("node[1-6]")


class Slurm:
    """Answers with the output of Slurm 26.11, or with what is given instead. A command fails if that is None."""

    def __init__(self, **replaced: str | None) -> None:
        self.answers = {
            "sinfo": recorded("26.11", "sinfo-drains"),
            "drainedtres": recorded("26.11", "scontrol-drainedtres"),
            "job": recorded("26.11", "scontrol-details"),
            **replaced,
        }
        self.queries: list[str] = []

    def __call__(self, argv: Sequence[str], **_: Any) -> subprocess.CompletedProcess[bytes]:
        [query] = self.answers.keys() & argv
        self.queries.append(query)
        out = self.answers[query]
        return subprocess.CompletedProcess(argv, int(out is None), (out or "").encode(), b"")

    def reasons(self, hosts: Sequence[str] = HOSTS) -> dict[str, str | None]:
        return drain_reasons(SlurmClient(self), "2", hosts)


def test_a_drained_gpu_counts_only_if_the_job_holds_it() -> None:
    assert Slurm().reasons() == {
        "node1": None,  # one GPU of another job, and one of nobody
        "node2": "GPU 0: ECC | errors",
        "node3": None,  # a CPU
        "node4": "GPU 1: xid79",  # its short state hides that it is degraded
        "node5": "fan",
        "node6": None,
    }


def test_gpus_with_types_and_uuids_are_matched_by_index() -> None:
    slurm = Slurm(
        drainedtres=(
            "NodeName=node1 TresName=gres/gpu:h100 Index=2,10-11 Uuid=GPU-a,GPU-b,GPU-c Reason=hot\n"
            "NodeName=node1 TresName=gres/gpu:a100 Index=0 Reason=gres/gpu:not_found\n"
            "NodeName=node1 TresName=gres/nic Index=1 Reason=cable\n"
        ),
        job="JobId=2 Nodes=node1 CPU_IDs=0 Mem=1 GRES=gpu:a100:2(IDX:0-1),nic:1(IDX:2),gpu:h100:2(IDX:8,11)\n",
    )
    assert slurm.reasons()["node1"] == "GPU 0: gres/gpu:not_found; GPU 11: hot"


@pytest.mark.parametrize(
    ("state", "is_drained"),
    [
        ("allocated", False),
        ("mixed+planned", False),
        ("allocated+drain", True),
        ("allocated+fail", True),
        ("allocated+drain+degraded", True),
        ("allocated+drain+invalid_reg", True),
    ],
)
def test_one_query_suffices_unless_a_node_is_only_degraded(state: str, is_drained: bool) -> None:
    slurm = Slurm(sinfo=f"node1|{state}|why\n")
    assert slurm.reasons(["node1"]) == {"node1": "why" if is_drained else None}
    assert slurm.queries == ["sinfo"]


def test_the_job_is_not_queried_if_no_gpu_is_drained() -> None:
    slurm = Slurm(drainedtres="NodeName=node3 TresName=mem Count=4096 Reason=dimm\n")
    assert slurm.reasons() == dict.fromkeys(HOSTS) | {"node5": "fan"}
    assert slurm.queries == ["sinfo", "drainedtres"]


@pytest.mark.parametrize("query", ["drainedtres", "job"])
def test_a_failed_query_neither_drains_nor_resumes_a_degraded_node(query: str) -> None:
    assert Slurm(**{query: None}).reasons() == {"node5": "fan", "node6": None}


def test_nothing_is_known_without_sinfo() -> None:
    assert Slurm(sinfo=None).reasons() == {}


def test_the_next_job_does_not_count_on_degraded_nodes() -> None:
    answers: dict[tuple[str, ...], bytes] = {
        ("squeue",): b"2|dev|||(null)|(null)\n",
        ("sinfo",): recorded("26.11", "sinfo-hardware").encode(),
    }
    request = SlurmClient(FakeCommands(answers)).node_request(2, like=["node1"])
    assert isinstance(request, NodeRequest)
    assert request.usable == {"node6"}

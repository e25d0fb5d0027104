from __future__ import annotations

import itertools
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slurm_ft import __version__
from slurm_ft.health.hosts import collect_faults, search_folders, worker_command
from slurm_ft.health.worker import check_this_host, decode_responses, encode_response, search_path_faults


def make_response(host: str, *faults: str, **more: object) -> dict[str, object]:
    return {"host": host, "faults": list(faults), "version": __version__, "python": sys.executable, **more}


def test_faults_are_collected_in_node_order() -> None:
    responses = [make_response("n1"), make_response("n3", "GPUs are away", version="0.0"), make_response("n4", "x")]
    stderr = "srun: error: Task launch for StepId=5.4 failed on node n2: Job credential expired\nsrun: done\n"
    assert collect_faults(["n1", "n2", "n3", "n4"], responses, stderr) == [
        ("n2", "no response: srun: error: Task launch for StepId=5.4 failed on node n2: Job credential expired"),
        ("n3", "GPUs are away"),
        ("n3", f"has slurm-ft 0.0, expected {__version__}"),
        ("n4", "x"),
    ]


def test_usage_error_of_srun_is_shown():
    stderr = "srun: unrecognized option '--lable'\nTry \"srun --help\" for more information\n"
    assert collect_faults(["n1"], [], stderr) == [("n1", "no response: srun: unrecognized option '--lable'")]


def test_only_the_skewed_node_is_reported() -> None:
    hosts = ["n1", "n2", "n3", "n4"]
    responses = [
        make_response("n1", ahead=-300.0),
        make_response("n2", ahead=300.0),
        make_response("n3", ahead=0.0),
        make_response("n4", ahead=0.0),
    ]
    assert collect_faults(hosts, responses, "") == [("n2", "its clock is 300.0 s behind the other nodes")]


def split_lines(lines: list[str]) -> list[str]:
    """Splits lines into chunks of 1024 bytes, as slurmstepd does."""
    return [line[at : at + 1024] for line in lines for at in range(0, len(line), 1024)]


LONG = st.lists(st.text(max_size=9) | st.sampled_from(["x" * 3000, '"\\\n' * 700, "ä" * 900]), max_size=3)


@given(LONG, LONG)
def test_responses_survive_split_and_interleaved_lines(one: list[str], other: list[str]) -> None:
    first = make_response("n1", *one)
    second = make_response("n2", *other)
    lines = [split_lines(encode_response(each)) for each in (first, second)]
    mixed = [line for both in itertools.zip_longest(*lines, fillvalue="") for line in both]
    assert decode_responses("\n".join(["srun: a word of its own", *mixed, "7"])) == [first, second]


def test_incomplete_response_is_ignored() -> None:
    lines = encode_response(make_response("n1", "x" * 2000))
    assert len(lines) > 1 and decode_responses("\n".join(lines[:-1])) == []


def test_worker_prints_short_lines() -> None:
    request = {"gpus": 64, "environ": {}, "shared": "", "scratch": "", "folder": "", "hosts": ["n1"], "areas": ["node"],
             "word": "w", "folders": {"/no/such" + "x" * 1200: "PATH"}, "seconds": 10.0}  # fmt: skip
    environ = os.environ | {"SLURM_FT_CHECK": json.dumps(request), "SLURMD_NODENAME": "n1"}
    argv = [sys.executable, "-m", "slurm_ft.health.worker"]
    out = subprocess.run(argv, env=environ, capture_output=True, text=True, timeout=60, check=True).stdout
    assert max(map(len, out.splitlines())) < 1024
    (response,) = decode_responses(out)
    assert response["host"] == "n1" and any("/no/such" in fault for fault in response["faults"])


def test_search_path_directories_must_exist(tmp_path: Path) -> None:
    (tmp_path / "rocm").mkdir()
    environ = {"PATH": f"/bin:{tmp_path}/none:relative:", "LD_LIBRARY_PATH": f"{tmp_path}/rocm:/bin"}
    folders = search_folders(environ)
    assert folders == {"/bin": "PATH", f"{tmp_path}/rocm": "LD_LIBRARY_PATH"}
    assert search_path_faults(folders) == []
    (tmp_path / "rocm").rmdir()
    assert search_path_faults(folders) == [f"directory {tmp_path}/rocm in LD_LIBRARY_PATH does not exist"]


def test_request_is_not_on_the_command_line() -> None:
    argv, environ = worker_command(
        ["n1"], {"word": "secret"}, {"SLURM_JOB_ID": "5", "TOKEN": "mine", "SLURM_NNODES": "9"}
    )
    assert not any("secret" in arg or "mine" in arg for arg in argv)
    assert json.loads(environ["SLURM_FT_CHECK"]) == {"word": "secret"}
    assert environ["TOKEN"] == "mine" and "SLURM_NNODES" not in environ


def test_node_without_an_address_is_still_checked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def reachable(name: str, others: list[str]) -> str:
        assert others == ["n2"]
        raise OSError("the name resolves to 127.0.1.1")

    monkeypatch.setattr("slurm_ft.health.worker.reachable_address", reachable)
    request = {"gpus": 0, "environ": {}, "shared": "", "scratch": "", "folder": str(tmp_path), "hosts": ["n1", "n2"],
             "word": "w", "folders": {"/no/such": "PATH"}, "areas": [], "seconds": 10.0}  # fmt: skip
    response = check_this_host(request, "n1")
    assert response["faults"] == [
        "this node has no reachable address: the name resolves to 127.0.1.1",
        "directory /no/such in PATH does not exist",
    ]

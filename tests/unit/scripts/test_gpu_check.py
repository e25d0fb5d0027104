"""The options of scripts/dev/gpu_check, and what its parts compute."""

import gzip
import json

import pytest
from gpu_parts import old_torch, price

from tests.gpus.native.gpu_check_script import gpu_check


def test_overlapping_streams_count_once(tmp_path):
    events = [
        {"cat": "kernel", "ts": 1000, "dur": 500},
        {"cat": "kernel", "ts": 1100, "dur": 100},
        {"cat": "gpu_memcpy", "ts": 1400, "dur": 300},
        {"cat": "cpu_op", "ts": 1700, "dur": 1000},
        {"cat": "gpu_memset", "ts": 3000, "dur": 50},
        {"name": "metadata"},
    ]
    profile = tmp_path / "profile.json.gz"
    profile.write_bytes(gzip.compress(json.dumps({"traceEvents": events}).encode()))
    assert price.busy_seconds(profile) == pytest.approx(750e-6)


def test_only_the_missing_name_is_replaced():
    source = "from torch.distributed.fsdp import (\n    CPUOffloadPolicy,\n    DataParallelMeshDims,\n)\nimport os\n"
    patched = "from torch.distributed.fsdp import CPUOffloadPolicy\nDataParallelMeshDims = object\nimport os\n"
    assert old_torch.IMPORT.sub(old_torch.without_missing_name, source) == patched


@pytest.mark.parametrize(
    ("option", "message"),
    [("--only=nothing", "no part matches"), ("--only=(", "no regular expression"), ("--jobs=0", "must be positive")],
)
def test_bad_option_keeps_the_last_result(tmp_path, option, message):
    (tmp_path / "gpu_check.md").write_text("earlier")
    completed = gpu_check(tmp_path, {}, option)
    assert completed.returncode == 2
    assert message in completed.stderr
    assert (tmp_path / "gpu_check.md").read_text() == "earlier"

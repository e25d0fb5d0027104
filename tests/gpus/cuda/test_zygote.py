"""Ranks that are forked after the real frameworks were imported can use the GPU."""

import asyncio
import importlib.util
import json
import os
import shutil

import pytest

from slurm_ft.agent.planner import RankPlan
from slurm_ft.agent.ranks import Ranks
from slurm_ft.agent.zygote.client import ZygoteSpec
from slurm_ft.agent.zygote.preload import modules_to_preload
from tests.processes.local.running import environment

FRAMEWORKS = """
import json, os, sys
preloaded = set(sys.modules)
os.environ["HF_HOME"] = os.path.join(os.path.dirname(__file__), "cache")
import accelerate, datasets, lightning, peft, pytorch_lightning, torch, torchmetrics
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer
from trl import SFTTrainer
print(json.dumps({
    "imported": sorted(set(sys.modules) - preloaded),
    "sum": torch.ones(3, device="cuda").sum().item(),
    "ranks": [
        module.rank_zero_only.rank
        for module in (lightning.pytorch.utilities, pytorch_lightning.utilities, torchmetrics.utilities.prints)
    ],
    "cache": str(datasets.config.HF_CACHE_HOME),
    "random": [torch.initial_seed(), datasets.fingerprint.generate_random_fingerprint()],
}))
os._exit(0)
"""


def run_ranks(rig, source, steps=None):
    """Forks two ranks, and returns the JSON that each prints last."""
    folder = rig.folder
    (folder / "train.py").write_text(source)
    environ = rig.environ(environment()) | {"RANK": "0", "RIG_GPUS": "2"}
    command = (shutil.which("python", path=environ["PATH"]), "-u", str(folder / "train.py"))
    logs = [folder / f"{rank}.log" for rank in range(2)]
    cpus = frozenset(os.sched_getaffinity(0))

    async def main():
        exits = asyncio.Queue()
        ranks = Ranks(exits.put_nowait, ZygoteSpec(command, steps or modules_to_preload(command), environ))
        try:
            for n, log in enumerate(logs):
                ranks.start([RankPlan(n, n, command, environ | {"RANK": str(n), "LOCAL_RANK": str(n)}, log, cpus)])
                rank_exit = await exits.get()
                await ranks.logs.flush()
                assert rank_exit.code == 0, log.read_text()
        finally:
            ranks.close()

    asyncio.run(main())
    return [json.loads(log.read_text().splitlines()[-1]) for log in logs]


@pytest.mark.skipif(not importlib.util.find_spec("trl"), reason="needs the training frameworks")
def test_frameworks_are_preloaded_without_opening_a_device(rig, tmp_path):
    results = run_ranks(rig, FRAMEWORKS)
    assert not set(results[0].pop("random")) & set(results[1].pop("random"))
    for rank, result in enumerate(results):
        assert result == {"imported": [], "sum": 3, "ranks": [rank] * 3, "cache": str(tmp_path / "cache")}


def test_import_may_count_the_gpus(rig, tmp_path):
    (tmp_path / "kernels.py").write_text(
        "import torch\nanswers = [torch.cuda.is_available(), torch.cuda.device_count()]"
    )
    source = """
import json, sys
preloaded = "kernels" in sys.modules
import kernels, torch
print(json.dumps([preloaded, kernels.answers, torch.ones(3, device="cuda").sum().item()]))
"""
    assert run_ranks(rig, source, ["kernels"]) == [[True, [True, 2], 3]] * 2


def test_import_that_starts_the_driver_is_left_to_the_ranks(rig, tmp_path, capfd):
    (tmp_path / "kernels.py").write_text("import torch\ntorch._C._cuda_getDeviceCount()")
    source = """
import json, sys
preloaded = [name for name in ("torch", "kernels") if name in sys.modules]
import kernels, torch
print(json.dumps([preloaded, torch.ones(3, device="cuda").sum().item()]))
"""
    assert run_ranks(rig, source, ["kernels", "torch"]) == [[["torch"], 3]] * 2
    assert "importing kernels initializes a GPU" in capfd.readouterr().err


QUERIES = """
import torch
from torch._dynamo.device_interface import CudaInterface
answers = [torch.cuda.get_device_name(), CudaInterface.Worker.get_device_properties().total_memory]
"""
REPORT = """
import json, sys
preloaded = "kernels" in sys.modules
import kernels, torch
torch.cuda.set_device(1)
cached = kernels.CudaInterface.Worker.get_device_properties()
print(json.dumps([preloaded, kernels.answers, torch.cuda.current_device(), cached.pci_bus_id]))
"""


@pytest.mark.parametrize(
    ("more", "reason"),
    [
        ("", ""),
        pytest.param("kept = torch.cuda.get_device_properties(0)", "keeps the", marks=pytest.mark.long),
        pytest.param("torch.cuda.get_device_properties(0).pci_bus_id", "initializes", marks=pytest.mark.long),
        pytest.param("index = torch.cuda.current_device()", "initializes", marks=pytest.mark.long),
    ],
)
def test_import_may_ask_for_what_all_gpus_have_in_common(rig, tmp_path, capfd, more, reason):
    (tmp_path / "kernels.py").write_text(QUERIES + more)
    for preloaded, (name, memory), device, bus in run_ranks(rig, REPORT, ["kernels"]):
        assert preloaded == (not reason)
        assert "H100" in name and memory > 2**30
        assert (device, bus) == (1, 0xC1)
    assert reason in capfd.readouterr().err

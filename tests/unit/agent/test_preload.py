from __future__ import annotations

from pathlib import Path

from slurm_ft.agent.preload import DYNAMO_MODULE, LOCAL_SGD_MODULE, REPLICATED_MODULE, modules_to_preload
from slurm_ft.train.titan import PRELOAD, PRELOAD_WITHOUT_GPU


def test_preloaded_modules_depend_on_the_command(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(
        "import os\nimport torch.nn as nn\nfrom torchft.local_sgd import DiLoCo\ntry:\n import numpy\nfinally:\n ...\n"
    )
    assert modules_to_preload(("python", "-u", str(script)), gpu=False) == (
        "torch.nn",
        "torchft.local_sgd",
        "numpy",
        LOCAL_SGD_MODULE,
        DYNAMO_MODULE,
    )
    script.write_text("import torch\nfrom slurm_ft.train import ReplicatedOptimizer, report")
    assert modules_to_preload(("python", str(script)), gpu=False) == ("torch", REPLICATED_MODULE, DYNAMO_MODULE)
    assert modules_to_preload(("titan",), gpu=False) == PRELOAD_WITHOUT_GPU
    assert modules_to_preload(("titan",), gpu=True) == PRELOAD
    for command in (("python", "-m", "train"), ("./train.sh",), ("python", str(tmp_path / "none.py"))):
        assert modules_to_preload(command, gpu=False) == ()

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from slurm_ft.agent.zygote.preload import (
    BOOTSTRAP_MODULES,
    DYNAMO_MODULE,
    LOCAL_SGD_MODULE,
    REPLICATED_MODULE,
    modules_to_preload,
)
from slurm_ft.train.titan import PRELOAD


def test_preloaded_modules_depend_on_the_command(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(
        "import os\nimport torch.nn as nn\nfrom torchft.local_sgd import DiLoCo\ntry:\n import numpy\nfinally:\n ...\n"
    )
    assert modules_to_preload(("python", "-u", str(script))) == (
        "torch.nn",
        "torchft.local_sgd:DiLoCo",
        "numpy",
        LOCAL_SGD_MODULE,
        DYNAMO_MODULE,
        *BOOTSTRAP_MODULES,
    )
    script.write_text("import torch\nfrom slurm_ft.train import ReplicatedOptimizer, report")
    assert modules_to_preload(("python", str(script)))[:3] == ("torch", REPLICATED_MODULE, DYNAMO_MODULE)
    assert modules_to_preload(("titan",)) == PRELOAD
    for command in (("python", "-m", "train"), ("./train.sh",), ("python", str(tmp_path / "none.py"))):
        assert modules_to_preload(command) == ()


@pytest.fixture
def steps(tmp_path, monkeypatch):
    def steps(source, files=(), command=("train.py",)):
        for name, text in {"train.py": f"import os, sys\n{source}", **dict(files)}.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        monkeypatch.chdir(tmp_path)
        found = modules_to_preload(("python", *command), environ={})
        return " ".join(found).partition(f" {DYNAMO_MODULE}")[0]

    return steps


@pytest.mark.parametrize(
    ("before", "expected"),
    [
        ("os.environ['HF_HOME'] = '/a,b'", "HF_HOME=/a,b peft"),
        ("ROOT = '/a'\nos.environ.setdefault('HF_HOME', os.path.join(ROOT, 'b'))", "HF_HOME?=/a/b peft"),
        ("from os import environ as e\ne.update({'A': '1'}, B=sys.argv[1])", "A=1 ?B peft"),
        ("os.environ['HF_HOME'] = os.environ['PATH']", "?HF_HOME peft"),
        ("A = '1'\nif x: A = '2'\nos.environ['A'] = A", "?A peft"),
        ("if x: os.environ['A'] = '1'", "?A peft"),
        ("os.environ['A'] += '1'\ndel os.environ['B']", "?A ?B peft"),
        ("def setup(): os.environ['A'] = '1'\nsetup()", "?A peft"),
        ("def unused(): os.environ['A'] = '1'", "peft"),
        ("import random\nrandom.seed(0)", "? peft"),
        ("if x: import trl", "peft"),
        ("__lazy_modules__ = ['peft']", ""),
        ("lazy import trl", "peft" if sys.version_info >= (3, 15) else ""),
        ("os.environ['CUDA_VISIBLE_DEVICES'] = os.environ['LOCAL_RANK']", ""),
        ("os.environ.update(settings)", ""),
        ("import torch\nfrom dotenv import load_dotenv\nload_dotenv()", "torch"),
        ("import torch\ntorch.load = print", "torch"),
        ("sys.path.insert(0, sys.argv[1])", ""),
        ("sys.modules['wandb'] = None", ""),
        ("sys.stderr = sys.stdout", ""),
        ("from unsloth import FastModel", ""),
        ("try: import comet_ml\nexcept ImportError: pass", ""),
        ("import logging\nlogging.basicConfig()\nimport trl, lightning", "trl"),
    ],
)
def test_code_before_an_import(steps, before, expected):
    assert steps(f"{before}\nimport peft") == expected


def test_skipped_packages_are_logged_with_the_line(steps, caplog, tmp_path):
    steps("import unsloth\nimport trl")
    assert f"not preloading trl, because {tmp_path}/train.py:2 must run first" in caplog.text


def test_lazy_names_are_loaded(steps):
    source = "import transformers as t\ndef main(): t.Trainer()\nif __name__ == '__main__': main()"
    assert steps(source) == "transformers transformers:Trainer"


@pytest.mark.parametrize("command", [("train.py",), ("-m", "app"), ("-umapp.sub.run",)])
def test_own_modules_are_followed_in_order(steps, command):
    files = {
        "app/__init__.py": "import os\nos.environ['A'] = '1'",
        "app/__main__.py": "from .sub import run",
        "app/sub/run.py": "from .. import model\nimport datasets",
        "app/model.py": "import app.sub.run, lightning\nif __name__ == '__main__': load_dotenv()",
        "datasets.py": "import numpy",
    }
    assert steps("import app.sub.run", files, command) == "A=1 lightning numpy"


@pytest.mark.parametrize(("file", "expected"), [("other.py", "trl"), ("trl/__init__.py", ""), ("a.dist-info/x", "")])
def test_path_entry_is_followed_unless_it_provides_packages(steps, file, expected):
    source = "from pathlib import Path\nsys.path.insert(0, str(Path(__file__).resolve().parent / 'lib'))\nimport model"
    assert steps(source, {"lib/model.py": "import trl", f"lib/{file}": ""}) == expected


def test_own_module_may_extend_the_search_path(steps):
    files = {"paths.py": "import sys\nsys.path.insert(0, 'vendor')", "vendor/helper.py": "import peft"}
    assert steps("import paths, helper", files) == "peft"

"""A trace ends before the first import that a zygote could not repeat. Small modules stand in for the packages."""

import json
import os
import subprocess
import sys

import pytest

from slurm_ft.train.preload.traces import Trace
from slurm_ft.train.world.identity import digest

LIBRARY = {
    "pandas/__init__.py": "import os\ndef read(): pass\nlimit = 1\nos.getenv('COLOUR'), os.getenv('HF_TOKEN')",
    "pandas/io.py": "",
    "scipy.py": "import pandas.io",
    "sklearn.py": "import random\nrandom.random()",
    "sympy.py": "import settings",
    "triton.py": "raise ImportError",
    "lightning.py": "",
    "torchaudio.py": "import os, subprocess\nsubprocess.run(['true'])\nos.getenvb(b'SHADE')",
    "rich/__init__.py": "",
    "rich/style.py": "import random\nrandom.getrandbits(24)",
    "unknown.py": "import scipy",
    "unsloth.py": "",
    "peft/__init__.py": "def load(): [__import__(f'peft.m{number}') for number in range(30)]",
    **{f"peft/m{number}.py": "limit = 1" for number in range(30)},
}
DRIVER = """
import logging, os, random, sys, types
from slurm_ft.train.preload import start
from slurm_ft.train.world import phase
start.hand_over(["python", "train.py"], "rank")
start.trace()
sys.path.insert(0, os.getcwd())
import pandas
exec(sys.argv[1])
phase.note_update()
"""


def trace_of(folder, source):
    library = folder / "site-packages"
    for name, text in LIBRARY.items():
        (library / name).parent.mkdir(parents=True, exist_ok=True)
        (library / name).write_text(text)
    (folder / "settings.py").touch()
    variables = {"PYTHONPATH": library, "SLURM_FT_PINNED": folder, "SLURM_FT_WORKDIR": folder, "HF_TOKEN": "secret"}
    environ = os.environ | {"RANK": "0", "WORLD_SIZE": "1", "COLOUR": "red"} | {n: str(v) for n, v in variables.items()}
    subprocess.run([sys.executable, "-c", DRIVER, source], cwd=folder, env=environ, check=True)
    [file] = folder.glob("imports/ranks/*")
    return Trace(**json.loads(file.read_text()))


def test_trace_has_the_imports_and_the_variables_in_order(tmp_path):
    source = """
os.environ["A"] = "1"
os.environ["B"] = str(os.getpid())
os.getenv("RANK")
import unknown, rich.style
os.environ["C"] = os.getenv("MASTER_PORT", "1")
"""
    trace = trace_of(tmp_path, source)
    assert trace.steps == ["pandas", "A=1", "?B", "scipy", "rich", "rich.style"]
    assert (trace.draws, trace.end) == (1, "")
    assert trace.conditions == {"RANK": digest("0")}
    assert trace.variables["COLOUR"] == "red"
    assert "HF_TOKEN" not in trace.variables


def test_variables_may_be_named_in_bytes(tmp_path):
    """subprocess does so when it searches for a program."""
    trace = trace_of(tmp_path, "os.environb[b'COLOUR']; import torchaudio")
    assert (trace.steps, trace.end) == (["pandas", "torchaudio"], "")
    assert trace.conditions == {"COLOUR": digest("red")}
    assert trace.variables["SHADE"] is None


@pytest.mark.parametrize(
    ("source", "why"),
    [
        ("pandas.read = print; import scipy", "changes pandas.read"),
        ("pandas.limit = 2; import scipy", "changes pandas.limit"),
        ("os.getcwdb = print; import scipy", "changes os.getcwdb"),
        ("sys.modules['flash_attn'] = None; import scipy", "replaces the module flash_attn"),
        ("import unsloth, scipy", "imports unsloth"),
        ("os.chdir('/'); import scipy", "changes the working directory"),
        ("sys.path.insert(0, '/other/site-packages'); import scipy", "changes sys.path"),
        ("sys.stderr = sys.stdout; import scipy", "changes sys.stdout or sys.stderr"),
        ("logging.basicConfig(); import lightning", "configures logging"),
        ("os.environ['OMP_NUM_THREADS'] = str(os.getpid()); import scipy", "computes OMP_NUM_THREADS"),
        ("os.getenv('TORCHELASTIC_RESTART_COUNT'); import scipy", "reads TORCHELASTIC_RESTART_COUNT"),
        ("import sympy, scipy", "would import settings"),
        ("import sklearn, scipy", "other random numbers"),
        ("random.seed(1); import rich.style", "other random numbers"),
        ("try: import triton\nexcept ImportError: import scipy", ""),
    ],
)
def test_trace_ends_at_what_a_zygote_cannot_repeat(tmp_path, source, why):
    trace = trace_of(tmp_path, source)
    assert [step for step in trace.steps if step != "rich"] == ["pandas"]
    assert why in trace.end


def test_call_that_imports_many_modules_is_checked_only_at_first(tmp_path):
    source = """
import peft
from slurm_ft.train.preload import import_checks
checks = []
find_change = import_checks.Surroundings.find_change
import_checks.Surroundings.find_change = lambda self, name: checks.append(name) or find_change(self, name)
peft.load()
assert len(checks) == import_checks.CHECKS_PER_CALL
import scipy
assert checks[-1] == "scipy"
"""
    trace = trace_of(tmp_path, source)
    assert trace.steps == ["pandas", "peft", *(f"peft.m{number}" for number in range(30)), "scipy"]


def test_last_module_of_such_a_call_is_watched(tmp_path):
    trace = trace_of(tmp_path, "import peft; peft.load(); peft.m29.limit = 2; import scipy")
    assert "changes peft.m29.limit" in trace.end


@pytest.mark.parametrize(
    ("steps", "suits"),
    [
        (["torch", "A=1", "trl", "peft"], True),
        (["torch", "torch.utils.tensorboard", "A=1", "trl"], True),
        (["torch", "A=1"], False),
        (["torch", "A=2", "trl"], False),
        (["torch", "?B", "A=1", "trl"], False),
        (["torch", "trl", "A=1"], False),
    ],
)
def test_zygote_suits_only_ranks_that_took_its_steps(steps, suits):
    assert Trace([], "", False, steps).includes(Trace([], "", False, ["torch", "A=1", "trl"])) == suits

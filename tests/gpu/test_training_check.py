"""`slurm-ft check --training` with real processes. tests/unit/training_check has its verdicts on bad results."""

import importlib.util
import json
import signal
import subprocess

import pytest

from slurm_ft.training_check import PART_NAMES
from tests.frameworks.test_lagging_gpu import LAGGING
from tests.gpu.environment import emulated_gpu
from tests.local.running import PYTHON, SLURM_FT, environment
from tests.processes import lives
from tests.waiting import STARTUP, wait_until

LONG = pytest.mark.tier("long")
CHECK = (SLURM_FT, "check", "--training", f"--python={PYTHON}")


def check(folder, variables, *options):
    """Returns the parts by name."""
    result = subprocess.run(
        [*CHECK, "--json", *options], cwd=folder, env=environment() | variables, capture_output=True, text=True
    )
    assert result.stdout, result.stderr
    assert str(folder) not in result.stdout
    report = json.loads(result.stdout)
    assert result.returncode == bool(report["faults"])
    assert bool(list((folder / "runs").iterdir())) == bool(report["faults"])
    return {part["name"]: part for part in report["training"]["parts"]}


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", [pytest.param(name, marks=() if name == "fsdp1" else LONG) for name in PART_NAMES])
def test_part_passes_on_a_lagging_gpu(tmp_path, name):
    """The verdict on speed concerns waits of the emulated GPU, which take the same time on any machine."""
    needed = {"trainer": "transformers", "zero": "deepspeed"}.get(name)
    if needed and not importlib.util.find_spec(needed):
        pytest.skip(f"needs {needed}")
    part = check(tmp_path, emulated_gpu("rocm") | LAGGING, f"--only={name}")[name]
    ignored = () if name == "fsdp2" else ("speed",)
    assert [problem for problem in part["problems"] if problem["kind"] not in ignored] == []
    assert part["figures"]["is_bitwise_equal"] and part["figures"]["free_gpu_bytes"] > 0


@LONG
def test_single_gpu_is_checked_with_snapshots(tmp_path):
    parts = check(tmp_path, emulated_gpu("cuda"), "--gpus=1", "--only=ddp", "--only=replicas")
    assert parts["ddp"]["verdict"] == "passed" and "--keeper snapshot" in parts["ddp"]["fallbacks"][0]
    assert parts["replicas"]["skipped"] == "it needs two GPUs"


def test_python_without_torch_is_one_error(tmp_path):
    (tmp_path / "torch.py").write_text(f"raise ImportError('cannot open {tmp_path}/libamdhip64.so')")
    argv = [*CHECK, f"--env=PYTHONPATH={tmp_path}"]
    result = subprocess.run(argv, cwd=tmp_path, env=environment(), capture_output=True, text=True)
    assert result.returncode == 1
    assert "torch does not start on all nodes: rank 0 exited with code 1: ImportError: cannot open" in result.stderr


@pytest.mark.parametrize("number", [0, signal.SIGTERM], ids=["timeout", "signal"])
def test_hanging_training_is_stopped(tmp_path, number):
    started = tmp_path / "started"
    (tmp_path / "torch.py").write_text(
        f"import os, signal\nopen('{started}', 'w').write(str(os.getpid()))\nsignal.pause()"
    )
    argv = [*CHECK, f"--env=PYTHONPATH={tmp_path}", *(() if number else ("--timeout=1s",))]
    with subprocess.Popen(argv, cwd=tmp_path, env=environment(), stderr=subprocess.PIPE, text=True) as process:
        if number:
            pid = wait_until(lambda: started.exists() and started.read_text(), STARTUP)
            process.send_signal(number)
        _, errors = process.communicate(timeout=3 * STARTUP)
    if number:
        assert process.returncode == 128 + number
        assert not lives(int(pid)) and not list((tmp_path / "runs").iterdir())
    else:
        assert process.returncode == 1 and "it has not ended within 1 s" in errors

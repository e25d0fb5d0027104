"""`slurm-ft check --training` with real processes. tests/unit/training_check has its verdicts on bad results."""

import importlib.util
import json
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

import slurm_ft
from slurm_ft.training_check import PART_NAMES
from tests.gpus.emulated.environment import LAGGING, emulated_gpu
from tests.processes.local.running import PYTHON, SLURM_FT, environment
from tests.support.processes import lives
from tests.support.waiting import STARTUP, wait_until

LONG = pytest.mark.long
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


@pytest.mark.parametrize("name", [pytest.param(name, marks=() if name == "replicas" else LONG) for name in PART_NAMES])
def test_part_passes_on_a_lagging_gpu(tmp_path, name):
    needed = {"trainer": "transformers", "zero": "deepspeed"}.get(name)
    if needed and not importlib.util.find_spec(needed):
        pytest.skip(f"needs {needed}")
    part = check(tmp_path, emulated_gpu("rocm") | LAGGING, f"--only={name}")[name]
    assert [problem for problem in part["problems"] if problem["kind"] != "speed"] == []  # the machine may be busy
    assert part["figures"]["is_bitwise_equal"] and part["figures"]["free_gpu_bytes"] > 0


MEETING = "        status = self._reduce(self._status(), SnapshotStatus.of_all)\n"
FAULTS = {
    "fsdp1": (
        "contents.py",
        "local(tensor).detach() for name, tensor in originals",
        "local(tensor) for name, tensor in originals",
    ),
    "offload": (
        "snapshot_store.py",
        MEETING,
        f"        torch.distributed.all_reduce(torch.zeros(1, device=self._sources.device()))\n{MEETING}",
    ),
    "fsdp2": ("snapshot_slots.py", "self.duration = spent + ", "self._must_copy_at_once = True; _ = "),
}
"""The parameters move during a snapshot; the ranks meet on the device of offloaded weights; each snapshot blocks the
training, and does not count that time."""
FAULTY_FOLDER = "train/single_replica/memory"


@pytest.mark.parametrize("name", FAULTS)
def test_fault_still_applies(name):
    """The next test is too long for the gate, which must still notice a change to these lines."""
    file, old, _ = FAULTS[name]
    assert Path(slurm_ft.__path__[0], FAULTY_FOLDER, file).read_text().count(old) == 1


@LONG
@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("fsdp1", "loss"),
        ("offload", "run"),
        pytest.param("fsdp2", "speed", marks=pytest.mark.serial),  # load would slow the plain training down as much
    ],
)
def test_fault_in_slurm_ft_fails_its_part(tmp_path, name, kind):
    package = shutil.copytree(slurm_ft.__path__[0], tmp_path / "faulty" / "slurm_ft")
    file, old, new = FAULTS[name]
    source = package / FAULTY_FOLDER / file
    source.write_text(source.read_text().replace(old, new))
    variables = emulated_gpu("cuda") | {"EMULATED_GPU_COPY_RATE": "5e6"}
    if name == "fsdp1":  # without a lag, a snapshot usually reads the parameters before the next forward pass begins
        variables["EMULATED_GPU_LAG"] = "0.1"
    variables["PYTHONPATH"] += f":{package.parent}"
    part = check(tmp_path, variables, f"--only={name}")[name]
    assert part["verdict"] == "failed" and part["problems"][0]["kind"] == kind, part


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
    as_in_background = ("env", "--ignore-signal=INT")
    argv = [*as_in_background, *CHECK, f"--env=PYTHONPATH={tmp_path}", *(() if number else ("--timeout=1s",))]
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

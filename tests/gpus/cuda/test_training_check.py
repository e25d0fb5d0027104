"""`slurm-ft check --training` on the rig. tests/unit/training_check has its verdicts on bad results."""

import importlib.util
import json
import shutil
import subprocess
from pathlib import Path

import pytest

import slurm_ft
from slurm_ft.training_check import PART_NAMES
from tests.gpus.cuda.rig import LAGGING
from tests.processes.local.running import environment

pytestmark = pytest.mark.compares

LONG = pytest.mark.long
CHECK = ("slurm-ft", "check", "--training", "--json")


def check(rig, *options):
    """Returns the parts by name."""
    folder = rig.folder
    environ = rig.environ(environment()) | {"RIG_GPUS": "2"}
    result = subprocess.run([*CHECK, *options], cwd=folder, env=environ, capture_output=True, text=True)
    assert result.stdout, result.stderr
    assert str(folder) not in result.stdout
    report = json.loads(result.stdout)
    assert result.returncode == bool(report["faults"])
    assert bool(list((folder / "runs").iterdir())) == bool(report["faults"])
    return {part["name"]: part for part in report["training"]["parts"]}


@pytest.mark.parametrize("name", PART_NAMES)
def test_part_passes_on_a_lagging_gpu(rig, name):
    needed = {"trainer": "transformers", "zero": "deepspeed"}.get(name)
    if needed and not importlib.util.find_spec(needed):
        pytest.skip(f"needs {needed}")
    rig.variables |= LAGGING
    part = check(rig, f"--only={name}")[name]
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
def test_fault_in_slurm_ft_fails_its_part(rig, tmp_path, name, kind):
    package = shutil.copytree(slurm_ft.__path__[0], tmp_path / "faulty" / "slurm_ft")
    file, old, new = FAULTS[name]
    source = package / FAULTY_FOLDER / file
    source.write_text(source.read_text().replace(old, new))
    rig.variables |= {"RIG_COPY_RATE": LAGGING["RIG_COPY_RATE"], "PYTHONPATH": str(package.parent)}
    if name == "fsdp1":  # without a lag, a snapshot usually reads the parameters before the next forward pass begins
        rig.variables |= LAGGING
    part = check(rig, f"--only={name}")[name]
    assert part["verdict"] == "failed" and part["problems"][0]["kind"] == kind, part


@LONG
def test_single_gpu_is_checked_with_snapshots(rig):
    parts = check(rig, "--gpus=1", "--only=ddp", "--only=replicas")
    assert parts["ddp"]["verdict"] == "passed" and "--keeper snapshot" in parts["ddp"]["fallbacks"][0]
    assert parts["replicas"]["skipped"] == "it needs two GPUs"

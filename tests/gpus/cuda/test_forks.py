"""A forked child frees nothing of slurm-ft that calls the GPU's runtime. The fixture `rig` fails a test if one does."""

import shutil
from pathlib import Path

import pytest

from tests.gpus.cuda import templates
from tests.gpus.cuda.rig import ROOT
from tests.processes.local.running import environment

LOCAL_RUN = ("slurm-ft", "run", "--cluster=local", "--run-dir=run")

FORKS_OF_A_DONOR = """
import gc, os, threading
from concurrent.futures import ThreadPoolExecutor
import torch
from slurm_ft.train.state.chunks import ChunkedTensors

def child_status():
    pid = os.fork()
    if pid == 0:
        gc.collect()
        os._exit(0 if gc.isenabled() else 3)
    return os.waitpid(pid, 0)[1]

def first_byte(data):
    return data.buffers(0)[0][0]

torch.cuda.set_device(1)
data = ChunkedTensors([torch.full((1000,), 7, dtype=torch.uint8, device="cuda")])
for _ in range(3):  # a later connection's thread gets the ID of an earlier one, and starts on GPU 0
    with ThreadPoolExecutor(1) as connection:
        print("while it serves:", connection.submit(first_byte, data).result(), child_status())

first_byte(data)
gc.collect()
data.cycle = data  # as through the traceback of a failed transfer
del data
print("with garbage:", child_status(), gc.isenabled(), gc.get_freeze_count())
"""


def test_child_frees_neither_staging_buffers_nor_garbage(rig):
    output = rig.call("python", "-c", FORKS_OF_A_DONOR)
    assert output.splitlines() == ["while it serves: 7 0"] * 3 + ["with garbage: 0 True 0"]


@pytest.fixture
def run_forking(rig):
    """Runs a program whose ranks fork all the time, with copies to the host so slow that forks fall into them."""

    def run(program, *options, arguments=()):
        shutil.copy(Path(__file__).with_name("programs") / "forking.py", rig.folder)
        (rig.folder / "train.py").write_text(f"import forking\n{program}")
        rig.variables["RIG_COPY_RATE"] = "200000"
        rig.call(*LOCAL_RUN, *options, "--", "python", "train.py", *arguments, base=environment())
        assert set((rig.folder / "children").read_text().split()) == {"0"}

    return run


@pytest.mark.compares
def test_forks_during_heals_aborts_and_background_saves(rig, run_forking):
    faults = templates.fault(templates.KILL, 6, 1), templates.fault(templates.ABORT, 11, 0)
    shape = "--replicas=2", "--min-replicas=2", "--ranks-per-node=2", "--save-every=4"
    run_forking(templates.with_faults("train_fsdp.py", *faults), *shape, arguments=["16"])
    templates.assert_model_of_plain_pytorch(rig, steps=16, ranks=4)
    assert [each.source for each in templates.incidents(rig.folder / "run") if each.cause == "SIGKILL"] == ["peer"]


KILL_ONCE = """\
        if kept.count == 12 and os.environ["SLURM_FT_ATTEMPT"] == "1" and dist.get_rank() in {ranks}:
            os.kill(os.getpid(), 9)
"""


@pytest.mark.compares
@pytest.mark.parametrize(
    ("keeper", "killed", "source"), [("snapshot", [0, 1], "snapshot"), ("off", [1], "jit")], ids=["snapshot", "jit"]
)
def test_forks_during_snapshots_and_just_in_time_checkpoints(rig, run_forking, keeper, killed, source):
    import torch

    program = (ROOT / "sbatch_templates" / "train_keep.py").read_text().replace("4096", "1024")
    (rig.folder / "plain.py").write_text(program)
    rig.call("torchrun", "--standalone", "--nproc-per-node=2", "plain.py", "--epochs=1", "--output=plain")

    program = program.replace("kept.close()\n", KILL_ONCE.format(ranks=killed) + "kept.close()\n")
    run_forking(program, "--ranks-per-node=2", f"--keeper={keeper}", arguments=["--epochs=1"])
    assert [incident.source for incident in templates.incidents(rig.folder / "run")] == [source]
    actual, expected = (torch.load(rig.folder / name / "model.pt", map_location="cpu") for name in ("output", "plain"))
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)

"""However an ordinary script is started on two nodes, it trains torchrun's model, and a failure loses no update."""

import contextlib
import functools
import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.observe.ledger import Ledger
from slurm_ft.run_folder.event_log import read_expanded
from tests.support.waiting import STARTUP, wait_until

pytestmark = pytest.mark.compares

PROGRAMS = Path(__file__).with_name("programs")
BIN = Path(sys.executable).parent
HEADER = "#!/bin/bash\n#SBATCH --nodes=2 --ntasks-per-node=1 --gpus-per-node=1 --time=10 --no-kill --output=job.log\n"
WRAPPER = "python -c 'print(\"preprocessing\")'\nexport PYTHONPATH=/nowhere\npython train.py\n"
CONSOLE_SCRIPT = f"#!{sys.executable}\nimport sys\nfrom train import main\nsys.exit(main())\n"
WAYS = {
    "min-replicas": "--min-replicas 2 -- python train.py",
    "wording": "-- python worded.py",
    "executable": "-- ./train.py",
    "bash": "-- bash train.sh",
    "srun-bash": "-- srun bash train.sh",
    "env": "-- env A=1 python train.py",
    "micromamba": "-- micromamba run --prefix ./conda python train.py",
    "uv": "-- uv run --no-project --offline --no-cache python train.py",
    "console-script": "-- ./fine-tune",
}
LOST_JOB = {
    "trainer": "everything",
    "lightning": "everything",
    "loop": "everything that the script does not save and load itself",
}
# A wrapper treats all programs alike, so each runs once. The relaunch depends on recognizing the program's training.
CASES = [
    *((program, "min-replicas") for program in LOST_JOB),
    ("trainer", "bash"),
    ("lightning", "srun-bash"),
    ("lightning", "console-script"),
    ("loop", "wording"),
    ("loop", "executable"),
    ("loop", "env"),
    ("loop", "micromamba"),
    ("loop", "uv"),
]


@pytest.fixture(scope="module")
def torchrun_weights(tmp_path_factory):
    @functools.cache
    def train(program):
        folder = tmp_path_factory.mktemp(program)
        command = [BIN / "torchrun", "--standalone", "--nproc-per-node=2", PROGRAMS / f"ordinary_{program}.py"]
        subprocess.run(command, cwd=folder, check=True)
        return (folder / "weights.0").read_bytes()

    return train


def write_project(folder, program):
    source = (PROGRAMS / f"ordinary_{program}.py").read_text()
    files = {
        "train.py": source,
        "worded.py": f"{source}\n# TODO: try torchft\nNUM_REPLICAS = 2\n",
        "train.sh": WRAPPER,
        "fine-tune": CONSOLE_SCRIPT,
    }
    for name, text in files.items():
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    (folder / "conda" / "conda-meta").mkdir(parents=True)  # an empty environment, so `python` stays this one


@pytest.mark.long
@pytest.mark.parametrize(("program", "way"), CASES)
def test_one_protected_model(devcluster, torchrun_weights, tmp_path, program, way):
    environ = {**devcluster.environ, "PATH": f"{BIN}:{devcluster.environ['PATH']}", "KILL": "1"}
    environ["OMP_NUM_THREADS"] = "1"  # as under torchrun with two ranks; the thread count affects rounding
    if way in ("micromamba", "uv") and not shutil.which(way, path=environ["PATH"]):
        pytest.skip(f"needs {way}")
    write_project(tmp_path, program)
    (tmp_path / "job.sbatch").write_text(f"{HEADER}exec slurm-ft run --run-dir run --require-protection {WAYS[way]}\n")
    code = subprocess.run(["sbatch", "--wait", "job.sbatch"], cwd=tmp_path, env=environ).returncode
    log = (tmp_path / "job.log").read_text()
    assert code == 0, log
    assert [(tmp_path / f"weights.{rank}").read_bytes() for rank in (0, 1)] == [torchrun_weights(program)] * 2
    assert (tmp_path / "killed").exists()
    assert (tmp_path / "updates").read_text().split() == [str(step) for step in range(1, 9)], log
    assert ("relaunching as one replica on 2 nodes" in log) == (way == "min-replicas"), log
    assert "  warning: " not in log, log
    events = list(read_expanded(tmp_path / "run" / "events.jsonl"))
    assert len([event for event in events if event.kind is Kind.CLEARING]) == 1
    # The weights and the updates above show that this is what happened.
    (statement,) = [event.data for event in events if event.kind is Kind.PROTECTION]
    assert statement["lines"][0] == (
        "protection: 2 ranks train one model. A failed rank or node costs no update; a lost job costs "
        f"{LOST_JOB[program]}. The state goes to just-in-time checkpoints in the run folder. "
        "Undeclared state, such as a plain variable, starts again."
    )
    assert all(line in log for line in statement["lines"]), log
    lost = Ledger(events).lost_updates.total
    assert lost.at_least == 0
    assert lost.exact or program == "loop"  # which reports no steps


def manual_script():
    """Returns the manual's first sbatch script for two nodes with one GPU each."""
    page = (Path(__file__).parents[3] / "docs" / "jobs.md").read_text()
    script = textwrap.dedent(re.search(r"    #!/bin/bash\n.*? exec .*?\n", page, re.DOTALL)[0])
    script = script.replace("/shared/env/bin", str(BIN))
    script = script.replace(" --exclusive", "")  # which would add the node's other GPUs
    return re.sub(r"--nodes=\d+", "--nodes=2", re.sub(r"--gpus-per-node=\d+", "--gpus-per-node=1", script))


@pytest.mark.parametrize("index", [1, pytest.param(0, marks=pytest.mark.long)])
@pytest.mark.usefixtures("impatient_cluster")
def test_manual_script_outlives_a_node(devcluster, torchrun_weights, tmp_path, index):
    """Node 0 runs the batch script. The script writes no checkpoint, so only the survivor has the state."""
    environ = {**devcluster.environ, "PATH": f"{BIN}:{devcluster.environ['PATH']}", "KILL": "stop"}
    environ["OMP_NUM_THREADS"] = "1"
    write_project(tmp_path, "trainer")
    (tmp_path / "job.sbatch").write_text(manual_script())

    def call(*argv):
        return subprocess.run(argv, cwd=tmp_path, env=environ, capture_output=True, text=True).stdout.strip()

    def events(kind):
        return [event.data for event in read_expanded(run / "events.jsonl") if event.kind is kind]

    def is_gone():
        return not call("squeue", "--noheader", f"--jobs={job}")

    job = call("sbatch", "--parsable", "job.sbatch")
    run = tmp_path / "runs" / "train"
    dead = ""
    try:
        wait_until((tmp_path / "killed").exists, STARTUP, "step 5", is_gone)
        dead = events(Kind.RUN_STARTED)[0]["replicas"][0][index]
        frozen = devcluster.processes(events(Kind.RUN_STARTED)[0]["replicas"][0][1])
        devcluster.kill_host(dead)
        for process in frozen if index == 0 else ():
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGCONT)
        wait_until(lambda: len(events(Kind.RUN_ENDED)) == 2, 2 * STARTUP, "the second job ends", is_gone)
        wait_until(is_gone, STARTUP)
    finally:
        call("scancel", job)
        if dead:
            devcluster.revive_host(dead)
    log = (tmp_path / f"slurm-{job}.out").read_text()
    ends = [(ended["code"], ended["reason_code"]) for ended in events(Kind.RUN_ENDED)]
    assert ends == [(75, "nodes_lost"), (0, "other")], log
    assert "the job is requeued" in log
    assert [(tmp_path / f"weights.{rank}").read_bytes() for rank in (0, 1)] == [torchrun_weights("trainer")] * 2
    assert (tmp_path / "updates").read_text().split() == [str(step) for step in range(1, 9)], log


HIDDEN_TORCHFT = """
import importlib
import os
from pathlib import Path

import torch

model = torch.nn.Linear(8, 1)
warm_up = torch.optim.SGD(model.parameters(), lr=0.0)
model(torch.randn(4, 8)).sum().backward()
warm_up.step()
ft = importlib.import_module("torchft")
manager = ft.Manager(
    pg=ft.ProcessGroupGloo(),
    load_state_dict=model.load_state_dict,
    state_dict=model.state_dict,
    min_replica_size=2,
    use_async_quorum=False,
)
optimizer = ft.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.1))
while manager.current_step() < 5:
    optimizer.zero_grad()
    model(torch.randn(4, 8)).square().mean().backward()
    for parameter in model.parameters():
        manager.allreduce(parameter.grad).wait()
    optimizer.step()
Path(f"weights.{os.environ['REPLICA_GROUP_ID']}").write_bytes(model.weight.detach().numpy().tobytes())
"""


@pytest.mark.long
def test_torchft_program_that_the_scan_cannot_see_gets_its_replicas(devcluster, tmp_path):
    (tmp_path / "hidden.py").write_text(HIDDEN_TORCHFT)
    (tmp_path / "train.py").write_text("__import__('hidden')")
    (tmp_path / "train.sh").write_text(WRAPPER)
    (tmp_path / "job.sbatch").write_text(f"{HEADER}exec slurm-ft run --run-dir run -- bash train.sh\n")
    environ = {**devcluster.environ, "PATH": f"{BIN}:{devcluster.environ['PATH']}"}
    code = subprocess.run(["sbatch", "--wait", "job.sbatch"], cwd=tmp_path, env=environ).returncode
    log = (tmp_path / "job.log").read_text()
    assert code == 0, log
    assert "the program uses torchft: relaunching as 2 replicas on 2 nodes" in log
    assert "protection: 2 ranks train one model. A failed rank or node costs no update" in log
    assert (tmp_path / "weights.0").read_bytes() == (tmp_path / "weights.1").read_bytes()

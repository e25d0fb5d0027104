"""A rank refuses to continue the training, in a program that needs no torch."""

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.errors import EXIT_PERMANENT
from tests.processes.local.running import PYTHON

REFUSES = """
import os, signal, sys, time
from pathlib import Path
from slurm_ft.train.runtime.refusal import refuse

rank, seed = os.environ["RANK"], sys.argv[1]
if Path("repaired").exists():
    sys.exit()
signal.signal(signal.SIGTERM, lambda *_: Path("harm-by-handler").touch())
if seed == "2":
    Path("harm-by-next-command").touch()
Path(f"ready-{rank}").touch()
while rank == "0" or not Path("ready-0").exists():
    time.sleep(0.01)
try:
    refuse("config.yaml has changed", "undo the edit")
finally:
    Path("harm-by-finally").touch()
"""
MESSAGE = "cannot continue the training: config.yaml has changed; undo the edit"
LOOP = ("--ranks-per-node=2",), f"for seed in 1 2; do {PYTHON} train.py $seed; done"
TORCHRUN = (), f"for seed in 1 2; do {PYTHON} -m torch.distributed.run --nproc-per-node 2 train.py $seed; done"


@pytest.mark.parametrize(
    ("options", "script"), [LOOP, pytest.param(*TORCHRUN, marks=pytest.mark.long)], ids=["loop", "torchrun"]
)
def test_refusal_ends_the_run_before_anything_else_runs(run, options, script):
    (run.folder / "train.py").write_text(REFUSES)
    checkpoint = run.paths.jit / "0" / "step-7"
    command = "bash", "-c", f"mkdir -p '{checkpoint}'; {script}"
    code, log = run.start("--replicas=1", *options, command=command).ended()
    assert code == EXIT_PERMANENT, log
    assert MESSAGE in log.splitlines()[-1], log
    assert len(run.events(Kind.RANKS_STARTED)) == 1
    assert not list(run.folder.glob("harm-*"))
    assert checkpoint.exists()
    run.wait_until(lambda: not run.ours())
    for view in ("status", "explain", "report"):
        assert MESSAGE in run.call(view, str(run.paths.root)).stdout, view

    (run.folder / "repaired").touch()
    code, log = run.start("--replicas=1", *options, command=command).ended()
    assert code == 0, log

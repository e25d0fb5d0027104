"""`slurm-ft replace` and `Run.replace` with real processes."""

import json
import os
import signal
from pathlib import Path

import pytest

import slurm_ft
from slurm_ft.core.events import Kind
from slurm_ft.errors import RunFailed
from tests.processes.local.running import PYTHON
from tests.support.requirements import needs_torchft

SAVES = """
import time
from pathlib import Path
from slurm_ft.train import last_save, on_save, report

def save(step):
    if Path("full").exists():
        raise OSError("the disk is full")
    Path("saving").touch()
    while not Path("written").exists():
        time.sleep(0.02)

on_save(save)
step = checkpoint.step if (checkpoint := last_save()) else 0
while not Path("finish").exists():
    step += 1
    with open("updates", "a") as log:
        print(step, file=log)
    report(step)
    time.sleep(0.02)
"""


@pytest.mark.compares
def test_a_move_after_a_failed_checkpoint_and_across_a_controller_restart(run):
    run.program.write_text(SAVES)
    (run.folder / "full").touch()
    run.start("--replicas=1", "--spares=1").until(Kind.PROGRESSED)
    handle = slurm_ft.Run(run.paths.root)
    with pytest.raises(RunFailed, match=r"cannot replace local0: the checkpoint failed: .*the disk is full"):
        handle.replace("local0")
    (run.folder / "full").unlink()
    assert handle.replace("local0", wait=False) == {}
    run.wait_until((run.folder / "saving").exists)
    run.until(Kind.SAVE_ASKED, count=2)
    os.kill(run.controller(), signal.SIGKILL)
    (run.folder / "written").touch()
    assert run.until(Kind.MOVE_ENDED, count=2).data["spares"] == ["local1"]
    for node, error in (("local0", "no ranks on local0"), ("gpu9", "no node `gpu9`"), ("local1", "no usable spare")):
        result = run.call("replace", str(run.paths.root), node)
        assert result.returncode and error in result.stderr
    assert run.finished() == 0
    updates = [*map(int, (run.folder / "updates").read_text().split())]
    assert updates == [*range(1, len(updates) + 1)]
    with pytest.raises(RunFailed, match="has ended"):
        handle.replace("local1")


def test_paused_ranks_continue_when_the_move_is_called_off(run):
    run.program.write_text("import os\n" + SAVES.replace('Path("full").exists()', 'os.environ["RANK"] == "1"'))
    (run.folder / "written").touch()
    run.start("--replicas=1", "--ranks-per-node=2", "--spares=1")
    updates = run.folder / "updates"
    run.wait_until(lambda: updates.exists() and updates.read_text().split().count("1") == 2)
    result = run.call("replace", str(run.paths.root), "local0")
    assert result.returncode == 1 and "rank 1 of replica 0: OSError" in result.stderr
    assert run.finished() == 0 and len(run.attempts(0)) == 1


KEEPS = """
import time
from pathlib import Path
import torch
from slurm_ft.train import keep

torch.distributed.init_process_group("gloo")
rank, model = torch.distributed.get_rank(), torch.nn.ParameterList([torch.zeros(1)])
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
kept = keep(model, optimizer, every=100000)
print("starts at", kept.restore().step)
finish = torch.zeros(1)
while not finish:
    torch.distributed.all_reduce(finish.fill_(Path("finish").exists()))
    model[0].grad = torch.tensor([-1.0 - rank])
    with kept.step(), open(f"updates-{rank}", "a") as log:
        optimizer.step()
        print(int(model[0].item()), file=log)
    time.sleep(0.02)
torch.distributed.destroy_process_group()
"""


@pytest.mark.compares
def test_a_kept_state_moves_through_a_snapshot_of_one_step(run):
    run.program.write_text(KEEPS)
    run.start("--replicas=1", "--ranks-per-node=2", "--spares=1", "--standby=off", "--keeper=snapshot", "--copies=2")
    run.wait_until(lambda: any(run.paths.copies.glob("*.json")))
    assert slurm_ft.Run(run.paths.root).replace("local0") == {"local0": "local1"}
    assert run.finished() == 0 and run.until(Kind.MOVE_ENDED).data["method"] == "snapshot"
    assert run.until(Kind.PROGRESSED, count=2).data.get("source") != "none"
    goodput = slurm_ft.Run(run.paths.root).report().goodput
    assert goodput.lost == 0
    assert goodput.planned > 0
    for rank in range(2):
        weights = [*map(int, (run.folder / f"updates-{rank}").read_text().split())]
        assert weights == [(rank + 1) * step for step in range(1, len(weights) + 1)]


@pytest.mark.compares
@needs_torchft
def test_a_replica_that_the_quorum_needs_leaves_right_after_a_commit(run):
    command = (PYTHON, str(Path(__file__).with_name("programs") / "catch_up.py"), "diloco")
    for name in ("compile", "transfer"):
        (run.folder / name).touch()
    run.start("--replicas=2", "--spares=1", "--standby=off", "--min-replicas=2", command=command)
    run.until(Kind.COMMIT, 0), run.until(Kind.COMMIT, 1)
    handle = slurm_ft.Run(run.paths.root)
    assert handle.replace("local0") == {"local0": "local2"}
    run.until(Kind.COMMIT, 1, count=len(run.events(Kind.COMMIT, 1)) + 2)
    trace = [json.loads(line) for line in (run.folder / "trace").read_text().split("\n")[:-1]]
    handle.stop()
    assert run.ended()[0] == 143 and not handle.report().incidents
    old, new, peer = ([t for t in trace if (t["replica"], t["attempt"], t["rank"]) == key]
                      for key in ((0, 1, 0), (0, 2, 0), (1, 1, 0)))  # fmt: skip
    assert "failed" not in [t["kind"] for t in peer]
    weights = {t["sync_step"]: t["weights"] for t in peer if t["kind"] == "commit"}
    for entry in (old[-1], next(t for t in new if t["kind"] == "commit")):
        assert (entry["kind"], entry["weights"]) == ("commit", weights[entry["sync_step"]])

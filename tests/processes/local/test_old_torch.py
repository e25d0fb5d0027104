"""With any torch, a run is restarted and can be requeued. scripts/dev/version_matrix runs this with old releases."""

import signal

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.train.patches.versions import find_version, is_old_torch
from tests.processes.local.running import PYTHON, a_run

PROGRAM = """
import os, sys, time
import torch
import torch.distributed as dist
torch.__version__ = sys.argv[1]
from slurm_ft.train import keep, last_save, on_save, report

dist.init_process_group("gloo")
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
wrapper = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)

def save(step):
    torch.save(model.state_dict(), f"{step}-{dist.get_rank()}.pt")
    return f"{step}-0.pt"

on_save(save)
last = last_save()
if last:
    model.load_state_dict(torch.load(last.path))
start = last.step if last else 0
kept = keep(wrapper, optimizer)
first = max(start, kept.restore(newer_than=start).step)
print("starts from", first, flush=True)
for step in range(first + 1, first + 3 if last else 10**6):
    if step == 4 and os.environ["SLURM_FT_ATTEMPT"] + os.environ["RANK"] == "11":
        os.kill(os.getpid(), 9)
    (-wrapper(torch.ones(1))).backward()
    with kept.step():
        optimizer.step()
    optimizer.zero_grad()
    assert model.weight.item() == step
    report(step=step)
    time.sleep(0.05)
kept.close()
dist.barrier()
"""


@pytest.mark.compares
@pytest.mark.parametrize("version", ["2.1.2", pytest.param("installed", marks=pytest.mark.long)])
def test_run_is_restarted_and_resumes_after_its_time_limit(tmp_path, version):
    if find_version("torch") is None:
        pytest.skip("needs torch")
    version = find_version("torch") if version == "installed" else version
    with a_run(tmp_path) as run:
        run.program.write_text(PROGRAM)
        command = (PYTHON, str(run.program), version)
        run.start("--ranks-per-node=2", command=command)
        run.until(Kind.PROGRESSED)
        run.wait_until(lambda: any(event.data["attempt"] == 2 for event in run.events(Kind.PROGRESSED)))
        run.head.send_signal(signal.SIGUSR2)
        code, log = run.ended()
        assert code == EXIT_TRY_AGAIN and "rank 1 was killed by SIGKILL" in log, log
        (saved,) = {int(path.stem.partition("-")[0]) for path in tmp_path.glob("*.pt")}
        assert run.start("--ranks-per-node=2", command=command).ended()[0] == 0
        starts = [run.paths.rank_log(0, attempt, 0).read_text() for attempt in (2, 3)]
    assert f"starts from {0 if is_old_torch(version) else 3}\n" in starts[0]
    assert int(starts[1].split("starts from ")[1].split()[0]) >= saved > 0
    assert ("this torch is too old for `keep`" in log) == is_old_torch(version)

"""Less usual Python that works without slurm-ft also works with its hooks, in the first attempt."""

import pytest

from tests.processes.local.running import PYTHON

pytest.importorskip("torch")

PRELUDE = """
import multiprocessing, os, pickle, pkgutil, tempfile, threading, time
from pathlib import Path

def train(steps=3):
    import torch
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(steps):
        model(torch.ones(2)).backward()
        optimizer.step()
    return model, optimizer
"""
SCRIPTS = {
    "data of a package before its import": "assert pkgutil.get_data('torch', 'version.py')",
    "pickled functions": """
import torch
for function in (torch.load, torch.save, torch.manual_seed, torch.distributed.init_process_group, os._exit):
    assert pickle.loads(pickle.dumps(function)) is function
""",
    "deleted working directory": """
import torch
path = Path("last.pt").absolute()
model, optimizer = train()
with tempfile.TemporaryDirectory() as folder:
    os.chdir(folder)
pickle.dumps(torch.ones(1))
torch.save(model.state_dict(), path)
optimizer.step()
""",
    "training in a pool that is terminated": """
def train_and_stay():
    train()
    trained.set()
    time.sleep(600)

trained = multiprocessing.Event()
with multiprocessing.get_context("fork").Pool(1) as pool:
    pool.apply_async(train_and_stay)
    trained.wait()
""",
    "training in a thread that outlives the main thread": """
import torch, torch._dynamo  # they register exit handlers, which Python refuses once the main thread has ended

def train_later():
    threading.main_thread().join()
    train()

threading.Thread(target=train_later).start()
""",
    "fork while another thread reports": """
from slurm_ft.train.runtime import progress
with progress.channel()._lock:
    child = multiprocessing.get_context("fork").Process(target=train)
    child.start()
child.join(120)
child.kill()
assert child.exitcode == 0
""",
}


@pytest.mark.cold
@pytest.mark.parametrize("name", SCRIPTS)
def test_script_succeeds_at_once(run, name):
    (run.folder / "train.py").write_text(PRELUDE + SCRIPTS[name])
    code, log = run.start(command=["sh", "-c", f"{PYTHON} train.py"]).ended()
    assert (code, len(run.attempts(0))) == (0, 1), log


KILLED_FORK = """
def train_and_die():
    train()
    if os.environ["SLURM_FT_ATTEMPT"] == "1":
        os.kill(os.getpid(), 9)

child, sibling = (multiprocessing.get_context("fork").Process(target=each) for each in (train_and_die, train))
for process in (child, sibling):
    process.start()
    process.join()
"""


@pytest.mark.cold
@pytest.mark.parametrize(("end", "attempts"), [("assert child.exitcode == 0", 2), ("os._exit(0)", 1)])
def test_only_its_parent_can_excuse_a_fork_that_dies_behind_a_wrapper(run, end, attempts):
    (run.folder / "train.py").write_text(PRELUDE + KILLED_FORK + end)
    code, log = run.start(command=["sh", "-c", f"{PYTHON} train.py; {PYTHON} -c pass"]).ended()
    assert (code, len(run.attempts(0))) == (0, attempts), log

"""A rank's workers are treated alike, whichever start method multiprocessing uses."""

import pytest

import slurm_ft
from slurm_ft import env
from slurm_ft.node.rank_command import attached_argv
from tests.unit.train.bootstrapped import observed

METHODS = ("fork", "spawn", "forkserver")

PREEMPTED = """
import os, subprocess, sys
from torch.utils.data import DataLoader
from slurm_ft.util import procfs

if __name__ == "__main__":
    batches = iter(DataLoader(range(100), num_workers=1, multiprocessing_context=sys.argv[1]))
    next(batches)
    descendants = map(str, procfs.descendants(os.getpid()))
    subprocess.run(["sh", "-c", f"kill -TERM {' '.join(descendants)}"], check=True)  # as Slurm does
    print(sum(map(int, batches)))
"""

IMPORTS_PACKAGE = """
import multiprocessing, sys
import slurm_ft

def work():
    print(slurm_ft.__file__)

if __name__ == "__main__":
    worker = multiprocessing.get_context(sys.argv[1]).Process(target=work)
    worker.start()
    worker.join()
"""

ASKS_FOR_CHANNEL = """
import multiprocessing
from slurm_ft.train.runtime import progress

print(__name__, progress.channel() is not None, flush=True)
if __name__ == "__main__":
    worker = multiprocessing.get_context("forkserver").Process(target=int)
    worker.start()
    worker.join()
"""


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("method", METHODS)
def test_workers_outlive_the_signal_of_a_preemption(tmp_path, method):
    _, out = observed(tmp_path, PREEMPTED, "x.py", method, **{env.SIGNALS_ALL: "1"})
    assert out == "4950\n"


@pytest.mark.parametrize("method", METHODS)
def test_workers_get_the_agents_slurm_ft(tmp_path, method):
    _, out = observed(tmp_path, IMPORTS_PACKAGE, "-S", "x.py", method)
    assert out == f"{slurm_ft.__file__}\n"


def test_fork_server_does_not_report_as_the_rank(tmp_path):
    _, out = observed(tmp_path, ASKS_FOR_CHANNEL)
    assert out.splitlines() == ["__main__ True", "__mp_main__ False"]


@pytest.mark.parametrize("start", ["", "import sys; "], ids=["Python 3.11", "Python 3.15"])
def test_fork_server_is_not_taken_for_a_wrapped_rank(start):
    assert attached_argv(["python", "-c", f"{start}from multiprocessing.forkserver import main; main(3, 4)"]) is None
    assert attached_argv(["python", "-c", f"{start}import train"]) is not None

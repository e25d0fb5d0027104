"""A rank's workers are treated alike, whichever start method multiprocessing uses."""

import pytest

import slurm_ft
from slurm_ft import env
from slurm_ft.node.rank_command import attached_argv
from tests.unit.train.bootstrapped import observed, write

METHODS = ("fork", "spawn", "forkserver")

PREEMPTED = """
import os, subprocess, sys, threading
from torch.utils.data import DataLoader
from slurm_ft.util import procfs

threading.Thread(target=threading.Event().wait, daemon=True).start()  # as many libraries do on import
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

TERMINATES = """
import multiprocessing, sys, time

def work(has_started):
    has_started.set()
    time.sleep(15)

if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[1])
    has_started = context.Event()
    worker = context.Process(target=work, args=(has_started,))
    worker.start()
    has_started.wait()
    worker.terminate()
    worker.join()
    print(worker.exitcode)
"""

STARTS_PROGRAMS = """
import os, signal, subprocess, sys
from torch.utils.data import DataLoader

def exit_codes(_=None):
    command = "kill -TERM $$"
    argv = ["bash", "-c", command]
    if not (forked := os.fork()):
        os.execvp("bash", argv)
    children = forked, os.posix_spawnp("bash", argv, os.environ), os.posix_spawn("/bin/bash", argv, os.environ)
    statuses = [os.waitpid(pid, 0)[1] for pid in children] + [os.system(f"exec bash -c '{command}'")]
    return {*map(os.waitstatus_to_exitcode, statuses), subprocess.run(argv).returncode}

def in_worker(_):
    return ON_IMPORT, exit_codes(), signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, [])

ON_IMPORT = exit_codes()
if __name__ == "__main__":
    print(*next(iter(DataLoader([0], num_workers=1, collate_fn=in_worker, multiprocessing_context=sys.argv[1]))))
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


@pytest.mark.parametrize("method", METHODS)
def test_workers_run_no_file_of_the_working_directory(tmp_path, method):
    write(tmp_path / "inspect.py", "raise SystemExit('inspect.py has run')")
    write(tmp_path / "src/train.py", IMPORTS_PACKAGE.replace("import slurm_ft", "").replace("slurm_ft.__file__", "1"))
    _, out = observed(tmp_path, "", "src/train.py", method)
    assert out == "1\n"


@pytest.mark.parametrize("method", METHODS)
def test_rank_can_terminate_its_children(tmp_path, method):
    _, out = observed(tmp_path, TERMINATES, "x.py", method, **{env.SIGNALS_ALL: "1"})
    assert out == "-15\n"


@pytest.mark.parametrize("method", METHODS)
def test_sigterm_ends_the_programs_that_a_worker_starts(tmp_path, method):
    _, out = observed(tmp_path, STARTS_PROGRAMS, "x.py", method, **{env.SIGNALS_ALL: "1"})
    assert out.splitlines()[-1] == "{-15} {-15} True"


def test_fork_server_does_not_report_as_the_rank(tmp_path):
    _, out = observed(tmp_path, ASKS_FOR_CHANNEL)
    assert out.splitlines() == ["__main__ True", "__mp_main__ False"]


@pytest.mark.parametrize("start", ["", "import sys; "], ids=["Python 3.11", "Python 3.15"])
def test_fork_server_is_not_taken_for_a_wrapped_rank(start):
    assert attached_argv(["python", "-c", f"{start}from multiprocessing.forkserver import main; main(3, 4)"]) is None
    assert attached_argv(["python", "-c", f"{start}import train"]) is not None

"""What procfs reads about real processes."""

import mmap
import os
import signal
import subprocess
import sys
import threading

import pytest

from slurm_ft.util import procfs

PROGRAM = """
import signal, sys
open("/proc/self/comm", "wb").write(b"a) Z (\\xff")
signal.signal(signal.SIGUSR1, print)
signal.signal(signal.SIGUSR2, signal.SIG_IGN)
print(flush=True)
sys.stdin.read()
"""


def test_a_process_is_described_until_it_is_reaped():
    argv = [sys.executable, "-S", "-c", PROGRAM, "", "two words"]
    with subprocess.Popen(argv, env={**os.environ, "A": "b=c"}, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        stat = procfs.stat(child.pid)
        assert (stat.name, stat.parent, stat.threads) == (os.fsdecode(b"a) Z (\xff"), os.getpid(), 1)
        assert not stat.is_zombie
        assert stat.started >= procfs.stat(os.getpid()).started > 0
        assert procfs.argv(child.pid) == argv
        assert procfs.environ(child.pid)["A"] == "b=c"
        signals = (signal.SIGUSR1, signal.SIGUSR2)
        assert [procfs.catches_signal(child.pid, number) for number in signals] == [True, False]
        assert [procfs.ignores_signal(child.pid, number) for number in signals] == [False, True]
        child.stdin.close()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert procfs.stat(child.pid).is_zombie
        assert procfs.argv(child.pid) == []
    assert procfs.children(child.pid) == []
    assert procfs.descriptors(child.pid) == {}
    with pytest.raises(FileNotFoundError):
        procfs.stat(child.pid)


def test_children_include_those_of_other_threads():
    seen = []

    def fork():
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
            seen.append(child.pid in procfs.children(os.getpid()))
            seen.append(child.pid in procfs.main_thread_children(os.getpid()))

    thread = threading.Thread(target=fork)
    thread.start()
    thread.join()
    assert seen == [True, False]


def test_open_and_mapped_files_are_listed(tmp_path):
    path = tmp_path / "two words"
    path.write_bytes(b"x")
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 1):
        assert procfs.descriptors()[file.fileno()] == str(path)
        assert procfs.mapped_files(os.getpid())[str(path)] == path.stat().st_ino
        path.unlink()
        assert not any(name.startswith(str(path)) for name in procfs.mapped_files(os.getpid()))

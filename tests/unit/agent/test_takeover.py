"""A program that a zygote has taken over behaves like the process that stands in for it. Without torch."""

import asyncio
import fcntl
import json
import os
import signal
import socket
import subprocess
import sys
import uuid
from dataclasses import asdict
from pathlib import Path

import pytest

from slurm_ft.agent.zygote import learned
from slurm_ft.agent.zygote.client import zygote_argv
from slurm_ft.agent.zygote.learned import zygote_environment
from slurm_ft.train.preload.traces import Trace
from slurm_ft.util import procfs
from slurm_ft.util.processes import raise_open_file_limit
from tests.support.processes import lives
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cold

LIBRARY = "import os\ncolour = os.getenv('COLOUR')\nos.environ['SET_ON_IMPORT'] = '1'"
STAND_IN = """
import sys
from slurm_ft.train.preload.stand_in import hand_over
hand_over(sys.argv[1], ["program.py", sys.argv[2]], "launcher", 0)
print("refused")
"""
PROGRAM = "import os, signal, sys, time\nlibrary = sys.modules['library']\nexec(sys.argv[1])"
WAITS = "print(os.getpid(), flush=True)\nwhile True: time.sleep(0.05)"


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    """Yields a function that starts a stand-in with the program's code."""
    folder = tmp_path_factory.mktemp("takeover")
    (folder / "site-packages").mkdir()
    (folder / "site-packages" / "library.py").write_text(LIBRARY)
    (folder / "program.py").write_text(PROGRAM)
    node = {"PATH": os.environ["PATH"], "SLURM_FT_ZYGOTES": uuid.uuid4().hex, "SLURM_FT_WORKDIR": str(folder)}
    wrapper = {"PATH": os.environ["PATH"], "PYTHONPATH": str(folder / "site-packages"), "COLOUR": "red"}
    trace = Trace([sys.executable, "program.py"], str(folder), False, ["library"], dict(wrapper))
    address = trace.address(node)

    def start(code, variables=(), **options):
        environment = node | wrapper | {"SLURM_FT_ATTEMPT": "12"} | dict(variables)
        options = {"cwd": folder, "env": environment, "stdout": subprocess.PIPE, "text": True} | options
        return subprocess.Popen([sys.executable, "-c", STAND_IN, address, code], **options)

    agent, far_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    raise_open_file_limit(500)
    with far_end:  # an agent with many ranks has descriptors that select() cannot take
        far_end = socket.socket(fileno=fcntl.fcntl(far_end, fcntl.F_DUPFD_CLOEXEC, 1024))
    with far_end, open("/dev/full", "w") as log:  # the zygote must work without its log
        argv = zygote_argv(trace.command, far_end.fileno())
        environment = zygote_environment(node, trace)
        zygote = subprocess.Popen(argv, cwd=folder, env=environment, pass_fds=[far_end.fileno()], stderr=log)
    with zygote, agent:
        agent.send(b'["library"]')
        wait_until(lambda: address in Path("/proc/net/unix").read_text(), 60, "the zygote listens")
        yield start


def test_program_has_the_files_variables_and_exit_code(start, tmp_path):
    with open(tmp_path / "file", "w") as file:
        code = f"""
os.write({file.fileno()}, b"written")
print(library.colour, *map(os.getenv, ["SET_ON_IMPORT", "DATED", "SLURM_FT_ZYGOTE"]), oct(os.umask(0)))
sys.exit(7)
"""
        process = start(code, {"DATED": "today"}, pass_fds=[file.fileno()], umask=0o27)
    assert process.communicate()[0] == "red 1 today None 0o27\n"
    assert process.returncode == 7
    assert (tmp_path / "file").read_text() == "written"


@pytest.mark.parametrize(
    "options", [{"variables": {"COLOUR": "blue"}}, {"variables": {"OMP_NUM_THREADS": "3"}}, {"cwd": "/"}]
)
def test_process_whose_imports_could_differ_is_refused(start, options):
    assert start("print('forked')", **options).communicate()[0] == "refused\n"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
@pytest.mark.parametrize("target", ["stand-in", "program"])
def test_signal_to_either_process_ends_both(start, target, number):
    with start(WAITS) as process:
        program = int(process.stdout.readline())
        assert procfs.environ(program)["SLURM_FT_ATTEMPT"] == "12"  # so that the agent waits for it before a restart
        os.kill(program if target == "program" else process.pid, number)
        assert process.wait() == -number
        wait_until(lambda: not lives(program), 60, "the program has ended")


def test_program_handles_the_signals_of_its_stand_in(start):
    with start(f"signal.signal(signal.SIGTERM, lambda *_: sys.exit(3)); {WAITS}") as process:
        process.stdout.readline()
        process.terminate()
        assert process.wait() == 3


def test_trainings_of_a_sweep_share_one_zygote(tmp_path, monkeypatch):
    folder = tmp_path / "imports" / "zygotes"
    folder.mkdir(parents=True)
    for number, script in enumerate(["sweep.py"] * 4 + ["b.py", "c.py", "d.py", "e.py"]):
        (folder / str(number)).write_text(json.dumps(asdict(Trace(["python", script], "/", False, ["torch"]))))
    started = []
    monkeypatch.setattr(learned, "ZygoteClient", lambda spec, *_: started.append(spec.command[1]))

    async def watch():
        zygotes = learned.LearnedZygotes({"SLURM_FT_PINNED": str(tmp_path), "SLURM_FT_ZYGOTES": "node"})
        await asyncio.wait_for(zygotes._task, 60)

    asyncio.run(watch())
    assert started == ["sweep.py", "b.py", "c.py", "d.py"]

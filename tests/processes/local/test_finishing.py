"""A rank that works after its peers have succeeded is not hung."""

import sys

import pytest

from slurm_ft.core.events import Kind

LONG = pytest.mark.long
PROGRAM = """
import os, socket, sys, time
from slurm_ft.train import report

def writes():
    with open(os.environ["RUN_TEST"] + "/export", "a") as file:
        file.write("part")
    time.sleep(0.1)

server = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(server.getsockname())
hub, _ = server.accept()
part = bytearray(20_000)

def uploads():
    client.sendall(part)
    hub.recv_into(part, len(part), socket.MSG_WAITALL)
    time.sleep(0.1)

def computes():
    sum(range(10_000))

def sleeps():
    time.sleep(0.1)

# Stands in for NCCL, which spins while it waits. gloo would sleep.
exec(compile("def spins():\\n    while True: pass", "/torch/distributed/distributed_c10d.py", "exec"))

for step in range(1, 4):
    report(step=step)
end = time.monotonic() + float(sys.argv[2])
while os.environ["RANK"] == "0" and time.monotonic() < end:
    globals()[sys.argv[1]]()
"""


def start(run, work, seconds):
    """The hang timeout of rank 0 is 15 s."""
    run.program.write_text(PROGRAM)
    options = ("--nodes-per-replica=2", "--hang-after=1.5", "--restarts-in-place=0", "--restarts-by-step=0")
    run.start(*options, command=(sys.executable, str(run.program), work, str(seconds)))


@pytest.mark.parametrize("work", ["writes", pytest.param("computes", marks=LONG), pytest.param("uploads", marks=LONG)])
def test_working_rank_outlives_the_hang_timeout(run, work):
    start(run, work, 20)
    assert run.ended()[0] == 0
    assert not run.events(Kind.RANK_FAILED)


@LONG
@pytest.mark.parametrize("work", ["sleeps", "spins"])
def test_waiting_rank_hangs(run, work):
    start(run, work, 600)
    assert run.ended()[0] != 0
    assert 'report_phase("finished")' in run.until(Kind.RANK_FAILED, 0).data["what"]

"""Runs train.py without slurm-ft, in ranks with torchrun's variables. They are forked, to import the libraries once.

Reads one request per line, and answers with the first exit code that is not 0, or else 0.
"""

import importlib
import json
import os
import runpy
import signal
import socket
import sys
import traceback

from slurm_ft.util.processes import die_with_parent


def become_rank(request, rank, port):
    os.chdir(request["folder"])
    log = os.open("output.txt", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    os.dup2(log, 1)
    os.dup2(log, 2)
    variables = {
        "RANK": rank,
        "LOCAL_RANK": rank,
        "GROUP_RANK": 0,
        "WORLD_SIZE": request["ranks"],
        "LOCAL_WORLD_SIZE": request["ranks"],
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": port,
        "TORCHELASTIC_RUN_ID": "oracle",
    }
    os.environ.update(request["variables"] | {name: str(value) for name, value in variables.items()})
    if lightning := sys.modules.get("lightning.fabric.utilities.rank_zero"):
        lightning.rank_zero_only.rank = rank  # it has read RANK on import
    sys.path[0] = request["folder"]
    sys.argv = [os.path.abspath("train.py")]
    runpy.run_path(sys.argv[0], run_name="__main__")


def fork_rank(request, rank, port):
    follow_server = die_with_parent(os.getpid(), signal.SIGKILL)
    if pid := os.fork():
        return pid
    try:
        follow_server()
        become_rank(request, rank, port)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def run(request):
    for module in request["modules"]:
        importlib.import_module(module)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    ranks = {fork_rank(request, rank, port) for rank in range(request["ranks"])}
    failure = 0
    while ranks:
        pid, status = os.wait()
        ranks.discard(pid)
        if status and not failure:
            failure = os.waitstatus_to_exitcode(status)
            for peer in ranks:
                os.kill(peer, signal.SIGKILL)
    return failure


if __name__ == "__main__":
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # a library may print on import
    for line in sys.stdin:
        print(run(json.loads(line)), file=answers, flush=True)

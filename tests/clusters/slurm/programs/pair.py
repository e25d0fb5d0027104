"""Two ranks that exchange a byte in each step, and fail like gloo if the peer is gone. Rank 1 has the fault in argv."""

import os
import signal
import socket
import sys
import time
from pathlib import Path

from slurm_ft.train import report

FAULT_STEP = 5


def connect():
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    if os.environ["RANK"] == "0":
        return socket.create_server(address).accept()[0]
    while True:
        try:
            return socket.create_connection(address)
        except OSError:
            time.sleep(0.05)


def exchange(peer):
    try:
        peer.send(b"x")
        received = peer.recv(1)
    except OSError:
        received = b""
    if not received:
        raise RuntimeError("Connection closed by peer")


def load_batch():
    time.sleep(600)


def strike(fault, peer):
    Path("struck").touch()
    if fault == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if fault == "raise":
        peer.close()  # as `finally: destroy_process_group()` does, so that the survivor fails too
        raise ValueError("bad batch")
    load_batch()


def main(fault):
    peer = connect()
    is_first_attempt = os.environ["SLURM_FT_ATTEMPT"] == "1"
    for step in range(1, 8):
        if os.environ["RANK"] == "0":  # so rank 1 is behind when it hangs
            report(step=step)
        if step == FAULT_STEP and os.environ["RANK"] == "1" and (is_first_attempt or fault == "raise"):
            strike(fault, peer)
        exchange(peer)
        report(step=step)
        time.sleep(0.3 if fault == "hang" else 0.0)  # the controller must see steps to know their time


main(sys.argv[1])

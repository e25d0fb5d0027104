"""An actor that reduces through RCCL, and keeps a running total in GPU memory."""

import array
import os
import signal

from slurm_ft import Actor, endpoint
from slurm_ft.mesh import context, current_mesh, lasting_memory
from slurm_ft.native import Aborted, Communicator, Memory, PeerLost
from tests.gpus.rocm import faults

NEVER = 3600
"""A timeout that is longer than the test may take."""


def read(memory):
    return array.array("q", memory.read())[0]


def write(memory, value):
    memory.write(array.array("q", [value]))


def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)


class Summer(Actor):
    def __init__(self):
        faults.forbid_core_files()
        self.total = lasting_memory("total", 8)
        if not self.total.imported:
            write(self.total, 0)
        self.share = Memory.create(self.total.library, 8, self.total.device)

    @endpoint
    def place(self):
        return os.environ["NCCL_HOSTID"], self.total.library.platform, self.total.device

    @endpoint
    def get_total(self):
        return read(self.total)

    @endpoint
    def join(self):
        self.group = current_mesh().communicator(timeout=NEVER)

    @endpoint
    def start_step(self):
        """Each rank contributes one decimal digit."""
        write(self.share, 10 ** context().rank.index)
        self.group.all_reduce(self.share.region("int64"))

    @endpoint
    def finish_step(self):
        try:
            self.group.wait(NEVER)
        except (Aborted, PeerLost):
            self.group.close()
            return "lost"
        write(self.total, read(self.total) + read(self.share))
        return read(self.total)

    @endpoint
    def copy_total_from(self, root):
        self.group.broadcast(self.total.region("int64"), root)
        self.group.wait(NEVER)

    @endpoint
    def die(self):
        die()

    @endpoint
    def suffer(self, fault):
        faults.suffer(fault, self.total)

    @endpoint
    def die_in_next_setup(self):
        """It dies after the mesh's rendezvous, while all members are inside RCCL's setup."""
        Communicator.wait = die

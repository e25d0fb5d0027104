"""Connects the emulated GPU to the parts of slurm-ft that bypass torch."""

import os
import sys


def add_device_file(preload):
    """Makes the agent treat this node as one with GPUs."""
    assert preload.GPU_DEVICES
    preload.GPU_DEVICES = (os.devnull,)


def order_flags(memory):
    """The driver in native/fake writes a flag at once, so the work before it in the stream must finish first."""
    original = memory.Memory.flag

    def flag(*args, **kwargs):
        if library := sys.modules.get("emulated_gpu.library"):
            library.lib.drain_stream()
        original(*args, **kwargs)

    memory.Memory.flag = flag

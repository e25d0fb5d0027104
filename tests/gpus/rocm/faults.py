"""Makes the stand-in for the driver report a fault of the GPU to the real ROCr."""

import ctypes
import enum
import resource
import time


class Fault(enum.IntEnum):
    """The same as in scripts/dev/rocm_rig/device/events.cpp."""

    HANG_RESET = 0
    ECC_RESET = 1
    SRAM_ECC = 2
    POISON = 3
    PAGE_FAULT = 4


def forbid_core_files():
    """As on most clusters. With core files, HIP would print the cause of a fault without slurm-ft's help."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


def suffer(fault, memory):
    """Keeps using the GPU after the fault, until HIP raises an error or ends the process."""
    ctypes.CDLL(None).fake_kfd_fault(int(fault))
    while True:
        memory.read(1)
        time.sleep(0.1)

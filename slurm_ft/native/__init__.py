"""Python bindings for the native libraries: memory that outlives a rank, abortable collectives and device probes.

The libraries are optional, and importing this package loads none of them. `load()` raises `Unavailable` if none is
usable, and `report()` lists what is installed. See `slurm-ft docs how-it-works the-native-library`.
"""

from __future__ import annotations

from slurm_ft.native.communicator import Communicator, unique_id
from slurm_ft.native.errors import (
    Aborted,
    InvalidUse,
    NativeError,
    OutOfMemory,
    PeerLost,
    Status,
    TimedOut,
    Unavailable,
    Unsupported,
)
from slurm_ft.native.library import Feature, Library, Versions, built, load
from slurm_ft.native.memory import DmaBuf, Memory, dma_buf
from slurm_ft.native.region import Region
from slurm_ft.native.report import Report, faults, report

__all__ = [
    "Aborted", "Communicator", "DmaBuf", "Feature", "InvalidUse", "Library", "Memory", "NativeError", "OutOfMemory",
    "PeerLost", "Region", "Report", "Status", "TimedOut", "Unavailable", "Unsupported", "Versions", "built", "dma_buf",
    "faults", "load", "report", "unique_id",
]  # fmt: skip

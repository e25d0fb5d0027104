"""A strict emulation of CUDA or ROCm devices for the CPU build of torch 2.13.

- Tensors of different devices do not mix, the host cannot read a device address, and NCCL rejects CPU tensors.
- The current device and stream belong to a thread. A context on a second device is logged as a violation.
- A process that is forked after initialization cannot use the device.
- A non-blocking copy to pinned memory arrives only when the host waits for it, so every such race is lost.
- A graph replays kernels on the memory that it captured, and runs no Python.
- A collective with a lost peer blocks its stream until it is aborted, and then leaves garbage.
- The ranks of a replica must launch their collectives in one order.
- On ROCm, streams take turns among GPU_MAX_HW_QUEUES in-order queues, whatever their priority. A collective blocks its
  own queue and those of the streams that wait for it, and so all later kernels, copies and events in them.

Not emulated: lag, races between streams, Triton, the caching allocator, and memory shared by processes. Nor are
torch's NCCL watchdogs: tests/gpus/cuda/test_survivors.py runs the real ones.
"""

import os
import sys
from typing import NamedTuple


class Personality(NamedTuple):
    name: str
    memory: int
    cuda: str | None
    hip: str | None
    nccl: tuple[int, int, int]


PERSONALITY = {
    "cuda": Personality("NVIDIA H100 (emulated)", 80 << 30, "13.0", None, (2, 28, 9)),
    "rocm": Personality("AMD Instinct MI300X (emulated)", 192 << 30, None, "7.2.53211", (2, 27, 7)),
}[os.environ["EMULATED_GPU"]]


def terminate(reason):
    """Ends the process as an uncaught C++ exception does."""
    print(f"emulated GPU: violation: {reason}", file=sys.stderr, flush=True)
    os.abort()

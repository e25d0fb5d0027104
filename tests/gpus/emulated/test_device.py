"""The emulated GPU enforces the rules on which its users rely."""

import sys

from tests.gpus.emulated.environment import VIOLATION, emulated_gpu
from tests.processes.local.running import environment, run_command

PROGRAM = """
import multiprocessing, pytest, torch
from emulated_gpu.library import lib

torch.cuda.set_device(1)
assert torch.version.hip
ones = torch.ones(4, device="cuda")
pinned = torch.zeros(4).pin_memory()
with pytest.raises(RuntimeError, match="same device"):
    ones + pinned
assert pinned.copy_(ones, non_blocking=True).sum() == 0
torch.cuda.synchronize()
assert pinned.sum() == 4

child = multiprocessing.get_context("fork").Process(target=torch.cuda.set_device, args=(1,))
child.start()
child.join()
assert child.exitcode == 1

graph = torch.cuda.CUDAGraph()
with torch.cuda.graph(graph):
    doubled = ones * 2
graph.replay()
ones += 1
graph.replay()
assert doubled.tolist() == [4] * 4

# The environment sets two hardware queues.
streams = [torch.cuda.Stream(priority=priority) for priority in (0, 0, -1, -1)]
earlier = streams[2].record_event()
task = lib.begin_task()
with torch.cuda.stream(streams[0]):
    lib.stream_wait_task(task)
events = [stream.record_event() for stream in streams]
assert [event.query() for event in events[1:]] == [True, False, True]
assert earlier.query()
lib.end_task(task)
assert all(event.query() for event in events)
"""


def test_device_is_strict():
    result = run_command([sys.executable, "-c", PROGRAM], env=environment() | emulated_gpu("rocm"))
    assert result.returncode == 0 and VIOLATION not in result.stderr, result.stderr

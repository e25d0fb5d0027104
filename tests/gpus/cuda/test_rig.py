"""The rig computes what the CPU computes, lets races happen, and notices misuse."""

import subprocess

import pytest

from tests.gpus.cuda.rig import ROOT

TRAINING = """
import torch

def train(device):
    torch.manual_seed(1)
    model = torch.nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), eps=1e-4)
    for batch in torch.randn(3, 5, 2, 8).to(device):
        optimizer.zero_grad()
        model(batch).sin().mean().backward()
        optimizer.step()
    return model.state_dict()

torch.testing.assert_close(train("cuda"), train("cpu"), check_device=False)
"""


@pytest.mark.parametrize("lag", ["0", "500"])
def test_training_equals_that_on_the_cpu(rig, lag):
    rig.variables["RIG_KERNEL_US"] = lag
    rig.call("python", "-c", TRAINING)


DIVISION = """
import torch

torch.cuda._sleep(500_000_000)
print((torch.full([], 7, device="cuda") // torch.full([], 2, device="cuda")).item())
"""


def test_operator_that_rejects_zeros_is_queued(rig):
    assert rig.call("python", "-c", DIVISION).strip() == "3"


RACE = """
import torch

values = torch.zeros(1, device="cuda")
other = torch.cuda.Stream()
torch.cuda.synchronize()
torch.cuda._sleep(5_000_000_000)
values += 1
with torch.cuda.stream(other):
    print(values.item())
    other.wait_stream(torch.cuda.default_stream())
    print(values.item())
"""


def test_stream_overtakes_another_unless_it_waits(rig):
    assert rig.call("python", "-c", RACE).split() == ["0.0", "1.0"]


QUEUES = """
import os, torch

streams = [torch.cuda.Stream() for _ in range(4)]
earlier = streams[2].record_event()
with torch.cuda.stream(streams[0]):
    torch.cuda._sleep(50_000_000_000)
print(earlier.query(), *(stream.record_event().query() for stream in streams), flush=True)
os._exit(0)
"""


@pytest.mark.parametrize(
    ("queues", "expected"), [("0", "True False True True True"), ("2", "True False True False True")]
)
def test_kernel_blocks_the_streams_in_its_hardware_queue(rig, queues, expected):
    rig.variables["RIG_QUEUES"] = queues
    assert rig.call("python", "-c", QUEUES).strip() == expected


MISUSE = {
    "a context on GPU 1": """
for index in range(2):
    torch.ones(1, device=index)
""",
    "a forked process has called": """
event = torch.cuda.current_stream().record_event()
if os.fork() == 0:
    del event
    os._exit(0)
os.wait()
""",
    "the ranks have launched different collectives": """
rank = int(os.fork() == 0)
torch.cuda.set_device(rank)
torch.distributed.init_process_group("nccl", f"file://{os.getcwd()}/store", rank=rank, world_size=2)
torch.distributed.all_reduce(torch.ones(1 + rank, device="cuda"), async_op=True)
while not os.path.exists(os.environ["RIG_FINDINGS"]):
    time.sleep(0.1)
os._exit(0)
""",
}


@pytest.mark.parametrize("message", MISUSE)
def test_misuse_is_a_violation(rig, message):
    rig.call("python", "-c", f"import os, time, torch\n{MISUSE[message]}")
    findings = rig.take_findings()
    assert findings and all(finding.startswith(f"violation: {message}") for finding in findings), findings


@pytest.mark.usefixtures("rig_variables")
def test_gap_fails_a_command_that_has_succeeded(pytestconfig):
    stack = ["--newest"] if pytestconfig.getoption("--cuda-stack") == "newest" else []
    program = "import ctypes; ctypes.CDLL('libcublas.so.13').cublasCreate_v2()"
    command = [ROOT / "scripts/dev/cuda_check", *stack, "--run", "python", "-c", program]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 1
    assert result.stderr.endswith("error: the rig has logged a gap: cublasCreate_v2 is not implemented\n")

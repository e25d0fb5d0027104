"""The training scripts of `slurm-ft templates copy`, with two replicas of two ranks on the CUDA rig."""

from __future__ import annotations

import importlib.util
import signal
import subprocess
import textwrap
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from tests.gpus.cuda.rig import STRICT
from tests.processes.local.run_records import healed
from tests.processes.local.running import PYTHON, Run, environment, run_command
from tests.support.manual_diff import BEFORE, PAGE

pytestmark = pytest.mark.skipif(importlib.util.find_spec("torchft") is None, reason="needs slurm-ft[train]")
PROGRAM = Path(__file__).with_name("programs") / "weights_of.py"


def train(run: Run, name: str, steps: int) -> None:
    (run.folder / "steps").write_text(str(steps))
    # Without --min-replicas, one replica could finish before the other has imported torch.
    options = ("--replicas=2", "--ranks-per-node=2", "--min-replicas=2")
    run.start(*options, command=(run.python, str(PROGRAM), f"{name}.py"))


@pytest.mark.compares
@pytest.mark.parametrize("name", [pytest.param("train_ddp", marks=pytest.mark.long), "train_fsdp"])
def test_all_ranks_end_with_one_model_after_a_kill_and_a_time_limit(rig, run: Run, name: str) -> None:
    assert run.call("templates", "copy", name).returncode == 0
    rig.variables |= STRICT
    rig.host(run)
    train(run, name, 1_000_000)
    for replica in range(2):
        run.wait_until(lambda replica=replica: run.events(Kind.PROGRESSED, replica), "the replica trains")
    run.inject(1, "kill", rank=1)
    run.wait_until(lambda: len(healed(run, 1, attempt=2)) == 2, "both ranks have their peers' state")
    run.head.send_signal(signal.SIGUSR2)  # as Slurm does before the time limit
    assert run.ended()[0] == 75
    saved = run.events(Kind.SAVE_ENDED)[-1].data
    assert saved["complete"], saved
    assert (run.folder / saved["path"] / ".metadata").exists()

    train(run, name, saved["step"] + 20)
    code, stderr = run.ended()
    assert code == 0, stderr
    second = run.events(Kind.RUN_STARTED)[-1].t
    assert min(event.data["step"] for event in run.events(Kind.PROGRESS) if event.t > second) > saved["step"]
    weights = [[(run.folder / f"weights-{replica}-{rank}").read_text() for rank in range(2)] for replica in range(2)]
    assert weights[0] == weights[1]
    assert name == "train_fsdp" or weights[0][0] == weights[0][1]

    report = run.call("report", str(run.paths.root)).stdout
    assert "committed training steps {0}/{0}".format(saved["step"] + 20) in report and "skipped data" not in report

    final = run.paths.root / "checkpoints" / "final"
    assert f"final model (training step {saved['step'] + 20}): {final}" in stderr
    assert digest_of_rank_0(final, sharded=name == "train_fsdp") == weights[0][0]


def test_the_program_before_the_conversion_learns_under_torchrun(tmp_path: Path) -> None:
    judge = "assert torch.nn.functional.mse_loss(model.module.cpu()(inputs), data.tensors[1]) < 3  # 14 untrained"
    (tmp_path / "before.py").write_text(f"{BEFORE}\n{judge}")
    torchrun = [PYTHON, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    result = run_command([*torchrun, "before.py"], cwd=tmp_path, env=environment() | {"GLOO_SOCKET_IFNAME": "lo"})
    assert result.returncode == 0, result.stderr
    assert (tmp_path / "final.pt").exists() and "slurm_ft" not in BEFORE


def digest_of_rank_0(path, sharded):
    """Loads the model with the snippet of the docs, in a process that cannot import slurm-ft."""
    snippet = textwrap.dedent(PAGE.partition("With `path` as printed:")[2].partition("\nAfter ")[0])
    code = f"""
import hashlib, sys
sys.modules.update(slurm_ft=None, torchft=None)
path = sys.argv[1]
{snippet}
shards = [tensor.chunk({2 if sharded else 1})[0] for tensor in model.state_dict().values()]
print(hashlib.sha256(b"".join(shard.numpy().tobytes() for shard in shards)).hexdigest())
"""
    return subprocess.check_output([PYTHON, "-c", code, path], text=True).strip()

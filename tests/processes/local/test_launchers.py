"""Runs whose command contains torchrun, accelerate or deepspeed."""

import importlib.util
import json
import os
import shlex
import signal
import subprocess
from pathlib import Path

import pytest

from slurm_ft.agent.network import free_port
from slurm_ft.core.events import Kind
from tests.processes.local.running import PYTHON
from tests.processes.local.stand_ins import QUICK_LAUNCHER
from tests.support.processes import lives

RECORD = """
import json, os, sys
view = {"argv": sys.argv, "env": dict(os.environ), "observed": "slurm_ft.train.hooks" in sys.modules}
with open(f"{os.environ['VIEW']}-{os.environ.get('RANK', 0)}.json", "w") as file:
    json.dump(view, file)
"""
FSDP = """
compute_environment: LOCAL_MACHINE
distributed_type: FSDP
mixed_precision: bf16
num_processes: 2
fsdp_config: {fsdp_version: 2, fsdp_reshard_after_forward: true, fsdp_activation_checkpointing: true}
"""
OWN_VARIABLES = {
    "MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_ERROR_FILE", "TORCHELASTIC_MAX_RESTARTS", "TORCHELASTIC_RUN_ID",
    "TORCHELASTIC_USE_AGENT_STORE", "VIEW", "_", "SHLVL", "PWD", "no_proxy", "NO_PROXY",
}  # fmt: skip


@pytest.fixture(autouse=True)
def files(run):
    for name, text in {"record.py": RECORD, "fsdp.yaml": FSDP, "quick.py": QUICK_LAUNCHER}.items():
        (run.folder / name).write_text(text)
    run.environment.pop("OMP_NUM_THREADS", None)
    run.environment |= {"PATH": f"{Path(PYTHON).parent}:{os.environ['PATH']}", "VIEW": "ours"}


def needs(package):
    return pytest.mark.skipif(importlib.util.find_spec(package) is None, reason=f"needs {package}")


def views(run, name):
    return [json.loads(path.read_text()) for path in sorted(run.folder.glob(f"{name}-*.json"))]


def compare_with_launcher(run, line, nodes=1):
    """Runs a command without and with slurm-ft, and returns the number of ranks and the run's messages."""
    argv = shlex.split(line.replace("PORT", str(free_port())))
    environments = [run.environment | {"VIEW": "real", "SLURM_PROCID": str(node)} for node in range(nodes)]
    launchers = [subprocess.Popen(argv, cwd=run.folder, env=environment) for environment in environments]
    assert [launcher.wait() for launcher in launchers] == [0] * nodes
    code, output = run.start(command=argv).ended()
    assert code == 0, output
    for real, ours in zip(views(run, "real"), views(run, "ours"), strict=True):
        names = {*real["env"], "OMP_NUM_THREADS", "PYTHONPATH", "BASH_ENV"} - OWN_VARIABLES
        different = {name for name in names if ours["env"].get(name) != real["env"].get(name)}
        assert not different
        assert (ours["argv"], ours["observed"]) == (real["argv"], True)
    return len(views(run, "ours")), output


@pytest.mark.parametrize(
    ("line", "ignored"),
    [
        pytest.param(
            "python -m torch.distributed.launch --nproc_per_node 2 --master_port PORT --role t --tee 3 record.py 'a b'",
            ["torchrun: ignoring --tee"],
            marks=needs("torch"),
        ),
        pytest.param(
            "accelerate launch --config_file fsdp.yaml --main_process_port PORT -m record --lr 1",
            [],
            marks=[needs("accelerate")],
        ),
        pytest.param(
            "deepspeed --num_gpus 2 --enable_each_rank_log logs record.py --deepspeed ds.json",
            ["deepspeed: ignoring --enable_each_rank_log"],
            marks=[needs("deepspeed")],
        ),
    ],
    ids=["torch", "accelerate", "deepspeed"],
)
def test_ranks_see_what_the_real_launcher_gives_them(run, line, ignored):
    assert compare_with_launcher(run, line)[0] == 2
    notes = [event.data["text"] for event in run.events(Kind.NOTE)]
    assert [note.partition(" (")[0] for note in notes if "ignoring" in note] == ignored


@needs("torch")
def test_torchrun_in_a_wrapper_follows_the_replica(run):
    (run.folder / "node.sh").write_text(
        "set -eu\necho $SLURM_PROCID >> wrappers\nexport PYTHONPATH=/a MASTER_PORT=1\n"
        'PYTHONPATH=/b torchrun --nnodes 3 --node_rank 2 --master_port 1 --nproc_per_node $((1 + 1)) "$@"\n'
    )
    code, output = run.start("--nodes-per-replica=2", command=["bash", "node.sh", "record.py"]).ended()
    assert code == 0 and output.count("using the replica's node count, 2, instead of 3") == 1, output
    ranks = [view["env"] for view in views(run, "ours")]
    assert [(env["RANK"], env["GROUP_RANK"]) for env in ranks] == [("0", "0"), ("1", "0"), ("2", "1"), ("3", "1")]
    ((size, path, port),) = {(env["WORLD_SIZE"], env["PYTHONPATH"], env["MASTER_PORT"]) for env in ranks}
    assert (size, path) == ("4", "/b") and port != "1"
    assert len({env["WANDB_RUN_ID"] for env in ranks}) == 4
    assert sorted((run.folder / "wrappers").read_text().split()) == ["0", "1"]


def test_launched_ranks_restart_and_the_wrapper_continues_only_after_success(run):
    script = 'python quick.py 2 "$0" | cat; echo $SLURM_FT_ATTEMPT >> after'
    run.start("--nodes-per-replica=2", command=["bash", "-c", script, str(run.program)])
    first = [run.trains(0, 1, rank) for rank in range(4)]
    run.inject(0, "kill", rank=3)
    failure = run.until(Kind.RANK_FAILED).data
    assert (failure["rank"], failure["index"], failure["signal"]) == (3, 1, "SIGKILL")
    second = [run.trains(0, 2, rank) for rank in range(4)]
    launcher = int(Path(f"/proc/{second[2]}/stat").read_text().rpartition(")")[2].split()[1])
    os.kill(launcher, signal.SIGKILL)
    run.trains(0, 3, 3)
    assert not any(map(lives, first + second))
    assert run.finished() == 0
    attempts = (run.folder / "after").read_text().split()
    assert "1" not in attempts and attempts.count("3") == 2


def test_successive_launchers_and_their_logs(run):
    program = """-c 'import os; print("rank", os.environ["RANK"], "of", os.environ["WORLD_SIZE"])'"""
    script = f"echo node $RANK; python quick.py 2 {program}; python quick.py 2 {program}"
    run.start(command=["srun", "-N2", "bash", "-c", script])
    head = run.completed()
    assert head.returncode == 0, head.stderr
    for rank, wrapper in enumerate(["node 0\n", "", "node 1\n", ""]):
        assert run.log(0, 1, rank) == wrapper + f"rank {rank} of 4\n" * 2
        assert f"rank {rank} of 4" in head.stdout.splitlines()


def test_each_of_several_tasks_starts_its_own_rank(run):
    assert run.start("--ranks-per-node=2", command=["sh", "-c", "python quick.py 2 record.py"]).ended()[0] == 0
    assert [(v["env"]["LOCAL_RANK"], v["env"]["WORLD_SIZE"]) for v in views(run, "ours")] == [("0", "2"), ("1", "2")]


@pytest.mark.parametrize(
    ("option", "count", "message"),
    [
        ("--ranks-per-node=2", "3", "quick starts 3 processes, but the command runs 2 times on each node"),
        ("--nodes-per-replica=2", "$((RANK + 1))", "quick starts 2 ranks on one node and 1 on another"),
    ],
)
def test_conflicting_process_counts_fail(run, option, count, message):
    command = ["sh", "-c", f'python quick.py {count} "$0"', str(run.program)]
    code, output = run.start(option, "--restarts-in-place=0", "--restarts-by-step=0", command=command).ended()
    assert code != 0 and message in output, output


@needs("torch")
def test_launcher_that_uses_the_rendezvous_leaves_it_to_its_ranks(run):
    """`trl sft` creates a process group while it parses its arguments."""
    join = "import torch.distributed as dist\ndist.init_process_group('gloo')\n"
    (run.folder / "cli.py").write_text(join + QUICK_LAUNCHER)
    (run.folder / "record.py").write_text(join + RECORD + "dist.destroy_process_group()")
    code, output = run.start("--restarts-in-place=0", command=["env", "python", "cli.py", "1", "record.py"]).ended()
    assert code == 0, output
    assert [view["observed"] for view in views(run, "ours")] == [True]

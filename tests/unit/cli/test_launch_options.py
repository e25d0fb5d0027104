"""The run that `slurm-ft run` derives from an srun or a launcher in its command."""

import os
import shlex

import pytest
from click.testing import CliRunner

from slurm_ft.agent.planner import Planner
from slurm_ft.cli import cli
from slurm_ft.cli.run import run_command
from slurm_ft.cli.validation import checked_spec
from slurm_ft.errors import UsageError
from slurm_ft.launch.slurm.srun_command import would_serve_mpi
from slurm_ft.node.gpu_visibility import bus_ids, with_overrides
from slurm_ft.node.gpus import Gpu
from slurm_ft.run_folder.paths import RunPaths


@pytest.fixture
def spec_of(monkeypatch, tmp_path):
    """Returns the spec for a command line in a job of 5 nodes with 4 GPUs each."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "node.sh").write_text('RUN="torchrun --nnodes $SLURM_NNODES"\n$RUN a.py')
    (tmp_path / "maybe.sh").write_text('if [ -z "$RANK" ]; then torchrun a.py; else python a.py; fi')
    (tmp_path / "main.sh").write_text("main() { torchrun --nnodes 5 a.py; }; main")
    (tmp_path / "hf.py").write_text("from transformers import Trainer")
    (tmp_path / "pl.py").write_text("import lightning as L")
    (tmp_path / "sweep.py").write_text("import os, lightning\nseed = os.environ['REPLICA_GROUP_ID']")
    (tmp_path / "two.yaml").write_text("num_machines: 2")

    def build(line, **job):
        for name, value in {"JOB_ID": 7, "JOB_NUM_NODES": 5, "NNODES": 5, "GPUS_ON_NODE": 4, **job}.items():
            monkeypatch.setenv(f"SLURM_{name}", str(value))
        with run_command.make_context("run", shlex.split(line)) as context:
            return checked_spec(context.params, (), int(os.environ["SLURM_JOB_NUM_NODES"]), os.environ)

    return build


@pytest.mark.parametrize(
    ("line", "job", "replicas_nodes_tasks"),
    [
        ("-- python a.py", {}, (1, 5, 4)),
        ("--min-replicas 4 -- python a.py", {}, (5, 1, 4)),
        ("--spares 1 -- python hf.py", {}, (1, 4, 4)),
        ("-- python pl.py", {}, (1, 5, 4)),
        ("--nodes-per-replica 1 -- python hf.py", {}, (5, 1, 4)),
        ("-- python sweep.py", {}, (5, 1, 4)),
        ("-- srun python a.py", {}, (1, 5, 1)),
        ("-- srun -ulN2 -n 8 python a.py", {"NTASKS_PER_NODE": 1, "NTASKS": 5}, (1, 2, 4)),
        ("-- srun -n1 python a.py", {"NTASKS_PER_NODE": 4, "NTASKS": 20}, (1, 1, 1)),
        ("-- srun -w n[1-2] --tasks-per-node 3 python a.py", {}, (1, 2, 3)),
        ("-- srun python a.py", {"NTASKS_PER_GPU": 1}, (1, 5, 4)),
        ("-- srun python a.py", {"NTASKS": 10}, (1, 5, 2)),
        ("--spares 1 -- srun python a.py", {"NTASKS_PER_NODE": 4, "NTASKS": 20}, (1, 4, 4)),
        ("--spares 1 -- srun -n 20 python a.py", {}, (1, 4, 4)),
        ("--spares 1 -- srun -n 16 python a.py", {}, (1, 4, 4)),
        ("--spares 1 -- srun -N 5 -n 5 torchrun a.py", {}, (1, 4, 1)),
        ("--spares 1 --replicas 2 -- srun torchrun a.py", {}, (2, 2, 1)),
        ("--nodes-per-replica 1 -- srun torchrun a.py", {}, (5, 1, 1)),
        ("-- torchrun --standalone a.py --num_nodes 3", {}, (1, 5, 1)),
        ("-- torchrun --standalone sweep.py --num_nodes 3", {}, (5, 1, 1)),
        ("-- uv run torchrun --nnodes=1:3 a.py", {}, (1, 3, 1)),
        ("-- accelerate launch --config_file two.yaml a.py", {}, (1, 2, 1)),
        ("-- deepspeed --hostfile hosts a.py", {}, (1, 5, 1)),
        ("--spares 1 -- bash node.sh", {}, (1, 4, 1)),
        ("-- bash main.sh", {}, (1, 5, 1)),
        ("-- bash maybe.sh", {}, (1, 5, 4)),
    ],
)
def test_layout(spec_of, line, job, replicas_nodes_tasks):
    spec = spec_of(line, **job)
    assert (spec.replicas, spec.replica.hosts, spec.replica.ranks_per_host) == replicas_nodes_tasks


def test_srun_options_are_applied_or_named(spec_of, capsys):
    spec = spec_of(
        "-- srun --jobid 7 --wait 60 -K1 --container-image /i.sqsh --container-mounts /a:/b,/c --container-writable "
        "--export=ALL,A=1 --network=x --site-plugin=2 --mpi pmix -o out --gres gpu:4 --gpus-per-task=1 python a.py -n 1"
    )
    assert (spec.replica.command, spec.replica.environment) == (("python", "a.py", "-n", "1"), {"A": "1"})
    assert (spec.replica.image, spec.replica.binds) == ("/i.sqsh", ("/a:/b", "/c"))
    assert (spec.host.container_runtime, spec.host.container_args) == ("pyxis", ("--container-writable",))
    assert spec.host.srun_args == ("--network=x", "--site-plugin=2")
    named = [line.split()[3] for line in capsys.readouterr().err.splitlines()]
    assert named == ["--mpi=pmix", "--output=out", "--gpus-per-task=1"]


@pytest.mark.parametrize(
    ("line", "variable", "site", "expected"),
    [
        ("-- srun --mpi=pmix python a.py", "none", "none", True),
        ("-- srun --mpi=none python a.py", "pmi2", "pmix", False),
        ("-- srun python a.py", "pmi2", "none", True),
        ("-- srun python a.py", "none", "pmix", False),
        ("-- srun python a.py", "", "cray_shasta", True),
        ("-- srun python a.py", "", "none", False),
        ("-- srun python a.py", "", "", False),
        ("--ranks-per-node 4 -- srun python a.py", "pmi2", "pmix", False),
        ("-- python a.py", "pmi2", "pmix", False),
        ("-- torchrun a.py", "pmi2", "pmix", False),
    ],
)
def test_whether_srun_would_serve_mpi(spec_of, line, variable, site, expected):
    option = spec_of(line).host.srun_mpi
    assert would_serve_mpi(option, {"SLURM_MPI_TYPE": variable}, {"MpiDefault": site}) == expected


@pytest.mark.parametrize(
    ("binding", "cpus"), [("v,mask_cpu=0xc,3", [{2, 3}, {0, 1}, {2, 3}]), ("map_cpu:5*2,1", [{5}, {5}, {1}])]
)
def test_cpu_masks_reach_the_ranks(spec_of, monkeypatch, tmp_path, binding, cpus):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)))
    spec = spec_of(f"-- srun -N1 -n3 --cpu-bind={binding} python a.py")
    planner = Planner(RunPaths(tmp_path), spec, 0, ["a"], 0, "@socket", "", "", 0)
    assert [plan.cpus for plan in planner.plans(1, "a", 1)] == cpus


def test_exported_world_size_does_not_count_spares(spec_of, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "20")
    assert spec_of("--spares 1 -- srun python spawn.py").replica.environment == {"WORLD_SIZE": "16"}


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--multi-prog", "does not support srun's --multi-prog"),
        ("-N2 -n3", "3 tasks do not divide evenly among 2 nodes"),
        ("--nodes=", "--nodes is ``"),
        ("--cpu-bind=mask_cpu:zz", "contains `zz`"),
        ("--chdir=missing", "No such file"),
    ],
)
def test_unusable_srun_option_is_an_error(spec_of, option, message):
    with pytest.raises(UsageError, match=message):
        spec_of(f"-- srun {option} python a.py")


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        ("run train.py --lr 1", "put `--` in front of your program"),
        ("run --nproc_per_node 8 -- python train.py", "--ranks-per-node"),
        ("submit --nnodes 2 -- python train.py", "--nodes-per-replica"),
        ("submit --gpus 2 -- python train.py", "--gpus-per-node"),
        ("titan --help", "slurm-ft run -- titan"),
        ("run --spare 1 -- python train.py", "--spares"),
    ],
)
def test_option_of_torchrun_or_of_the_program_gets_a_hint(arguments, hint):
    result = CliRunner().invoke(cli, arguments.split())
    assert result.exit_code == 2
    assert hint in result.stderr


ALL = "0,1,2,3"


@pytest.mark.parametrize(
    ("platform", "nodes", "masks", "line", "ranks", "passed_on"),
    [
        ("rocm", 5, {"HIP": "0,1", "ROCR": ALL, "CUDA": ALL}, "-- python a.py", 2, {"HIP": "0,1"}),
        ("rocm", 5, {"CUDA": "3", "ROCR": ALL}, "-- python a.py", 1, {"CUDA": "3"}),
        ("rocm", 5, {"HIP": "0,1", "ROCR": "0,1"}, "-- python a.py", 2, {"HIP": "0,1"}),
        ("rocm", 5, {"HIP": "0,1"}, "--ranks-per-node 4 -- python a.py", 4, {"HIP": "0,1"}),
        ("rocm", 1, {"ROCR": "4,5,6,7", "CUDA": "4,5,6,7"}, "-- python a.py", 4, {}),
        ("cuda", 1, {"CUDA": "2,3"}, "-- python a.py", 2, {"CUDA": "2,3"}),
        ("cuda", 1, {"CUDA": "2,3"}, "-- torchrun --nproc-per-node gpu a.py", 1, {"CUDA": "2,3"}),
        ("cuda", 1, {"CUDA": "0"}, "-- srun -n 4 python a.py", 4, {}),
        ("cuda", 1, {"CUDA": ALL, "HIP": ""}, "-- python a.py", 4, {}),
        ("cuda", 5, {"CUDA": "2,3"}, "-- python a.py", 4, {}),
        ("cuda", 5, {"CUDA": ALL}, "--env CUDA_VISIBLE_DEVICES=2,3 -- python a.py", 2, {"CUDA": "2,3"}),
    ],
)
def test_the_users_gpu_mask_counts(spec_of, monkeypatch, capsys, platform, nodes, masks, line, ranks, passed_on):
    monkeypatch.setattr("slurm_ft.cli.launch_options.all_gpus", lambda: [Gpu("0000:01:00.0", "GPU", 1, 0, platform)])
    for name in ("HIP", "ROCR", "CUDA"):
        monkeypatch.delenv(f"{name}_VISIBLE_DEVICES", raising=False)
    for name, value in masks.items():
        monkeypatch.setenv(f"{name}_VISIBLE_DEVICES", value)
    replica = spec_of(line, JOB_NUM_NODES=nodes, NNODES=nodes).replica
    assert replica.ranks_per_host == ranks
    assert replica.environment == {f"{name}_VISIBLE_DEVICES": value for name, value in passed_on.items()}
    is_replaced_by_slurm = nodes > 1 and masks.get("ROCR" if platform == "rocm" else "CUDA", ALL) != ALL
    assert ("ignoring" in capsys.readouterr().err) == is_replaced_by_slurm


def test_ranks_are_placed_by_the_gpus_of_their_mask():
    gpus = [Gpu(f"bus{number}", "GPU", 1, 0, "rocm") for number in range(8)]
    step = {"ROCR_VISIBLE_DEVICES": "4,5,6,7", "CUDA_VISIBLE_DEVICES": "4,5,6,7"}
    for overrides in ({"CUDA_VISIBLE_DEVICES": "2,3"}, {"ROCR_VISIBLE_DEVICES": "6,7"}):
        assert bus_ids(with_overrides(step, overrides, "rocm"), gpus, "rocm") == ["bus6", "bus7"]

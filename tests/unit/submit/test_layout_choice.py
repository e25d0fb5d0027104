"""The layout that a run starts with, and the one that it resumes with."""

from dataclasses import replace

import pytest

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.relaunch import Origin
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.layout import LayoutRequest, RunLayout, resolve_layout, with_recorded_layout
from slurm_ft.util.files import write_json

ONE = RunLayout(1, 4, Origin.DEFAULT)
TORCHFT = RunLayout(4, 1, Origin.TORCHFT)


@pytest.mark.parametrize(
    "command",
    ["python train.py", "./train.py", "bash train.sh", "env A=1 python train.py", "uv run python -m train"],
)
@pytest.mark.parametrize(
    ("source", "layout"),
    [
        ("import transformers", ONE),
        ('"""Try torchft."""\n# import torchft; REPLICA_GROUP_ID\nNUM_REPLICAS = os.environ["NUM_REPLICAS"]', ONE),
        ("from slurm_ft.train import keep", ONE),
        ("from torchft import Manager", TORCHFT),
        ("import helper", TORCHFT),
        ('importlib.import_module("torchft")', TORCHFT),
        ("from slurm_ft.train import ReplicatedOptimizer", TORCHFT),
        ("import slurm_ft.train as ft\nft.ReplicatedOptimizer()", TORCHFT),
        ('seed = os.environ["REPLICA_GROUP_ID"]', RunLayout(4, 1, Origin.VARIABLE)),
    ],
)
def test_guess_follows_the_code(tmp_path, monkeypatch, command, source, layout):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(f"#!/usr/bin/env python\n{source}")
    (tmp_path / "train.py").chmod(0o755)
    (tmp_path / "helper.py").write_text("import torchft.optim")
    (tmp_path / "train.sh").write_text("# no $REPLICA_GROUP_ID here\npython train.py")
    assert resolve_layout(LayoutRequest(tuple(command.split()), nodes=4)) == layout


@pytest.mark.parametrize(
    ("command", "options", "layout"),
    [
        ("a.out", {"has_minimum": True}, RunLayout(4, 1, Origin.MIN_REPLICAS)),
        ("titan", {}, TORCHFT),
        ("sh -c ./a.out<${REPLICA_GROUP_ID}", {}, RunLayout(4, 1, Origin.WRAPPER)),
        ("a.out", {"replicas": 3}, RunLayout(3, 1)),
        ("a.out", {"nodes_per_replica": 2}, RunLayout(2, 2)),
        ("titan", {"launch_nodes": 4}, RunLayout(1, 4)),
        ("titan", {"nodes": None}, RunLayout(1, 1)),
    ],
)
def test_options_take_precedence(command, options, layout):
    assert resolve_layout(LayoutRequest(tuple(command.split()), **{"nodes": 4, **options})) == layout


@pytest.mark.parametrize(
    ("origin", "trained", "before", "after"),
    [
        (Origin.UNKNOWN, False, (4, 1), (6, 1)),
        (Origin.UNKNOWN, True, (2, 2), (3, 2)),
        (Origin.MERGED, False, (1, 4), (1, 6)),
        (Origin.DEFAULT, True, (1, 6), (1, 6)),
        (Origin.DEFAULT, False, (1, 6), None),
        (Origin.GIVEN, True, (1, 6), None),
    ],
)
def test_resumed_run_keeps_its_layout(tmp_path, origin, trained, before, after):
    paths = RunPaths(tmp_path)
    guess = RunSpec("a", ReplicaSpec(("a.out",)), 6, policy=Policy(min_replicas=2), layout=Origin.MIN_REPLICAS)
    stored = replace(guess, replicas=before[0], replica=ReplicaSpec(("a.out",), before[1]), policy=Policy())
    write_json(paths.spec, replace(stored, layout=origin).to_json())
    started = Event(1.0, Kind.RUN_STARTED, data={"replicas": [["a"]], "ranks_per_host": 1, "trained": trained})
    paths.events.write_text(started.to_line())
    spec = with_recorded_layout(guess, paths).validate()
    expected = (*after, Origin.RECORDED) if after else (6, 1, Origin.MIN_REPLICAS)
    assert (spec.replicas, spec.replica.hosts, spec.layout) == expected

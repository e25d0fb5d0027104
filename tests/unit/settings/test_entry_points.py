"""Every setting at every entry point. Each entry point runs until it would start or submit something."""

from __future__ import annotations

import contextlib
import json
import os
import shlex
from dataclasses import dataclass, field, fields
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import submitit
from hydra.core.config_store import ConfigStore
from hydra.utils import instantiate

import hydra_plugins.slurm_ft_launcher  # noqa: F401  # registers the launcher's config
from slurm_ft import Allocation, Cluster, HostSpec, Policy, ReplicaSpec, RunSpec, env
from slurm_ft.cli.app import cli
from slurm_ft.core.spec import Lighthouse
from slurm_ft.core.timeout_settings import SETTINGS
from slurm_ft.errors import UsageError
from slurm_ft.settings import config
from slurm_ft.submit import job_request
from slurm_ft.submit.scripts.sbatch_lines import parse_options
from slurm_ft.submitit_plugin.executor import SlurmFTExecutor, _say_once
from slurm_ft.util.files import read_json

JOB = {"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "localhost", "SLURM_JOB_NUM_NODES": "1", env.ADDRESS: "127.0.0.1"}
NO_SPEC = RunSpec("none", ReplicaSpec(()))


@dataclass
class Started(BaseException):
    """What an entry point was about to start. `lines` are those of its sbatch script."""

    spec: RunSpec = NO_SPEC
    lines: list[str] = field(default_factory=list)
    environ: dict[str, str] = field(default_factory=dict)
    folder: str = ""
    pod: Any = None

    @property
    def options(self) -> dict[str, str]:
        directives = (line for line in self.lines if line.startswith("#SBATCH"))
        return parse_options(word for line in directives for word in shlex.split(line)[1:])

    def variable(self, name: str) -> str | None:
        prefix = f'[ "${{{name}+set}}" ] || export {name}='
        exported = next((line.removeprefix(prefix) for line in self.lines if line.startswith(prefix)), None)
        return {**self.environ, **self.spec.replica.environment}.get(name, exported)


@pytest.fixture(autouse=True)
def no_slurm(tmp_path, monkeypatch):
    """Slurm's commands exist but fail, and the functions that would start something raise Started."""
    programs = tmp_path / "bin"
    programs.mkdir()
    for name in ("sbatch", "srun", "scontrol", "squeue", "sinfo", "train"):
        (programs / name).write_text("#!/bin/sh\nexit 1\n")
        (programs / name).chmod(0o755)
    home = {"PATH": str(programs), "HOME": str(tmp_path), env.SITE: str(tmp_path / "site.toml")}
    monkeypatch.chdir(tmp_path)
    (tmp_path / "site.toml").write_text(site_file())
    (tmp_path / "site.sif").touch()
    (tmp_path / "job.sbatch").write_text("#!/bin/bash\nexec slurm-ft run -- train\n")

    def stop_at(target, describe):
        def stop(*args, **kwargs):
            raise describe(*args, **kwargs)

        monkeypatch.setattr(target, stop)

    def job(request, *_):
        return Started(request.spec, job_request.render_script(request, "true").splitlines(), folder=request.run_dir)

    def script_job(request):
        return Started(lines=[f"#SBATCH {option}" for option in request.options], folder=request.queue_folder)

    def submitit_job(executor, command):
        spec = next(RunSpec.from_json(json.loads(word)) for word in shlex.split(command) if word.startswith('{"'))
        return Started(spec, SlurmFTExecutor._make_submission_file_text(executor, command, "").splitlines())

    def head(paths, *_, spec, replacement=None):
        return Started(spec, environ=dict(os.environ), folder=str(paths.root))

    def actors(mesh, *_):
        return Started(mesh.run_spec(ReplicaSpec(()), "slurm"), environ=read_json(mesh.paths.mesh)["environment"])

    stop_at("slurm_ft.submit.slurm_job.submit_callable", job)
    stop_at("slurm_ft.cli.submit.submit_script", script_job)
    stop_at("slurm_ft.submitit_plugin.executor.SlurmFTExecutor._submit_command", submitit_job)
    stop_at("slurm_ft.cli.run.supervise_run", head)
    stop_at("slurm_ft.submit.local_run.start", lambda spec, run: Started(spec, folder=str(run.paths.root)))
    stop_at("slurm_ft.launch.kubernetes.job.prepare", lambda spec, pod, runs, *_: Started(spec, folder=runs, pod=pod))
    stop_at("slurm_ft.mesh.starter.TrainingRuntime", lambda mesh, run, *_: Started(run.spec, environ=run._environ))
    stop_at("slurm_ft.mesh.starter.RunFiles", actors)
    monkeypatch.setattr("slurm_ft.cli.run.stream_to_job_log", lambda *_: contextlib.nullcontext())
    with mock.patch.dict(os.environ, home, clear=True):
        yield


# --- The entry points -----------------------------------------------------------------------------------------


def command(*argv: str) -> None:
    cli.main(argv, standalone_mode=False)


def run(*options: str) -> None:
    os.environ.update({**JOB, env.LINES: os.environ.get(env.LINES, "")})
    command("run", *options, "--", "train")


def submit(*options: str) -> None:
    command("submit", "--local-run-dir", *options, "--", "train")


def script(*options: str) -> None:
    """Only its job. The run is that of `run`."""
    command("submit", "--local-run-dir", *options, "job.sbatch")


def local() -> None:
    command("submit", "--cluster=local", "--", "train")


def kubernetes() -> None:
    command("submit", "--cluster=kubernetes", "--", "train")


def api(spec: RunSpec | None = None, **options: Any) -> None:
    Cluster("slurm", shared=True, **options).submit(spec or RunSpec("api", ReplicaSpec(("train",))))


def api_local() -> None:
    Cluster("local").submit(RunSpec("api", ReplicaSpec(("train",))))


def mesh_job() -> None:
    """Only its job. The run is that of a mesh."""
    try:
        Cluster("slurm", shared=True).launch(print, nodes=1)
    except Started as started:
        raise Started(lines=started.lines) from None


def executor(**parameters: Any) -> None:
    auto = submitit.AutoExecutor("logs", cluster="slurm_ft")
    auto.update_parameters(**parameters)
    auto.submit(abs, -1)


def hydra(**parameters: Any) -> None:
    node = ConfigStore.instance().load("hydra/launcher/slurm_ft.yaml").node
    launcher = instantiate(node, submitit_folder="logs", name="sweep", **parameters)
    sweep = SimpleNamespace(hydra=SimpleNamespace(sweep=SimpleNamespace(dir="sweep")))
    launcher.setup(hydra_context=None, task_function=abs, config=sweep)
    launcher.launch([["a=1"], ["a=2"]], 0)


def actor_mesh(**options: Any) -> None:
    Allocation(("localhost",), "slurm", "127.0.0.1", "7", {**os.environ, **JOB}, "runs").processes(**options)


def training_mesh(**options: Any) -> None:
    actor_mesh(restart="replica", **options)


def start(entry_point, *args: Any, **kwargs: Any) -> Started:
    with pytest.raises(Started) as raised:
        entry_point(*args, **kwargs)
    return raised.value


# --- The table ------------------------------------------------------------------------------------------------

JOBS = {submit, script, api, mesh_job, executor, hydra}
SLURM_RUNS = {run, submit, api, executor, hydra, training_mesh}
RUNS = SLURM_RUNS | {local, api_local, kubernetes}
NODES = SLURM_RUNS - {api}
ENTRY_POINTS = sorted(JOBS | RUNS | {actor_mesh}, key=attrgetter("__name__"))


def in_spec(path: str, expected: Any):
    return lambda started: attrgetter(path)(started.spec) == expected


def in_job(option: str, *expected: str):
    return lambda started: started.options.get(option) in expected


def in_job_or_pod(option: str, expected: str, pod_field: str, pod_value: Any):
    return lambda started: getattr(started.pod, pod_field, None) == pod_value or in_job(option, expected)(started)


def has_image(started: Started) -> bool:
    return "site.sif" in (started.spec.replica.image, getattr(started.pod, "image", ""))


TABLE = {
    # setting: its value, whether it has taken effect, and where it must
    "partition": ("gpu", in_job("partition", "gpu"), JOBS),
    "account": ("project", in_job("account", "project"), JOBS),
    "qos": ("high", in_job("qos", "high"), JOBS),
    "time": ("8h", in_job("time", "08:00:00", "480"), JOBS - {hydra}),  # Hydra's config has a `timeout_min`
    "gpus_per_node": (4, in_job("gpus-per-node", "4"), JOBS),
    "cpus_per_node": (56, in_job_or_pod("cpus-per-task", "56", "cpus", 56), JOBS | {kubernetes}),
    "mem": ("1.5GiB", in_job_or_pod("mem", "1536M", "memory", "1536Mi"), JOBS | {kubernetes}),
    "spares": (2, in_spec("spares", 2), {submit}),
    "max_requeues": (5, in_spec("policy.max_requeues", 5), RUNS),
    "gpu_cpus": ("0 1 2 3", in_spec("host.gpu_cpus", "0 1 2 3"), NODES),
    "srun_args": (["--mpi=none"], in_spec("host.srun_args", ("--mpi=none",)), NODES),
    "scratch": ("/scratch", in_spec("host.scratch", "/scratch"), NODES),
    "stage": ("/stage", in_spec("host.stage", "/stage"), NODES),
    "state_interface": (
        "hsn",
        lambda started: started.variable(env.STATE_INTERFACE) == "hsn",
        RUNS - {api_local} | {mesh_job, actor_mesh},
    ),
    "health_check": ("nhc", in_spec("host.health_check", "nhc"), NODES),
    "spare_check": ("1m", in_spec("host.spare_check", 60), RUNS - {api, api_local}),
    "node_records": ("/records", in_spec("host.node_records", "/records"), SLURM_RUNS),
    "share_records": (False, in_spec("host.share_records", False), SLURM_RUNS),
    "bad_nodes": ("use", in_spec("host.bad_nodes", "use"), SLURM_RUNS),
    "bad_nodes_for": ("1h", in_spec("host.bad_nodes_for", 3600), SLURM_RUNS),
    "image": ("site.sif", has_image, {run, submit, training_mesh, kubernetes}),
    "binds": (["/data"], in_spec("replica.binds", ("/data",)), {run, submit, training_mesh}),
    "container_runtime": ("podman", in_spec("host.container_runtime", "podman"), NODES),
    "on_event": ("notify", in_spec("on_event", "notify"), RUNS),
    "save_every": ("10m", in_spec("policy.save_every", "10m"), RUNS),
    "runs": ("all-runs", lambda started: "all-runs" in started.folder, {run, submit, script, local, kubernetes}),
    "setup": (["module load rocm"], lambda started: "module load rocm" in started.lines, JOBS - {script}),
    "sbatch_args": (["--network=job_vni"], in_job("network", "job_vni"), JOBS - {script}),
    "network": (
        {"NCCL_CROSS_NIC": "1"},
        lambda started: started.variable("NCCL_CROSS_NIC") == "1",
        SLURM_RUNS | {mesh_job, actor_mesh},
    ),
}
WITHOUT_CONTROLLER = (
    *("connect", "collective", "transfer", "manager", "quorum", "finish", "launch", "agent", "outage"),
    *("backoff", "backoff-max"),
)
for name, setting in SETTINGS.items():
    where = RUNS | ({actor_mesh} if name in WITHOUT_CONTROLLER else set())
    where -= {executor, hydra} if name == "hang" else set()  # their hang detection is off by default
    value = 77_000 if setting.field.endswith("_ms") else 77
    TABLE[f"timeouts.{name}"] = ("77s", in_spec(f"policy.{setting.field}", value), where)
TESTED_BELOW = {"allowed_sbatch_args", "presets"}
"""These have an effect only together with an option."""


def site_file() -> str:
    lines = ['allowed_sbatch_args = ["gres", "exclusive"]', 'presets.own.checkpoints = ["step_{step}"]']
    for name, (value, _, _) in TABLE.items():
        values = {f"{name}.{key}": item for key, item in value.items()} if isinstance(value, dict) else {name: value}
        lines += [f"{key} = {json.dumps(item)}" for key, item in values.items()]
    return "\n".join(lines)


def test_every_setting_has_a_row():
    tables = {each.name for each in fields(config.Settings)} - {"single", "lists"}
    assert {name.partition(".")[0] for name in TABLE} | TESTED_BELOW == {*config.BY_NAME, *tables}


@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
def test_settings_take_effect(entry_point):
    started = start(entry_point)
    applied = {name for name, (_, has_effect, _) in TABLE.items() if has_effect(started)}
    assert applied == {name for name, (_, _, where) in TABLE.items() if entry_point in where}


@pytest.mark.parametrize("entry_point", [submit, script])
def test_allowed_sbatch_args(entry_point):
    with pytest.raises(UsageError, match="not allowed here"):
        entry_point("--sbatch-arg=--constraint=fast")


@pytest.mark.parametrize("entry_point", [run, submit])
def test_preset_comes_from_the_settings_and_saves_by_itself(entry_point):
    spec = start(entry_point, "--preset=own").spec
    assert (spec.replica.preset.checkpoints, spec.policy.save_every) == (("step_{step}",), "")


def test_container_of_the_api_gets_the_sites_mounts_once():
    spec = start(api, RunSpec("api", ReplicaSpec(("train",), image="own.sif", binds=("/own",)))).spec
    assert spec.replica.binds == start(api, spec).spec.replica.binds == ("/data", "/own")


def test_script_is_warned_in_time_for_the_sites_timeouts():
    assert start(script).options["signal"].endswith(f"@{77 + 77 + 30}")
    assert start(script, "--timeout=save-within=60").options["signal"].endswith(f"@{60 + 77 + 30}")


def test_actor_mesh_names_only_the_timeouts_that_it_ignores(monkeypatch, caplog):
    monkeypatch.setattr("slurm_ft.mesh.starter.RunFiles", lambda *_: None)
    monkeypatch.setattr("slurm_ft.mesh.starter.ActorRuntime", lambda *_: mock.Mock(**{"start.side_effect": Started}))
    start(actor_mesh)
    assert "`timeouts.hang`" in caplog.text
    assert "`timeouts.agent`" not in caplog.text


# --- The user's values ----------------------------------------------------------------------------------------

DEFAULT_VALUES = (
    *("--timeout=agent=10s", "--timeout=heartbeat=1s", "--outage-timeout=900", "--max-requeues=0", "--save-every="),
    *("--gpu-cpus=", "--stage=", "--health-check=", "--image=", "--container-runtime=", "--on-event="),
    "--state-interface=",
)


@pytest.mark.parametrize("way", ["run", "submit", "lines"])
def test_options_win_even_with_the_default_value(way):
    if way == "lines":
        os.environ[env.LINES] = shlex.join(DEFAULT_VALUES)
    spec = start(submit if way == "submit" else run, *(() if way == "lines" else DEFAULT_VALUES)).spec
    policy = spec.policy
    assert (policy.agent_timeout, policy.outage_timeout, policy.lighthouse) == (10, 900, Lighthouse(1000, 77_000))
    assert (policy.max_requeues, policy.save_every, policy.keeper_timeout) == (0, "", 77)
    assert (spec.host.gpu_cpus, spec.host.stage, spec.host.health_check, spec.host.container_runtime) == ("",) * 4
    assert (spec.replica.image, spec.replica.binds, spec.replica.environment, spec.on_event) == ("", (), {}, "")


def test_fields_of_a_policy_win():
    own = Policy(agent_timeout=5, hang_after_given=True, max_requeues=0, lighthouse=Lighthouse(join_timeout_ms=9))
    spec = RunSpec("api", ReplicaSpec(("train",)), policy=own, host=HostSpec(bad_nodes="exclude"))
    submitted = start(api, spec).spec
    assert submitted.host.bad_nodes == "exclude"
    for policy in (submitted.policy, start(training_mesh, policy=own).spec.policy):
        assert (policy.agent_timeout, policy.hang_after, policy.max_requeues) == (5, 300, 0)
        assert policy.lighthouse == Lighthouse(77_000, 9)
    assert start(actor_mesh, policy=own).spec.policy.agent_timeout == 5


def test_api_keeps_the_variables_of_a_stored_run():
    assert start(api).spec.replica.environment == {}


def test_parameters_of_submitit_win_even_with_the_default_value():
    own = {"slurm_ft_outage_timeout": 900, "slurm_ft_hang_after": 300, "slurm_ft_save_every": "", "timeout_min": 30}
    started = start(executor, **own, slurm_signal_delay_s=400, slurm_srun_args=["-v"], slurm_setup=["own"])
    policy = started.spec.policy
    assert (policy.outage_timeout, policy.hang_after, policy.save_every) == (900, 300, "")
    assert (policy.save_within, started.options["time"], started.options["signal"]) == (303, "30", "B:USR2@400")
    assert started.spec.host.srun_args == ("--mpi=none", "-v")
    network = next(number for number, line in enumerate(started.lines) if "NCCL_CROSS_NIC" in line)
    assert started.lines.index("module load rocm") < started.lines.index("own") < network


def test_submitit_uses_the_hang_timeout_once_detection_is_on():
    assert start(executor).spec.policy.hang_after == 0
    assert start(executor, slurm_ft_min_replicas=1).spec.policy.hang_after == 77


@pytest.mark.parametrize("entry_point", [submit, script, api, executor])
def test_job_options_win_in_any_form(entry_point):
    if entry_point is api:
        started = start(api, partition="own", gres="gpu:2")
    elif entry_point is executor:
        started = start(executor, slurm_partition="own", slurm_gres="gpu:2")
    else:
        started = start(entry_point, "--partition=own", "--sbatch-arg=--gres=gpu:2")
    assert (started.options["partition"], started.options["gres"]) == ("own", "gpu:2")
    assert "gpus-per-node" not in started.options


@pytest.mark.parametrize(
    ("entry_point", "own", "requested"),
    [
        (executor, {"slurm_partition": "small"}, {}),
        (executor, {"gpus_per_node": 0}, {"gpus-per-node": "0"}),
        (executor, {"cpus_per_task": 2}, {"cpus-per-task": "2"}),
        (executor, {"mem_gb": 2}, {"mem": "2GB"}),
        (executor, {"slurm_gres": "gpu:1"}, {}),
        (executor, {"slurm_mem_per_cpu": "1G"}, {}),
        (executor, {"slurm_additional_parameters": {"gpus_per_task": 1}}, {}),
        (hydra, {"partition": "small"}, {}),
        (hydra, {"additional_parameters": {"gpus": 1}}, {}),
    ],
)
def test_small_submitit_job_gets_no_whole_node(entry_point, own, requested):
    Path("slurm-ft.toml").write_text('sbatch_args = ["--exclusive"]\nsrun_args = ["-c56"]')
    started = start(entry_point, **own)
    sizes = ("gpus-per-node", "cpus-per-task", "mem", "exclusive")
    assert {name: value for name, value in started.options.items() if name in sizes} == requested
    assert (started.options["account"], started.options["network"]) == ("project", "job_vni")
    assert started.spec.host.srun_args == ("--mpi=none",)


def test_variable_of_sbatch_names_the_partition_of_a_submitit_job():
    os.environ["SBATCH_PARTITION"] = "small"
    assert "gpus-per-node" not in start(executor).options
    os.environ["SBATCH_PARTITION"] = "gpu"  # the site's default
    assert start(executor).options["gpus-per-node"] == "4"


def test_sweep_names_its_defaults_once(capsys):
    _say_once.cache_clear()
    for cpus in (1, 2):
        auto = submitit.AutoExecutor("logs", cluster="slurm_ft")
        auto.update_parameters(cpus_per_task=cpus)
        start(auto.submit, abs, -1)
        start(auto.map_array, abs, [-1, -2])
    (line,) = capsys.readouterr().err.splitlines()
    assert "applied --network=job_vni --time=08:00:00 --partition=gpu" in line
    assert "left out --gpus-per-node=4 --mem=1536M," in line


def test_cluster_can_turn_a_setting_off():
    assert "partition" not in start(api, partition=None).options


def test_tasks_share_the_cpus_of_a_node():
    Path("job.sbatch").write_text("#!/bin/bash\n#SBATCH --ntasks-per-node=8\nexec slurm-ft run -- train\n")
    assert start(script).options["cpus-per-task"] == start(executor, tasks_per_node=8).options["cpus-per-task"] == "7"


@pytest.mark.parametrize("entry_point", [run, training_mesh, actor_mesh])
def test_own_network_variable_wins(entry_point):
    os.environ["NCCL_CROSS_NIC"] = "0"
    assert start(entry_point).variable("NCCL_CROSS_NIC") in ("0", None)


@pytest.mark.parametrize(("limit", "is_short"), [("2", True), ("3", False)])
def test_launch_warns_of_a_time_limit_within_the_margin(capsys, limit, is_short):
    Path("site.toml").write_text("")
    with pytest.raises(Started):
        Cluster("slurm", shared=True, time=limit, requeue=True).launch(print, nodes=1)
    assert ("the run is warned 120 s before it" in capsys.readouterr().err) is is_short

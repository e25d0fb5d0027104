"""Handling of Slurm's options, variables and output for a job. Sample output follows Slurm 22.05 or its manual."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from slurm_ft import env
from slurm_ft.cli.hidden_env import secret_spans
from slurm_ft.control import commands as control
from slurm_ft.control.commands import Deadline
from slurm_ft.controller.services.spares import probe_argv
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.errors import LaunchError, RunFolderError, TryAgain, UsageError
from slurm_ft.head.head import HeadLocation
from slurm_ft.health.slingshot import compare_vnis, vni_warning
from slurm_ft.launch.base import JobAllocation, KeeperStepRequest
from slurm_ft.launch.slurm.srun_command import head_argv, keeper_argv, srun_argv, step_environment
from slurm_ft.node.gpu_visibility import shared_vni
from slurm_ft.observe import runs
from slurm_ft.observe.jobs import job_of
from slurm_ft.observe.runs import with_srun_reasons
from slurm_ft.observe.status import ReplicaRow, RunStatus
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.settings import config
from slurm_ft.slurm import job_signals
from slurm_ft.slurm.client import SlurmClient, StepView, SubmittedJob
from slurm_ft.slurm.rows import SEPARATOR
from slurm_ft.slurm.sbatch import rejection_error, rejection_reason, submitted_job
from slurm_ft.submit import batch_step, job_request
from slurm_ft.submit.placement import check_gpus
from slurm_ft.submit.scripts import sbatch_lines
from slurm_ft.submit.time_limit import lead_seconds, time_limit_alarm
from slurm_ft.util.files import write_json
from slurm_ft.util.text_files import read_text_file
from tests.support.histories import failed_run, write_run
from tests.unit.submit.command_line import call

STEP = "StepId=12.3 UserId=0 StartTime=2026-01-01T00:00:00 TimeLimit=UNLIMITED State=RUNNING Partition=all NodeList=node2 Nodes=1 CPUs=4 Tasks=1 Name=sft-r0-s1 Network=(null)\n"  # noqa: E501
OWN = (("batch", "node1"), ("extern", "node[1-2]"))
JOB = "JobId=12 JobName=x NumNodes=3 {} Nodes=node[1-2] CPU_IDs=0-3 Mem=0 GRES=gpu:a100:2(IDX:0-1) Nodes=node3 CPU_IDs=0 Mem=0 GRES=gpu:1(IDX:0)"  # noqa: E501


def slurm(**output: str) -> SlurmClient:
    """Returns a client with fixed output for each named command. Other commands fail."""

    def run(argv: Sequence[str], **_: Any) -> subprocess.CompletedProcess[bytes]:
        out = output.get(argv[0])
        return subprocess.CompletedProcess(
            argv, int(out is None), (out or "").encode(), b"" if out is not None else b"no"
        )

    return SlurmClient(run)


def test_stepmgr_steps_are_found_with_scontrol() -> None:
    slurms_own = "".join(f"12.{name}|{hosts}|{name}{SEPARATOR}\n" for name, hosts in OWN)
    for listed in ("", slurms_own):
        assert slurm(squeue=listed, scontrol=STEP).steps(12) == [StepView("12.3", "sft-r0-s1", "node2")]
    assert slurm(squeue="").steps(12) == []
    assert slurm(squeue=slurms_own).steps(12) == [StepView(f"12.{name}", name, hosts) for name, hosts in OWN]


def test_uneven_gpu_counts_are_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert slurm(scontrol=JOB).gpus_by_host(12) == {"node1": 2, "node2": 2, "node3": 1}
    placement = HeadLocation("12", ("node1", "node2", "node3"), "node1", "::1")
    monkeypatch.setattr("slurm_ft.submit.placement.SlurmClient", lambda: slurm(scontrol=JOB))
    check_gpus(placement, {})  # GPUs requested per node need no check
    with pytest.raises(UsageError, match="node2: 2, node3: 1"):
        check_gpus(placement, {"SLURM_GPUS": "5"})


@pytest.mark.parametrize(
    ("options", "gpus"),
    [
        ("--gres=gpu:4", 4), ("--gres=gpu:a100:2,nvme:1", 2), ("--gres=gpu", 1), ("--gres=nvme:1", None),
        ("--gpus=8 -N2", 4), ("--gpus=7 -N2", None), ("--gpus-per-task=2 --ntasks-per-node=3", 6),
        ("-N2 --ntasks=8 --gpus-per-task=1", 4), ("-N2 --gpus=8 --gpus-per-task=2", 4),
        ("--gpus-per-node=h100:8", 8), ("--tres-per-task=cpu:2,gres/gpu:1", 1), ("-N2", None),
    ],
)  # fmt: skip
def test_gpus_are_counted_for_every_gpu_option(options: str, gpus: int | None) -> None:
    assert sbatch_lines.gpus_per_node(sbatch_lines.parse_options(options.split())) == gpus


def test_ranks_default_to_the_requested_gpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "slurm-ft.toml").write_text("gpus_per_node = 8\n")
    specs: list[RunSpec] = []
    monkeypatch.setattr("slurm_ft.cli.submit._submit_slurm", lambda options, spec: specs.append(spec))
    for options in (
        (),
        ("--sbatch-arg=--gres=gpu:a100:2",),
        ("--gpus-per-node=4",),
        ("--sbatch-arg=--gpus=6", "--replicas=2"),
    ):
        assert call("submit", "--dry-run", *options, "--", "true").exit_code == 0
    assert [spec.replica.ranks_per_host for spec in specs] == [8, 2, 4, 3]


def test_configless_slurm_variables_reach_job_steps() -> None:
    inherited = {"SLURM_CONF_SERVER": "ctl:6817", "SLURM_HET_SIZE": "2", "SLURM_JOB_ID": "12"}
    assert inherited.items() <= step_environment({**inherited, "SLURM_MEM_PER_NODE": "4"}, "r").items()


def test_site_options_reach_every_srun(tmp_path: Path) -> None:
    allocation = JobAllocation("12", 4, 2, ("--gpu-bind=none",))
    keepers = KeeperStepRequest(RunPaths(tmp_path), ("node1",), 1, 1.0)
    for argv in (
        srun_argv(allocation, "n", ["node1"], ["true"]),
        probe_argv(allocation, "node1"),
        head_argv("node1", 2, allocation, ["true"]),
        keeper_argv(keepers, allocation),
    ):
        assert "--gpu-bind=none" in argv


# --- Slingshot ------------------------------------------------------------------------------------------------


def test_sbatch_network_overrides_the_profile(tmp_path: Path) -> None:
    spec = RunSpec("x", ReplicaSpec(("true",)), 2)
    settings = config.combine([config.profile("lumi-g")], {})

    def options(**environ: str) -> tuple[str, ...]:
        return job_request.prepare(spec, tmp_path, None, {}, (), (), settings, environ).options

    assert options() == ("--network=disable_rdzv_get,job_vni,single_node_vni", *options(SBATCH_NETWORK="job_vni"))


@pytest.mark.parametrize(
    ("one_node", "two_nodes", "nodes_per_replica", "is_missing"),
    [
        pytest.param("$$,9", "$$,9", 1, False, id="both options"),
        pytest.param("", "$$,9", 1, True, id="job_vni"),
        pytest.param("", "$$,9", 2, False, id="job_vni for larger replicas"),
        pytest.param("$$", "$$", 1, True, id="single_node_vni"),
        pytest.param("", "$$", 1, True, id="no option"),
        pytest.param("", "$$", 2, True, id="no option for larger replicas"),
        pytest.param("", "", 1, False, id="no switch plugin"),
    ],
)
def test_run_warns_of_a_missing_vni(one_node, two_nodes, nodes_per_replica, is_missing, tmp_path, monkeypatch):
    srun = tmp_path / "srun"
    srun.write_text(f'#!/bin/sh\ncase "$*" in *--nodes=1*) echo {one_node};; *) echo {two_nodes};; esac\n')
    srun.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    environ = {"SLURM_JOB_ID": "1", "FI_CXI_RDZV_PROTO": "alt_read"}
    spec = RunSpec("run", ReplicaSpec(("true",), hosts=nodes_per_replica), replicas=2)
    assert ("#SBATCH --network=job_vni,single_node_vni" in (vni_warning(spec, "abcd", environ) or "")) == is_missing
    assert not vni_warning(RunSpec("run", spec.replica), "abcd", environ)


def test_missing_common_vni_suggests_the_network_option() -> None:
    assert compare_vnis({"a": "3,9", "b": "4,9"}) is None
    assert "--network=job_vni,single_node_vni" in str(compare_vnis({"a": "3", "b": "4"}))
    assert "b: none" in str(compare_vnis({"a": "3", "b": ""}))
    assert shared_vni({"SLINGSHOT_VNIS": "3,9"}) == {"SLINGSHOT_VNIS": "9,3"}
    assert shared_vni({"SLINGSHOT_VNIS": "3"}) == shared_vni({}) == {}


# --- Time limit warning -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "read"),
    [("B:USR1@300", (10, 300, True)), ("SIGUSR1@90", (10, 90, False)), ("10", (10, 60, False)),
     ("RB:term@5", (15, 5, True)), ("0@120", (0, 120, False)), ("", None), ("B:NOPE", None)],
)  # fmt: skip
def test_a_signal_option_is_read(text: str, read: tuple[int, int, bool] | None) -> None:
    assert job_signals.parse_signal(text) == read


def test_save_signal_follows_the_job_signal() -> None:
    requested = {
        text: job_signals.checkpoint_signal({env.SIGNAL: text})
        for text in ("USR1@90", "B:USR1@90", "TERM@90", "0@120", "")
    }
    assert requested == {"USR1@90": "SIGUSR1", "B:USR1@90": "", "TERM@90": "", "0@120": "", "": ""}


def test_run_stops_before_a_fatal_signal() -> None:
    requested = job_signals.JobSignal(12, 300, True)
    early = job_signals.JobSignal(10, 90, False)
    assert lead_seconds(Policy(), requested, fatal=False) == 300
    assert lead_seconds(Policy(), requested, fatal=True) == 300 + 60 + 120
    assert lead_seconds(Policy(save_within=600), early, fatal=False) == 660


def test_job_without_signal_gets_no_warning() -> None:
    warn_in, number, _ = time_limit_alarm(Policy(), "12", {"SLURM_JOB_ID": "12"})
    assert (warn_in(), number) == (None, 0)


# --- Slurm's output ---------------------------------------------------------------------------------------------------


def test_sbatch_errors_are_classified() -> None:
    done = subprocess.CompletedProcess([], 1, "", "sbatch: error: Batch job submission failed: Invalid qos\n")
    assert rejection_reason(done) == "Invalid qos"
    assert isinstance(rejection_error("Invalid qos", "Invalid qos", ""), UsageError)
    assert isinstance(rejection_error("Invalid qos", "", ""), LaunchError)
    assert isinstance(rejection_error("Unable to contact slurm controller", "", ""), TryAgain)


def test_job_is_found_by_name_if_sbatch_hides_its_id(monkeypatch: pytest.MonkeyPatch) -> None:
    jobs = ((7, "x"), (8, "x"), (9, "y"))
    output = "".join(f"{job}|{job}|PENDING|None|1||1:00|1:00|0|1|0|{name}{SEPARATOR}\n" for job, name in jobs)
    monkeypatch.setattr("slurm_ft.slurm.sbatch.SlurmClient", lambda cluster="": slurm(squeue=output))
    assert submitted_job("Welcome to the cluster!\n12;north\nYour quota is fine.\n", "x") == SubmittedJob("12", "north")
    assert submitted_job("", "x") == SubmittedJob("8")
    for printed in ("8\nNode hours left:\n11873\n", "11873\n8\n", "5\nSubmitted batch job 8\n11873\n"):
        assert submitted_job(printed, "x") == SubmittedJob("8")
    with pytest.raises(LaunchError, match="printed no job ID"):
        submitted_job("", "z")


def test_a_job_whose_output_could_not_be_opened_says_so() -> None:
    row = "7|7|FAILED|RaisedSignal:53(Real-time_signal_19)|1|node1|1:00|0:59|0|1|53|\n"
    assert "--output" in slurm(squeue=row).job(7).end_reason  # type: ignore[union-attr]


def test_stopped_run_cancels_the_job_only_after_exec(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    cancelled: list[str] = []
    monkeypatch.setattr(batch_step.signal, "signal", lambda *_: None)
    monkeypatch.setattr(SlurmClient, "cancel", lambda self, job: cancelled.append(job))
    monkeypatch.setattr(SlurmClient, "is_ending", lambda self, job: job == "14")
    parent = tmp_path / str(os.getppid())
    parent.mkdir()
    (parent / "comm").write_text("bash\n")
    batch_step.cancel_job_if_stopped(143, {"SLURM_JOB_ID": "12"}, tmp_path)
    (parent / "comm").write_text("slurmstepd\n")
    batch_step.cancel_job_if_stopped(1, {"SLURM_JOB_ID": "12"}, tmp_path)
    batch_step.cancel_job_if_stopped(143, {"SLURM_JOB_ID": "12", "SLURM_STEP_ID": "0"}, tmp_path)
    batch_step.cancel_job_if_stopped(143, {"SLURM_JOB_ID": "14"}, tmp_path)  # scancel would undo a requeue
    assert cancelled == []
    batch_step.cancel_job_if_stopped(143, {"SLURM_JOB_ID": "12"}, tmp_path)
    array = {"SLURM_JOB_ID": "13", "SLURM_ARRAY_JOB_ID": "12", "SLURM_ARRAY_TASK_ID": "4"}
    batch_step.cancel_job_if_stopped(130, array, tmp_path)
    assert cancelled == ["12", "12_4"]


# --- runs -----------------------------------------------------------------------------------------------------


def test_default_run_includes_submitted_scripts(tmp_path: Path) -> None:
    old = RunPaths(tmp_path / "a-6")
    new = RunPaths(tmp_path / "b-7")
    for run in (old, new):
        run.create()
    write_json(old.spec, RunSpec("a", ReplicaSpec(("true",)), 1).to_json())
    write_json(new.submitted, {"job_id": "7", "name": "b"})
    os.utime(old.spec, (1, 1))
    selected = runs.find(None, tmp_path, {})
    assert selected.root == new.root
    status = runs.read(selected, time.time()).status
    assert (status.name, job_of(selected, status)) == ("b", "7")


def test_waiting_for_a_run_skips_finished_runs(tmp_path: Path) -> None:
    write_run(tmp_path / "a-6", failed_run())
    calls = iter(range(9))

    def wait(seconds: float) -> None:
        if next(calls) == 2:
            new = RunPaths(tmp_path / "a-7")
            new.create()
            write_json(new.spec, RunSpec("a", ReplicaSpec(("true",)), 1).to_json())

    selected = control.await_run(None, str(tmp_path), Deadline(60.0, wait, lambda: 0.0))
    assert selected.root.name == "a-7"


def test_pending_job_step_shows_the_reason(tmp_path: Path) -> None:
    paths = RunPaths(tmp_path)
    paths.step_log(0, 1).parent.mkdir(parents=True)
    status = RunStatus(t=1.0, replicas=(ReplicaRow(0, "LAUNCHING"), ReplicaRow(1, "TRAINING")))
    busy = "srun: Job 7 step creation temporarily disabled, retrying (Requested nodes are busy)\n"
    paths.step_log(0, 9).write_text("")
    paths.step_log(0, 10).write_text(busy)
    assert (
        with_srun_reasons(status, paths)
        .replicas[0]
        .reason.endswith("Slurm to create the job step: Requested nodes are busy")
    )
    paths.step_log(0, 10).write_text(f"{busy}srun: Step created for job 7\n")
    assert with_srun_reasons(status, paths) == status
    queued = "srun: StepId=4.1 queued\n"  # Slurm 26.11
    paths.step_log(0, 10).write_text(queued)
    assert with_srun_reasons(status, paths).replicas[0].reason.endswith("it is queued until its resources are free")
    paths.step_log(0, 10).write_text(f"{queued}srun: StepId=4.1 started\n")
    assert with_srun_reasons(status, paths) == status


@pytest.mark.parametrize(
    ("number", "expected"),
    [(errno.ENOSPC, "is full"), (errno.EROFS, "read-only"), (errno.EACCES, "check that you own this run")],
)
def test_unwritable_folder_hint_matches_errno(tmp_path: Path, number: int, expected: str) -> None:
    error = control.write_error(tmp_path, OSError(number, os.strerror(number)))
    assert isinstance(error, RunFolderError) and expected in error.hint


def test_env_values_are_hidden_from_the_process_list() -> None:
    argv = [b"slurm-ft", b"run", b"--env=A=one", b"--env", b"B=two=3", b"--", b"--env=C=kept"]
    line = b"\0".join(argv)
    assert [line[a:b] for a, b in secret_spans(argv)] == [b"one", b"two=3"]
    code = (
        "import sys; from slurm_ft.cli.hidden_env import hide_secrets; hide_secrets(); "
        "print(open('/proc/self/cmdline').read(), sys.argv)"
    )
    out = subprocess.run([sys.executable, "-c", code, "--env", "KEY=secret"], capture_output=True, text=True).stdout
    assert "KEY=xxxxxx" in out.partition("[")[0] and "KEY=secret" in out.partition("[")[2]


# --- files ----------------------------------------------------------------------------------------------------


def test_settings_accept_any_encoding_and_line_ending(tmp_path: Path) -> None:
    file = tmp_path / "c.toml"
    text = '# ours\npartition = "gr\u00f6\u00dfer"\n'
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le"):
        for line_end in ("\n", "\r\n", "\r"):
            for blank in (" ", "\u00a0", "\t"):
                file.write_bytes(text.replace("\n", line_end).replace(" = ", f"{blank}={blank}").encode(encoding))
                assert read_text_file(file).splitlines()[0] == "# ours"
                assert config.read(file).values == {"partition": "gr\u00f6\u00dfer"}
    file.write_bytes(text.encode("cp1252"))
    with pytest.raises(UsageError, match=r"c\.toml, line 2: the byte 0xf6 is not valid UTF-8"):
        config.read(file)


def test_no_break_space_inside_a_value_is_preserved(tmp_path: Path) -> None:
    assert config.parse("setup = [\"a\u00a0b\", 'c\u00a0d']\n", "x").values == {"setup": ["a\u00a0b", "c\u00a0d"]}

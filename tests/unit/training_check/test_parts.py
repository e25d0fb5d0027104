"""How `slurm-ft check --training` fits its parts to a job, and what it keeps out of its report."""

import getpass
from dataclasses import replace
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from slurm_ft.cli.check import check_command
from slurm_ft.cli.run import parse_options
from slurm_ft.errors import RunFailed
from slurm_ft.training_check import PART_NAMES, launch, parts
from slurm_ft.training_check.check import CheckRequest, TrainingCheck
from slurm_ft.training_check.parts import PARTS, CheckSite, ExpectedStore, SurveyedNode
from slurm_ft.training_check.report import redact

VERSIONS = {"torch": "2.13.0", "torchft": "0.2.0", "transformers": "5", "accelerate": "1", "deepspeed": "0"}
NODE = SurveyedNode(VERSIONS, wrappers=["FullyShardedDataParallel", "fully_shard"], is_fast=True)


def test_command_knows_all_parts():
    assert tuple(PARTS) == PART_NAMES


@pytest.mark.parametrize(("nodes", "gpus"), [(1, 0), (2, 0), (1, 2), (1, 3), (2, 1), (3, 8), (128, 8)])
@pytest.mark.parametrize("name", PARTS)
def test_both_trainings_have_the_same_ranks_and_fit_the_job(name, nodes, gpus):
    site = CheckSite("slurm", nodes, NODE, gpus)
    plan = parts.plan(PARTS[name], site)
    sizes = []
    for arguments in (plan.plain_options, plan.protected_options):
        options = parse_options([*launch.OPTIONS, *arguments], "test")
        sizes.append(options["replicas"] * options["nodes_per_replica"] * options["ranks_per_node"])
        assert not options["requeue"] and options["on_event"] == ""
    assert 2 <= sizes[0] == sizes[1] <= site.ranks
    assert 12 * 4 * plan.task["width"] ** 2 < 600e6


@pytest.mark.parametrize(
    ("site", "skipped"),
    [
        (CheckSite("slurm", 2, NODE, 8), []),
        (CheckSite("local", 1, NODE, 0), ["offload", "zero"]),
        (CheckSite("local", 1, replace(NODE, has_cpu_events=False), 0), ["fsdp2", "offload", "zero"]),
        (CheckSite("slurm", 1, NODE, 1), ["replicas"]),
        (CheckSite("slurm", 1, NODE, 8, can_run_locally=False), ["replicas"]),
        (CheckSite("slurm", 2, NODE, 8, has_lighthouse=False), ["replicas"]),
        (CheckSite("slurm", 2, replace(NODE, versions={"torch": "2.6.0a0+git"}), 8), ["replicas", "trainer", "zero"]),
        (CheckSite("slurm", 2, replace(NODE, versions={"torch": "2.5.1"}), 8), list(PARTS)),
    ],
)
def test_parts_that_cannot_run_are_skipped(site, skipped):
    assert [name for name, part in PARTS.items() if parts.obstacle(part, site)] == skipped


def test_gpu_that_shares_the_hosts_memory_is_asked_for_snapshots():
    plan = parts.plan(PARTS["fsdp2"], CheckSite("slurm", 2, replace(NODE, is_integrated=True), 4))
    assert plan.store is ExpectedStore.EVERY_STEP and "--keeper=snapshot" in plan.protected_options and plan.note


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("cannot open '/scratch/p12/ada/lib.so': no", "cannot open '<path>': no"),
        ("LD_PRELOAD=/opt/a.so:/opt/b.so, ~ada/x and ../y", "LD_PRELOAD=<path>, <path> and <path>"),
        ("[/w/gloo/pair.cc:553] closed", "[<path>] closed"),
        ("pull docker://registry.example/lab/image:1 failed", "pull <path> failed"),
        ("ada's quota; user=ada; ada_2; Canada", "<user>'s quota; user=<user>; <user>_2; Canada"),
        ("/my files/secret project/run/0.log and lab/torch.sif", "<path> and <path>"),
        (r"['-I/scratch/p12/include', '-L/pfs/x'] a\n/pfs/y", r"['-I<path>', '-L<path>'] a\n<path>"),
        ("3 GB/s, 1/2, a / b and/or c", "3 GB/s, 1/2, a / b and/or c"),
    ],
)
def test_report_has_no_paths_or_names(text, expected, monkeypatch):
    monkeypatch.setattr(getpass, "getuser", lambda: "ada")
    assert redact(text, ["/my files/secret project", "lab/torch.sif", ""]) == expected


@pytest.mark.parametrize(
    ("arguments", "environ", "error"),
    [
        (["--only", "ddp"], {}, "--only applies only to the training check"),
        (["--training", "--all"], {}, "--all does not apply to --training"),
        (["--training", "--shared", "/dev/null/x"], {"SLURM_JOB_ID": None}, "cannot create a folder in `/dev/null/x`"),
    ],
)
def test_bad_usage_is_one_error(arguments, environ, error):
    result = CliRunner().invoke(check_command, arguments, env=environ)
    assert result.exit_code and error in result.output


def test_only_the_first_task_of_srun_runs_the_check():
    result = CliRunner().invoke(check_command, ["--training"], env={"SLURM_STEP_ID": "0", "SLURM_PROCID": "1"})
    assert result.exit_code == 0 and "the first task runs the check" in result.output


def check_with(folder, run, gpus=None):
    launcher = SimpleNamespace(python="python", run=run)
    return TrainingCheck(CheckRequest(launcher, folder, is_in_job=False, gpus=gpus))


@pytest.mark.parametrize(
    ("seen", "allocated", "requested", "used"),
    [(8, 8, None, 8), (8, 2, None, 2), (4, 0, None, 4), (7, 8, None, None), (0, 8, None, None), (0, 8, 0, 0)],
)
def test_all_gpus_of_the_job_must_be_seen(tmp_path, seen, allocated, requested, used):
    node = {"kind": "node", "versions": VERSIONS, "gpus": seen, "allocated_gpus": allocated}
    check = check_with(
        tmp_path, lambda *_: launch.ScriptOutcome("", records=[launch.ScriptRecord(0, 1, 0, node)]), requested
    )
    if used is None:
        with pytest.raises(RunFailed, match=f"sees {seen} of 8 GPUs"):
            check.survey()
    else:
        assert check.survey().gpus == used


def test_run_that_does_not_stop_ends_the_check_and_keeps_its_folder(tmp_path):
    def run(*_):
        raise launch.StuckRun("it hangs")

    check = check_with(tmp_path, run)
    results = list(check.results([PARTS["fsdp1"], PARTS["fsdp2"]], CheckSite("local", 1, NODE, 2)))
    assert [result.verdict for result in results] == ["failed", "skipped"]
    assert check.close() and check.folder.exists()

"""Submits the templates on a real Slurm, scaled down by options that override its directives."""

from __future__ import annotations

import os
import re
import shutil
import signal
from pathlib import Path

import pytest
from click.testing import CliRunner

from slurm_ft.cli import cli
from slurm_ft.cli.templates import names, text
from slurm_ft.core.events import Kind
from slurm_ft.observe.liveness import session_start
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.batch_run import BatchRun
from tests.clusters.slurm.jobs import SLURM_FT
from tests.clusters.slurm.user_folder import Folder
from tests.support.requirements import needs_torchft
from tests.support.waiting import STARTUP, wait_until

# With a minimum of one, the first replica can finish these few steps before the other has started.
SMALL = ("--replicas", "2", "--min-replicas", "2", "--time", "5", "--local-run-dir")
GPU = ("--gpus-per-node", "1")
OPTIONS = {
    "megatron_mi300x": (*GPU, "--spares", "0"),
    "slingshot_mi250x": (*GPU, "--cpus-per-node", "1"),
    "torchtitan_diloco": (*GPU, "--spares", "0"),
    "torchtitan_hsdp": GPU,
    "train_ddp": GPU,
    "train_fsdp": (*GPU, "--nodes-per-replica", "1"),
}
LONG = ("megatron_mi300x", "torchtitan_hsdp", "train_fsdp")
SITE_VARIANTS = ("infiniband_mi300x", "nvidia_h100")
WITH_OWN_TESTS = (
    "chain",
    "debug_one_node",
    "skypilot.yaml",  # test_skypilot.py
    "any_script",  # tests/clusters/centre/test_install.py
    "kubernetes_amd.yaml",  # tests/clusters/kubernetes
    "llama3_8b_faults",  # test_fault_experiment.py
    "mesh_diloco.py",  # test_diloco_templates.py
    "monarch_diloco.py",  # test_diloco_templates.py
    "monarch_rl.py",  # test_monarch_rl.py
    "train_diloco.py",  # tests/processes/local/test_diloco_script.py
    "mesh_train.py",  # tests/processes/mesh/test_docs.py
    "train_keep.py",  # tests/processes/local/test_one_model_templates.py
    "train_lightning.py",  # tests/processes/local/test_one_model_templates.py
    "train_preset.py",  # tests/processes/local/test_one_model_templates.py
    "train_trainer.py",  # tests/processes/local/test_one_model_templates.py
)


def test_every_template_has_a_test() -> None:
    assert sorted([*OPTIONS, *SITE_VARIANTS, *WITH_OWN_TESTS]) == names()


def effective_lines(name: str) -> list[str]:
    """Returns a template's directives and commands, without its name."""
    lines = text(name).replace(name, "NAME").splitlines()
    return [line for line in lines if re.match("#SBATCH|# SLURM_FT |[^#]", line)]


@pytest.mark.parametrize("name", SITE_VARIANTS)
def test_site_variant_is_any_script_with_an_existing_site(name: str) -> None:
    *header, export, command = effective_lines(name)
    assert [*header, command] == effective_lines("any_script")

    site = re.fullmatch(r"export SLURM_FT_SITE=\$\{SLURM_FT_SITE:-(.+)\}", export)[1]
    without_slurm = {"PATH": "/nowhere", "SLURM_FT_SITE": site}
    result = CliRunner().invoke(cli, ["submit", "--dry-run", "--", "true"], env=without_slurm)
    assert result.exit_code == 0, result.output


@pytest.fixture
def folder(devcluster: DevCluster, tmp_path: Path) -> Folder:
    return Folder(devcluster, tmp_path)


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=pytest.mark.long) if name in LONG else name for name in OPTIONS],
)
@needs_torchft
def test_copied_template_runs_to_completion(folder: Folder, name: str) -> None:
    folder.call(SLURM_FT, "templates", "copy", name)
    steps = ("--steps", "12", "--sync-steps", "6") if name == "torchtitan_diloco" else ("--steps", "4")
    arguments = steps if "titan" in name else ("3",)
    out = folder.call(SLURM_FT, "submit", *SMALL, *OPTIONS[name], "--", f"{name}.sbatch", *arguments)
    assert "2 of 2 replicas finished" in out


def test_chain_template_resumes_in_the_same_run_folder_until_it_has_finished(folder: Folder) -> None:
    shutil.copy(Path(__file__).with_name("programs") / "until.py", folder.place / "train.py")
    end = folder.place / "end"
    folder.call(SLURM_FT, "templates", "copy", "chain")
    arguments = (*SMALL, *GPU, "--sbatch-arg=--array=1-3%1", "--no-wait", "--", "chain.sbatch", str(end))
    folder.call(SLURM_FT, "submit", *arguments)
    run = BatchRun(folder.place / "runs" / "chain")

    run.until(Kind.PROGRESSED)
    # scancel reports an error for a signal to an array that still has several pending tasks.
    os.kill(run.events(Kind.HEAD_STARTED)[0].data["pid"], signal.SIGUSR2)
    run.until(Kind.RUN_STARTED, count=2)
    end.touch()
    assert "2 of 2 replicas finished" in run.until(Kind.RUN_ENDED, count=2).data["why"]

    def third_link_has_declined() -> bool:
        return any("does not start the program" in log.read_text() for log in folder.place.glob("slurm-*_3.out"))

    wait_until(third_link_has_declined, STARTUP)
    assert [event.data["code"] for event in run.events(Kind.RUN_ENDED)] == [75, 0]
    assert len({event.data["job_id"] for event in run.events(Kind.RUN_STARTED)}) == 2


def test_directives_apply_with_plain_sbatch(folder: Folder) -> None:
    script = text("debug_one_node").replace("# SLURM_FT ", "# SLURM_FT --run-dir=plain --name=lines ")
    (folder.place / "job.sbatch").write_text(script)
    folder.call("sbatch", "--wait", "job.sbatch", "3")
    out = folder.call(SLURM_FT, "status", "plain", "--follow")
    assert "2 of 2 replicas finished" in out
    assert '"name": "lines"' in (folder.place / "plain" / "run.json").read_text()


def test_command_line_overrides_script_options_which_override_directives(folder: Folder) -> None:
    script = text("debug_one_node").replace("slurm-ft run --", "slurm-ft run --restarts-by-step 7 --name own --")
    script = script.replace("# SLURM_FT ", "#SLURM_FT --restarts-by-step=5 --name=lines ")
    (folder.place / "job.sbatch").write_text(script)
    out = folder.call(SLURM_FT, "submit", "--name", "typed", "--local-run-dir", "--", "job.sbatch", "3")
    assert "2 of 2 replicas finished" in out

    # This template's run is local and has an ID of its own, but the job's ID must find it too.
    (link,) = [path for path in folder.place.glob("runs/typed-*") if re.fullmatch(r"typed-\d+", path.name)]
    assert session_start(RunPaths(link), 0, link.name.removeprefix("typed-")) is not None

    spec = (link / "run.json").read_text()
    assert '"name": "typed"' in spec
    assert '"restarts": 7' in spec


def test_rejected_job_shows_slurms_reason(folder: Folder) -> None:
    folder.call(SLURM_FT, "templates", "copy", "any_script")
    out = folder.call(SLURM_FT, "submit", "-p", "nowhere", "--local-run-dir", "any_script.sbatch", code=2)
    assert "Slurm cannot satisfy the request" in out and "partition" in out

"""Submits each template on a real Slurm, scaled down by options that override its directives."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from slurm_ft.cli.templates import names, text
from slurm_ft.core.events import Event, Kind
from slurm_ft.observe.liveness import session_start
from slurm_ft.run_folder import event_log
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.testing.devcluster import DevCluster
from tests.waiting import STARTUP, wait_until

SLURM_FT = str(Path(sys.executable).with_name("slurm-ft"))
# With a minimum of one, the first replica can finish these few steps before the other has started.
SMALL = ("--replicas", "2", "--min-replicas", "2", "--time", "5", "--local-run-dir")
GPU = ("--gpus-per-node", "1")
OPTIONS = {
    "any_script": GPU,
    "chain": (*GPU, "--sbatch-arg=--array=1-2%1"),
    "debug_one_node": (),
    "infiniband_mi300x": GPU,
    "megatron_mi300x": (*GPU, "--spares", "0"),
    "nvidia_h100": GPU,
    "slingshot_mi250x": (*GPU, "--cpus-per-node", "1"),
    "torchtitan_diloco": (*GPU, "--spares", "0"),
    "torchtitan_hsdp": GPU,
    "train_ddp": GPU,
    "train_fsdp": (*GPU, "--nodes-per-replica", "1"),
}
LONG = ("megatron_mi300x", "torchtitan_hsdp", "train_fsdp")


def test_every_template_is_submitted_here() -> None:
    """Or in test_fault_experiment.py, test_diloco_templates.py and test_monarch_rl.py."""
    programs = ["mesh_diloco.py", "monarch_diloco.py", "monarch_rl.py"]
    assert sorted([*OPTIONS, "llama3_8b_faults", "skypilot.yaml", *programs]) == names()


class Folder:
    """A user's working directory with a short dummy train.py."""

    def __init__(self, cluster: DevCluster, place: Path) -> None:
        self.place = place
        shutil.copy(Path(__file__).with_name("programs") / "steps.py", place / "train.py")
        (place / "pretrain_gpt.py").write_text("import sys\nassert '--exit-signal-handler' in sys.argv")
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.environ = {**cluster.environ, "PATH": path, "OMP_NUM_THREADS": "1"}

    def call(self, *argv: str, code: int = 0) -> str:
        result = subprocess.run(
            argv, env=self.environ, cwd=self.place, capture_output=True, text=True, errors="replace", timeout=STARTUP
        )
        job_logs = "\n".join(path.read_text(errors="replace") for path in self.place.glob("slurm-*.out"))
        assert result.returncode == code, result.stdout + result.stderr + job_logs
        return result.stdout + result.stderr


@pytest.fixture
def folder(devcluster: DevCluster, tmp_path: Path) -> Folder:
    return Folder(devcluster, tmp_path)


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=pytest.mark.long) if name in LONG else name for name in OPTIONS],
)
def test_copied_template_runs_to_completion(folder: Folder, name: str) -> None:
    folder.call(SLURM_FT, "templates", "copy", name)
    steps = ("--steps", "12", "--sync-steps", "6") if name == "torchtitan_diloco" else ("--steps", "4")
    arguments = steps if "titan" in name else ("3",)
    out = folder.call(SLURM_FT, "submit", *SMALL, *OPTIONS[name], "--", f"{name}.sbatch", *arguments)
    assert "2 of 2 replicas finished" in out
    if name == "debug_one_node":  # its run is local, and has an ID of its own
        (link,) = folder.place.glob(f"runs/{name}-*")
        assert session_start(RunPaths(link), 0, link.name.rpartition("-")[2]) is not None
    if name == "chain":
        logs = [folder.place / f"slurm-{job}_2.out" for job in _array_jobs(folder)]
        wait_until(lambda: any("does not start the program" in path.read_text() for path in logs if path.exists()), 30)


def _array_jobs(folder: Folder) -> set[str]:
    wait_until(lambda: list(folder.place.glob("slurm-*_1.out")), 20)
    return {path.name[len("slurm-") :].partition("_")[0] for path in folder.place.glob("slurm-*_1.out")}


def test_chain_template_resumes_in_the_same_run_folder(folder: Folder) -> None:
    folder.call(SLURM_FT, "templates", "copy", "chain")
    folder.call(SLURM_FT, "submit", *SMALL, *OPTIONS["chain"], "--no-wait", "--", "chain.sbatch", "400")
    log = folder.place / "runs" / "chain" / "events.jsonl"

    def events(kind: Kind) -> list[Event]:
        return [event for event in event_log.read(log) if event.kind is kind] if log.exists() else []

    wait_until(lambda: events(Kind.PROGRESSED), 30, "the first link trains")
    folder.call("scancel", "--signal=USR2", "--batch", events(Kind.RUN_STARTED)[0].data["job_id"])
    wait_until(lambda: len(events(Kind.RUN_ENDED)) == 2, 90, "the second link ends")
    assert [event.data["code"] for event in events(Kind.RUN_ENDED)] == [75, 0]
    assert len({event.data["job_id"] for event in events(Kind.RUN_STARTED)}) == 2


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
    folder.call(SLURM_FT, "submit", "--name", "typed", "--local-run-dir", "--run-dir", "r", "--", "job.sbatch", "3")
    spec = (folder.place / "r" / "run.json").read_text()
    assert '"name": "typed"' in spec
    assert '"restarts": 7' in spec


def test_run_in_skypilots_single_node_step_uses_all_nodes(
    folder: Folder, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Creates the job and the job step as SkyPilot does."""
    lines = text("skypilot.yaml").partition("run: |\n")[2].replace("train.py", "train.py 3")
    (folder.place / "task.sh").write_text(textwrap.dedent(lines))
    job = folder.call("sbatch", "--parsable", "--nodes=4", "--no-kill", "--wrap=sleep infinity").strip()
    wait_until(lambda: "RUNNING" in folder.call("squeue", "--noheader", f"--jobs={job}", "--format=%T"), 20)
    folder.environ["SKYPILOT_NUM_NODES"] = "1"
    output = tmp_path_factory.mktemp("lasting")
    folder.environ["OUTPUT_DIR"] = str(output)
    step = (f"--jobid={job}", "--nodes=1", "--ntasks-per-node=1", "--mem=0", "--exclusive", "--kill-on-bad-exit")
    try:
        assert "3 of 3 replicas finished" in folder.call("srun", *step, "bash", "task.sh")
        assert (output / "run" / "events.jsonl").exists() and (output / "train.py").exists()
    finally:
        folder.call("scancel", job)


def test_rejected_job_shows_slurms_reason(folder: Folder) -> None:
    folder.call(SLURM_FT, "templates", "copy", "any_script")
    out = folder.call(SLURM_FT, "submit", "-p", "nowhere", "--local-run-dir", "any_script.sbatch", code=2)
    assert "Slurm cannot satisfy the request" in out and "partition" in out

"""An unchanged Monarch program on a local allocation, and recovery from a lost worker loop."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.run_folder.event_log import read
from tests.processes.local.running import run_command
from tests.support.rocm_messages import POISON, faulting_program
from tests.support.waiting import STARTUP, wait_until

PROGRAM = Path(__file__).parents[2] / "clusters" / "slurm" / "programs" / "monarch_program.py"

pytestmark = pytest.mark.skipif(
    subprocess.run([sys.executable, "-c", "import monarch.actor, trustme"], capture_output=True).returncode != 0,
    reason="Monarch is not installed here (slurm-ft[monarch])",
)


def run(folder: Path, *arguments: str) -> str:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SLURM_")}
    environment["TMPDIR"] = str(folder)
    argv = [sys.executable, str(PROGRAM), *arguments]
    out = run_command(argv, cwd=folder, env=environment)
    assert out.returncode == 0, out.stderr[-3000:]
    return out.stdout


@pytest.mark.compares
def test_a_monarch_program_runs_unchanged_and_a_lost_worker_loop_is_replaced(tmp_path: Path) -> None:
    assert run(tmp_path).startswith("[(0, ")
    out = run(tmp_path, "2", "1")
    assert "lost slot 1 on local1 is lost: rank 0 was killed by SIGKILL" in out
    assert "replaced on local1" in out
    assert out.count("all placed [") == 2
    wait_until(lambda: not _remaining_workers(str(tmp_path)), STARTUP, "no worker loop is left")


def _remaining_workers(marker: str) -> list[str]:
    processes = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            text = (entry / "cmdline").read_bytes() + (entry / "environ").read_bytes()
        except OSError:
            continue
        if marker.encode() in text and "pytest" not in text.decode(errors="replace").split("\0")[0]:
            processes.append(text[:200].decode(errors="replace"))
    return [line for line in processes if "slurm_ft.monarch.worker" in line]


def test_monarch_that_was_imported_first_is_refused_with_a_hint(tmp_path: Path) -> None:
    script = "import monarch.actor\nfrom slurm_ft.monarch import SlurmFTJob"
    out = run_command([sys.executable, "-c", script])
    assert "monarch was imported before slurm_ft.monarch" in out.stderr


WRITERS = """
import logging, os, signal, threading, time
from slurm_ft.monarch import SlurmFTJob
from monarch.actor import Actor, endpoint

class Writer(Actor):
    @endpoint
    def write(self, client):
        self.file = open("rows", "w")
        os.kill(client, signal.SIGSTOP)
        time.sleep(12)  # longer than a node may be silent
        os.kill(client, signal.SIGCONT)
        self.file.write("a row")

    @endpoint
    def hang(self):
        time.sleep(600)

warned = threading.Event()
logging.getLogger("slurm_ft.monarch.job").addFilter(lambda record: "Writer" in record.getMessage() and warned.set())
with SlurmFTJob({"writers": 1}, cluster="local", folder="job") as job:
    writers = job.state().writers.spawn_procs(per_host={"gpus": 2}).spawn("writer", Writer)
    writers.slice(gpus=1).hang.broadcast()
    writers.slice(gpus=0).write.call_one(os.getpid()).get()
assert warned.wait(60), "the busy actor is named"
"""


def test_actors_outlast_a_pause_of_the_client_and_finish_their_files(tmp_path: Path) -> None:
    out = run_command([sys.executable, "-c", WRITERS], cwd=tmp_path)
    assert out.returncode == 0, out.stderr[-3000:]
    assert (tmp_path / "rows").read_text() == "a row"


PRELUDE = """
import json, os, pathlib, signal, subprocess, time
os.environ["HYPERACTOR_MESH_SUPERVISION_POLL_FREQUENCY"] = "1s"
from slurm_ft import Budget, Policy
from slurm_ft.errors import LaunchError
from slurm_ft.monarch import JobEnded, SlurmFTJob
import monarch.actor
monarch.actor.unhandled_fault_hook = lambda failure: None

class Writer(monarch.actor.Actor):
    @monarch.actor.endpoint
    def write(self):
        self.file = open("rows", "w")
        self.file.write(json.dumps({name: value[:10] for name, value in os.environ.items()}))

    @monarch.actor.endpoint
    def die(self):
        os.kill(os.getpid(), signal.SIGKILL)

def start(slot):
    return slot.host_mesh.spawn_procs().spawn("writer", Writer)

def save(step):
    pathlib.Path(f"step-{step}").touch()
    return f"step-{step}"

def new_job(size=1, **policy):
    return SlurmFTJob({"writers": size}, cluster="local", folder="job", policy=Policy(**policy))

def await_event(text):
    while text not in pathlib.Path("job/events.jsonl").read_text():
        time.sleep(0.1)
"""


def run_script(folder, script, code=0):
    argv = [sys.executable, "-c", PRELUDE + script]
    out = run_command(argv, cwd=folder)
    assert out.returncode == code, out.stderr[-3000:]
    return out


def events(folder, kind):
    return [event.data for event in read(folder / "job" / "events.jsonl") if event.kind is kind]


@pytest.mark.compares
def test_sigterm_waits_for_a_checkpoint_and_for_the_actors_files(tmp_path):
    script = """
os.environ["MASTER_PORT"] = "1234"
job = new_job()
job.on_save(save, every=2)
start(job.slots[0]).write.call_one().get()
for step in (1, 2, 3):
    job.report(step)
os.kill(os.getpid(), signal.SIGTERM)
try:
    while True:
        job.report(3)
        time.sleep(0.1)
except JobEnded:
    signal.pause()
"""
    run_script(tmp_path, script, -signal.SIGTERM)
    saves = json.loads((tmp_path / "job" / "saved.json").read_text())["saves"]
    assert [save["path"] for save in saves] == [str(tmp_path / "step-2"), str(tmp_path / "step-3")]
    assert [save["complete"] for save in events(tmp_path, Kind.SAVE_ENDED)] == [True]
    assert events(tmp_path, Kind.RUN_ENDED)[0]["code"] == 143
    assert not events(tmp_path, Kind.PROTECTION)
    assert "--no-hooks" not in str(events(tmp_path, Kind.NOTE))
    environ = json.loads((tmp_path / "rows").read_text())
    assert environ["MASTER_PORT"] == "1234"
    assert not {"RANK", "WORLD_SIZE", "SLURM_FT_SOCKET", "TORCHFT_LIGHTHOUSE"} & environ.keys()


def test_a_program_without_on_save_keeps_its_last_minutes_and_its_files(tmp_path):
    script = """
job = new_job()
slot = job.slots[0]
rows = map(json.loads, pathlib.Path("job/events.jsonl").read_text().split("\\n")[:-1])
os.kill(next(row["pid"] for row in rows if row["event"] == "controller_started"), signal.SIGUSR2)
start(slot).write.call_one().get()
subprocess.run(["slurm-ft", "stop", "job"], check=True)
try:
    job.replacement(slot)
except JobEnded as error:
    raise SystemExit(error.exit_code)
"""
    out = run_script(tmp_path, script, 143)
    assert [stop["code"] for stop in events(tmp_path, Kind.STOP_REQUESTED)] == [143]
    assert "the job has ended: " in out.stderr
    assert json.loads((tmp_path / "rows").read_text())


@pytest.mark.long
def test_only_a_failed_worker_loop_or_the_program_restarts_a_slot(tmp_path):
    script = """
with new_job() as job:
    slot = job.slots[0]
    try:
        slot.race(start(slot).die.call_one())
    except RuntimeError:
        await_event("an actor of slot 0 (writers) on local0 has failed")
    assert not slot.lost.done()
    slot.host_mesh.shutdown().get()
    slot = job.replacement(slot)
    os.kill(slot.pid, signal.SIGSTOP)
    slot = job.replacement(slot)
    for _ in range(3):
        os.kill(slot.pid, signal.SIGKILL)
        slot = job.replacement(slot)
    slot = job.restart(slot, "it is too slow")
    assert slot.incarnation == 6
    try:
        job.restart(slot, "it is still too slow")
    except LaunchError as error:
        print(error.message)
"""
    out = run_script(tmp_path, script)
    frozen, *others = (failure["what"] for failure in events(tmp_path, Kind.RANK_FAILED))
    assert frozen.startswith("hang: its worker loop has been frozen")
    assert others[:4] == ["rank 0 was killed by SIGKILL"] * 3 + ["an actor failed: it is too slow"]
    assert "the job has ended" in out.stdout


@pytest.mark.long
def test_the_run_of_a_killed_program_does_not_wait_for_its_checkpoint(tmp_path):
    script = """
job = new_job(save_within=600)
job.on_save(save)
start(job.slots[0]).write.call_one().get()
job.save(1)
os.kill(os.getpid(), signal.SIGKILL)
"""
    run_script(tmp_path, script, -signal.SIGKILL)
    assert wait_until(lambda: events(tmp_path, Kind.RUN_ENDED), STARTUP)[0]["code"] == 75
    assert json.loads((tmp_path / "rows").read_text())


@pytest.mark.compares
@pytest.mark.long
def test_a_slot_that_dies_during_a_stop_does_not_cost_the_checkpoint(tmp_path):
    script = """
def save_without_first(step):
    os.kill(first.pid, signal.SIGKILL)
    first.lost.result(30)
    return save(step)

with new_job(2) as job:
    job.on_save(save_without_first)
    first, second = job.slots
    subprocess.run(["slurm-ft", "stop", "--no-wait", "job"], check=True)
    while True:
        job.report(3)
        time.sleep(0.1)
"""
    assert "JobEnded" in run_script(tmp_path, script, 1).stderr
    assert [(save["complete"], save["step"]) for save in events(tmp_path, Kind.SAVE_ENDED)] == [(True, 3)]


@pytest.mark.long
def test_a_slow_crash_loop_exhausts_the_budget(tmp_path):
    script = """
with new_job(in_place=Budget(2, 0.1), step=Budget(0, 1)) as job:
    slot = job.slots[0]
    for _ in range(6):
        job.report(7)
        start(slot).write.call_one().get()
        await_event("progressed")
        slot = job.restart(slot, "out of memory")
"""
    assert "restart budget exhausted" in run_script(tmp_path, script, 1).stderr
    assert len(events(tmp_path, Kind.RANK_FAILED)) == 3
    assert (tmp_path / "rows").read_text() == "", "an orderly stop of one slot would fail the actors of others"


@pytest.mark.compares
@pytest.mark.long
def test_the_example_of_the_guide(tmp_path):
    page = Path(__file__).parents[3] / "docs" / "monarch.md"
    (example,) = re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)
    example = example.replace('{"counters": 1}', '{"counters": 1}, cluster="local", folder="job"')
    assert subprocess.check_output([sys.executable, "-c", example], cwd=tmp_path, text=True, timeout=STARTUP) == "100\n"
    assert sorted(file.name for file in tmp_path.glob("job/step-*")) == ["step-100", "step-90"]


@pytest.mark.long
def test_actors_that_an_actor_has_spawned_finish_their_files_at_the_exit(tmp_path):
    script = """
class Child(monarch.actor.Actor):
    def __init__(self):
        self.file = open(f"child-{os.getpid()}", "w")

    def __cleanup__(self, error):
        time.sleep(2)
        self.file.write("a row")

class Owner(monarch.actor.Actor):
    @monarch.actor.endpoint
    def spawn(self, hosts):
        self.children = hosts.spawn_procs().spawn("child", Child)
        self.children.initialized.get()

state = SlurmFTJob({"owner": 1, "children": 3}, cluster="local", folder="job").state()
state.owner.spawn_procs().spawn("owner", Owner).spawn.call_one(state.children).get()
"""
    run_script(tmp_path, script)
    assert [file.read_text() for file in tmp_path.glob("child-*")] == ["a row"] * 3
    assert events(tmp_path, Kind.RUN_ENDED)[0]["code"] == 0


def test_spare_replaces_the_node_of_an_actor_with_an_ecc_error(tmp_path):
    script = f"""
class Faulty(monarch.actor.Actor):
    @monarch.actor.endpoint
    def compute(self):
        exec({faulting_program(POISON)!r}, dict())

with SlurmFTJob(dict(trainers=1), spares=1, cluster="local", folder="job") as job:
    slot = job.slots[0]
    try:
        slot.host_mesh.spawn_procs().spawn("faulty", Faulty).compute.call_one().get()
    except Exception as error:
        job.restart(slot, error)
"""
    run_script(tmp_path, script)
    assert [event["bad"] for event in events(tmp_path, Kind.HOST_REPLACED)] == ["local0"]
    assert "in launch_kernel" in Path(events(tmp_path, Kind.RANK_FAILED)[0]["log"]).read_text()

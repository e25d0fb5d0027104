"""A job step that loses its srun client keeps running, and its exit is still detected."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from slurm_ft.launch.base import Ended, JobAllocation, StepRequest
from slurm_ft.launch.detached import detach_srun
from slurm_ft.launch.process import WatchedProcess
from slurm_ft.launch.slurm import srun
from slurm_ft.launch.slurm.srun import SrunStep, StepListing
from slurm_ft.launch.slurm.srun_command import head_argv
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import Done, StepView, Unknown, Unreachable
from tests.support.waiting import until, wait_until


class Slurm:
    """A fake SlurmClient that records its calls. `listed=None` makes it unreachable."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, listed: dict[str, str] | None) -> None:
        self.listed = listed
        self.calls = list[str]()
        self.signals: list[tuple[str, int, signal.Signals]] = []
        monkeypatch.setattr(srun, "FIRST_POLL_DELAYS", (0.0, 0.01))

    def steps(self, job_id: str) -> list[StepView] | Unknown | Unreachable:
        self.calls.append("squeue")
        if self.listed is None:
            return Unreachable("Socket timed out")
        return [StepView(step_id, name, "node1") for step_id, name in self.listed.items()]

    def signal_step(self, job_id: str, step_id: int, number: signal.Signals) -> Done:
        self.calls.append("scancel")
        self.signals.append((job_id, step_id, number))
        self.listed = {}
        return Done()


LISTED = {"12.3": "sft-r0-s1", "12.4": "sft-r1-s1", "12.batch": "batch"}


Scenario = Callable[[SrunStep, Slurm], Awaitable[None]]


def detached(
    folder: Path, monkeypatch: pytest.MonkeyPatch, listed: dict[str, str] | None, scenario: Scenario
) -> tuple[Ended, Slurm]:
    """Kills a job step's client, runs `scenario`, and returns the job step's result."""

    async def main() -> Ended:
        client = subprocess.Popen(["sleep", "60"])
        listing = StepListing("12", slurm)  # type: ignore[arg-type]
        step = SrunStep(StepRequest(RunPaths(folder), 0, 1, ("node1",)), listing, WatchedProcess(client.pid, client))
        waiting = asyncio.ensure_future(step.wait())
        client.kill()
        async with asyncio.timeout(10):
            await scenario(step, slurm)
            return await waiting

    slurm = Slurm(monkeypatch, listed)
    return asyncio.run(main()), slurm


async def _wait_for_poll(step: SrunStep, slurm: Slurm) -> None:
    await until(lambda: slurm.calls.count("squeue") >= 1)
    await asyncio.sleep(0.05)
    assert "scancel" not in slurm.calls


def test_detached_step_runs_until_its_agents_exit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(step: SrunStep, slurm: Slurm) -> None:
        await _wait_for_poll(step, slurm)
        step.mark_agents_exited()

    ended, slurm = detached(tmp_path, monkeypatch, LISTED, scenario)
    assert ended == Ended(None, "the job step's agents exited")
    assert "scancel" not in slurm.calls


@pytest.mark.parametrize("deliberate", [False, True])
def test_lost_client_is_logged_unless_the_step_was_killed(tmp_path: Path, monkeypatch, caplog, deliberate) -> None:
    async def scenario(step: SrunStep, slurm: Slurm) -> None:
        if not deliberate:
            await _wait_for_poll(step, slurm)
        await step.kill()

    with caplog.at_level("INFO", srun.log.name):
        detached(tmp_path, monkeypatch, LISTED, scenario)
    lost = "sft-r0-s1 keeps running without its srun client, which was killed by SIGKILL"
    assert caplog.messages == ([] if deliberate else [lost])


def test_unreachable_slurm_does_not_end_the_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(step: SrunStep, slurm: Slurm) -> None:
        await _wait_for_poll(step, slurm)
        step.mark_agents_exited()

    assert detached(tmp_path, monkeypatch, None, scenario)[0].what == "the job step's agents exited"


def test_step_that_died_with_its_client_is_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(step: SrunStep, slurm: Slurm) -> None:
        pass

    ended, _ = detached(tmp_path, monkeypatch, {"12.4": "sft-r1-s1"}, scenario)
    assert ended == Ended(None, "Slurm no longer lists the job step, whose srun was killed by SIGKILL")


def test_kill_cancels_by_id_and_waits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(step: SrunStep, slurm: Slurm) -> None:
        await _wait_for_poll(step, slurm)
        await step.kill()

    ended, slurm = detached(tmp_path, monkeypatch, LISTED, scenario)
    assert ended == Ended(None, "the job step was cancelled")
    assert set(slurm.signals) == {("12", 3, signal.SIGKILL)} and slurm.calls[-1] == "squeue"


def test_kill_does_not_wait_for_unreachable_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Slurm keeps listing the job steps of a dead node."""
    monkeypatch.setattr(srun, "CANCEL_TIMEOUT", 60.0)
    monkeypatch.setattr(Slurm, "signal_step", lambda *_: Done())

    async def scenario(step: SrunStep, slurm: Slurm) -> None:
        await step.kill(unreachable=True)

    assert detached(tmp_path, monkeypatch, LISTED, scenario)[0] == Ended(None, "the job step was cancelled")


def test_many_steps_ask_slurm_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def ask() -> list[list[str] | None]:
        listing = StepListing("12", slurm)  # type: ignore[arg-type]
        return await asyncio.gather(*(listing.ids(f"sft-r{number}-s1", 0.5) for number in range(50)))

    slurm = Slurm(monkeypatch, LISTED)
    assert asyncio.run(ask())[:3] == [["12.3"], ["12.4"], []]
    assert slurm.calls == ["squeue"]


@pytest.mark.parametrize(
    ("code", "message", "unanswered"),
    [
        (97, "srun: error: Unable to confirm allocation for job 1: Unable to contact slurm controller", True),
        (97, "srun: error: Unable to create step for job 1: Socket timed out on send/recv operation", True),
        (97, "srun: error: Unable to create step for job 1: Requested node configuration is not available", False),
        (1, "srun: error: Unable to contact slurm controller", False),
    ],
)
def test_srun_failure_from_unreachable_slurm_is_flagged(
    tmp_path: Path, code: int, message: str, unanswered: bool
) -> None:
    request = StepRequest(RunPaths(tmp_path), 0, 1, ("node1",))
    request.log.parent.mkdir(parents=True)
    request.log.write_text(f"{message}\nsrun: Check SLURM_JOB_ID environment variable. Expired or invalid job 1\n")

    async def main() -> Ended:
        client = subprocess.Popen(["sh", "-c", f"exit {code}"])
        return await SrunStep(request, StepListing("1"), WatchedProcess(client.pid, client)).wait()

    assert asyncio.run(main()).unanswered is unanswered


def test_an_srun_that_ended_leaves_no_thread(tmp_path: Path) -> None:
    request = StepRequest(RunPaths(tmp_path), 0, 1, ("node1",))

    async def main() -> Ended:
        client = subprocess.Popen(["sh", "-c", "exit 1"])
        return await SrunStep(request, StepListing("1"), WatchedProcess(client.pid, client)).wait()

    assert asyncio.run(main()).code == 1
    wait_until(lambda: not any(thread.name == "srun log" for thread in threading.enumerate()))


GUARDED = """
import os, sys, time
r, w = os.pipe()
if os.fork() == 0:
    os.close(w)
    os.read(r, 1)  # ends when the first process does
    open(sys.argv[1], "w").write("the step was ended")
    os._exit(0)
print("ready", flush=True)
time.sleep(60)
"""


@pytest.mark.parametrize("method", ["detach", "kill"])
def test_detach_keeps_the_watchdog_from_cancelling_the_step(tmp_path: Path, method: str) -> None:
    client = subprocess.Popen([sys.executable, "-c", GUARDED, str(tmp_path / "ended")], stdout=subprocess.PIPE)
    assert client.stdout is not None
    with client.stdout:
        client.stdout.readline()
        if method == "detach":
            detach_srun(client.pid)
            assert client.wait(10) == -signal.SIGKILL
            assert not (tmp_path / "ended").exists()
        else:
            client.kill()
            client.wait(10)
            wait_until(lambda: (tmp_path / "ended").exists())


def test_head_step_gets_all_cpus_and_no_gpus() -> None:
    argv = head_argv("node2", 3, JobAllocation("12", 8, 4), ["python", "-m", "head"])
    options = {"--jobid=12", "--job-name=sft-head-3", "--nodelist=node2", "--nodes=1", "--ntasks=1", "--overlap",
               "--exact", "--mem=0", "--cpus-per-task=8", "--gres=none", "--input=none"}  # fmt: skip
    assert argv[0] == "srun" and options <= set(argv)
    assert argv[-3:] == ["python", "-m", "head"]

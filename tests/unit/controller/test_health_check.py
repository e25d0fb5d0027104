"""Health checks as the agent and the controller run them."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest

from slurm_ft.agent.health_check import find_problem
from slurm_ft.controller.services.spares import SpareWatch
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import HostSpec, Policy, ReplicaSpec, RunSpec
from slurm_ft.core.state import RunState
from slurm_ft.core.transitions import observe
from slurm_ft.launch.base import JobAllocation, Launcher
from slurm_ft.launch.health_check import check_argv, check_environment, check_host, failure_reason
from slurm_ft.launch.local.launcher import LocalLauncher
from slurm_ft.launch.slurm.srun import SrunLauncher
from slurm_ft.launch.slurm.srun_command import step_argv
from slurm_ft.run_folder.paths import RunPaths
from tests.support.processes import lives
from tests.support.waiting import wait_until


def run_check(command: str, seconds: float = 5.0) -> str | None:
    environ = check_environment(os.environ)
    return asyncio.run(check_host(check_argv(command), environ, seconds, retry=True))


@pytest.mark.parametrize(
    ("text", "code", "message"),
    [
        ("warning\n", 0, None),
        ("noise\nERROR: no GPUs\nERROR: no room\n", 1, "no GPUs (and 1 more)"),
        ("first\n\nlast words \n", 3, "last words"),
        ("", 3, "the check exited with code 3"),
        ("ERROR:  nhc:  Health check failed:  no /data\n", 1, "nhc:  Health check failed:  no /data"),
        (
            "CRITICAL - nvidia smi. GPU 2 has ECC errors\nrow_remap check: OK\n",
            2,
            "CRITICAL - nvidia smi. GPU 2 has ECC errors",
        ),
    ],
)
def test_the_reason_is_the_first_error_of_the_checks_output(text: str, code: int, message: str | None) -> None:
    assert failure_reason(text, code) == message


def test_check_finds_slurm_ft_without_it_on_the_path() -> None:
    environ = check_environment({"PATH": "/usr/bin:/bin"})
    assert asyncio.run(check_host(check_argv("slurm-ft --version"), environ, 20.0)) is None
    assert check_environment({})["PATH"].startswith(os.defpath)


def test_hung_check_is_killed_with_its_children(tmp_path: Path) -> None:
    assert run_check(f"sleep 600 & echo $! > {tmp_path}/pid; wait", 2.0) == "the check timed out after 2 s"
    child = int((tmp_path / "pid").read_text())
    wait_until(lambda: not lives(child), what="the check's child is gone")


def test_transient_failure_is_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_check("echo it stays; exit 1", 1.9) == "it stays"
    monkeypatch.setattr("slurm_ft.launch.health_check.RETRY_INTERVAL", 0.01)
    assert run_check(f"test -e {tmp_path}/second || {{ touch {tmp_path}/second; exit 1; }}") is None


def test_earlier_error_is_reported_if_the_retry_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("slurm_ft.launch.health_check.RETRY_INTERVAL", 0.01)
    check = f"test -e {tmp_path}/second && sleep 600; touch {tmp_path}/second; echo ERROR: no GPUs; exit 1"
    assert run_check(check, 3.0) == "no GPUs"


def test_no_retry_without_enough_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first try takes more than half of the timeout, so a second would be killed."""
    monkeypatch.setattr("slurm_ft.launch.health_check.RETRY_INTERVAL", 0.01)
    run_check(f"echo try >> {tmp_path}/tries; sleep 1; echo slow; exit 1", 1.9)
    assert (tmp_path / "tries").read_text() == "try\n"


@pytest.mark.parametrize("first_try", ["sleep 600", "echo ERROR: the check of GPUs timed out after 4 s; exit 1"])
@pytest.mark.parametrize(("second_try", "reason"), [("sleep 0.3", None), ("echo ERROR: ill; exit 1", "ill")])
def test_timeout_is_confirmed_with_more_time(first_try, second_try, reason):
    host = HostSpec(health_check=f'if [ "$SLURM_FT_SECOND_TRY" ]; then {second_try}; else {first_try}; fi')
    spec = RunSpec("run", ReplicaSpec(("true",)), host=host, policy=Policy(agent_timeout=0.5))
    assert asyncio.run(find_problem(spec, "node", recovering=True)) == reason


class Watch:
    """A SpareWatch for which a node is healthy while a file with its name exists."""

    def __init__(self, folder: Path, *spares: str, interval: float = 60.0, keeper: str = "off") -> None:
        self.state = RunState(spares=spares)
        self.seen: list[tuple[Kind, str]] = []
        save_mode = f"echo $SLURM_FT_KEEPER_MODE > {folder}/mode"
        check = f"{save_mode}; test -e {folder}/$SLURM_FT_HOST || {{ echo ERROR: ill; exit 1; }}"
        host = HostSpec(health_check=check, spare_check=interval)
        spec = RunSpec("run", ReplicaSpec(("true",), keeper=keeper), host=host)
        self.watch = SpareWatch(spec, LocalLauncher(), lambda: self.state, self.record)

    def record(self, kind: Kind, host: str, what: str = "") -> None:
        self.seen.append((kind, host))
        self.state = observe(self.state, Event(1.0, kind, None, {"host": host, "what": what}))

    def check(self, host: str) -> dict[str, str]:
        asyncio.run(self.watch.check(host))
        return dict(self.state.unhealthy)


def test_only_changes_in_spare_health_are_recorded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "s1").touch()
    watch = Watch(tmp_path, "s1", "s2")
    assert watch.check("s1") == {}
    assert watch.check("s2") == watch.check("s2") == {"s2": "ill"}
    (tmp_path / "s2").touch()
    assert watch.check("s2") == {}
    assert watch.seen == [(Kind.HOST_UNFIT, "s2"), (Kind.HOST_FIT, "s2")]


def test_spare_check_gets_the_keeper_mode(tmp_path: Path) -> None:
    """A lost node that returns as a spare still runs its keeper."""
    Watch(tmp_path, "s1", keeper="live").check("s1")
    assert (tmp_path / "mode").read_text() == "live\n"


def test_unreachable_slurm_does_not_make_a_spare_unhealthy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    watch = Watch(tmp_path, "s1")
    lost = "Unable to contact slurm controller (connect failure)"
    message = ""

    async def run_check(*_: object) -> str:
        return message

    monkeypatch.setattr("slurm_ft.controller.services.spares.check_host", run_check)
    for message, unhealthy in ((f"srun: error: {lost}", {}), (lost, {"s1": lost})):  # noqa: B007 - `fault` reads it
        assert watch.check("s1") == unhealthy


def test_result_is_ignored_for_a_spare_taken_during_the_check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert Watch(tmp_path).check("s1") == {}


def test_interval_of_zero_disables_spare_checks(tmp_path: Path) -> None:
    watch = Watch(tmp_path, "s1", interval=0)
    asyncio.run(watch.watch.run())
    assert watch.seen == []


ALLOCATION = JobAllocation("7", 56, 8, ("--gpu-bind=none",))


def test_spare_check_is_a_time_limited_job_step_with_gpus() -> None:
    launcher: Launcher = SrunLauncher(ALLOCATION)
    argv, environ = launcher.health_check_command("node5", "slurm-ft check")
    assert argv[0] == "srun" and argv[-3:] == ["/bin/sh", "-c", "slurm-ft check"]
    assert {"--jobid=7", "--nodelist=node5", "--nodes=1", "--gres=gpu:8", "--overlap", "--time=2"} <= set(argv)
    assert environ["SLURM_EXIT_ERROR"] == "97"
    assert JobAllocation("7", 4).gpus == ()


def test_site_srun_options_come_last(tmp_path: Path) -> None:
    from slurm_ft.launch.base import StepRequest

    argv = step_argv(StepRequest(RunPaths(tmp_path), 0, 1, ("a",)), ALLOCATION)
    assert argv[argv.index("--gpu-bind=none") - 1] == "--unbuffered"
    assert argv[argv.index("--gpu-bind=none") + 1] == sys.executable

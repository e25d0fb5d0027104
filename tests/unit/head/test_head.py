"""How the head restarts its children and renews the lease."""

from __future__ import annotations

import asyncio
import errno
import os
import signal
import time
from pathlib import Path

import pytest

from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.errors import LaunchError, RunFailed, TryAgain
from slurm_ft.head import alarm, children, head
from slurm_ft.head.head import Head, HeadLocation
from slurm_ft.run_folder.lease import Claim, Deposed, Lease, read, take
from slurm_ft.run_folder.paths import RunPaths

ADDRESS = "http://127.0.0.1:4567\n"


@pytest.fixture
def paths(tmp_path: Path) -> RunPaths:
    paths = RunPaths(tmp_path / "run")
    paths.create()
    paths.secret.mkdir(exist_ok=True)
    return paths


def new_head(paths: RunPaths, warn_in: alarm.WarnIn = lambda: None, silence: float = 0.0) -> Head:
    claim = Claim(1, "node1", pid=os.getpid(), silence=silence)
    assert take(paths.lease, claim)
    location = HeadLocation("12", ("node1",), "node1", "127.0.0.1")
    return Head(paths, RunSpec("r", ReplicaSpec(("true",)), 1), location, Lease(paths.lease, claim), warn_in)


def test_lighthouse_restart_clears_the_address_and_reuses_the_port(
    paths: RunPaths, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = list[list[str]]()
    monkeypatch.setattr(children.Child, "start", lambda child: started.append(list(child._argv())))
    subject = new_head(paths)
    subject._start_lighthouse()
    subject._lighthouse_address = ADDRESS
    paths.lighthouse.write_text(ADDRESS)
    subject._start_lighthouse()
    assert [word for argv in started for word in argv if word.startswith("--port=")] == ["--port=0", "--port=4567"]
    assert (paths.lighthouse.read_text(), subject._lighthouse_address) == ("", "")


def test_lighthouse_is_restarted_until_the_head_is_deposed(paths: RunPaths, monkeypatch: pytest.MonkeyPatch) -> None:
    starts = list[int]()

    def argv(*_: object) -> list[str]:
        starts.append(len(starts))
        if len(starts) == 3:
            assert take(paths.lease, Claim(2, "node2"))
        return ["true"]

    async def scenario() -> None:
        subject = new_head(paths)
        subject._start_lighthouse()
        await subject._supervise_lighthouse()

    monkeypatch.setattr(head, "_lighthouse_argv", argv)
    asyncio.run(scenario())
    assert len(starts) == 3


def test_deposed_head_does_not_clear_the_lighthouse_address(paths: RunPaths) -> None:
    subject = new_head(paths)
    paths.lighthouse.write_text(ADDRESS)
    assert take(paths.lease, Claim(2, "node2"))
    with pytest.raises(Deposed):
        subject._start_lighthouse()
    assert paths.lighthouse.read_text() == ADDRESS


@pytest.mark.parametrize(
    ("content", "expected"), [(None, ADDRESS), ("http://127.0.0.9:1\n", ADDRESS), (ADDRESS, ADDRESS), ("", "")]
)
def test_missing_or_overwritten_address_is_restored(paths: RunPaths, content: str | None, expected: str) -> None:
    subject = new_head(paths)
    subject._lighthouse_address = ADDRESS
    if content is not None:
        paths.lighthouse.write_text(content)
    assert not subject._maintain_lease()
    assert paths.lighthouse.read_text() == expected


def test_time_limit_query_is_retried(paths: RunPaths, monkeypatch: pytest.MonkeyPatch) -> None:
    answers = [TryAgain("busy"), 0.0]

    def warn_in() -> float | None:
        answer = answers.pop(0)
        if isinstance(answer, TryAgain):
            raise answer
        return answer

    monkeypatch.setattr(alarm, "SLURM_RETRY_INTERVAL", 0.0)
    subject = new_head(paths, warn_in)
    asyncio.run(subject._warn_before_time_limit())
    assert (answers, subject._stop_signal) == ([], signal.SIGUSR2)


# --- the controller ---------------------------------------------------------------------------------------------

DONE = "printf 3 > /proc/self/fd/{fd}; exit 3"
"""A controller that reports exit code 3 for the run."""


@pytest.fixture
def controllers(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Shell commands that run in place of the next controllers, in order."""
    scripts = list[str]()

    def argv(paths: RunPaths, location: HeadLocation, epoch: int, result_fd: int) -> list[str]:
        return ["/bin/sh", "-c", scripts.pop(0).format(fd=result_fd)]

    monkeypatch.setattr(head, "_controller_argv", argv)
    monkeypatch.setattr(children, "MAX_BACKOFF", 0.0)
    monkeypatch.setattr(head, "RENEW", 0.0)
    return scripts


@pytest.mark.parametrize("code", [1, 2, 97, 0, 70])
def test_restarted_controller_that_exits_is_restarted(paths: RunPaths, controllers: list[str], code: int) -> None:
    """The run folder may be briefly unavailable, and Python exits with 1 when it cannot read a module."""
    controllers += ["kill -KILL $$", f"exit {code}", DONE]
    assert asyncio.run(new_head(paths)._supervise_controller()) == 3
    assert not controllers


def test_first_controller_after_a_failover_is_restarted(paths: RunPaths, controllers: list[str]) -> None:
    controllers += ["exit 2", DONE]
    assert asyncio.run(new_head(paths, silence=10.0)._supervise_controller()) == 3


def test_controller_that_held_the_lease_is_restarted(paths: RunPaths, controllers: list[str]) -> None:
    subject = new_head(paths)
    Lease.share(paths.lease, 1).renew()
    controllers += ["exit 97", DONE]
    assert asyncio.run(subject._supervise_controller()) == 3


@pytest.mark.parametrize("code", [2, 97])
def test_startup_error_ends_the_run_with_its_code(paths: RunPaths, controllers: list[str], code: int) -> None:
    controllers += [f"exit {code}"]
    assert asyncio.run(new_head(paths)._supervise_controller()) == code


@pytest.mark.parametrize("code", [head.EXIT_CRASHED, head.EXIT_DEPOSED])
def test_a_run_may_end_with_any_code(paths: RunPaths, controllers: list[str], code: int) -> None:
    controllers += [f"printf {code} > /proc/self/fd/{{fd}}; exit {code}"]
    assert asyncio.run(new_head(paths)._supervise_controller()) == code


def test_deposed_controller_does_not_end_the_run(paths: RunPaths, controllers: list[str]) -> None:
    controllers += [f"exit {head.EXIT_DEPOSED}"]
    with pytest.raises(Deposed):
        asyncio.run(new_head(paths)._supervise_controller())


def test_controller_crash_loop_fails_the_run(paths: RunPaths, controllers: list[str]) -> None:
    controllers += ["exit 70"] * (children.MAX_CRASHES + 2)
    with pytest.raises(RunFailed, match="crash loop"):
        asyncio.run(new_head(paths)._supervise_controller())
    assert len(controllers) == 1


def test_controller_restarts_back_off(
    paths: RunPaths,
) -> None:
    child = new_head(paths)._controller
    pauses = [child.backoff for _ in range(children.MAX_CRASHES) if child.may_restart()]
    assert pauses == [0.0, 1.0, 2.0, 4.0, 4.0]


def failing(monkeypatch: pytest.MonkeyPatch, *fails: bool) -> None:
    """Makes each start of a child raise an I/O error or succeed, according to `fails`."""
    left = list(fails)
    start = children.Child.start

    def tried(child: children.Child) -> None:
        if left.pop(0):
            raise OSError(5, "Input/output error")
        start(child)

    monkeypatch.setattr(children.Child, "start", tried)


def test_failed_restart_is_retried(
    paths: RunPaths, controllers: list[str], monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    failing(monkeypatch, False, True, True, False)
    controllers += ["exit 70", DONE]
    assert asyncio.run(new_head(paths)._supervise_controller()) == 3
    assert capfd.readouterr().err.count("cannot be started yet: [Errno 5]") == 2


def test_failed_first_start_ends_the_run(
    paths: RunPaths, controllers: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    failing(monkeypatch, True)
    with pytest.raises(LaunchError, match="Input/output error"):
        asyncio.run(new_head(paths)._supervise_controller())


def test_failed_restart_is_not_retried_after_a_stop_signal(
    paths: RunPaths, controllers: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    failing(monkeypatch, False, True)
    controllers += ["exit 70"]
    subject = new_head(paths)
    subject._stop_signal = signal.SIGTERM
    with pytest.raises(LaunchError):
        asyncio.run(subject._supervise_controller())


def spawned(subject: Head) -> None:
    subject._controller.watched = object()  # type: ignore[assignment]  # a process that is starting
    subject._controller.started = time.monotonic()


def test_the_lease_is_renewed_until_the_controller_does_so_itself(paths: RunPaths) -> None:
    """A controller takes seconds to start, which must not trigger a failover."""
    subject = new_head(paths)
    spawned(subject)
    for beat in (1, 2, 3):
        assert not subject._maintain_lease()
        assert read(paths.lease, 1).beat == beat
    controller_lease = Lease.share(paths.lease, 1)
    controller_lease.renew()
    for _ in range(2):
        assert not subject._maintain_lease()
        assert read(paths.lease, 1).beat == controller_lease.claim.beat


def test_head_distinguishes_controller_renewals_from_its_own(paths: RunPaths) -> None:
    """Both increment the counter once a second."""
    subject = new_head(paths)
    spawned(subject)
    controller_lease = Lease.share(paths.lease, 1)
    controller_lease.renew()
    subject._lease.renew()  # races with the controller's first renewal
    for _ in range(2):
        assert not subject._maintain_lease()
        controller_lease.renew()
    assert subject._renewer is head.Renewer.CONTROLLER


def test_head_stops_renewing_if_the_controller_starts_too_slowly(
    paths: RunPaths, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(head, "CONTROLLER_START_TIMEOUT", -1.0)
    subject = new_head(paths)
    spawned(subject)
    assert not subject._maintain_lease()
    assert read(paths.lease, 1).beat == 0


@pytest.mark.parametrize(("needed", "seconds"), [("", 10_000), ("660", 9_400), ("50000", 5_000)])
def test_measured_save_time_advances_the_warning(paths: RunPaths, needed: str, seconds: float) -> None:
    subject = new_head(paths)
    started = time.monotonic()
    subject._alarm._due_at = started + 10_000
    paths.save_seconds.write_text(needed)
    assert asyncio.run(subject._alarm._until_warning(started)) == pytest.approx(seconds, abs=100)


def test_controller_restarts_after_a_lack_of_descriptors(tmp_path, monkeypatch):
    def no_pipe():
        raise OSError(errno.ENFILE, "Too many open files in system")

    codes = [b"75", b"93"]
    monkeypatch.setattr(children.Child, "start", lambda self: os.write(self._pass_fds[0], codes.pop(0)))
    controller = children.ControllerChild(lambda pipe: [], tmp_path / "log")
    controller.start()
    with monkeypatch.context() as patch, pytest.raises(OSError, match="Too many"):
        patch.setattr(os, "pipe", no_pipe)
        controller.start()
    controller.start()
    assert controller.run_ended() == 93

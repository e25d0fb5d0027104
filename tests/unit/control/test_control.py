import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from time import time as now
from typing import Any

import pytest

from slurm_ft.control import cancellation
from slurm_ft.control import commands as control
from slurm_ft.control.cancellation import Cancellation
from slurm_ft.control.commands import POLL_SECONDS, Deadline
from slurm_ft.core import notes
from slurm_ft.core.events import Event, Kind
from slurm_ft.errors import RunFailed, RunFolderError, TryAgain, UsageError
from slurm_ft.launch.base import Session
from slurm_ft.observe import runs
from slurm_ft.observe.status import RunStatus
from slurm_ft.observe.watch import RunWatch
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm import client
from slurm_ft.util.files import write_json
from tests.support.histories import T0, History, failed_run, write_run


class FakeClock:
    """Fake clock that advances only in `wait`, and runs one of `steps` on each call."""

    def __init__(self, *steps: Callable[[], object]) -> None:
        self.now = 0.0
        self._steps = list(steps)

    def wait(self, seconds: float) -> None:
        self.now += seconds
        if self._steps:
            self._steps.pop(0)()

    def deadline(self, seconds: float) -> Deadline:
        return Deadline(seconds, self.wait, lambda: self.now)


@pytest.fixture(autouse=True)
def no_slurm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client.SlurmClient, "queue", lambda *_: client.Unreachable("timeout"))


def append(paths: RunPaths, *events: Event) -> None:
    with paths.events.open("a") as file:
        file.writelines(event.to_line() for event in events)


@pytest.fixture
def paths(tmp_path: Path) -> RunPaths:
    return write_run(tmp_path / "r", History(2).launch(0.1, 0).ranks(0.5, 0).sorted())


def respond(paths: RunPaths, error: str = "") -> Callable[[], None]:
    """Returns a function that deletes the pending request and responds, as the controller does."""

    def act() -> None:
        (path,) = paths.control.glob("*.json")
        value = json.loads(path.read_text())
        path.unlink()
        data = {name: value[name] for name in ("id", "rank", "kind")} | {"error": error}
        append(paths, Event(T0 + 2, Kind.INJECTED, value["replica"], data))

    return act


def test_inject_writes_a_request_and_waits_for_the_response(paths: RunPaths) -> None:
    time = FakeClock(respond(paths))
    request = control.injection_request(1, 0, "exit:3")
    assert {name: request[name] for name in ("type", "replica", "rank", "kind")} == {
        "type": "inject", "replica": 1, "rank": 0, "kind": "exit:3",
    }  # fmt: skip
    control.inject(paths, request, RunWatch(paths), time.deadline(10))
    assert time.now < 1


def test_response_to_another_request_is_ignored(paths: RunPaths) -> None:
    other = Event(T0 + 1, Kind.INJECTED, 0, {"id": "other", "rank": 0, "kind": "kill", "error": "no"})
    time = FakeClock(lambda: append(paths, other), respond(paths))
    control.inject(paths, control.injection_request(0, 0, "kill"), RunWatch(paths), time.deadline(10))


def test_rejection_raises_the_agents_message(paths: RunPaths) -> None:
    with pytest.raises(RunFailed, match="rank 0 is not running"):
        time = FakeClock(respond(paths, "rank 0 is not running"))
        control.inject(paths, control.injection_request(0, 0, "kill"), RunWatch(paths), time.deadline(10))


def test_unanswered_request_is_deleted(paths: RunPaths) -> None:
    with pytest.raises(RunFailed) as caught:
        control.inject(paths, control.injection_request(0, 0, "kill"), RunWatch(paths), FakeClock().deadline(5))
    assert caught.value.exit_code == 1
    assert caught.value.hint
    assert list(paths.control.glob("*")) == []


def test_inject_fails_if_the_run_ends_first(paths: RunPaths) -> None:
    time = FakeClock(lambda: append(paths, Event(T0 + 9, Kind.RUN_ENDED, None, {"code": 0, "why": ""})))
    with pytest.raises(RunFailed, match="ended with exit code 0"):
        control.inject(paths, control.injection_request(0, 0, "kill"), RunWatch(paths), time.deadline(10))


def test_await_step_reads_events_and_the_state_file(paths: RunPaths) -> None:
    commit = History(2).commit(3, 0, 4).events[-1]
    time = FakeClock(lambda: append(paths, commit))
    control.await_step(RunWatch(paths), 0, 4, time.deadline(10))

    time = FakeClock(lambda: write_json(paths.state, {"replicas": [{"id": 0, "step": 7}]}))
    control.await_step(RunWatch(paths), 0, 7, time.deadline(10))
    assert time.now < 1


def test_await_step_without_a_step_waits_for_ranks(paths: RunPaths) -> None:
    time = FakeClock(lambda: append(paths, *History(2).launch(3.0, 1).ranks(4.0, 1).events[1:]))
    control.await_step(RunWatch(paths), 1, None, time.deadline(10))
    assert 0 < time.now < 1
    control.await_step(RunWatch(paths), 0, None, FakeClock().deadline(0))


def test_await_step_timeout_shows_the_current_step(paths: RunPaths) -> None:
    append(paths, History(2).commit(3, 0, 4).events[-1])
    with pytest.raises(RunFailed, match="did not reach training step 9 in time; it is at step 4"):
        control.await_step(RunWatch(paths), 0, 9, FakeClock().deadline(5))


def test_unknown_replica_is_a_usage_error(paths: RunPaths) -> None:
    with pytest.raises(UsageError, match="no replica 2"):
        control.await_step(RunWatch(paths), 2, None, FakeClock().deadline(0))


def test_await_step_fails_for_an_ended_run(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "x", failed_run())
    with pytest.raises(RunFailed, match="has ended with exit code 1"):
        control.await_step(RunWatch(paths), 0, 100, FakeClock().deadline(5))


def test_await_run_waits_for_the_run_folder(tmp_path: Path) -> None:
    time = FakeClock(lambda: None, lambda: write_run(tmp_path / "titan-1", []))
    assert control.await_run("titan-1", str(tmp_path), time.deadline(5)).root.name == "titan-1"
    with pytest.raises(RunFolderError):
        control.await_run("other", str(tmp_path), FakeClock().deadline(5))


def test_stop_and_status_say_why_the_run_does_not_end(paths: RunPaths) -> None:
    append(paths, Event(T0 + 8, Kind.NOTE, None, dict(notes.state_held("make room"))))
    assert runs.read(paths, T0 + 8).status.stalls == ("make room",)
    time = FakeClock(lambda: append(paths, Event(T0 + 9, Kind.RUN_ENDED, None, {"code": 143, "why": "asked"})))
    said: list[str] = []
    assert control.await_end(paths, lambda: False, time.wait, said.append) == 143
    assert said == ["make room"]
    assert runs.read(paths, T0 + 9).status.stalls == ()


def test_stop_and_await_end(paths: RunPaths) -> None:
    control.stop(paths)
    assert paths.stop.exists()
    time = FakeClock(lambda: append(paths, Event(T0 + 9, Kind.RUN_ENDED, None, {"code": 143, "why": "asked"})))
    assert control.await_end(paths, lambda: False, time.wait) == 143
    assert control.await_end(write_run(paths.root / "y", []), lambda: True) is None


# --- cancel --------------------------------------------------------------------------------------------------


HEAD = """
import sys, time
from pathlib import Path
from slurm_ft.run_folder import lease
held = lease.acquire(Path(sys.argv[1]), "here", "L1")
print("ready", flush=True)
time.sleep(60)
"""


@pytest.fixture
def head(paths: RunPaths) -> Any:
    """A process that holds the run's lease, as a head does."""
    argv = [sys.executable, "-c", HEAD, str(paths.lease), "slurm_ft"]
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        yield process
        process.kill()


LOCAL = RunStatus(T0, cluster="local", job_id="L1", started=T0)


def test_cancel_sends_sigterm_to_a_local_head(paths: RunPaths, head: subprocess.Popen[bytes]) -> None:
    plan = cancellation.plan_cancel(paths, LOCAL)
    assert str(plan) == f"kill -TERM {head.pid}"
    assert "sent SIGTERM" in cancellation.cancel(paths, plan)
    assert head.wait(10) == -signal.SIGTERM


def test_cancel_does_not_signal_a_reused_pid(paths: RunPaths) -> None:
    lease.take(paths.lease, lease.Claim(1, "elsewhere", "another", os.getpid(), "L1"))
    with pytest.raises(UsageError) as caught:
        cancellation.plan_cancel(paths, LOCAL)
    assert "elsewhere" in caught.value.hint
    assert cancellation.cancel(paths, Cancellation(pid=os.getpid())) == "the run's head process has already exited"


def test_cancel_fails_after_the_lease_is_released(paths: RunPaths) -> None:
    lease.take(paths.lease, lease.Claim(1, "here", lease.machine(), os.getpid(), "L1", ended=0))
    with pytest.raises(RunFailed, match="no live head process"):
        cancellation.plan_cancel(paths, LOCAL)


def test_cancel_fails_with_an_empty_lease_file(paths: RunPaths) -> None:
    paths.lease.mkdir()
    (paths.lease / "1").touch()
    with pytest.raises(RunFailed, match="does not name a process"):
        cancellation.plan_cancel(paths, LOCAL)


def test_cancel_uses_scancel_on_slurm(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "titan-4711", [])
    assert cancellation.plan_cancel(paths, RunStatus(T0, cluster="slurm", job_id="12")).argv == ["scancel", "12"]
    assert cancellation.plan_cancel(paths, RunStatus(None, cluster="slurm")).argv == ["scancel", "4711"]
    Session("s", "12", ("a",), task="10_2").write(paths)
    assert cancellation.plan_cancel(paths, RunStatus(T0, cluster="slurm", job_id="12")).argv == ["scancel", "10_2"]
    with pytest.raises(RunFailed, match="not known"):
        cancellation.plan_cancel(write_run(tmp_path / "mine", []), RunStatus(None, cluster="slurm"))


def test_cancel_on_kubernetes_suggests_kubectl(paths: RunPaths) -> None:
    with pytest.raises(UsageError) as caught:
        cancellation.plan_cancel(paths, RunStatus(T0, cluster="kubernetes", job_id="train-1"))
    assert "kubectl delete job train-1" in caught.value.hint


def test_chain_is_canceled_from_its_end(tmp_path: Path) -> None:
    """Each job starts when its predecessor ends, even if that was canceled."""
    paths = write_run(tmp_path / "mine", [])
    write_json(paths.chain, {"links": ["12", "13", "14"]})
    assert cancellation.plan_cancel(paths, RunStatus(None, cluster="slurm")).jobs == ("14", "13", "12")
    assert cancellation.plan_cancel(paths, RunStatus(T0, cluster="slurm", job_id="13")).jobs == ("14", "13")


@pytest.mark.parametrize(
    ("again", "code", "job"),
    [({"after": "12", "job_id": "12", "how": ""}, 75, "12"), (None, 1, "13"), (None, 0, None), (None, 93, None)],
)
def test_pending_job_without_a_response_from_slurm(
    tmp_path: Path, again: dict[str, str] | None, code: int, job: str | None
) -> None:
    paths = write_run(tmp_path / "mine", [])
    write_json(paths.chain, {"links": ["12", "13"]})
    if again:
        write_json(paths.again, again)
    assert (
        control.pending_job(paths, RunStatus(T0, cluster="slurm", job_id="12", ended=code, queue_error="timeout"))
        == job
    )
    assert control.pending_job(paths, RunStatus(T0, cluster="slurm", job_id="12")) is None


ENDED = {"t": T0, "started": T0, "job_id": "12", "cluster": "slurm", "ended": 75, "replicas": []}


def take_lease(paths: RunPaths, epoch: int, job_id: str) -> lease.Lease:
    claim = lease.Claim(epoch, "here", "another machine", 1, job_id)
    assert lease.take(paths.lease, claim)
    return lease.Lease(paths.lease, claim)


def test_await_settled_waits_for_the_head_to_exit(paths: RunPaths) -> None:
    """The head may be about to requeue the job."""
    write_json(paths.state, ENDED)
    with closing(take_lease(paths, 1, "12")) as head:
        time = FakeClock(
            lambda: write_json(paths.again, {"after": "12", "job_id": "12", "how": ""}), lambda: head.release(75)
        )
        status = control.await_settled(paths, time.deadline(60))
    assert time.now > POLL_SECONDS  # it has waited for both
    assert (status.ended, control.pending_job(paths, status)) == (75, "12")


def test_await_settled_returns_the_next_job(paths: RunPaths) -> None:
    write_json(paths.state, ENDED)
    begun = {key: value for key, value in ENDED.items() if key != "ended"} | {"t": now(), "job_id": "13"}
    with closing(take_lease(paths, 1, "13")):
        status = control.await_settled(paths, FakeClock(lambda: write_json(paths.state, begun)).deadline(60))
    assert (status.ended, status.job_id) == (None, "13")


def test_await_settled_falls_back_to_the_lease_holders_job(paths: RunPaths) -> None:
    write_json(paths.state, ENDED)
    with closing(take_lease(paths, 1, "13")):
        status = control.await_settled(paths, FakeClock().deadline(0))
    assert status.ended is None
    assert cancellation.plan_cancel(paths, status).jobs == ("13",)


def test_stop_works_before_the_run_folder_exists(tmp_path: Path) -> None:
    paths = RunPaths(tmp_path / "runs" / "x-12")
    control.stop(paths)
    assert paths.stop.exists()
    control.clear_stop(paths)  # as a new submission does
    assert not paths.stop.exists()


@pytest.mark.parametrize(
    ("response", "message"), [(client.Done(), "is cancelled"), (client.Unknown("12"), "no longer lists job 12")]
)
def test_scancel_result_is_reported(
    paths: RunPaths, monkeypatch: pytest.MonkeyPatch, response: Any, message: str
) -> None:
    monkeypatch.setattr(client.SlurmClient, "cancel", lambda self, job: response)
    assert message in cancellation.cancel(paths, Cancellation(jobs=("12",)))


def test_canceled_chain_has_no_pending_job(paths: RunPaths, monkeypatch: pytest.MonkeyPatch) -> None:
    write_json(paths.chain, {"links": ["12", "13"]})
    write_json(paths.again, {"after": "12", "job_id": "13", "how": ""})
    ended = RunStatus(T0, cluster="slurm", job_id="12", ended=75, queue_error="timeout")
    assert control.pending_job(paths, ended) == "13"
    monkeypatch.setattr(client.SlurmClient, "cancel", lambda self, job: client.Done())
    cancellation.cancel(paths, cancellation.plan_cancel(paths, ended))
    assert control.pending_job(paths, ended) is None


def test_a_busy_slurm_means_try_again(paths: RunPaths, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client.SlurmClient, "cancel", lambda self, job: client.Unreachable("timed out"))
    with pytest.raises(TryAgain) as caught:
        cancellation.cancel(paths, Cancellation(jobs=("12",)))
    assert caught.value.exit_code == 75

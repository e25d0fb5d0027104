"""A late, canceled or unserializable response must not affect other calls."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from slurm_ft.errors import UsageError
from slurm_ft.mesh import Actor, ProcessMesh, context, endpoint
from slurm_ft.mesh.errors import MeshError
from tests.processes.mesh.conftest import MakeMesh
from tests.support.waiting import STARTUP, wait_until

TIMEOUT = STARTUP


def wait_for(path: str) -> int:
    while not Path(path).exists():
        time.sleep(0.01)
    return int(context().rank["gpu"])


class Unprintable(Exception):
    def __str__(self) -> str:
        raise ValueError("broken __str__")


class Raises(Actor):
    @endpoint
    async def later(self) -> None:
        raise Unprintable

    @endpoint
    def now(self) -> None:
        raise Unprintable


def test_abandoned_stream_does_not_affect_other_calls(make_mesh: MakeMesh, tmp_path: Path) -> None:
    mesh = make_mesh(1, 2)
    go = str(tmp_path / "go")

    async def scenario() -> None:
        stream = mesh.stream(wait_for, go)

        async def read() -> None:
            async for _ in stream:
                pass

        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(read(), 0.2)

    asyncio.run(scenario())
    other = mesh.call(os.getpid)
    Path(go).touch()
    assert len(list(other.get(TIMEOUT).check().values())) == 2
    mesh.restart().get(TIMEOUT).check()
    assert len(list(mesh.call(os.getpid).get(TIMEOUT).check().values())) == 2


def test_canceling_a_stream_ends_iteration(mesh: ProcessMesh) -> None:
    for _ in range(20):
        stream = mesh.stream(os.getpid)
        stream.cancel()
        assert len(list(stream)) <= 4
    assert len(list(mesh.call(os.getpid).get(TIMEOUT).check().values())) == 4


def test_canceling_a_large_response_does_not_corrupt_the_connection(make_mesh: MakeMesh) -> None:
    mesh = make_mesh(1, 1)
    mesh.call(os.getpid).get(TIMEOUT).check()
    for pause in (0.0, 0.01, 0.02, 0.04, 0.08):
        future = mesh.options(limit=1 << 30).call(bytes, 50_000_000)
        time.sleep(pause)
        future.cancel()
    assert len(list(mesh.call(os.getpid).get(TIMEOUT).check().values())) == 1


class CustomError(BaseException):
    pass


class FailingConstructor(Actor):
    def __init__(self) -> None:
        raise CustomError("no actor")

    @endpoint
    async def later(self) -> None: ...

    @endpoint
    def now(self) -> None: ...


@pytest.mark.parametrize("name", ["now", "later"])
def test_endpoints_return_the_constructor_error(mesh: ProcessMesh, name: str) -> None:
    actor: Any = mesh.spawn(f"failing-{name}", FailingConstructor)
    values = getattr(actor, name).call().get(TIMEOUT)
    assert len(values.failed()) == 4 and "the actor's constructor raised: CustomError" in str(values.failed()[0][1])


@pytest.mark.parametrize("name", ["now", "later"])
def test_broadcast_logs_the_constructor_error_in_client_and_worker(
    mesh: ProcessMesh, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    actor: Any = mesh.spawn(f"broadcast-{name}", FailingConstructor)
    getattr(actor, name).broadcast()
    wait_until(lambda: caplog.text.count("the actor's constructor raised: CustomError: no actor") == 4)
    log = mesh.logs().item(replica=0, host=0, gpu=0).read_text()
    assert f"broadcast-{name}.{name} (broadcast) raised" in log and 'raise CustomError("no actor")' in log


@pytest.mark.parametrize("name", ["now", "later"])
def test_exception_with_broken_str_is_reported(mesh: ProcessMesh, name: str) -> None:
    actor: Any = mesh.spawn(f"raises-{name}", Raises)
    values = getattr(actor, name).call().get(TIMEOUT)
    assert [type(error) for _, error in values.failed()] and "Unprintable" in str(next(iter(values.failed()))[1])
    assert len(list(mesh.call(os.getpid).get(TIMEOUT).check().values())) == 4


class Unpicklable:
    def __reduce__(self) -> Any:
        raise Unprintable


def test_pickling_error_with_broken_str_is_reported(mesh: ProcessMesh) -> None:
    values = mesh.call(Unpicklable).get(TIMEOUT)
    assert len(list(values.failed())) == 4
    assert len(list(mesh.call(os.getpid).get(TIMEOUT).check().values())) == 4


def exit_with_live_thread() -> None:
    threading.Thread(target=time.sleep, args=(600,)).start()
    sys.exit(3)


def test_exiting_worker_with_a_live_thread_is_restarted(make_mesh: MakeMesh) -> None:
    mesh = make_mesh(1, 1)
    before = mesh.call(os.getpid).get(TIMEOUT).item()
    with pytest.raises(MeshError):
        mesh.call(exit_with_live_thread).get(TIMEOUT).check()
    wait_until(lambda: list(mesh.states().values()) == ["up"])
    assert mesh.call(os.getpid).get(TIMEOUT).item() != before


@pytest.mark.parametrize("timeout", [timedelta(seconds=5), "5"])
def test_non_numeric_timeout_is_rejected(mesh: ProcessMesh, timeout: Any) -> None:
    with pytest.raises(UsageError, match="timeout is"):
        mesh.options(timeout=timeout)

"""Every process returns its own value or error for each call."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from concurrent.futures import CancelledError, ThreadPoolExecutor
from pathlib import Path

import pytest

from slurm_ft.errors import SpecError, UsageError
from slurm_ft.mesh import (
    Actor,
    ActorError,
    Allocation,
    CallTimeout,
    NotPicklable,
    PayloadTooLarge,
    ProcessMesh,
    ResultError,
    SupervisionError,
    context,
    current_rank,
    endpoint,
)
from tests.processes.mesh.conftest import MakeMesh
from tests.support.waiting import STARTUP, wait_until

TIMEOUT = STARTUP


class Counted:
    """Not an Actor subclass."""


def locate() -> tuple[int, dict[str, int]]:
    return context().rank.index, dict(current_rank())


class Counter(Actor):
    def __init__(self, start: int) -> None:
        self.count = start

    @endpoint
    def add(self, amount: int) -> int:
        self.count += amount
        return self.count

    @endpoint
    async def read(self) -> int:
        return self.count

    @endpoint
    def fail_at(self, gpu: int) -> int:
        if current_rank()["gpu"] == gpu:
            raise ZeroDivisionError("as asked")
        return self.count

    @endpoint
    def note(self, folder: str) -> None:
        Path(folder, str(context().rank.index)).write_text(str(self.count))

    @endpoint
    def hang(self, folder: str) -> None:
        marker = Path(folder, str(context().rank.index))
        try:
            marker.write_text("began")
            time.sleep(600)
        finally:
            marker.write_text("interrupted")

    @endpoint
    async def hang_async(self, folder: str) -> None:
        marker = Path(folder, str(context().rank.index))
        try:
            marker.write_text("began")
            await asyncio.sleep(600)
        finally:
            marker.write_text("interrupted")

    @endpoint
    async def cancel_itself(self) -> None:
        raise asyncio.CancelledError

    @endpoint
    async def leave(self) -> None:
        sys.exit(4)

    def hidden(self) -> None:
        """Not an endpoint."""


def test_results_are_indexed_by_coordinates(mesh: ProcessMesh) -> None:
    values = mesh.call(locate).get(TIMEOUT)
    assert len(values) == 4
    for point, (index, here) in values.items():
        assert mesh.rank(**point) == index
        assert point == mesh.point(index) and dict(point) == here
    assert values.item(host=1, gpu=0) == (2, {"replica": 0, "host": 1, "gpu": 0})
    assert len(set(mesh.call(os.getpid).get(TIMEOUT).values())) == 4


def test_workers_of_a_call_can_use_code_that_was_sent_by_value(mesh: ProcessMesh) -> None:
    def exit_code_of_worker():
        import multiprocessing

        worker = multiprocessing.Process(target=lambda: os._exit(7))
        worker.start()
        worker.join()
        return worker.exitcode

    assert list(mesh.call(exit_code_of_worker).get(TIMEOUT).values()) == [7] * 4


def test_nested_slices_call_their_processes_with_ranks_from_zero(mesh: ProcessMesh) -> None:
    second = mesh.slice(replica=0).slice(host=1)
    assert second.sizes == {"gpu": 2}
    assert list(second.call(locate).get(TIMEOUT).values()) == [(2, {"gpu": 0}), (3, {"gpu": 1})]
    column = mesh.slice(gpu=slice(1, 2)).slice(replica=0, gpu=0)
    assert list(column.call(locate).get(TIMEOUT).values()) == [(1, {"host": 0}), (3, {"host": 1})]
    assert mesh.flatten("rank").slice(rank=slice(0, 4, 3)).call(locate).get(TIMEOUT).item(rank=1) == (3, {"rank": 1})
    cut = mesh.flatten("rank").split(rank=("pp", "tp"), tp=2).rename(pp="stage")
    assert cut.slice(stage=1, tp=0).call_one(locate).get(TIMEOUT)[0] == 2


def test_actor_keeps_state_across_sync_and_async_calls(mesh: ProcessMesh) -> None:
    counter = mesh.spawn("counter", Counter, 10)
    assert list(counter.add.call(5).get(TIMEOUT).values()) == [15] * 4
    assert counter.slice(host=0).slice(replica=0, gpu=1).add.call_one(1).get(TIMEOUT) == 16
    assert list(counter.read.call().get(TIMEOUT).values()) == [15, 16, 15, 15]
    counter.stop()
    with pytest.raises(ActorError, match="was stopped"):
        counter.read.call().get(TIMEOUT).check()


def test_async_endpoint_responds_while_a_sync_one_is_busy(mesh: ProcessMesh, tmp_path: Path) -> None:
    counter = mesh.spawn("counter", Counter, 1)
    one = counter.slice(replica=0, host=0, gpu=0)
    busy = one.hang.call_one(str(tmp_path))
    wait_until(lambda: list(tmp_path.iterdir()))
    assert one.read.call_one().get(TIMEOUT) == 1
    assert not busy.done()
    assert busy.cancel()


def test_exception_includes_traceback_and_coordinates(mesh: ProcessMesh) -> None:
    counter = mesh.spawn("counter", Counter, 7)
    values = counter.fail_at.call(1).get(TIMEOUT)
    assert [(dict(point)["gpu"], value) for point, value in values.ok()] == [(0, 7), (0, 7)]
    (point, error), _ = values.failed()
    assert isinstance(error, ActorError) and isinstance(error.exception, ZeroDivisionError)
    assert point == error.point == mesh.point(1)
    assert "in fail_at" in error.traceback and "as asked" in str(error) and "local0" in str(error)
    assert "worker.py" not in error.traceback
    with pytest.raises(ActorError):
        values.item(host=0, gpu=1)
    with pytest.raises(ActorError):
        list(values.values())
    assert counter.read.call().get(TIMEOUT).check().size == 4  # the actor lives on


def test_constructor_error_reaches_every_caller(mesh: ProcessMesh) -> None:
    counter = mesh.spawn("counter", Counter)
    assert len(counter.initialized.get(TIMEOUT).failed()) == 4
    for _ in range(2):
        (_, error), *_ = counter.add.call(1).get(TIMEOUT).failed()
        assert "the actor's constructor raised: TypeError" in str(error)


class Remote(Exception):
    """Cannot be unpickled, because its `args` do not match its constructor."""

    def __init__(self, one: int, two: int) -> None:
        super().__init__("only one")


def test_unpicklable_exception_keeps_its_message(mesh: ProcessMesh) -> None:
    def fail() -> None:
        raise Remote(1, 2)

    (_, error), *_ = mesh.call(fail).get(TIMEOUT).failed()
    assert isinstance(error, ActorError) and error.exception is None
    assert "Remote: only one" in str(error)


def test_unpicklable_function_raises_in_the_caller(mesh: ProcessMesh) -> None:
    lock = threading.Lock()
    with pytest.raises(NotPicklable, match=r"^guarded\(\) or its arguments cannot be pickled: .*lock"):

        def guarded() -> object:
            return lock

        mesh.call(guarded)
    assert mesh.call(os.getpid).get(TIMEOUT).check()


class FailsToUnpickle:
    """Can be pickled, but raises when it is unpickled."""

    def __reduce__(self) -> object:
        return fail_unpickling, (os.getpid(),)


def fail_unpickling(pid: int) -> FailsToUnpickle:
    raise RuntimeError("not in this process")


@pytest.mark.parametrize(
    ("make", "message"), [(threading.Lock, "cannot be pickled"), (FailsToUnpickle, "cannot be unpickled")]
)
def test_unpicklable_result_fails_only_its_rank(mesh: ProcessMesh, make: type, message: str) -> None:
    values = mesh.call(lambda: make() if current_rank()["gpu"] else "fine").get(TIMEOUT)
    assert [value for _, value in values.ok()] == ["fine", "fine"]
    for _, error in values.failed():
        assert isinstance(error, ResultError) and message in str(error)
    assert len(values.failed()) == 2


def test_size_limit_applies_unless_overridden(mesh: ProcessMesh) -> None:
    large = bytes(17 * 2**20)
    with pytest.raises(PayloadTooLarge, match="more than the limit of 16 MiB") as caught:
        mesh.call(len, large)
    assert "torch.distributed" in caught.value.hint
    one = mesh.slice(replica=0, host=0, gpu=0)
    assert one.options(limit=2**25).call_one(len, large).get(TIMEOUT) == len(large)
    with pytest.raises(ResultError, match="more than the limit of 16 MiB"):
        one.call_one(bytes, len(large)).get(TIMEOUT)
    with pytest.raises(TypeError):
        one.options(size=1)  # type: ignore[call-arg]
    assert one.options(limit=2**25).options(timeout=TIMEOUT).call_one(bytes, len(large)).get(TIMEOUT) == large


def test_call_timeout_keeps_results_and_interrupts_late_ranks(mesh: ProcessMesh, tmp_path: Path) -> None:
    def late(folder: str) -> int:
        if context().rank.index == 3:
            try:
                time.sleep(600)
            finally:
                Path(folder, "freed").touch()
        return context().rank.index

    values = mesh.options(timeout=5).call(late, str(tmp_path)).get(TIMEOUT)
    assert [value for _, value in values.ok()] == [0, 1, 2]
    ((_, error),) = values.failed()
    assert isinstance(error, CallTimeout) and isinstance(error, TimeoutError)
    wait_until((tmp_path / "freed").exists)
    assert mesh.call(os.getpid).get(TIMEOUT).check()


def test_get_can_be_retried_after_a_timeout(mesh: ProcessMesh, tmp_path: Path) -> None:
    def wait_for(file: str) -> str:
        while not os.path.exists(file):
            time.sleep(0.01)
        return "came"

    future = mesh.call(wait_for, str(tmp_path / "go"))
    with pytest.raises(TimeoutError, match="the call is still running"):
        future.get(0.05)
    (tmp_path / "go").touch()
    assert list(future.get(TIMEOUT).values()) == list(future.result().values()) == ["came"] * 4
    assert future.exception() is None and future.done()


@pytest.mark.parametrize("name", ["hang", "hang_async"])
def test_cancel_interrupts_the_workers(mesh: ProcessMesh, tmp_path: Path, name: str) -> None:
    counter = mesh.spawn("counter", Counter, 0)
    future = getattr(counter, name).call(str(tmp_path))
    wait_until(lambda: len(list(tmp_path.iterdir())) == 4)
    queued = counter.add.call(1) if name == "hang" else None
    assert queued is None or queued.cancel()
    assert future.cancel()
    with pytest.raises(CancelledError):
        future.get(TIMEOUT)
    wait_until(lambda: all(file.read_text() == "interrupted" for file in tmp_path.iterdir()))
    assert list(counter.add.call(0).get(TIMEOUT).values()) == [0] * 4  # the canceled queued call did not run
    assert not future.cancel()


class CustomError(BaseException):
    """Not an Exception."""


def test_base_exceptions_are_reported(make_mesh: MakeMesh) -> None:
    def raise_custom() -> None:
        raise CustomError("thing")

    mesh = make_mesh(1, 1)
    counter = mesh.spawn("counter", Counter, 0)
    before = mesh.call(os.getpid).get(TIMEOUT).item()
    ((_, cancelled),) = counter.cancel_itself.call().get(TIMEOUT).failed()
    ((_, custom),) = mesh.call(raise_custom).get(TIMEOUT).failed()
    assert "CancelledError" in str(cancelled) and "CustomError: thing" in str(custom)
    assert mesh.call(os.getpid).get(TIMEOUT).item() == before
    ((_, left),) = counter.leave.call().get(TIMEOUT).failed()
    assert isinstance(left, SupervisionError) and left.failure.code == 4


def test_stream_yields_results_in_arrival_order(mesh: ProcessMesh, tmp_path: Path) -> None:
    def first_is_last(folder: str) -> int:
        me = context().rank.index
        while me == 0 and not os.path.exists(f"{folder}/go"):
            time.sleep(0.01)
        return me

    seen = []
    for arrival in mesh.stream(first_is_last, str(tmp_path)):
        seen.append((arrival.get(), arrival.point))
        if len(seen) == 3:
            (tmp_path / "go").touch()
    assert [value for value, _ in seen][-1] == 0 and sorted(value for value, _ in seen) == [0, 1, 2, 3]
    assert all(mesh.point(value) == point for value, point in seen)


def test_broadcast_choose_and_call_one(mesh: ProcessMesh, tmp_path: Path) -> None:
    counter = mesh.spawn("counter", Counter, 3)
    counter.note.broadcast(str(tmp_path))
    wait_until(lambda: sorted(file.name for file in tmp_path.iterdir()) == ["0", "1", "2", "3"])
    assert {counter.add.choose(0).get(TIMEOUT) for _ in range(8)} == {3}
    assert len({mesh.choose(os.getpid).get(TIMEOUT) for _ in range(64)}) > 1
    with pytest.raises(UsageError, match="one process, but this mesh has 4"):
        counter.add.call_one(1)


def test_broadcast_exceptions_are_logged(mesh: ProcessMesh, caplog: pytest.LogCaptureFixture) -> None:
    counter = mesh.spawn("counter", Counter, 3)
    counter.fail_at.broadcast(0)
    wait_until(lambda: "ZeroDivisionError: as asked" in caplog.text)


def test_unchecked_errors_are_logged(mesh: ProcessMesh, caplog: pytest.LogCaptureFixture) -> None:
    mesh.call(divmod, 1, 0).get(TIMEOUT)
    assert "4 of 4 results of divmod are errors that were never checked" in caplog.text


def test_endpoint_misuse_raises_helpful_errors(mesh: ProcessMesh) -> None:
    counter = mesh.spawn("counter", Counter, 3)
    with pytest.raises(TypeError, match=r"counter\.add\.call"):
        counter.add(1)
    with pytest.raises(AttributeError, match="add, cancel_itself, fail_at, hang"):
        counter.hidden  # noqa: B018
    with pytest.raises(TypeError, match="Counted is not a subclass"):
        mesh.spawn("x", Counted)  # type: ignore[arg-type]


def test_coroutines_and_threads_share_a_mesh(mesh: ProcessMesh) -> None:
    async def many() -> list[int]:
        results = await asyncio.gather(*(mesh.call(abs, -n).as_asyncio() for n in range(50)))
        seen = [arrival.get() async for arrival in mesh.stream(abs, -7)]
        assert seen == [7] * 4
        return [next(iter(values.values())) for values in results]

    assert asyncio.run(many()) == list(range(50))
    with ThreadPoolExecutor(8) as pool:
        results = list(pool.map(lambda n: list(mesh.call(abs, -n).get(TIMEOUT).values()), range(50)))
    assert results == [[n] * 4 for n in range(50)]


def test_forked_child_cannot_use_the_mesh(mesh: ProcessMesh) -> None:
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            mesh.call(os.getpid)
        except UsageError as error:
            code = 7 if "forked child" in error.message else 2
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7
    assert mesh.call(os.getpid).get(TIMEOUT).check()


def test_worker_output_is_logged(mesh: ProcessMesh) -> None:
    mesh.call(lambda: print(f"I am {context().rank.index}")).get(TIMEOUT).check()
    for point, log in mesh.logs().items():
        assert f"I am {point.rank}\n" in log.read_text()


def test_workers_get_torch_rank_variables(mesh: ProcessMesh) -> None:
    names = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")
    values = mesh.call(lambda: [os.environ[name] for name in names]).get(TIMEOUT)
    assert values.item(host=1, gpu=0) == ["2", "0", "4", "2"]


def test_notebook_repr_is_a_table(mesh: ProcessMesh) -> None:
    assert "<td>up</td>" in mesh._repr_html_() and "4 up" in repr(mesh)
    values = mesh.call(locate).get(TIMEOUT)
    assert values._repr_html_().count("<tr>") == 5 and "ValueMesh({replica: 1" in repr(values)


@pytest.mark.long
def test_64_processes_on_8_nodes_respond(make_mesh: MakeMesh) -> None:
    mesh = make_mesh(8, 8, replicas=4)
    assert mesh.sizes == {"replica": 4, "host": 2, "gpu": 8}
    values = mesh.call(locate).get(180)  # 24 interpreters and 64 forks, possibly on two cores
    assert [index for index, _ in values.values()] == list(range(64))
    assert [index for index, _ in mesh.slice(replica=2, gpu=7).call(locate).get(TIMEOUT).values()] == [39, 47]


def test_environment_and_preload_apply(make_mesh: MakeMesh) -> None:
    mesh = make_mesh(1, 1, environment={"COLOUR": "red"}, preload=("colorsys",))
    assert mesh.call(os.getenv, "COLOUR").get(TIMEOUT).item() == "red"
    assert mesh.call(lambda: "colorsys" in sys.modules).get(TIMEOUT).item()
    assert mesh.call(lambda: "zmq" in sys.modules).get(TIMEOUT).item() is False
    mesh.stop()
    with pytest.raises(UsageError, match="was stopped"):
        mesh.call(os.getpid)


def test_concurrent_meshes_are_isolated_and_keep_their_logs(tmp_path: Path) -> None:
    local = Allocation.local(hosts=1)
    with local.processes({"dp": 2, "tp": 1}, folder=tmp_path) as one, local.processes(folder=tmp_path) as other:
        assert one.sizes == {"replica": 1, "host": 1, "dp": 2, "tp": 1}
        one.call(print, "hello").get(TIMEOUT).check()
        seen = [*one.call(os.getpid).get(TIMEOUT).values(), *other.call(os.getpid).get(TIMEOUT).values()]
        assert len(set(seen)) == 3
        log = one.logs().item(dp=1)
    assert log.read_text() == "hello\n"
    assert len(list(tmp_path.iterdir())) == 2 and not list(tmp_path.glob("*/secret"))


@pytest.mark.parametrize(
    ("per_host", "options", "message"),
    [
        ({"gpu": 0}, {}, "dimension gpu has size 0"),
        ({"host": 2}, {}, "reserved dimension name host"),
        ({"gpu": 1}, {"replicas": 0, "spares": -1}, "2 problems"),
        ({"gpu": 1}, {"replicas": 3}, "3 replicas of 1 node need 3 nodes"),
        ({"gpu": 1}, {"spares": 2}, "1 replica of 1 node and 2 spares"),
    ],
)
def test_invalid_shape_is_rejected(per_host: dict[str, int], options: dict[str, int], message: str) -> None:
    with pytest.raises(SpecError, match=message):
        Allocation.local(hosts=2).processes(per_host, **options)


def test_here_reads_the_given_environment():
    environ = {"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "n[1-2]", "SLURM_FT_ADDRESS": "127.0.0.1"}
    allocation = Allocation.here(environ=environ)
    assert (allocation.job_id, allocation.hosts) == ("7", ("n1", "n2"))
    assert allocation.environ == Allocation.here(environ).environ == environ


def test_here_fails_outside_a_slurm_job() -> None:
    with pytest.raises(UsageError, match="no Slurm allocation found") as caught:
        Allocation.here({})
    assert "Allocation.local()" in caught.value.hint

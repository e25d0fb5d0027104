"""A recreated actor serves no call before its hook has restored it, and its peers do not get ahead."""

import asyncio
import os
import queue
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from slurm_ft import Actor, Allocation, endpoint
from slurm_ft.errors import UsageError
from slurm_ft.mesh import ActorError, CallTimeout, RestoreError, SupervisionError, context
from tests.processes.mesh.manual_examples import examples, output_of
from tests.support.waiting import STARTUP, wait_until

pytestmark = [pytest.mark.compares, pytest.mark.usefixtures("pickled_by_value")]
TIMEOUT = STARTUP


class Trainer(Actor):
    def __init__(self):
        self.batches = []

    @endpoint
    def step(self, batch, meets=True):
        if meets:
            context().rendezvous(f"{context().call}/step", [0, 1], "", TIMEOUT)  # like a collective, it needs both
        self.batches.append(batch)

    @endpoint
    async def step_after(self, file, batch):
        while not os.path.exists(file):
            await asyncio.sleep(0.5)
        self.batches.append(batch)

    @endpoint
    async def state(self):
        return self.batches

    @endpoint
    def load(self, batches):
        self.batches = list(batches)


def copy_survivor(restore):
    state = restore.survivors[0].state.call_one().get() if restore.survivors else ["saved"]
    for actor in restore.recreated:
        actor.load.broadcast(state)


class PausedHook:
    def __init__(self):
        self.runs = queue.Queue()
        self.may_go = threading.Event()

    def __call__(self, restore):
        self.runs.put(restore)
        assert self.may_go.wait(TIMEOUT)
        copy_survivor(restore)


@pytest.fixture(scope="module", params=["process", pytest.param("replica", marks=pytest.mark.long)])
def pair(request, tmp_path_factory):
    with Allocation.local(2).processes(replicas=2, restart=request.param, folder=tmp_path_factory.mktemp("r")) as mesh:
        yield mesh


@pytest.fixture
def spawn(pair):
    spawned = []

    def spawn(hook, **options):
        spawned.append(pair.with_restore(hook, **options).spawn("trainer", Trainer))
        spawned[-1].step.call(1).get(TIMEOUT).check()
        return spawned[-1]

    yield spawn
    for actors in spawned:
        actors.stop()


def states(trainers):
    return list(trainers.state.call().get(TIMEOUT).values())


def test_calls_during_a_restart_run_once_and_in_order_after_the_hook(pair, spawn):
    hook = PausedHook()
    trainers = spawn(hook)
    generation = pair.generation
    os.kill(pair.slice(replica=1).call_one(os.getpid).get(TIMEOUT), signal.SIGKILL)
    wait_until(lambda: pair.generation > generation)
    trainers.step.call(2)
    restore = hook.runs.get(timeout=TIMEOUT)
    assert [restore.point(actor)["replica"] for actor in restore.recreated] == [1]
    chosen = trainers.slice(replica=1).state.choose()
    trainers.step.broadcast(3, meets=False)  # a broadcast has no rendezvous
    assert trainers.step.call("canceled").cancel()
    for options, error in (({"timeout": 0.01}, CallTimeout), ({"wait": False}, SupervisionError)):
        failed = trainers.step.options(**options).call("refused").get(TIMEOUT).failed()
        assert [type(each) for _, each in failed] == [error, error]
    stream = trainers.step.stream(4)
    hook.may_go.set()
    assert [arrival.get() for arrival in stream] == [None, None]
    assert chosen.get(TIMEOUT)[0] == 1
    assert states(trainers) == [[1, 2, 3, 4]] * 2


def test_hook_waits_for_a_survivors_broadcast(pair, spawn, tmp_path):
    trainers = spawn(copy_survivor)
    trainers.step_after.broadcast(tmp_path / "go", 2)
    pair.slice(replica=1).restart().get(TIMEOUT)
    (tmp_path / "go").touch()
    assert states(trainers) == [[1, 2]] * 2


@pytest.mark.parametrize(("second", "expected"), [(1, [1, 2]), (0, ["saved", 2])])
def test_second_loss_runs_the_hook_again(pair, spawn, second, expected):
    hook = PausedHook()
    trainers = spawn(hook)
    pair.slice(replica=1).restart()
    step = trainers.step.call(2)
    hook.runs.get(timeout=TIMEOUT)
    pair.slice(replica=second).restart().get(TIMEOUT)
    hook.may_go.set()
    step.get(TIMEOUT).check()
    assert states(trainers) == [expected] * 2


@pytest.mark.parametrize("bad", [lambda _: len(None), lambda restore: restore.recreated[0].load.call(None)])
def test_actor_serves_nothing_after_its_hook_has_failed(pair, spawn, bad):
    hooks = iter([bad, copy_survivor])
    trainers = spawn(lambda restore: next(hooks)(restore))
    pair.slice(replica=1).restart()
    for _ in range(2):
        with pytest.raises(RestoreError, match="TypeError"):
            trainers.step.call(2).get(TIMEOUT).check()
    assert trainers.state.choose().get(TIMEOUT) == [1]
    pair.slice(replica=1).restart().get(TIMEOUT)
    assert states(trainers) == [[1]] * 2


@pytest.mark.long
def test_hook_that_has_timed_out_can_change_nothing(pair, spawn):
    hook = PausedHook()
    trainers = spawn(hook, timeout=10)
    pair.slice(replica=1).restart()
    with pytest.raises(RestoreError, match="the hook did not finish within 10 s"):
        states(trainers)
    with pytest.raises(RestoreError, match="abandoned"):
        hook.runs.get_nowait().survivors[0].load.call_one([]).get(TIMEOUT)
    hook.may_go.set()


def test_hook_reads_another_actor_only_after_that_is_restored(pair, spawn):
    async def copy_trainer(restore):
        state = await trainers.slice(replica=1).state.call_one()
        with ThreadPoolExecutor() as pool:
            pool.submit(restore.actors.load.call, [*state, "copy"])

    generators = spawn(copy_trainer)
    trainers = spawn(copy_survivor)
    pair.restart()
    assert states(generators) == [["saved", "copy"]] * 2


def test_stopping_the_actor_or_mesh_ends_the_wait(make_mesh):
    hook = PausedHook()
    mesh = make_mesh(1, 1).with_restore(hook)
    first = mesh.spawn("first", Trainer)
    first.initialized.get(TIMEOUT)
    mesh.restart()
    call = first.state.call_one()
    hook.runs.get(timeout=TIMEOUT)
    first.stop()
    assert isinstance(call.exception(TIMEOUT), ActorError)
    second = mesh.spawn("second", Trainer)
    mesh.restart()
    call = second.state.call_one()
    hook.runs.get(timeout=TIMEOUT)
    mesh.stop()
    assert isinstance(call.exception(TIMEOUT), SupervisionError)
    hook.may_go.set()


@pytest.mark.parametrize("arguments", [("load",), (print, 0), (print, "5m")])
def test_bad_arguments_are_refused(pair, arguments):
    with pytest.raises(UsageError):
        pair.with_restore(*arguments)


@pytest.mark.long
def test_example_of_several_roles(tmp_path):
    (example,) = examples("Several roles")
    assert output_of(example, tmp_path) == ["2 2"]

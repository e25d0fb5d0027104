"""A mesh whose processes are the ranks of an ordinary run. tests/clusters/slurm/test_front_ends.py has its faults."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from slurm_ft import Actor, Allocation, Budget, Policy, Run, endpoint
from slurm_ft.errors import LaunchError, UsageError
from slurm_ft.launch.local.launcher import members
from slurm_ft.mesh import SupervisionError, TrainingFinished, as_rank, context
from slurm_ft.run_folder import lease
from slurm_ft.train import keep, last_save, on_save, report
from slurm_ft.train.runtime.communication import connections
from tests.support.processes import lives
from tests.support.requirements import needs_torchft
from tests.support.waiting import STARTUP, wait_until

pytestmark = pytest.mark.usefixtures("pickled_by_value")
TIMEOUT = STARTUP
TORCH = ("torch", "torch._dynamo")


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    meshes = []

    def start(hosts=1, gpus=1, **options):
        meshes.append(Allocation.local(hosts).processes({"gpu": gpus}, restart="replica", **options))
        return meshes[-1]

    yield start
    for mesh in reversed(meshes):
        mesh.stop()
        assert members(f"{mesh.folder}#") == []


class Counter(Actor):
    def __init__(self):
        self.file = open(f"rows-{context().rank.index}", "w")  # noqa: SIM115
        self.count = 0

    @endpoint
    def add(self):
        self.count += 1
        self.file.write("row\n")
        return self.count

    @endpoint
    async def place(self):
        return context().rank.index, os.environ["RANK"], context().incarnation


def train(steps, then=lambda: None, every=""):
    """Returns the step from which it has resumed."""
    with as_rank():
        on_save(lambda step: None, every=every)
        first = last.step if (last := last_save()) else 0
        for step in range(first + 1, first + steps + 1):
            time.sleep(0.05)
            report(step=step)
            Path("stepped").touch()
        then()
    return first


def values(future):
    return list(future.get(TIMEOUT).values())


@pytest.mark.cold
@pytest.mark.compares
def test_a_killed_process_restarts_its_replica_only(start):
    mesh = start(hosts=4, gpus=2, replicas=2)
    failures = []
    mesh.on_failure(failures.append)
    counters = mesh.spawn("counters", Counter)
    assert values(counters.add.call()) == [1] * 8
    pids = values(mesh.call(os.getpid))
    busy = mesh.slice(replica=1).call(time.sleep, 600)
    assert values(counters.place.call()) == [(index, str(index % 4), 0) for index in range(8)]

    os.kill(pids[6], signal.SIGKILL)
    assert [type(error) for _, error in busy.get(TIMEOUT).failed()] == [SupervisionError] * 4
    assert values(counters.add.call()) == [2] * 4 + [1] * 4
    (failure,) = wait_until(lambda: failures, TIMEOUT)
    assert (failure.point.rank, failure.signal, len(failure.points), mesh.generation) == (6, signal.SIGKILL, 4, 1)
    assert set(mesh.states().values()) == {"up"} and all(log.exists() for log in mesh.logs().values())

    mesh.stop()
    assert Path("rows-0").read_text() == "row\nrow\n"
    assert Run.attach(mesh.folder).exit_code == 0


def break_connections(port):
    """Returns how many TCP connections this process had accepted on the port."""
    addresses = connections.map_tcp(lambda each: each.getsockname())
    return connections.shut_down(inode for inode, address in addresses.items() if address == ("127.0.0.1", port))


@pytest.mark.compares
def test_a_reconnect_neither_loses_nor_repeats_a_call(start):
    mesh = start()
    counter = mesh.spawn("counter", Counter)
    counter.initialized.get(TIMEOUT)
    port = int(next(mesh.folder.glob("secret/mesh-*/secret/endpoint")).read_text().rpartition(":")[2])
    calls = []
    for number in range(300):
        calls.append(counter.add.call_one())
        if number % 100 == 50:
            wait_until(lambda: break_connections(port))
    assert [call.get(TIMEOUT) for call in calls] == list(range(1, 301))


def test_requested_restarts_use_no_budget(start):
    mesh = start(policy=Policy(in_place=Budget(0, 600.0), step=Budget(0, 600.0)))
    for incarnation in range(4):
        assert values(mesh.call(lambda: context().incarnation)) == [incarnation]
        mesh.restart().get(TIMEOUT).check()
    incidents = Run.attach(mesh.folder).report().incidents
    assert {(incident.what, incident.injected) for incident in incidents} == {("restarted on request", False)}


def wait_inside_the_training():
    Path(f"waiting-{context().rank.index}").touch()
    time.sleep(600)


def test_a_cancelled_training_and_an_exit_with_code_0_are_failures_that_name_their_cause(start):
    mesh = start(gpus=2)
    failures = []
    mesh.on_failure(failures.append)
    training = mesh.call(train, 1, wait_inside_the_training)
    wait_until(lambda: len(list(Path().glob("waiting-*"))) == 2, TIMEOUT)
    training.cancel()
    assert "has cancelled the call" in wait_until(lambda: failures, TIMEOUT)[0].cause
    assert values(mesh.call(lambda: context().incarnation)) == [1, 1]

    with pytest.raises(SupervisionError, match="exited with code 0"):
        values(mesh.slice(gpu=1).call(os._exit, 0))
    assert values(mesh.call(lambda: context().incarnation)) == [2, 2]


def test_only_the_replica_in_a_training_can_hang(start):
    mesh = start(hosts=3, replicas=3, policy=Policy(hang_after=0.5, startup_timeout=2))
    pids = values(mesh.call(os.getpid))
    values(mesh.slice(replica=0).call(train, 20))  # the third never trains
    with pytest.raises(SupervisionError, match="hang"):
        values(mesh.slice(replica=1).call(train, 20, lambda: time.sleep(600)))
    assert [new == old for new, old in zip(values(mesh.call(os.getpid)), pids, strict=True)] == [True, False, True]
    assert values(mesh.call(train, 1)) == [0, 0, 0]


def test_a_process_that_is_stopped_between_calls_is_hung(start):
    mesh = start(policy=Policy(hang_after=0.5, startup_timeout=2))

    def freeze_after(steps):
        """Returns the incarnation that follows."""
        generation = mesh.generation
        values(mesh.call(train, steps))
        os.kill(*values(mesh.call(os.getpid)), signal.SIGSTOP)
        wait_until(lambda: mesh.generation > generation, TIMEOUT)
        return mesh.call_one(lambda: context().incarnation).get(TIMEOUT)

    assert freeze_after(steps=0) == 1
    assert freeze_after(steps=20) == 2


def load_and_train():
    if context().incarnation:
        return train(1)
    if context().rank.index == 3:
        raise OSError("no such shard" + "\N{SNOWMAN}" * 30_000)  # too long for one packet to the agent
    return train(0, lambda: time.sleep(600))


def test_a_rank_that_raises_before_its_block_does_not_keep_its_peers_waiting(start):
    mesh = start(hosts=2, gpus=2)
    with pytest.raises(SupervisionError, match=r"rank 3 raised before as_rank.*no such shard"):
        values(mesh.call(load_and_train))
    assert values(mesh.call(load_and_train)) == [0] * 4
    (incident,) = Run.attach(mesh.folder).report().incidents
    assert (incident.rank, incident.host, incident.injected) == (3, "local1", False)


@pytest.mark.compares
def test_the_next_call_finds_the_checkpoint_of_the_last(start):
    mesh = start(gpus=2)
    for first in range(0, 8, 2):
        assert values(mesh.call(train, 2, every=2)) == [first, first]


def test_a_crash_loop_reaches_the_program(start):
    mesh = start(policy=Policy(backoff=0.0))
    with pytest.raises(UsageError, match="ZeroDivisionError") as raised:
        while True:
            mesh.call(train, 3, lambda: 1 / 0).get(TIMEOUT)
    assert raised.value.exit_code == Run.attach(mesh.folder).exit_code == 93


@pytest.mark.long
def test_kills_between_calls_are_no_crash_loop(start):
    mesh = start(policy=Policy(same_failures=1))
    failures = []
    mesh.on_failure(failures.append)
    os.kill(mesh.call_one(os.getpid).get(TIMEOUT), signal.SIGKILL)
    wait_until(lambda: failures, TIMEOUT)
    assert values(mesh.call(lambda: context().incarnation)) == [1]
    with pytest.raises(UsageError, match=r"the same failure .*: SIGKILL$"):
        while True:
            mesh.call(train, 0, lambda: signal.raise_signal(signal.SIGKILL)).get(TIMEOUT)


@pytest.mark.compares
def test_closing_saves_for_the_next_mesh_and_needs_no_space_in_the_run_folder(start):
    with start(run_dir="run") as mesh:
        mesh.broadcast(train, 10**6)
        wait_until(Path("stepped").exists, TIMEOUT)
        with pytest.raises(LaunchError, match="did not start"):
            start(run_dir="run")
    assert Run.attach("run").exit_code == 143

    with start(run_dir="run") as mesh:
        assert values(mesh.call(train, 1))[0] > 0
        Path("stepped").unlink()
        mesh.broadcast(train, 10**6)
        wait_until(Path("stepped").exists, TIMEOUT)
        refuse_stop_file()
    assert Run.attach("run").exit_code == 143


def test_an_interrupted_run_does_not_pass_for_a_finished_one(start):
    with pytest.raises(UsageError, match="the user requested a stop"), start() as mesh:
        training = mesh.call(train, 10**6)
        wait_until(Path("stepped").exists, TIMEOUT)
        Run.attach(mesh.folder).stop()
        assert training.get(TIMEOUT).failed()


@contextlib.contextmanager
def killed_program():
    """Enters the block once the program trains, and kills it afterwards."""
    program = f"""
import sys
sys.path.append({str(Path(__file__).parents[3])!r})
from {__name__} import Allocation, train
Allocation.local().processes(restart="replica", run_dir="run").call(train, 10**6).get()
"""
    with subprocess.Popen([sys.executable, "-c", program]) as client:
        try:
            wait_until(Path("stepped").exists, TIMEOUT)
            yield
        finally:
            client.kill()


def refuse_stop_file():
    """Makes it as impossible to write as on a full disk."""
    (folder,) = Path("run/secret").glob("mesh-*")
    (folder / "stop").mkdir()


def test_the_run_ends_when_its_folder_and_its_program_are_gone(start):
    with killed_program():
        head = lease.newest(Path("run/lease")).pid
        Path("run").rename("removed")
    wait_until(lambda: not members(f"{Path('run').absolute()}#"), TIMEOUT)
    wait_until(lambda: not lives(head), TIMEOUT)


@pytest.mark.compares
def test_the_run_saves_when_its_program_dies(start):
    with killed_program():
        refuse_stop_file()
    assert Run.attach("run").wait(TIMEOUT) == 75
    wait_until(lambda: not members(f"{Path('run').absolute()}#"), TIMEOUT)
    assert '"step"' in Path("run/saved.json").read_text()


def fit(is_replicated):
    import torch

    from slurm_ft.train import ReplicatedOptimizer

    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if is_replicated:
        optimizer = ReplicatedOptimizer(model, optimizer)
    updates = 0
    while updates < 10:
        optimizer.zero_grad()
        model(torch.ones(2)).square().backward()
        optimizer.step()
        updates = optimizer.manager.current_step() if is_replicated else updates + 1
    return model.weight.tolist()


def fit_as_rank():
    with as_rank():
        return fit(is_replicated=True)


@pytest.mark.compares
@needs_torchft
def test_a_finished_torchft_training_is_not_repeated(start):
    mesh = start(hosts=2, replicas=2, policy=Policy(finish_grace=0.5), preload=TORCH)
    first = mesh.slice(replica=0)
    pids = values(first.call(os.getpid))
    assert values(first.call(fit_as_rank)) == values(first.call(fit, is_replicated=False))
    with pytest.raises(TrainingFinished):
        values(mesh.slice(replica=1).call(time.sleep, 600))
    with pytest.raises(TrainingFinished):
        values(mesh.slice(replica=1).call(fit_as_rank))
    assert "create a new mesh" in first.call_one(fit_as_rank).exception(TIMEOUT).exception.hint
    assert values(first.call(os.getpid)) == pids
    mesh.stop()
    assert Run.attach(mesh.folder).exit_code == 0


def descend(slope):
    """Returns the weight, and the number of updates that it has restored."""
    import torch

    with as_rank():
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        kept = keep(model, optimizer)
        kept.restore()
        restored = kept.count
        while kept.count < 3:
            optimizer.zero_grad()
            (slope * model.weight).backward()
            with kept.step():
                optimizer.step()
        kept.close()
    return model.weight.item(), restored


@pytest.mark.compares
def test_only_the_same_call_gets_a_finished_model(start):
    mesh = start(preload=TORCH)
    for slope, result in [(1, (-3, 0)), (1, (-3, 3)), (2, (-6, 0))]:
        assert values(mesh.call(descend, slope)) == [result]
        mesh.restart().get(TIMEOUT).check()


@pytest.mark.parametrize("options", [{"restart": "node"}, {"run_dir": "run"}, {"image": "x.sif"}])
def test_bad_options_name_the_remedy(options):
    with pytest.raises(UsageError) as raised:
        Allocation.local().processes(**options)
    assert '"replica"' in raised.value.hint


@pytest.mark.parametrize(
    "options", [{"policy": {"hang_after": 5}}, {"per_host": 2}, {"preload": "torch"}, {"environment": {"SEED": 1}}]
)
def test_an_argument_of_the_wrong_type_is_named(options):
    (name,) = options
    with pytest.raises(UsageError, match=f"{name} is"):
        Allocation.local().processes(restart="replica", **options)

"""Whether the main thread is in a collective, as another thread sees it."""

import gc
import queue
import threading
import time
import weakref

import pytest

from slurm_ft.train.runtime.frames import look_at_threads

C10D = "/site-packages/torch/distributed/distributed_c10d.py"


def function_in(file, body, **names):
    exec(compile(f"def call(argument=None): {body}", file, "exec"), names)
    return names["call"]


@pytest.fixture
def looked_at():
    """Makes a function of `file` that returns what another thread sees at the last of its `looks`."""
    asked, answers = queue.SimpleQueue(), queue.SimpleQueue()

    def answer():
        while looks := asked.get():
            answers.put([look_at_threads() for _ in range(looks)][-1])

    def make(file, looks=2):
        return function_in(file, f"asked.put({looks}); return answers.get()", asked=asked, answers=answers)

    threading.Thread(target=answer).start()
    yield make
    asked.put(0)


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        (C10D, True),
        ("/site-packages/torch/distributed/utils.py", True),
        ("/site-packages/torch/nn/parallel/distributed.py", True),
        ("/site-packages/torchft/manager.py", True),
        ("/site-packages/slurm_ft/native/communicator.py", True),
        ("/site-packages/torch/distributed/checkpoint/format_utils.py", False),
        ("/site-packages/torch/distributed/tensor/_dispatch.py", False),
        ("/site-packages/torch/distributed/fsdp/_init_utils.py", False),
        ("/home/user/export.py", False),
    ],
)
@pytest.mark.parametrize("wrapper", ["/slurm_ft/native/library.py", "/torch/_ops.py"])
def test_collective_is_known_by_its_file(looked_at, file, wrapper, expected):
    assert looked_at(file)()[0] == expected
    assert function_in(file, "return argument()")(looked_at(wrapper))[0] == expected


def test_a_loop_of_collectives_does_not_wait(looked_at):
    all_reduce = looked_at(C10D, looks=1)
    assert not any(all_reduce()[0] for _ in range(3))


def test_the_collective_of_another_thread_counts_only_in_a_backward_pass(looked_at):
    entered, done = queue.SimpleQueue(), queue.SimpleQueue()
    threading.Thread(target=function_in(C10D, "entered.put(1); done.get()", entered=entered, done=done)).start()
    entered.get()
    answers = [looked_at(file)()[0] for file in ("/torch/autograd/graph.py", "/home/user/train.py")]
    done.put(1)
    assert answers == [True, False]


def test_the_cpu_time_of_a_moving_thread_counts(looked_at):
    look = looked_at(C10D)
    before = look()[1]
    end = time.thread_time() + 0.05
    while time.thread_time() < end:
        pass
    assert look()[1] - before >= 0.05


def test_a_look_keeps_no_variable_alive(looked_at):
    tensor = set()
    reference = weakref.ref(tensor)
    gc.disable()
    try:
        looked_at(C10D)(tensor)
        del tensor
        assert reference() is None
    finally:
        gc.enable()

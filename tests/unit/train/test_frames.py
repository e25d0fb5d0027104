"""Whether the main thread is in a collective, as another thread sees it."""

import threading

import pytest

from slurm_ft.train.runtime.frames import is_in_collective


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        ("/site-packages/torch/distributed/distributed_c10d.py", True),
        ("/site-packages/torchft/manager.py", True),
        ("/site-packages/torch/distributed/checkpoint/format_utils.py", False),
        ("/home/user/export.py", False),
    ],
)
def test_collective_is_known_by_its_file(file, expected):
    asked, answered = threading.Lock(), threading.Lock()
    answers = []

    def answer():
        with asked:
            answers.append(is_in_collective())
        answered.release()

    asked.acquire()
    answered.acquire()
    threading.Thread(target=answer).start()
    exec(compile("asked.release(); answered.acquire()", file, "exec"))
    assert answers == [expected]

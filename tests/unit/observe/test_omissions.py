"""What the job log leaves out of a rank's output, and what the agent reads from the stacks there."""

from slurm_ft.agent.positions import place_in
from slurm_ft.observe.rank_output import Omissions
from slurm_ft.run_folder.postmortem import STACKS_FOLLOW

FRAMES = '[rank0]: Traceback (most recent call last):\n[rank0]:   File "a.py", line 1\n[rank0]:     step()\n'
DUMP = """\
Thread 0x00007f (most recent call first):
  File "/usr/lib/python3.11/threading.py", line 975 in run

Current thread 0x00007e (most recent call first):
  File "/env/site-packages/torch/distributed/distributed_c10d.py", line 9 in all_reduce
  File "/home/a/train.py", line 20 in step
  File "/home/a/train.py", line 40 in <module>
"""


def shown(*parts):
    omissions = Omissions()
    return "".join(line.decode() for part in parts for line in omissions.apply(part.encode().splitlines(True)))


def test_only_the_traceback_of_a_survivor_is_left_out():
    own = f"{FRAMES}[rank0]: ValueError: no\n"
    assert shown(f"a\n{FRAMES}[rank0]: RuntimeError: Connection closed by peer\n{own}b\n") == f"a\n{own}b\n"


def test_traceback_of_a_survivor_may_follow_a_progress_bar():
    bar = " 40%|####      | 4/10"
    assert shown(f"{bar}{FRAMES}[rank0]: RuntimeError: Connection closed by peer\n") == f"{bar}\n"


def test_unfinished_traceback_is_not_held_back():
    assert shown(FRAMES) == FRAMES


def test_only_the_stacks_that_the_agent_has_requested_are_left_out():
    assert shown(f"a\n{STACKS_FOLLOW}\n", DUMP, f"Fatal Python error\n{DUMP}") == f"a\nFatal Python error\n{DUMP}"


def test_place_is_the_innermost_frame_of_the_main_thread_and_the_programs_call():
    assert place_in(DUMP) == ("all_reduce (distributed_c10d.py:9) from train.py:20", True)
    assert place_in(DUMP.replace("/env/site-packages/torch/distributed", "/home/a")).waits is False
    assert place_in("no dump") == ("", False)


def test_place_is_not_a_wrapper_of_ours():
    dump = DUMP.replace("torch/distributed/distributed_c10d.py", "slurm_ft/train/patches/files.py")
    assert place_in(dump) == ("step (train.py:20)", False)

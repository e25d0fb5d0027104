"""The figures that the Trainer benchmark derives from a log."""

from trainings.log import Line
from trainings.unmodified import Recovery, Result, kill_steps, recovery, step_times, table


def process(pid, start, steps):
    return [Line(start + n, pid, 1, "begin", step) for n, step in enumerate(steps)]


def test_recovery_includes_the_repeated_steps():
    lines = process(1, 0, range(1, 8)) + process(2, 10, range(5, 9))
    assert recovery(lines, 6.5) == Recovery(restarted=3.5, back=5.5, finished=6.5, repeated=2)
    assert recovery(lines[:-1], 6.5) is None
    assert step_times(lines, save_steps=4) == [1, 1, 1]


def test_kills_center_on_half_a_checkpoint_interval():
    assert (kill_steps(20, 1), kill_steps(20, 3)) == ([31], [29, 31, 33])


def test_table_states_the_overhead():
    recoveries = [Recovery(1, 2, 3, 1)]
    results = {"slurm-ft": Result(recoveries, [1.005]), "slurm-ft --no-adapters": Result(recoveries, [1.0])}
    assert "+5.0 ms (+0.50%)" in table(results)

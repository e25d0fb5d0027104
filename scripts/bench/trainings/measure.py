"""Measures one recovery method, with a single failure or over a whole run with periodic failures."""

from __future__ import annotations

import random
import statistics  # noqa: TID251
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from trainings import log
from trainings.ways import Run, Setting, Way, World

START_SECONDS = 300.0
RECOVER_SECONDS = 120.0
VICTIM = 1
"""Not replica 0, because killing its node would also cause a head failover."""
WARM_COMMITS = {"ddp": 8, "diloco": 2}


class DidNotWork(RuntimeError):
    """A measurement failed. The message says at which stage."""


def wait(run: Run, condition: Callable[[], object], seconds: float, message: str) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if run.over or time.monotonic() > deadline:
            state = "the run ended" if run.over else f"timed out after {seconds:.0f} s"
            raise DidNotWork(f"{message}: {state}; its last output:\n{run.tail()}")
        time.sleep(0.05)


def _commits(lines: list[log.Line], replica: int, after: float = 0.0) -> int:
    return sum(line.what == "commit" and line.replica == replica and line.t > after for line in lines)


def _warmed_up(run: Run) -> bool:
    """Returns whether every replica has made its warm-up commits."""
    lines = run.lines()
    warm = WARM_COMMITS[run.setting.algorithm]
    return all(_commits(lines, replica) >= warm for replica in range(run.setting.replicas))


@contextmanager
def running(method: Way, world: World, setting: Setting) -> Iterator[Run]:
    """Yields a started run. Afterwards, stops it and revives the nodes that it killed.

    Converts any error to DidNotWork, so that one failed run does not discard the other measurements."""
    run = None
    try:
        run = method.start(world, setting)
        try:
            yield run
        finally:
            try:
                run.end()
            finally:
                _revive(world)
    except DidNotWork:
        raise
    except Exception as error:
        message = f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
        if run is not None:
            message += f"; its last output:\n{run.tail()}"
        raise DidNotWork(message) from error


def one_failure(method: Way, world: World, setting: Setting, rng: random.Random) -> log.Recovery:
    """Kills replica 1 at a random time and measures its recovery. Raises DidNotWork."""
    window = setting.sync if setting.algorithm == "diloco" else 10
    with running(method, world, setting) as run:
        wait(run, lambda: _warmed_up(run), START_SECONDS, "the replicas train together")
        time.sleep(rng.uniform(0.0, 1.0))
        before = {line.pid for line in run.lines()}
        killed = time.monotonic()
        run.kill(VICTIM)

        def recovered() -> bool:
            lines = run.lines()
            new = [line for line in lines if line.replica == VICTIM and line.pid not in before]
            if not any(line.what == "commit" for line in new):
                return False
            return all(_far_enough(lines, replica, killed, window) for replica in range(setting.replicas))

        wait(run, recovered, RECOVER_SECONDS, "the killed replica commits again")
        return log.recovery(run.lines(), VICTIM, killed, run.detected(VICTIM, killed), window)


def _far_enough(lines: list[log.Line], replica: int, killed: float, window: int) -> bool:
    steps = [line for line in lines if line.replica == replica and line.what == "step"]
    last = max((line.step for line in steps if line.t <= killed), default=0)
    return max((line.step for line in steps), default=0) >= last + window


def whole_run(method: Way, world: World, setting: Setting, every: float) -> log.Whole:
    """Measures a complete run. After the warm-up, kills one of replicas 1 and up in turn every `every` seconds (0:
    never). Raises DidNotWork."""
    faults = 0
    with running(method, world, setting) as run:
        wait(run, lambda: _warmed_up(run), START_SECONDS, "the replicas train together")
        start_time = time.monotonic()
        limit = start_time + 10 * setting.steps * max(setting.pace, 0.01) + 120
        while not run.over:
            if time.monotonic() > limit:
                raise DidNotWork(f"the run does not end; its last output:\n{run.tail()}")
            if every and time.monotonic() >= start_time + every * (faults + 1):
                faults += _kill_next(run, 1 + faults % (setting.replicas - 1))
            if any(line.what == "end" for line in run.lines()):
                time.sleep(1.0)
                break
            time.sleep(0.1)
        return log.whole(run.lines(), faults)


def _kill_next(run: Run, first: int) -> int:
    """Kills the next running replica, starting at `first`. Returns the number killed, 0 or 1."""
    for offset in range(run.setting.replicas - 1):
        replica = 1 + (first - 1 + offset) % (run.setting.replicas - 1)
        try:
            run.kill(replica)
            return 1
        except (LookupError, ProcessLookupError):
            continue
    return 0


def _revive(world: World) -> None:
    if world.cluster is None:
        return
    for host, state in world.cluster.states().items():
        if state != "idle" and not any(process.role == "slurmd" for process in world.cluster.processes(host)):
            world.cluster.revive_host(host)


def median_of(recoveries: list[log.Recovery], name: str) -> tuple[float, float, float] | None:
    """Returns the median, minimum and maximum of one field."""
    return log.middle(getattr(recovery, name) for recovery in recoveries)


def median_rate(runs: list[log.Whole]) -> float:
    return statistics.median(run.rate for run in runs)

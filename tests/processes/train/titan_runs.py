"""Runs the ranks of titan_workers.py with a choice of parallelism, and reads the batches that they report."""

import pytest
import titan_workers as workers

PIPELINE = ("--parallelism.pipeline_parallel_degree", "2")
INTERLEAVED = (*PIPELINE, "--parallelism.pipeline_parallel_schedule", "Interleaved1F1B")
TENSOR = ("--parallelism.tensor_parallel_degree", "2")
only_0_3 = pytest.mark.skipif(workers.HAS_ENGINE, reason="only torchtitan 0.3 has this data loader")


def train(run, *arguments, ranks=1, kill_at=None):
    """Train all replicas to the end. The last one is killed at a step and restarted."""
    *others, last = range(run.replicas)
    started = [run.start(workers.titan, None, *arguments, replica=replica, ranks=ranks) for replica in others]
    if kill_at:
        victims = run.start(workers.titan, kill_at, *arguments, replica=last, ranks=ranks)
        assert -9 in run.join(victims), run.log(last)
    started.append(run.start(workers.titan, None, *arguments, replica=last, ranks=ranks))
    for processes in reversed(started):
        assert run.join(processes) == [0] * ranks, run.log(0) + run.log(last)


def batches(run, replica, rank=0, attempt=None):
    events = [e for e in run.agent.events if e["type"] == "batch" and (e["replica"], e["rank"]) == (replica, rank)]
    return [event["labels"] for event in events if attempt in (None, event["attempt"])]

"""Runs the ranks of step_workers.py, and selects the events that they report."""

import step_workers as workers


def events(run, kind, **equal):
    return [e for e in run.agent.events if e["type"] == kind and all(e.get(key) == equal[key] for key in equal)]


def train(run, faults, *arguments, ranks=1):
    """Starts one replica for each item of `faults`, and returns the exit codes."""
    started = [run.start(workers.titan, own, *arguments, replica=n, ranks=ranks) for n, own in enumerate(faults)]
    return run.join([process for processes in started for process in processes])

"""Reads the saves, layouts and heals that a local run has recorded."""

import json

from slurm_ft.core.events import Event, Kind
from tests.processes.local.running import Run


def listed(run):
    return json.loads(run.paths.saved.read_text())["saves"] if run.paths.saved.exists() else []


def layouts(run):
    return [[len(hosts) for hosts in event.data["replicas"]] for event in run.events(Kind.RUN_STARTED)]


def unverified(run):
    return [event for event in run.events(Kind.NOTE) if "could not check that the replicas" in event.data["text"]]


def healed(run: Run, replica: int, attempt: int) -> list[Event]:
    phases = run.events(Kind.PHASE, replica)
    return [event for event in phases if event.data.get("source") == "peer" and event.data["attempt"] == attempt]

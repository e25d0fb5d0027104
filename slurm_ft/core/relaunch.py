"""Why a run has its number and size of replicas, and how a wrong guess is corrected.

Without options, the layout is a guess (submit/layout.py). The ranks report what their program does with replicas
(train/runtime/guards/replica_use.py), and the controller confirms the guess or relaunches the run once
(controller/layout_check.py).
"""

from __future__ import annotations

from enum import StrEnum


class Origin(StrEnum):
    """Where a layout comes from. The values are stored in `run.json`, and must not change."""

    UNKNOWN = ""  # the Python API or an earlier release
    GIVEN = "given"
    RECORDED = "recorded"
    MERGED = "merged"  # relaunched as one replica
    SPLIT = "split"  # relaunched as one replica per node
    WRAPPER = "wrapper"
    DEFAULT = "default"
    MIN_REPLICAS = "min-replicas"
    TORCHFT = "torchft"
    VARIABLE = "variable"


GUESSES = frozenset({Origin.DEFAULT, Origin.MIN_REPLICAS, Origin.TORCHFT, Origin.VARIABLE})
"""The origins of layouts that the ranks have yet to confirm."""
CHECKED = GUESSES | {Origin.MERGED}
"""A merged run is split again if its first step was a warm-up before torchft, which would wait for peers forever."""

REASONS: dict[str, str] = {
    Origin.RECORDED: "as in the run's earlier jobs",
    Origin.WRAPPER: "because the shell command uses a replica variable",
    Origin.DEFAULT: "because the program shows no sign of using replicas",
    Origin.MIN_REPLICAS: "because --min-replicas is set",
    Origin.TORCHFT: "because the program's source uses torchft",
    Origin.VARIABLE: "because the program's source has a replica variable",
}
"""Explanations for the job log. A relaunch gives its own, and what the user has set needs none."""


class Use(StrEnum):
    """What a rank has seen its program do. The values are sent by ranks and agents, and must not change."""

    TORCHFT = "torchft"  # it joins replicas with torchft
    AWARE = "aware"  # it has read a replica variable, or its process group spans several replicas
    UNAWARE = "unaware"  # it trains, and has done neither


def needed_replicas(replicas: int, nodes: int, use: str) -> int:
    """Returns the number of replicas for a program that was started as `replicas` on `nodes` nodes in total.

    Reading a variable is no reason to split one replica: that could turn one training into many.
    """
    if use == Use.UNAWARE:
        return 1
    return nodes if use == Use.TORCHFT else replicas


def describe(replicas: int, nodes: int) -> str:
    return f"one replica on {nodes} nodes" if replicas == 1 else f"{replicas} replicas on {nodes} nodes"

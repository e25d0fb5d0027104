"""The messages in which srun names the node that has ended a job step."""

from __future__ import annotations

import re

NODE_FAILURE = re.compile(r"Node failure on ([\w.-]+)")
"""Matches srun's error for a node that Slurm has marked as down."""
AGENT_DIED = re.compile(r"srun: error: ([\w.-]+): task \d+: ")
"""Matches srun's error for a task that died, and captures the node of that agent."""

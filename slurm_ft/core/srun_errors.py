"""The messages in which srun names the node that has ended a job step."""

from __future__ import annotations

import re

_NO_CONTACT = r"[\w.-]+: (?:Communication connection|Socket timed out|No route to host|Connection (?:refused|timed))"
NODE_FAILURE = re.compile(rf"(?:Node failure on |Task launch for \S+ failed on node (?={_NO_CONTACT}))([\w.-]+)")
"""Matches srun's error for a node that Slurm has marked as down, or that it cannot reach at the launch."""
AGENT_DIED = re.compile(r"srun: error: ([\w.-]+): task \d+: ")
"""Matches srun's error for a task that died, and captures the node of that agent."""
STEP_OUT_OF_MEMORY = re.compile(AGENT_DIED.pattern + "Out Of Memory")
"""The same, if the job step has exceeded its memory limit."""

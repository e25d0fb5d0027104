"""Parses the Lighthouse's HTML status page. torchft has no API that lists the live replicas."""

from __future__ import annotations

import re

from slurm_ft.train.patches.registry import applying


def parse(page: str) -> tuple[dict[str, int], dict[str, float]]:
    """Returns two mappings by replica ID: the steps in the last quorum, and the heartbeat ages in seconds."""
    members = re.findall(r"<b>\s*(\S+?)\s*</b>.*?Step:\s*(-?\d+)", page, re.DOTALL)
    heartbeats = re.findall(r"([^\s>]+): seen ([\d.]+(?:e-?\d+)?)s ago", page)
    with applying("status_page"):
        # A Lighthouse that has just started shows the heading and no list items.
        if not heartbeats and ("Heartbeats" not in page or re.search(r"<li\b", page)):
            raise ValueError("the page has an unknown format")
    return {name: int(step) for name, step in members}, {name: float(age) for name, age in heartbeats}

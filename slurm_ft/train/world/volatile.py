"""Hides the parts of a path or an argument that are new in every attempt. Needs only the standard library."""

from __future__ import annotations

import os
import re
import time

MASK = "*"
TIME_OF_DAY = r"\d\d?[-_:.h]\d\d(?:[-_:.m]\d\d(?:[.,]\d+|s)?)?|\d{4}(?:\d\d)?"
DATE = r"20\d\d(?P<dash>[-_./]?)[01]\d(?P=dash)[0-3]\d|[0-3]\d[-_.][0-3]\d[-_.]20\d\d|[A-Z][a-z]{2}[-_]?[0-3]\d(?=[-_])"
CLOCK = r"(?<!\d)[0-2]\d(?P<colon>[-_:])[0-5]\d(?P=colon)[0-5]\d"
FRACTION = r"(?:[-_.]?\d{6})?"
"""Microseconds. Three digits could also be a fold or a seed."""
HEXADECIMAL = r"(?<![0-9a-zA-Z])(?=[0-9a-f-]*[a-f])(?=[0-9a-f-]*\d)[0-9a-f]{8,}(?:-[0-9a-f]{4,12})*(?![0-9a-zA-Z])"
"""A random ID such as uuid4's, but also the hash of a config."""
GENERATED = re.compile(
    rf"(?<!\d)(?:{DATE})(?:[-_T/ ]{{0,2}}(?:{TIME_OF_DAY}){FRACTION})?(?!\d)"
    rf"|{CLOCK}{FRACTION}(?!\d)"
    rf"|(?P<id>{HEXADECIMAL})"
    r"|(?<=/tmp)[a-z0-9_]{8}(?=/|$)"  # tempfile
    r"|(?<=version_)\d+"  # Lightning's loggers
    r"|(?<=/v)\d+(?=-20\d{6}-\d{6})"  # ms-swift counts its starts in front of their time
)
NUMBER = re.compile(r"(?<![\d.])\d{4,}(?:\.\d+)?(?!\d)")
YEAR = 365 * 24 * 3600


def _is_time(number: str) -> bool:
    return any(abs(float(number) / unit - time.time()) < YEAR for unit in (1, 1e3, 1e6, 1e9))


def hexadecimal_ids(text: str) -> list[str]:
    return [match["id"] for match in GENERATED.finditer(text) if match["id"]]


def without_job_id(text: str) -> list[str]:
    """Returns `text` once for each number in it that may be this job's ID, however short, with that number hidden."""
    numbers = (match for match in re.finditer(r"\d+", text) if match[0] == os.environ.get("SLURM_JOB_ID"))
    return [text[: match.start()] + MASK + text[match.end() :] for match in numbers]


def mask(text: str) -> str:
    """Returns `text` without dates, times, random IDs, and the IDs of this job and process.

    Short numbers stay, because they are what tells the trainings of a sweep apart.
    """
    ids = {os.environ.get("SLURM_JOB_ID"), str(os.getpid())}

    def mask_number(match: re.Match[str]) -> str:
        return MASK if _is_time(match[0]) or match[0] in ids else match[0]

    return NUMBER.sub(mask_number, GENERATED.sub(MASK, text))

"""Times and memory: every spelling of Slurm's means one number, and garbage means an error."""

from __future__ import annotations

import pytest

from slurm_ft.errors import UsageError
from slurm_ft.slurm.units import NoTime, parse_time, read_memory, read_time


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("90", 5400),
        ("30:00", 1800),
        ("1:30:00", 5400),
        ("2-12", 216000),
        ("2-12:30", 217800),
        ("1-00:00:00", 86400),
        ("0:45", 45),
        ("1:90:00", 9000),
        (" 60 ", 3600),
        ("0", None),
        ("0:00", None),
        ("0-0", None),
        ("UNLIMITED", None),
        ("infinite", None),
        ("INFINITE", None),
    ],
)
def test_rw47_all_sbatch_time_formats(text: str, seconds: int | None) -> None:
    assert parse_time(text) == seconds


@pytest.mark.parametrize(
    "text",
    (
        *("", "abc", "-5", "1.5", ":30", "1:2:3:4", "2-", "-2", "2-12:", "1h", "90 min", "١", "1e3", "9999999999-0"),
        *("Partition_Limit", "NOT_SET", "INVALID", "N/A"),
    ),
)
def test_rw47_garbage_is_an_error_and_never_zero_or_no_limit(text: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse_time(text)
    assert caught.value.hint


@pytest.mark.parametrize(
    ("text", "meaning"),
    [
        ("29:59", 1799),
        ("1-00:00:00", 86400),
        ("0:00", 0),
        ("UNLIMITED", NoTime.UNLIMITED),
        ("infinite", NoTime.UNLIMITED),
        ("Partition_Limit", NoTime.PARTITION_LIMIT),
        ("NOT_SET", NoTime.UNKNOWN),
        ("INVALID", NoTime.UNKNOWN),
        ("N/A", NoTime.UNKNOWN),
        ("", NoTime.UNKNOWN),
        ("a word of a later Slurm", NoTime.UNKNOWN),
    ],
)
def test_rw47_reported_times(text: str, meaning: int | NoTime) -> None:
    assert read_time(text) == meaning


@pytest.mark.parametrize(
    ("text", "mib"),
    [
        ("4000M", 4000),
        ("1.50G", 1536),
        ("532K", 1),
        ("0", 0),
        ("1048577", 2),
        ("4Gn", 4096),
        ("2Gc", 2048),
        ("4000M?", 4000),
        ("2T", 2 * 1024 * 1024),
        ("", None),
        ("N/A", None),
        ("-1", None),
        ("4GB", None),
    ],
)
def test_memory_is_parsed_as_mib(text: str, mib: int | None) -> None:
    assert read_memory(text) == mib

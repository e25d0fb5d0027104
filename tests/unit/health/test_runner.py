from __future__ import annotations

import os
import signal
import subprocess
import time

from slurm_ft.health.runner import run_checks


def hang() -> list[str]:
    subprocess.run(["sleep", "600"])
    return []


def crash() -> list[str]:
    os.kill(os.getpid(), signal.SIGKILL)
    return []


def test_hung_or_crashed_check_does_not_affect_the_others() -> None:
    begun = time.monotonic()
    result = run_checks({"a": hang, "b": lambda: ["b is wrong"], "c": crash, "d": list, "e": lambda: 1 / 0}, 5.0)  # type: ignore[dict-item,return-value]
    assert result == [
        "the check of a timed out after 5 s",
        "b is wrong",
        "the check of c crashed",
        "ZeroDivisionError: division by zero",
    ]
    assert time.monotonic() - begun < 60

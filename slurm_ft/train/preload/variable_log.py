"""Records in a trace which environment variables the imports depend on, and which the program reads and sets."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from types import FrameType

from slurm_ft.train.preload.import_checks import Obstacle
from slurm_ft.train.preload.packages import NATIVE_VARIABLES, is_read_natively
from slurm_ft.train.preload.traces import Trace
from slurm_ft.train.world.identity import digest

PER_ATTEMPT = re.compile(r"MASTER_(ADDR|PORT)|TORCHELASTIC_(RESTART_COUNT|ERROR_FILE)|SLURM_FT_ATTEMPT|\w*NODELIST")
SECRET = re.compile(r"TOKEN$|KEY|SECRET|PASSW|CREDENTIAL")
"""These are not stored. A zygote has the agent's values, and refuses a process that has others."""


class VariableLog:
    """Writes the variables of `trace`. `environ` has their values at the start of the process.

    What the program does between imports counts only if another import follows, so it is held back until `flush`.
    """

    def __init__(self, trace: Trace, environ: Mapping[str, str]) -> None:
        self._trace = trace
        self._environ = environ
        self._assignments: list[str] = []
        self._reads: set[str] = set()
        self._obstacle: str | None = None  # the first one

    def record_native_variables(self) -> None:
        """Records the variables that libraries may read without Python."""
        self._trace.variables = {name: value for name, value in self._environ.items() if is_read_natively(name)}

    def record_read_by_import(self, name: str) -> None:
        self._trace.variables[name] = self._environ.get(name)

    def record_read_by_program(self, name: str) -> None:
        if PER_ATTEMPT.fullmatch(name):
            self._record_obstacle(f"reads {name}")
        else:
            self._reads.add(name)

    def record_assignment(self, name: str, value: str | None, caller: FrameType) -> None:
        """Records that the code of `caller` has set a variable, or removed it if `value` is None."""
        # Only a literal is sure to be the same in the next attempt. A zygote corrects the rank before the program runs.
        is_literal = value is not None and value in caller.f_code.co_consts
        if is_literal and not name.endswith("RANK"):
            self._assignments.append(f"{name}={value}")
        elif NATIVE_VARIABLES.search(name) and "torch" not in sys.modules:
            self._record_obstacle(f"computes {name}")
        else:
            self._assignments.append(f"?{name}")

    def _record_obstacle(self, obstacle: str) -> None:
        if self._obstacle is None:
            self._obstacle = obstacle

    def check(self) -> None:
        """Raises Obstacle if the program has used a variable in a way that a zygote cannot repeat."""
        if self._obstacle is not None:
            raise Obstacle(self._obstacle)

    def flush(self) -> None:
        """Adds to the trace what the program has read and set since the last import."""
        self._trace.steps += self._assignments
        self._trace.conditions.update({name: digest(self._environ.get(name)) for name in self._reads})
        self._assignments.clear()

    def remove_secrets(self) -> None:
        variables = self._trace.variables
        self._trace.variables = {name: variables[name] for name in variables if not SECRET.search(name)}

"""Observes which packages a process imports, up to the first event that a zygote could not repeat.

The program's own modules and unknown packages are not steps. They run in every attempt, and only the packages that they
import are preloaded. The tracer changes nothing, so a first attempt runs as it would without it.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
from collections.abc import Iterator, Mapping
from types import FrameType
from typing import Any

from slurm_ft.node.rank_command import detect_launcher, is_python
from slurm_ft.train.patches import environ as environ_patches
from slurm_ft.train.patches.compiler import never_compile
from slurm_ft.train.patches.import_hooks import AroundImports
from slurm_ft.train.patches.observer import audit_event
from slurm_ft.train.preload.import_checks import ImportChecks, ImportStart, Obstacle
from slurm_ft.train.preload.packages import NATIVE_VARIABLES, PACKAGES, is_read_natively
from slurm_ft.train.preload.traces import Trace, TracedProgram
from slurm_ft.train.world import phase
from slurm_ft.train.world.identity import digest
from slurm_ft.train.world.locations import OWN_PACKAGE

PER_ATTEMPT = re.compile(r"MASTER_(ADDR|PORT)|TORCHELASTIC_(RESTART_COUNT|ERROR_FILE)|SLURM_FT_ATTEMPT|\w*NODELIST")
SECRET = re.compile(r"TOKEN$|KEY|SECRET|PASSW|CREDENTIAL")
"""These are not stored. A zygote has the agent's values, and refuses a process that has others."""

DEPENDENCIES = frozenset(
    {"huggingface_hub", "safetensors", "pyarrow", "rich", "sympy", "torchao", "torchaudio", "torchdata", "triton"}
)
"""The frameworks import these, so a program's patches of them matter too."""
TRACED = (PACKAGES | DEPENDENCIES) - {"torchft"}
"""Not torchft: slurm-ft must replace its classes before another package refers to them."""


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


class Tracer:
    """Traces this process, and stores the trace when it starts to train or launches the next process."""

    def __init__(self, program: TracedProgram) -> None:
        self._program = program
        self._trace = program.new_trace
        self._pid = os.getpid()
        self._variables = VariableLog(self._trace, program.environ)
        self._checks = ImportChecks(TRACED)
        self._hook = AroundImports(TRACED, self._import)
        self._is_tracing = True
        self._is_importing = False
        self._has_torch = False
        self._is_stored = False

    def install(self) -> None:
        """Starts to observe imports, environment variables and subprocesses."""
        self._variables.record_native_variables()
        for function in (AroundImports.find_spec, AroundImports.execute, self._on_read):
            never_compile(function)
        self._hook.install()
        environ_patches.before_read.subscribe(self._on_read)
        audit_event("os.putenv").subscribe(self._on_assignment)
        audit_event("os.unsetenv").subscribe(self._on_assignment)
        audit_event("subprocess.Popen").subscribe(self._on_subprocess)
        phase.first_update.subscribe(self._store)

    @contextlib.contextmanager
    def _import(self, name: str) -> Iterator[None]:
        """Surrounds an import of a traced package that is not part of another."""
        self._is_importing = True
        start = self._checks.begin(name)
        with self._checking(name):
            self._variables.check()
            self._checks.check_before(start)
        try:
            yield
        except BaseException:  # the program may handle that, and the zygote would be left with half a package
            self._stop()
            raise
        finally:
            self._is_importing = False
        if self._is_tracing:
            with self._checking(name):
                self._add(start)

    @contextlib.contextmanager
    def _checking(self, module: str) -> Iterator[None]:
        """Ends the trace before `module` on any error. An unusual module must not break the program's import."""
        try:
            yield
        except Exception as error:
            why = f"the program {error}" if isinstance(error, Obstacle) else f"tracing has failed ({error!r})"
            self._trace.end = f"{module} and later packages, because {why}"
            self._stop()

    def _add(self, start: ImportStart) -> None:
        """Appends a finished import to the trace, with what the program has done to variables before it.

        Raises Obstacle if a zygote must not repeat the import.
        """
        draws = self._checks.check_after(start)
        if draws:
            self._trace.draws = draws
        self._variables.flush()
        self._trace.steps.append(start.module)
        self._has_torch = "torch" in sys.modules
        self._checks.accept(start)

    def _on_read(self, name: str) -> None:
        if _is_slurm_ft(environ_patches.find_caller()):
            return
        if self._is_importing:
            self._variables.record_read_by_import(name)
        else:
            self._variables.record_read_by_program(name)

    def _on_assignment(self, key: bytes, value: bytes | None = None) -> None:
        if not self._is_tracing or self._is_importing:
            return
        caller = environ_patches.find_caller()
        if not _is_slurm_ft(caller):
            text = None if value is None else os.fsdecode(value)
            self._variables.record_assignment(os.fsdecode(key), text, caller)

    def _on_subprocess(self, executable: Any, arguments: Any, *_: Any) -> None:
        """Stores the trace when this process starts the next one of the command, because a launcher never trains."""
        argv = [os.fsdecode(word) for word in arguments]
        is_launch = self._program.is_launcher or is_python(argv[0]) or bool(detect_launcher(argv))
        if is_launch and not self._is_importing:
            self._store()

    def _stop(self) -> None:
        if self._is_tracing:
            self._is_tracing = False
            self._hook.remove()
            environ_patches.unsubscribe(self._on_read)
            self._checks.close()

    def _store(self) -> None:
        self._stop()
        is_forked_child = os.getpid() != self._pid
        if self._is_stored or is_forked_child:
            return
        self._is_stored = True
        with contextlib.suppress(Exception):  # this runs in the program's optimizer step; restarts are only slower
            self._variables.remove_secrets()
            self._program.store(self._trace, is_worth_a_zygote=self._has_torch)


def _is_slurm_ft(caller: FrameType) -> bool:
    """Returns whether a frame is of slurm-ft's hooks. They run in every attempt, and so need no tracing."""
    return caller.f_code.co_filename.startswith(f"{OWN_PACKAGE}/")

"""Observes which packages a process imports, up to the first event that a zygote could not repeat.

The program's own modules and unknown packages are not steps. They run in every attempt, and only the packages that they
import are preloaded. The tracer changes nothing, so a first attempt runs as it would without it.
"""

from __future__ import annotations

import contextlib
import inspect
import os
import random
import re
import sys
from collections.abc import Iterator
from types import FrameType
from typing import Any

from slurm_ft.node.rank_command import BOOTSTRAP, detect_launcher, is_python
from slurm_ft.train.patches import environ as environ_patches
from slurm_ft.train.patches import generators
from slurm_ft.train.patches.compiler import never_compile
from slurm_ft.train.patches.import_hooks import AroundImports
from slurm_ft.train.patches.observer import audit_event
from slurm_ft.train.preload.packages import DRAWS_ONCE, NATIVE_VARIABLES, PACKAGES, is_own, is_read_natively
from slurm_ft.train.preload.surroundings import Surroundings
from slurm_ft.train.preload.traces import TracedProgram
from slurm_ft.train.world import phase
from slurm_ft.train.world.identity import digest
from slurm_ft.train.world.locations import OWN_PACKAGE

DEPENDENCIES = frozenset(
    {"huggingface_hub", "safetensors", "pyarrow", "rich", "sympy", "torchao", "torchaudio", "torchdata", "triton"}
)
"""The frameworks import these, so a program's patches of them matter too."""
TRACED = (PACKAGES | DEPENDENCIES) - {"torchft"}
"""Not torchft: slurm-ft must replace its classes before another package refers to them."""

PER_ATTEMPT = re.compile(r"MASTER_(ADDR|PORT)|TORCHELASTIC_(RESTART_COUNT|ERROR_FILE)|SLURM_FT_ATTEMPT|\w*NODELIST")
SECRET = re.compile(r"TOKEN$|KEY|SECRET|PASSW|CREDENTIAL")
"""These are not stored. A zygote has the agent's values, and refuses a process that has others."""
CHECKS_PER_CALL = 8
"""A check of all modules takes about 50 ms, and one call of the program can import hundreds, such as a list of
transformers' models. The program does not run between them, so only the first ones are checked."""


class Obstacle(Exception):
    """The program has done something that a zygote cannot repeat."""


def _find_call() -> FrameType | None:
    """Returns the frame of the traced package that the program has called, if this thread is in one."""
    call = None
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package in TRACED:
            is_generator = frame.f_code.co_flags & inspect.CO_GENERATOR  # the program runs between its items
            call = None if is_generator else frame
        elif package != "slurm_ft" and package not in sys.stdlib_module_names:
            break
        frame = frame.f_back
    return call


class Tracer:
    """Traces this process, and stores the trace when it starts to train or launches the next process."""

    def __init__(self, program: TracedProgram) -> None:
        self._program = program
        self._trace = program.new_trace
        self._pid = os.getpid()
        self._environ = program.environ
        self._library_path = [entry for entry in sys.path if entry != os.path.dirname(BOOTSTRAP)]
        self._unused_random = random.getstate()
        self._surroundings = Surroundings(TRACED)
        self._hook = AroundImports(TRACED, self._import)
        self._is_tracing = True
        self._is_importing = False
        self._has_torch = False
        self._is_stored = False
        self._call: FrameType | None = None  # the call into a package that has caused the last import
        self._imports_in_call = 0
        # What the program has done since the last import. It counts only if another import follows.
        self._assignments: list[str] = []
        self._reads: set[str] = set()
        self._obstacle: str | None = None  # the first one

    def install(self) -> None:
        """Starts to observe imports, environment variables and subprocesses."""
        self._trace.variables = {name: value for name, value in self._environ.items() if is_read_natively(name)}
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
        modules_before = sys.modules.keys() - {name}
        path_before = set(sys.path)
        states = {"random": random.getstate()}
        is_checked = self._count_import() <= CHECKS_PER_CALL
        with self._checking(name):
            if self._obstacle is not None:
                raise Obstacle(self._obstacle)
            if is_checked:
                self._check_surroundings(name)
            if name not in ("torch", "numpy.random"):  # their generators do not exist yet
                states = generators.states()
        try:
            yield
        except BaseException:  # the program may handle that, and the zygote would be left with half a package
            self._stop()
            raise
        finally:
            self._is_importing = False
        if not self._is_tracing:
            return
        with self._checking(name):
            self._library_path += set(sys.path) - path_before
            new_modules = sys.modules.keys() - modules_before
            self._check_new_modules(new_modules)
            self._check_generators(new_modules, states)
            self._add(name)
            if is_checked:
                self._surroundings.remember()
            else:
                self._surroundings.remember_new_modules()

    def _count_import(self) -> int:
        """Returns how many imports the program's current call into a package has made, including this one."""
        call = _find_call()
        is_same_call = call is not None and call is self._call
        self._call = call
        self._imports_in_call = self._imports_in_call + 1 if is_same_call else 1
        return self._imports_in_call

    @contextlib.contextmanager
    def _checking(self, module: str) -> Iterator[None]:
        """Ends the trace before `module` on any error. An unusual module must not break the program's import."""
        try:
            yield
        except Exception as error:
            why = f"the program {error}" if isinstance(error, Obstacle) else f"tracing has failed ({error!r})"
            self._trace.end = f"{module} and later packages, because {why}"
            self._stop()

    def _check_surroundings(self, next_module: str) -> None:
        """Raises Obstacle if the program has changed something on which the next import may depend."""
        change = self._surroundings.find_change(next_module)
        if change is not None:
            raise Obstacle(change)

    def _check_new_modules(self, modules: set[str]) -> None:
        """Raises Obstacle if an import has loaded a module that a zygote must not."""
        for name in modules:
            if name == "torchft" or is_own(sys.modules.get(name), self._library_path):
                raise Obstacle(f"would import {name} with it")

    def _check_generators(self, modules: set[str], states_before: dict[str, Any]) -> None:
        """Raises Obstacle if an import has drawn random numbers, except the one word of DRAWS_ONCE."""
        changed = {name for name, state in generators.states().items() if states_before.get(name, state) != state}
        if not changed:
            return
        may_be_known_draw = changed == {"random"} and DRAWS_ONCE in modules
        if not may_be_known_draw or not self._has_drawn_first_word(states_before["random"]):
            raise Obstacle("would get other random numbers")
        self._trace.draws = 1

    def _has_drawn_first_word(self, state_before: object) -> bool:
        """Returns whether `random` was unused in `state_before`, and has given exactly one word since."""
        if state_before != self._unused_random:
            return False
        expected = random.Random(0)
        expected.setstate(self._unused_random)
        expected.getrandbits(32)
        return expected.getstate() == random.getstate()

    def _add(self, module: str) -> None:
        """Appends an import to the trace, with what the program has done to variables before it."""
        self._trace.steps += [*self._assignments, module]
        self._trace.conditions.update({name: digest(self._environ.get(name)) for name in self._reads})
        self._assignments.clear()
        self._has_torch = "torch" in sys.modules

    def _on_read(self, name: str) -> None:
        caller = environ_patches.find_caller()
        if caller.f_code.co_filename.startswith(f"{OWN_PACKAGE}/"):  # hooks always run
            return
        if self._is_importing:
            self._trace.variables[name] = self._environ.get(name)
        elif PER_ATTEMPT.fullmatch(name):
            if self._obstacle is None:
                self._obstacle = f"reads {name}"
        else:
            self._reads.add(name)

    def _on_assignment(self, key: bytes, value: bytes | None = None) -> None:
        if not self._is_tracing or self._is_importing:
            return
        name = os.fsdecode(key)
        caller = environ_patches.find_caller()
        text = None if value is None else os.fsdecode(value)
        if caller.f_code.co_filename.startswith(f"{OWN_PACKAGE}/"):
            return
        # Only a literal is sure to be the same in the next attempt. A zygote corrects the rank before the program runs.
        is_literal = text is not None and text in caller.f_code.co_consts
        if is_literal and not name.endswith("RANK"):
            self._assignments.append(f"{name}={text}")
        elif NATIVE_VARIABLES.search(name) and "torch" not in sys.modules:
            if self._obstacle is None:
                self._obstacle = f"computes {name}"
        else:
            self._assignments.append(f"?{name}")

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
            self._call = None
            del self._surroundings

    def _store(self) -> None:
        self._stop()
        is_forked_child = os.getpid() != self._pid
        if self._is_stored or is_forked_child:
            return
        self._is_stored = True
        variables = self._trace.variables
        self._trace.variables = {name: variables[name] for name in variables if not SECRET.search(name)}
        with contextlib.suppress(OSError):  # restarts are then only slower
            self._program.store(self._trace, is_worth_a_zygote=self._has_torch)

"""The only module through which the core calls the optional parts of slurm-ft.

The wheel has all parts, but replicas train and heal without them. An import contract in pyproject.toml keeps it so.
Each function here imports its part when it is called. Ranks import this module, so it needs only the standard library.
"""

from __future__ import annotations

import importlib
import os
import sys
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple

from slurm_ft.errors import UsageError

if TYPE_CHECKING:  # the core takes the types for its annotations from here
    from pathlib import Path

    from slurm_ft.run_folder.paths import RunPaths
    from slurm_ft.train.single_replica.journal import JournaledTraining as JournaledTraining
    from slurm_ft.train.single_replica.journal import JournalEntry
    from slurm_ft.train.single_replica.keeping import Kept as Kept


class Part(NamedTuple):
    """An optional part. `modules` are relative to `slurm_ft`, and the first is its main package."""

    description: str
    modules: tuple[str, ...]

    def is_present(self) -> bool:
        """Returns whether the part is installed. It does not import the part, and so hides no error in it."""
        package = os.path.join(os.path.dirname(__file__), *self.modules[0].split("."))
        return os.path.exists(os.path.join(package, "__init__.py"))

    def describe_absence(self) -> str:
        return f"this copy of slurm-ft lacks {self.description} (slurm_ft.{self.modules[0]})"

    def require(self) -> None:
        """Raises UsageError if the part is not installed."""
        if not self.is_present():
            raise UsageError(self.describe_absence(), "reinstall slurm-ft from its wheel or its complete source")


SINGLE_REPLICA = Part("the code for keepers, Trainer, Lightning and presets", ("train.single_replica",))
PLANNER = Part("the planner", ("plan", "cli.plan"))
SITE_TOOLS = Part(
    "the site's checks and node records",
    (
        "node_records", "training_check", "core.memory", "observe.nodes",
        "health.checks", "health.heals", "health.hosts", "health.node", "health.peers", "health.probe",
        "health.runner", "health.site", "health.worker",
        "cli.check", "cli.check_training", "cli.memory_options", "cli.nodes",
    ),
)  # fmt: skip
RENDERERS = Part(
    "the pages, figures and metrics",
    ("observe.render", "observe.metrics", "observe.participation", "cli.dashboard", "cli.metrics", "cli.top"),
)
TEST_CLUSTER = Part("the test cluster", ("testing",))
PARTS = (SINGLE_REPLICA, PLANNER, SITE_TOOLS, RENDERERS, TEST_CLUSTER)

COMMANDS = {
    "check": (SITE_TOOLS, SINGLE_REPLICA),
    "dashboard": (RENDERERS,),
    "metrics": (RENDERERS,),
    "nodes": (SITE_TOOLS, RENDERERS),
    "plan": (PLANNER, SITE_TOOLS, RENDERERS),
    "top": (RENDERERS,),
}
"""The commands that need optional parts."""


# In a rank


def keep(*args: Any, **kwargs: Any) -> Kept:
    """Calls `slurm_ft.train.keep`."""
    SINGLE_REPLICA.require()
    from slurm_ft.train.single_replica.keep import keep

    return keep(*args, **kwargs)


def install_adapter(adapter: str, framework: ModuleType) -> None:
    """Connects a framework that the script has imported to its adapter, which is `trainer` or `lightning`."""
    SINGLE_REPLICA.require()
    importlib.import_module(f"slurm_ft.train.single_replica.adapters.{adapter}").install(framework)


def place_resume_marker() -> None:
    """Shows a Trainer script that there is something to resume.

    Does nothing if the part is missing, because a program may import transformers without using Trainer.
    """
    if SINGLE_REPLICA.is_present():
        from slurm_ft.train.single_replica.adapters import resume_marker

        resume_marker.place()


def apply_preset(command: list[str], identity: str) -> list[str]:
    """Prepares this process for the run's preset, and returns the command line to run."""
    SINGLE_REPLICA.require()
    from slurm_ft.train.single_replica.presets import start

    return start.prepare(command, identity)


# In the controller and the head

JOURNAL = "slurm_ft.train.single_replica.journal"


def import_journal() -> None:
    """Imports the journal in advance, if it is installed. When a run has to read it, the file system may hang."""
    if SINGLE_REPLICA.is_present():
        importlib.import_module(JOURNAL)


def read_journal_entry(folder: Path) -> JournalEntry | None:
    """Reads the entry of a training that has stored a state in `folder`. Returns None if it has none."""
    if JOURNAL not in sys.modules:  # or an outage of the file system with the code would look like a missing part
        SINGLE_REPLICA.require()
    from slurm_ft.train.single_replica.journal import JournalEntry

    return JournalEntry.read(folder)


# In a command


def require_command(name: str) -> None:
    """Raises UsageError if the command `name` needs a part that is not installed."""
    for part in COMMANDS.get(name, ()):
        part.require()


def report_page(paths: RunPaths) -> str:
    """Returns a run's report as HTML."""
    RENDERERS.require()
    from slurm_ft.observe.render import page  # imports jinja2

    return page.of_run(paths)


def figures_module() -> ModuleType:
    """Returns the module that draws a run's figures. It imports matplotlib."""
    RENDERERS.require()
    return importlib.import_module("slurm_ft.observe.render.figures")

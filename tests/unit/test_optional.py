"""The optional parts: their list, what a missing one does, and the paths that earlier releases have stored."""

import os
import pickle
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from slurm_ft import optional
from slurm_ft.agent.zygote import preload
from slurm_ft.cli import app
from slurm_ft.core.migrations import with_present_names
from slurm_ft.train.world.pins import pin_preload
from slurm_ft.util.installation import PACKAGE
from tests.support.package_copy import CLI, copy_without

HINT = "reinstall slurm-ft"
MODULES = {f"slurm_ft.{module}" for part in optional.PARTS for module in part.modules}


@pytest.fixture(scope="module")
def core(tmp_path_factory):
    return copy_without(optional.PARTS, tmp_path_factory.mktemp("core"))


def call(package, *argv):
    environ = os.environ | {"PYTHONPATH": str(package.parent)}
    return subprocess.run(argv, env=environ, cwd=package.parent, capture_output=True, text=True, timeout=120)


def test_import_contract_protects_exactly_the_parts():
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())
    (contract,) = (each for each in project["tool"]["importlinter"]["contracts"] if "optional parts" in each["name"])
    assert set(contract["protected_modules"]) == {*MODULES, "slurm_ft.train.kept"}
    assert set(contract["allowed_importers"]) <= {*MODULES, "slurm_ft.train.kept", "slurm_ft.optional"}


def test_all_parts_are_installed_and_their_commands_are_listed():
    assert all(part.is_present() for part in optional.PARTS)
    assert set(optional.COMMANDS) == {name for name in app.COMMANDS if f"slurm_ft.cli.{name}" in MODULES}


def test_other_commands_load_without_the_parts(core):
    names = [name for name in app.COMMANDS if name not in optional.COMMANDS]
    program = "import sys; from slurm_ft.cli.app import cli; [cli.get_command(None, name) for name in sys.argv[1:]]"
    result = call(core, sys.executable, "-c", program, *names)
    assert result.returncode == 0, result.stderr


def test_command_of_a_missing_part_is_one_error_with_a_hint(core):
    result = call(core, *CLI, "plan")
    error, hint = result.stderr.splitlines()
    assert (result.returncode, error) == (2, "error: this copy of slurm-ft lacks the planner (slurm_ft.plan)")
    assert HINT in hint


@pytest.mark.parametrize(
    "statement",
    [
        "from slurm_ft.train import keep; keep(None, None)",
        "from slurm_ft import optional; optional.apply_preset([], '')",
        "from slurm_ft import optional; optional.read_journal_entry(None)",
        "from slurm_ft import optional; optional.report_page(None)",
    ],
)
def test_call_of_a_missing_part_raises_with_a_hint(core, statement):
    stderr = call(core, sys.executable, "-c", statement).stderr
    assert "UsageError: this copy of slurm-ft lacks" in stderr
    assert HINT in stderr
    assert "ModuleNotFoundError" not in stderr


def test_what_a_run_may_not_need_is_skipped_quietly(core):
    program = "from slurm_ft import optional; optional.import_journal(); optional.place_resume_marker()"
    result = call(core, sys.executable, "-c", program)
    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.parametrize("function", [optional.import_journal, lambda: optional.read_journal_entry(Path())])
def test_import_error_in_a_present_part_is_not_hidden(monkeypatch, function):
    monkeypatch.setitem(sys.modules, "slurm_ft.train.single_replica.journal", None)
    with pytest.raises(ImportError, match=r"single_replica\.journal"):
        function()


def test_journal_is_read_while_the_installation_is_unavailable(monkeypatch, tmp_path):
    optional.import_journal()
    monkeypatch.setattr(optional.Part, "is_present", lambda part: False)
    assert optional.read_journal_entry(tmp_path) is None


def test_head_imports_the_journal_at_its_start():
    program = f"import sys, slurm_ft.head.session; assert {optional.JOURNAL!r} in sys.modules"
    result = call(PACKAGE, sys.executable, "-c", program)
    assert result.returncode == 0, result.stderr


def test_titan_preloads_keep_only_with_a_keeper():
    assert preload.KEEP_MODULE not in preload.modules_to_preload(("titan",))
    assert preload.KEEP_MODULE in preload.modules_to_preload(("titan",), may_keep=True)


def test_pickled_result_of_restore_keeps_its_path():
    stored = b"cslurm_ft.train.recovery.keeping\nRestored\n(Vjit\nI7\nI00\nV\ntR."
    restored = pickle.loads(stored)
    assert (restored.source, restored.step) == ("jit", 7)
    assert b"slurm_ft.train.recovery.keeping" in pickle.dumps(restored)


def test_modules_that_an_earlier_release_has_pinned_are_still_preloaded(tmp_path):
    old = ["slurm_ft.train.kept", "slurm_ft.train.adapters.trainer", "slurm_ft.train.adapters.lightning"]
    pin_preload(tmp_path, lambda: old)
    steps = with_present_names(pin_preload(tmp_path, list))
    assert steps == (preload.KEEP_MODULE, preload.TRAINER_MODULES[-1], preload.LIGHTNING_MODULES[-1])
    assert all(PACKAGE.parent.joinpath(*step.split(".")).with_suffix(".py").exists() for step in steps)

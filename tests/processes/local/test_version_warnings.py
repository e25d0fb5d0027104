"""Untested versions and failed patches, as `submit`, `status` and `check` show them."""

import json
import os
import venv

import pytest

from slurm_ft.train.patches.registry import PATCHES
from tests.processes.local.running import PYTHON
from tests.support.requirements import needs_torchft

UNTESTED = "torch version 9.0.0 is untested"
LOST = PATCHES["loads"].without


def install(run, package, version, source=""):
    """Shadows a package with an empty one, which lacks everything that slurm-ft patches."""
    site = run.folder / "site"
    (site / f"{package}-{version}.dist-info").mkdir(parents=True)
    (site / package).mkdir()
    (site / package / "__init__.py").write_text(source)
    run.environment["PYTHONPATH"] = str(site)


def test_each_warning_appears_once_for_all_ranks(run):
    install(run, "torch", "9.0.0")
    (run.folder / "train.py").write_text("import torch\n")
    options = ("--cluster=local", "--replicas=2", "--ranks-per-node=2", f"--run-dir={run.paths.root}")
    submit = run.call("submit", *options, "--", PYTHON, "train.py")
    status = run.call("status", str(run.paths.root))
    run.paths.state.unlink()
    replayed = run.call("status", str(run.paths.root))
    for result in (submit, status, replayed):
        output = result.stdout + result.stderr
        assert (result.returncode, output.count(UNTESTED), output.count(LOST)) == (0, 1, 1), output


@pytest.mark.parametrize("command", [("check",), ("submit", "--cluster=local", "--dry-run", "--", PYTHON, "-c", "0")])
def test_version_is_checked_without_importing_torch(run, command):
    run.environment["SLURM_CONF"] = "/dev/null"  # so that scontrol looks for no cluster
    install(run, "torch", "9.0.0", "raise SystemExit")
    assert run.call(*command).stderr.count(UNTESTED) == 1


def test_check_fails_if_torch_cannot_be_imported(run):
    install(run, "torch", "2.11.0", "raise ImportError('libamdhip64.so.7: cannot open shared object file')")
    result = run.call("check", "--versions", "--json")
    report = json.loads(result.stdout)
    assert result.returncode == 1 and report["versions"]["torch"] == "2.11.0"
    assert ["libamdhip64" in item["fault"] for item in report["faults"]] == [True]


def test_check_names_a_missing_companion_of_torch(run):
    install(run, "torch", "2.13.0")
    venv.create(run.folder / "env")
    python = run.folder / "env" / "bin" / "python"
    assert f"{python} -m pip install numpy" in run.call("check", f"--python={python}").stderr


def test_titan_names_the_torchtitan_that_fits(run):
    install(run, "torch", "2.13.0")
    install(run, "torchtitan", "0.4.0")
    result = run.call("submit", "--cluster=local", "--dry-run", "--", "titan")
    assert result.returncode == 2
    assert "torchtitan 0.4.0 needs torch 2.15" in result.stderr and "torchtitan==0.3.*" in result.stderr


NEWER = "torchtitan 0.9.0 is newer than the supported versions (0.3.0 to 0.5.0)"
TESTED = "`pip install torchtitan==0.3.0`"
"""For the torch of CI."""


@needs_torchft
def test_a_newer_torchtitan_that_fails_the_check_is_refused_with_its_version(run):
    install(run, "torchtitan", "0.9.0")
    result = run.call("submit", "--cluster=local", "--dry-run", "--", "titan")
    warning, error, hint = result.stderr.splitlines()
    assert result.returncode == 2
    assert warning.startswith(f"warning: {NEWER}") and TESTED in warning
    assert error.startswith(f"error: {NEWER}, and slurm-ft fails with it: ModuleNotFoundError")
    assert TESTED in hint


def test_a_newer_torchtitan_is_not_refused_if_the_job_may_have_another(run):
    install(run, "torchtitan", "0.9.0")
    option = f"--env=PYTHONPATH={run.environment['PYTHONPATH']}"
    result = run.call("submit", "--cluster=local", "--dry-run", option, "--", "titan")
    assert result.returncode == 0 and f"warning: {NEWER}" in result.stderr


def test_a_rank_that_fails_with_a_newer_torchtitan_says_so_first(run):
    install(run, "torchtitan", "0.9.0")
    run.start("--replicas=1", command=("titan",))
    code, output = run.ended()
    assert code != 0
    assert f"first failure: rank 0 exited with code 1: RuntimeError: {NEWER}, and slurm-ft fails with it" in output


@needs_torchft
def test_submit_warns_about_a_path_that_titan_may_not_find(run):
    result = run.call("submit", "--cluster=local", "--dry-run", "--", "titan", "--tokenizer-path=no-such-model")
    assert result.returncode == 0 and "'no-such-model' does not exist" in result.stderr


def test_check_passes_with_the_installed_versions(run):
    run.environment["PATH"] = os.pathsep.join([os.path.dirname(PYTHON), run.environment.get("PATH", os.defpath)])
    result = run.call("check", "--versions")
    assert result.returncode == 0 and "work with slurm-ft" in result.stdout, result

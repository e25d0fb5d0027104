"""The install hints, for each kind of installation."""

import importlib.util
import os
import re
import shlex
import sys
from importlib import metadata
from pathlib import Path

import pytest

from slurm_ft.util import installation
from slurm_ft.util.installation import install_hint, native_build_hint

ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture(autouse=True)
def python_of_torchft(monkeypatch):
    monkeypatch.setattr(installation, "NEWEST_PYTHON", sys.version_info[:2])


def command(hint):
    return shlex.split(hint.rpartition(": ")[2])


def test_own_environment_gets_the_requirements_of_the_extra():
    assert command(install_hint("metrics")) == [sys.executable, "-m", "pip", "install", "prometheus-client>=0.20"]
    assert {"torchft<0.4,>=0.2.0", "tokenizers<1"} <= set(command(install_hint("torchtitan")))
    assert command(install_hint("torchft", "--no-deps", "x"))[4:] == ["--no-deps", "x"]


def test_python_that_is_too_new_for_an_extra_gets_no_pip_command(monkeypatch):
    monkeypatch.setattr(installation, "NEWEST_PYTHON", (3, 10))
    assert install_hint("torchtitan").startswith("torchtitan supports Python only up to 3.10, so install slurm-ft")
    assert command(install_hint("top"))[-1] == "textual"


def test_new_python_asks_for_a_torchft_that_it_can_load():
    """If the index has none, pip's error quotes the requirement."""
    advice = [each for each in command(install_hint("torchft")) if "use Python 3.13 or older" in each]
    assert [each.partition(";")[0] for each in advice] == ["torchft>=0.3.1"] * (sys.version_info >= (3, 14))


def test_environment_without_pip(monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    assert command(install_hint("top")) == ["uv", "pip", "install", "--python", sys.executable, "textual"]


def test_somebody_elses_environment(monkeypatch):
    monkeypatch.setattr(sys, "prefix", "/theirs")
    monkeypatch.setattr(os, "access", lambda path, mode: False)
    assert install_hint("top").startswith("ask the owner of /theirs to run: ")


def test_copy_without_metadata(monkeypatch):
    monkeypatch.setattr(metadata, "requires", lambda name: metadata.distribution("no-such-distribution"))
    assert install_hint("top") == "install slurm-ft from its source, with the extra `top`"


@pytest.mark.parametrize("environment", [".", "venv"])
def test_central_prefix_offers_its_wheel(tmp_path, monkeypatch, environment):
    prefix = tmp_path / "with space"
    wheel = prefix / "share" / "slurm-ft" / "slurm_ft-9.0-py3-none-any.whl"
    wheel.parent.mkdir(parents=True)
    wheel.touch()
    monkeypatch.setattr(installation, "PACKAGE", prefix / environment / "lib/python3.11/site-packages/slurm_ft")
    assert command(install_hint("torchft", "--no-deps", "x")) == ["pip", "install", f"{wheel}[torchft]"]
    assert native_build_hint().startswith("ask your administrator")


def test_only_a_clone_has_the_build_script(tmp_path, monkeypatch):
    assert Path(command(native_build_hint())[1]).samefile(ROOT / "scripts" / "build_native")
    monkeypatch.setattr(installation, "PACKAGE", tmp_path / "slurm_ft")
    assert native_build_hint().startswith("reinstall slurm-ft from its source")


def test_every_hint_names_an_extra_that_exists():
    source = "".join(path.read_text(encoding="utf-8") for path in ROOT.glob("slurm_ft/**/*.py"))
    named = set(re.findall(r"""install_hint\(["'](\w+)""", source))
    assert {"top", "plots", "metrics"} <= named <= set(metadata.metadata("slurm-ft").get_all("Provides-Extra"))

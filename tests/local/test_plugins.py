"""The suite's own plugins, in a small suite of their own."""

import importlib
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.plugins.tiers import TESTS
from tests.processes import lives
from tests.waiting import wait_until

TIERS = """
import os, subprocess, sys, pytest

BURNS = "import os, time\\nif not os.fork():\\n    while time.process_time() < 0.5: pass"

def test_orphan():
    subprocess.run([sys.executable, "-c", BURNS], stdout=subprocess.PIPE)  # returns when the orphan exits

@pytest.mark.tier("quick")
@pytest.mark.parametrize("name", ["quick", *(pytest.param(n, marks=pytest.mark.tier("long")) for n in "abcd")])
def test_variant(name):
    assert name != "c"
"""


@pytest.fixture
def suite(tmp_path):
    """Returns a function that runs pytest in a copy of the plugins, and returns its output."""
    tests = tmp_path / "tests"
    shutil.copytree(TESTS / "plugins", tests / "plugins")
    shutil.copytree(TESTS / "same_training", tests / "same_training", ignore=shutil.ignore_patterns("test_*"))
    for name in ("__init__.py", "conftest.py"):
        shutil.copy(TESTS / name, tests)
    for name in ("costs.tsv", "long_runs.tsv"):
        (tests / name).write_text("header\n")
    shutil.copy(TESTS.parent / "pyproject.toml", tmp_path)
    (tests / "test_it.py").write_text(TIERS)

    def run(*arguments, code=0):
        argv = [sys.executable, "-m", "pytest", "-v", f"--basetemp={tmp_path}/tmp", "-pxdist", "-ptimeout", *arguments]
        environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        result = subprocess.run(argv, cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert result.returncode == code, result.stdout + result.stderr
        return result.stdout

    return run


def rows(path):
    return [line.split("\t") for line in path.read_text().splitlines()[1:]]


def test_recorded_cost_includes_orphans(suite, tmp_path):
    assert "2 passed" in suite("--tier=ci", "-n1", "--dist=loadgroup")
    suite("--record-costs")
    ci, quick = rows(tmp_path / "tests/costs.tsv")
    assert ci[:3] == ["test_it.py", "ci", "1"]
    assert float(ci[3]) >= 0.5
    assert quick[:3] == ["test_it.py", "quick", "1"]


def test_long_tier_runs_failed_then_new_then_oldest_tests(suite, tmp_path):
    record = tmp_path / "tests/long_runs.tsv"
    earlier = {"a": "passed\t2001-01-02", "b": "passed\t2001-01-01", "d": "failed\t2001-01-03"}
    lines = [f"tests/test_it.py::test_variant[{name}]\t{run}\n" for name, run in earlier.items()]
    record.write_text("".join(["header\n", *lines]))

    assert "4 skipped" in suite("--tier=long", "--minutes=1e-9")
    assert record.read_text() == "".join(["header\n", *lines])

    output = suite("--tier=long", "--minutes=9", "-n1", "--dist=loadgroup", "--no-loadscope-reorder", code=1)
    assert sorted("abcd", key=lambda name: output.index(f"test_variant[{name}]")) == list("dcba")
    assert output.index("assert 'c' != 'c'") < output.index("test_variant[b]"), "a failure is shown at once"
    assert [row[1] for row in rows(record)] == ["passed", "passed", "failed", "passed"]
    assert min(row[2] for row in rows(record)) > "2002"


def test_only_unexpected_skips_fail_and_only_on_request(suite, tmp_path):
    tests = tmp_path / "tests"
    (tests / "test_it.py").write_text("import pytest\ndef test_it(): pytest.skip('needs DeepSpeed')")
    assert "1 skipped" in suite("--strict-skips")

    (tests / "test_file.py").write_text("import pytest\npytest.importorskip('not_installed')")
    (tests / "test_mark.py").write_text("import pytest\n@pytest.mark.skip('needs root')\ndef test_it(): pass")
    assert "3 skipped" in suite()
    output = suite("--strict-skips", "-n1", code=1)
    assert "unexpected skip of tests/test_file.py: could not import" in output
    assert "unexpected skip of tests/test_mark.py::test_it: needs root" in output


RANK = """
import os, sys, time
import torch
print(os.getpid(), "_warm_server" in sys.modules, os.environ["COLOR"], torch.rand(1).item(), flush=True)
time.sleep(600)
"""


@pytest.mark.skipif(
    not Path(sysconfig.get_path("purelib"), "warm_start.pth").exists(), reason="scripts/test installs warm_start.pth"
)
def test_warm_ranks_have_their_own_variables_and_seeds_and_die_with_their_agent(run):
    run.program.write_text(RANK)
    run.environment["COLOR"] = "red"
    run.start("--replicas=2", "--restarts-by-step=0")
    logs = [run.paths.rank_log(replica, 1, 0) for replica in (0, 1)]
    run.wait_until(lambda: all(log.exists() and log.read_text().endswith("\n") for log in logs))
    first, second = (log.read_text().split()[-4:] for log in logs)
    assert first[1:3] == second[1:3] == ["True", "red"]
    assert first[3] != second[3]
    assert {int(first[0]), int(second[0])} <= {pid for pid, _ in run.ours()}

    os.kill(run.agent(0), signal.SIGKILL)
    wait_until(lambda: not lives(int(first[0])))
    run.head.terminate()
    run.ended()


def test_runs_with_different_hash_seeds_share_a_template(monkeypatch):
    """Each run has its own seed, and would otherwise import torch again."""
    monkeypatch.syspath_prepend(TESTS / "plugins" / "warm")
    server = importlib.import_module("tests.plugins.warm.server")

    def request(**environment):
        return server.Request({"environment": environment}, [])

    template = server.Template(None, server.TORCH, [], request(PYTHONHASHSEED="1").values([]))
    assert template.fits(server.TORCH, request(PYTHONHASHSEED="2"))
    assert not template.fits(server.TORCH, request(PYTHONHASHSEED="1", EMULATED_GPU="rocm"))

"""The suite's own plugins, in a small suite of their own."""

import os
import shutil
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.support.plugins.tiers import TESTS
from tests.support.processes import lives
from tests.support.waiting import STARTUP, wait_until

PLUGINS = ("tiers", "diagnostics", "long_tier", "reruns", "runner", "seeds", "skips")
PRELUDE = """
import os, signal, sys, pytest
from pathlib import Path
from tests.support.waiting import wait_until

def note(word):
    with open("notes", "a") as notes:
        print(word, file=notes)

def is_first_try(name):
    note(name)
    return Path("notes").read_text().split().count(name) == 1
"""


class Suite:
    """A copy of the plugins, with other tests."""

    def __init__(self, root):
        self.root = root
        self.tests = root / "tests"
        shutil.copytree(TESTS / "support/plugins", self.tests / "support/plugins")
        shutil.copy(TESTS.parent / "pyproject.toml", root)
        for name in ("__init__.py", "support/__init__.py", "support/waiting.py"):
            shutil.copy(TESTS / name, self.tests / name)
        for name in ("failing_seeds.tsv", "long_runs.tsv"):
            (self.tests / name).write_text("header\n")
        plugins = [f"tests.support.plugins.{name}" for name in PLUGINS]
        (self.tests / "conftest.py").write_text(f"pytest_plugins = {plugins}")
        self.set_lists()

    def set_lists(self, omitted=(), quick=(), gate=()):
        lines = [
            f"quick.omitted_unit_tests = {list(omitted)}",
            f"quick.process_tests = {list(quick)}",
            f"gate.process_tests = {list(gate)}",
        ]
        (self.tests / "tiers.toml").write_text("\n".join(lines))

    def add(self, name, source):
        file = self.tests / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(PRELUDE + textwrap.dedent(source))

    def start(self, *arguments):
        (self.root / "notes").write_text("")
        return subprocess.Popen(
            [sys.executable, "-m", "pytest", "-v", "--basetemp=tmp", "-ptimeout", "--jobs=1", *arguments],
            cwd=self.root,
            env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )

    def run(self, *arguments, code=0):
        process = self.start(*arguments)
        output, _ = process.communicate()
        assert process.returncode == code, output
        return output

    def notes(self):
        return (self.root / "notes").read_text().split()

    def rows(self, name):
        return [line.split("\t") for line in Path(self.tests, name).read_text().splitlines()[1:]]


@pytest.fixture
def suite(tmp_path):
    return Suite(tmp_path)


@pytest.mark.parametrize(
    ("tier", "expected"),
    [
        ("quick", "cheap a"),
        ("gate", "import-slow cheap slow main a b"),
        ("all", "import-other import-slow cheap slow main a b c other"),
        ("long", "import-other import-slow d"),
    ],
)
def test_tier_imports_and_runs_only_its_tests_with_unit_tests_first(suite, tier, expected):
    suite.add("unit/test_cheap.py", "def test_it(): note('cheap')")
    suite.add("unit/test_slow.py", "note('import-slow')\ndef test_it(): note('slow')")
    suite.add("processes/local/test_main.py", "def test_it(): note('main')")
    suite.add("processes/local/test_other.py", "note('import-other')\ndef test_it(): note('other')")
    suite.add(
        "processes/local/test_kill.py",
        """
        @pytest.mark.parametrize("name", [*"abc", pytest.param("d", marks=pytest.mark.long)])
        def test_it(name): note(name)
        """,
    )
    suite.set_lists(
        omitted=["unit/test_slow.py"],
        quick=["processes/local/test_kill.py::test_it[a]"],
        gate=["processes/local/test_main.py", "processes/local/test_kill.py::test_it[b]"],
    )

    suite.run(f"--tier={tier}")

    assert suite.notes() == expected.split()


@pytest.mark.parametrize(
    "entry", ["test_gone.py", "support/waiting.py", "test_it.py::test_kill", "test_it.py::test_long"]
)
def test_entry_that_selects_nothing_is_refused(suite, entry):
    suite.add("test_it.py", "def test_kill_twice(): pass\n@pytest.mark.long\ndef test_long(): pass")
    suite.set_lists(gate=[entry])
    assert f"tests/tiers.toml lists {entry}," in suite.run("--tier=gate", code=4)


def test_failed_unit_test_is_not_rerun_and_stops_the_process_tests(suite):
    suite.add("unit/test_unit.py", "def test_it(): assert not is_first_try('unit')")
    suite.add("processes/local/test_run.py", "def test_it(): note('run')")

    assert "the process tests did not run" in suite.run(code=1)
    assert suite.notes() == ["unit"]


def test_file_that_cannot_be_imported_fails_the_run(suite):
    suite.add("test_broken.py", "import not_installed")
    suite.add("test_good.py", "def test_it(): pass")
    assert "1 error during collection" in suite.run(code=2)


def test_nothing_leaks_to_the_next_file(suite):
    leaks = """
        def test_it():
            assert not hasattr(sys, "leaked")
            assert "LEAKED" not in os.environ
            assert not os.path.exists("/proc/self/fd/700")
            sys.leaked = os.dup2(0, 700)
            os.environ["LEAKED"] = "1"
        """
    suite.add("unit/test_a.py", leaks)
    suite.add("unit/test_b.py", leaks)
    assert "2 passed" in suite.run()


def test_concurrent_files_keep_their_output_apart(suite):
    suite.add(
        "unit/test_a.py",
        """
        def test_fails():
            print("output of A".upper())
            Path("a").touch()
            wait_until(Path("b").exists)
            assert False
        """,
    )
    suite.add(
        "unit/test_b.py",
        """
        def test_prints():
            wait_until(Path("a").exists)
            print("output of B".upper())

        def test_releases(): Path("b").touch()
        """,
    )

    output = suite.run("--jobs=2", code=1)

    assert "1 failed, 2 passed" in output
    assert "OUTPUT OF A" in output
    assert "OUTPUT OF B" not in output


def test_exit_of_a_worker_fails_only_its_current_test(suite):
    suite.add("test_it.py", "def test_a(): pass\ndef test_b(): os._exit(0)\ndef test_c(): pass")
    output = suite.run(code=1)
    assert "FAILED tests/test_it.py::test_b" in output
    assert "1 failed, 2 passed" in output


def test_teardown_that_hangs_after_a_failure_is_ended_and_hides_nothing(suite):
    suite.add(
        "test_it.py",
        """
        @pytest.fixture
        def stuck():
            yield
            signal.pause()

        def test_it(stuck): assert 1 + 1 == 3
        """,
    )

    output = suite.run("-otimeout=0.5", "--timeout=600", code=1)

    assert "assert (1 + 1) == 3" in output
    assert "the worker exited" in output


def test_failures_of_subtests_and_shared_fixtures_count(suite):
    suite.add(
        "processes/train/test_parts.py",
        """
        def test_it(subtests):
            with subtests.test():
                assert False
        """,
    )
    suite.add(
        "processes/local/test_leak.py",
        """
        @pytest.fixture(scope="module")
        def leaks():
            found = []
            yield found
            assert not found

        def test_guilty(leaks): leaks.append(1)
        def test_innocent(leaks): pass
        """,
    )

    output = suite.run(code=1)

    assert "FAILED tests/processes/train/test_parts.py::test_it" in output
    assert "ERROR tests/processes/local/test_leak.py::test_innocent" in output


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupt_tears_down_the_fixtures_and_ends_the_processes_of_a_worker(suite, number):
    suite.add(
        "test_it.py",
        """
        @pytest.fixture(scope="session")
        def cluster():
            yield
            note("down")

        def test_it(cluster):
            note(os.posix_spawnp("sleep", ["sleep", "600"], os.environ))
            wait_until(bool, 600)
        """,
    )
    process = suite.start()
    (child,) = wait_until(suite.notes, STARTUP)

    process.send_signal(number)
    process.communicate()

    assert process.returncode == pytest.ExitCode.INTERRUPTED
    assert suite.notes() == [child, "down"]
    wait_until(lambda: not lives(int(child)))


@pytest.mark.parametrize(("names", "code", "result"), [("abc", 0, "3 passed"), ("abcd", 1, "1 failed, 3 passed")])
def test_up_to_three_tests_are_rerun_alone_and_shown_with_their_first_logs(suite, names, code, result):
    suite.add(
        "processes/local/test_it.py",
        f"""
        @pytest.mark.parametrize("name", list("{names}"))
        def test_it(name, tmp_path):
            if is_first_try(name):
                (tmp_path / "rank.log").write_text("first log of " + name)
                assert False
            workers = Path("/proc/{{0}}/task/{{0}}/children".format(os.getppid())).read_text().split()
            assert workers == [str(os.getpid())]
        """,
    )

    output = suite.run("--jobs=3", code=code)

    assert result in output
    assert suite.notes() == [*names, *"abc"]
    for name in "abc":
        assert f"FLAKY tests/processes/local/test_it.py::test_it[{name}]" in output
        assert f"first log of {name}" in output
    assert (suite.root / "tmp/reruns.txt").read_text().count("FLAKY") == 3


@pytest.mark.parametrize("second_try", ["assert False", "pytest.skip('no Slurm')"])
def test_rerun_must_pass(suite, second_try):
    suite.add("processes/local/test_it.py", f"def test_it(): assert not is_first_try('it'); {second_try}")
    output = suite.run(code=1)
    assert suite.notes() == ["it", "it"]
    assert "FLAKY" not in output


@pytest.mark.parametrize(("folder", "marks"), [("local", "pytest.mark.compares"), ("train", "[]")])
def test_comparison_is_rerun_only_after_a_timeout(suite, folder, marks):
    suite.add(
        f"processes/{folder}/test_it.py",
        f"""
        pytestmark = {marks}

        @pytest.fixture
        def stuck_run():
            yield
            wait_until(bool, 0)

        def test_mismatch(): assert not is_first_try("mismatch")

        def test_mismatch_before_a_slow_teardown(stuck_run): assert not is_first_try("teardown")

        def test_mismatch_before_a_slow_cleanup():
            try:
                assert not is_first_try("cleanup")
            finally:
                wait_until(bool, 0)

        def test_timeout():
            if is_first_try("timeout"):
                wait_until(bool, 0)
        """,
    )

    assert "3 failed, 1 passed" in suite.run(code=1)
    assert suite.notes() == ["mismatch", "teardown", "cleanup", "timeout", "timeout"]


def test_only_a_failed_search_keeps_its_seed(suite):
    suite.add(
        "test_it.py",
        """
        pytestmark = pytest.mark.long
        def test_fails(search_seed): note(search_seed); assert False
        def test_passes(search_seed): note(search_seed)
        """,
    )

    suite.run(code=1)
    failed, passed = suite.notes()
    suite.run("--jobs=0", code=1)

    assert suite.notes()[0] == failed
    assert suite.notes()[1] != passed
    assert suite.rows("failing_seeds.tsv") == [["tests/test_it.py::test_fails", failed]]


def test_long_tier_runs_failed_then_new_then_oldest_tests(suite):
    suite.add(
        "test_it.py",
        """
        @pytest.mark.long
        @pytest.mark.parametrize("name", list("abcd"))
        def test_variant(name): note(name); assert name != "c"
        """,
    )
    record = suite.tests / "long_runs.tsv"
    earlier = {"a": "passed\t2001-01-02", "b": "passed\t2001-01-01", "d": "failed\t2001-01-03"}
    lines = [f"tests/test_it.py::test_variant[{name}]\t{run}\n" for name, run in earlier.items()]
    record.write_text("".join(["header\n", *lines]))

    assert "4 skipped" in suite.run("--tier=long", "--minutes=1e-9")
    assert record.read_text() == "".join(["header\n", *lines])

    output = suite.run("--tier=long", "--minutes=9", code=1)
    assert suite.notes() == list("dcba")
    assert output.index("assert 'c' != 'c'") < output.index("test_variant[b]"), "a failure is shown at once"
    assert [row[1] for row in suite.rows(record)] == ["passed", "passed", "failed", "passed"]
    assert min(row[2] for row in suite.rows(record)) > "2002"


def test_serial_test_runs_alone_without_holding_up_the_later_tests(suite):
    suite.add(
        "test_it.py",
        """
        pytestmark = pytest.mark.long

        def test_first():
            wait_until(lambda: "third" in Path("notes").read_text(), 60)
            note("first")

        @pytest.mark.serial
        def test_second(): note("second")

        def test_third(): note("third")
        """,
    )
    suite.run("--tier=long", "--jobs=2")
    assert suite.notes() == ["third", "first", "second"]


def test_only_unexpected_skips_fail_and_only_on_request(suite):
    suite.add("test_it.py", "def test_it(): pytest.skip('needs DeepSpeed')")
    assert "1 skipped" in suite.run("--strict-skips")

    suite.add("test_file.py", "pytest.importorskip('not_installed')")
    suite.add("test_mark.py", "@pytest.mark.skip('needs root')\ndef test_it(): pass")
    assert "3 skipped" in suite.run()
    output = suite.run("--strict-skips", code=1)
    assert "unexpected skip of tests/test_file.py: could not import" in output
    assert "unexpected skip of tests/test_mark.py::test_it: needs root" in output

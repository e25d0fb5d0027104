"""A program behaves the same with and without the bootstrap."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import textwrap
import zipfile
from pathlib import Path

import pytest
import torch

import slurm_ft.train
from slurm_ft.agent.network import free_port
from slurm_ft.node.rank_command import rank_argv
from slurm_ft.run_folder.postmortem import read_error
from slurm_ft.util.processes import die_with_parent
from tests.support.requirements import needs_torchft
from tests.unit.train.bootstrapped import CLEAN, observed, write


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def call(command: list[str], **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, env=CLEAN | environment, capture_output=True, text=True, timeout=30)


def as_rank(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return call(list(rank_argv([sys.executable, *arguments], sys.executable)), **environment)


def same(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs the program with and without the bootstrap, and asserts equal results."""
    plain = call([sys.executable, *arguments])
    rank = as_rank(*arguments)
    assert (rank.returncode, rank.stdout, rank.stderr) == (plain.returncode, plain.stdout, plain.stderr)
    return rank


PROGRAMS = {
    "arguments and paths": """
        import sys
        print(sys.argv, sys.path, sys.flags, __name__, __file__, __package__, __spec__, __doc__)
    """,
    "the main module is the program": """
        import sys, __main__
        x = 3
        print(__main__.x, sys.modules["__main__"].__dict__ is globals(), type(__builtins__))
    """,
    "annotations are values and not texts": """
        import dataclasses, typing
        y: int = 3
        @dataclasses.dataclass
        class Config:
            steps: int = 3
        def f(x: list[int]) -> "str": ...
        print(f.__annotations__, __annotations__, [field.type for field in dataclasses.fields(Config)])
    """,
    "pickling of what the program defines": """
        import pickle
        class Thing:
            pass
        print(type(pickle.loads(pickle.dumps(Thing()))) is Thing, pickle.dumps(Thing()))
    """,
    "worker processes that are spawned": """
        import multiprocessing
        def double(x):
            return 2 * x
        if __name__ == "__main__":
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                print(pool.map(double, [1, 2, 3]))
    """,
    "worker processes that are forked": """
        import multiprocessing
        def double(x):
            return 2 * x
        with multiprocessing.get_context("fork").Pool(1) as pool:
            print(pool.map(double, [1, 2, 3]))
    """,
    "its own modules beside it": "import helper; print(helper.__file__)",
    "its own source": """
        import inspect
        def f(): return 1
        print(inspect.getsource(f))
    """,
    "warnings of its own": "import warnings; warnings.warn('old', DeprecationWarning)",
    "an exit code": "import sys; sys.exit(77)",
    "an exit message": "import sys; sys.exit('that is it')",
    "a traceback": """
        def f(x):
            return 1 / x
        f(0)
    """,
    "a traceback with a cause": """
        try:
            {}["x"]
        except KeyError as error:
            raise RuntimeError("no x") from error
    """,
    "a traceback of a group": "raise ExceptionGroup('two', [ValueError(1), TypeError(2)])",
    "a syntax error": "x = (",
    "an exception without a message": "assert False",
    "its own excepthook": "import sys; sys.excepthook = lambda *a: print('mine'); 1 / 0",
    "what is done at the exit": "import atexit; atexit.register(print, 'bye'); raise SystemExit(3)",
    "threads that outlive main": """
        import threading, time
        done = threading.Event()
        threading.Thread(target=lambda: (done.wait(5), print('thread'))).start()
        done.set()
    """,
    "a signal": "import os, signal; os.kill(os.getpid(), signal.SIGKILL)",
    "a keyboard interrupt": "raise KeyboardInterrupt",
    "the empty program": "",
}  # fmt: skip


@pytest.mark.parametrize("name", PROGRAMS)
def test_script_behaves_as_without_the_bootstrap(folder: Path, name: str) -> None:
    write(folder / "my code" / "train it's.py", PROGRAMS[name])
    write(folder / "my code" / "helper.py", "")
    same("my code/train it's.py", "a b", "$HOME", "-m", "")


@pytest.mark.parametrize(
    "source",
    [b"# -*- coding: latin-1 -*-\nprint('\xfc')\n", b"\xef\xbb\xbfprint('bom')\n", b"print('a')\r\nprint('b')\r\n",
     b"print('no newline')", b"#!/usr/bin/python\nprint('shebang')\n", b"print('\xff')\n"],
)  # fmt: skip
def test_a_script_is_read_as_python_reads_it(folder: Path, source: bytes) -> None:
    (folder / "x.py").write_bytes(source)
    plain = call([sys.executable, "x.py"])
    rank = as_rank("x.py")
    assert (rank.returncode, rank.stdout) == (plain.returncode, plain.stdout)


PRINT_PATHS = "import sys; print(sys.argv, sys.path, __name__, __package__, __spec__ and __spec__.name)"


@pytest.mark.parametrize("flags", [(), ("-u",), ("-P",), ("-I",), ("-B", "-O"), ("-W", "error"), ("-X", "utf8")])
def test_python_flags_apply(folder: Path, flags: tuple[str, ...]) -> None:
    write(folder / "code" / "x.py", PRINT_PATHS + "; print(sys.flags, sys.warnoptions)")
    same(*flags, "code/x.py", "a")
    same(*flags, "-c", PRINT_PATHS, "a")


def test_code_in_the_command_line(folder: Path) -> None:
    assert same("-c", PRINT_PATHS, "-m", "a b").stdout.startswith("['-c', '-m', 'a b']")
    same("-c", "def f():\n    1 / 0\nf()")
    same("-c", "import nothing_like_this")
    assert same("-c", "print(len('''a\n  \nb'''))").stdout == "6\n"


@pytest.mark.skipif(sys.version_info < (3, 14), reason="needs Python 3.14")
def test_indented_code_in_the_command_line(folder: Path) -> None:
    assert same("-c", "\n  print(1)\n  print(2)\n").stdout == "1\n2\n"
    assert same("-c", " \nprint('''\n  \n''')").stdout == "\n  \n\n"


def test_a_module(folder: Path) -> None:
    write(folder / "pkg" / "__init__.py", "")
    write(folder / "pkg" / "mod.py", PRINT_PATHS)
    write(folder / "pkg" / "__main__.py", "from . import mod\nprint('main')\n" + PRINT_PATHS)
    write(folder / "pkg" / "bad.py", "def f():\n    1 / 0\nf()\n")
    same("-m", "pkg.mod", "-c", "a b")
    same("-m", "pkg", "a")
    assert as_rank("-m", "pkg.bad").stderr.count("File") == 2  # the program's own, without runpy's


def test_missing_module(folder: Path) -> None:
    out = as_rank("-m", "nothing.like.this")
    assert out.returncode == 1
    assert "nothing" in out.stderr


def test_workers_that_are_spawned_from_a_module(folder: Path) -> None:
    code = PROGRAMS["worker processes that are spawned"]
    write(folder / "pkg" / "mod.py", code)
    assert same("-m", "pkg.mod").stdout == "[2, 4, 6]\n"


def test_directory_and_zip_file(folder: Path) -> None:
    write(folder / "app" / "__main__.py", "import part\n" + PRINT_PATHS)
    write(folder / "app" / "part.py", "print('part')")
    with zipfile.ZipFile(folder / "app.pyz", "w") as archive:
        for name in ("__main__.py", "part.py"):
            archive.write(folder / "app" / name, name)
    same("app", "a")
    same("app.pyz", "a")


def test_a_segmentation_fault_leaves_a_stack_in_the_log(folder: Path) -> None:
    write(folder / "x.py", "import os, signal\ndef here():\n    os.kill(os.getpid(), signal.SIGSEGV)\nhere()\n")
    out = as_rank("x.py")
    assert out.returncode == -11
    assert "Segmentation fault" in out.stderr
    assert 'x.py", line 3 in here' in out.stderr


# --- the error file ----------------------------------------------------------------------------------------------


def fail(folder: Path, code: str, *flags: str) -> tuple[subprocess.CompletedProcess[str], Path]:
    write(folder / "x.py", code)
    error = folder / "error.json"
    return as_rank(*flags, "x.py", TORCHELASTIC_ERROR_FILE=str(error)), error


def test_an_uncaught_exception_is_in_torch_elastics_error_file(folder: Path) -> None:
    out, file = fail(folder, "def f():\n    raise ValueError('no such data')\nf()\n")
    message, traceback = read_error(file)
    assert message == "ValueError: no such data"
    assert traceback == out.stderr
    assert traceback.count("File") == 2  # the program's own frames and none of ours
    assert int(json.loads(file.read_text())["message"]["extraInfo"]["timestamp"]) > 0


@pytest.mark.parametrize("code", ["raise SystemExit(3)", "raise KeyboardInterrupt", "import os; os._exit(3)", "pass"])
def test_exit_without_an_exception_writes_no_error_file(folder: Path, code: str) -> None:
    _, file = fail(folder, code)
    assert not file.exists()


def test_a_syntax_error_is_in_the_error_file(folder: Path) -> None:
    _, file = fail(folder, "x = (")
    assert read_error(file)[0].startswith("SyntaxError")


def test_an_error_file_that_record_has_made_is_kept(folder: Path) -> None:
    code = """
        import json, os
        with open(os.environ["TORCHELASTIC_ERROR_FILE"], "w") as file:
            json.dump({"message": {"message": "from record", "extraInfo": {"py_callstack": "stack"}}}, file)
        raise ValueError("the same again")
    """
    _, file = fail(folder, code)
    assert read_error(file) == ("from record", "stack")


def test_an_error_file_that_cannot_be_written_changes_nothing(folder: Path) -> None:
    write(folder / "x.py", "1 / 0")
    out = as_rank("x.py", TORCHELASTIC_ERROR_FILE="/no/such/folder/e.json")
    assert out.returncode == 1
    assert out.stderr.strip().endswith("ZeroDivisionError: division by zero")


@pytest.mark.parametrize(
    ("text", "found"),
    [('{"message": "plain words"}', ("plain words", "")), ('{"message": {"message": "m"}}', ("m", "")), ("{", ("", "")),
     ('{"message": null}', ("", "")), ("[]", ("", "")), ('{"message": {"message": "m", "extraInfo": null}}', ("m", "")),
     ('{"message": {"message": "m", "extraInfo": {"py_callstack": "abc"}}}', ("m", "abc"))],
)  # fmt: skip
def test_any_error_file_can_be_read(tmp_path: Path, text: str, found: tuple[str, str]) -> None:
    (tmp_path / "e.json").write_text(text)
    assert read_error(tmp_path / "e.json") == found


# --- what is observed --------------------------------------------------------------------------------------------


TORCHFT = """
    import logging
    logging.basicConfig(level=logging.INFO)
    more = {"job_id": "j", "replica_id": "r0:uuid", "rank": 0, "quorum_id": 7, "step": 3}
    logging.getLogger("torchft_quorums").info("", extra=more)
    logging.getLogger("torchft_commits").info("", extra={**more, "commit_result": True})
    logging.getLogger("torchft_commits").info("", extra={**more, "step": 4, "commit_result": False})
    logging.getLogger("torchft_errors").info("", extra={**more, "error": ValueError("gone")})
    logging.getLogger("mine").info("words of the program")
"""


def test_torchfts_own_records_are_seen_and_not_printed(folder: Path) -> None:
    packets, out = observed(folder, TORCHFT)
    common = {"quorum_id": 7}
    for packet in packets:
        assert packet.pop("m") > 0
    hello, *messages = packets
    assert (hello["type"], hello["rank"]) == ("hello", 1)
    assert messages == [
        {"type": "quorum", "step": 3, **common},
        {"type": "commit", "step": 3, "committed": True, **common},
        {"type": "commit", "step": 4, "committed": False, **common},
        {"type": "torchft_error", "error": "gone", **common},
    ]
    assert out == "INFO:mine:words of the program\n"


@pytest.mark.parametrize(
    "statement",
    [
        "from slurm_ft.train import report; report(step=3, loss=1.5)",
        "from slurm_ft import train; train.report(step=3, loss=1.5)",
        "import slurm_ft.train; slurm_ft.train.report(step=3, loss=1.5)",
        "import slurm_ft.train as t; t.report(step=3, loss=1.5)",
    ],
)
def test_program_shares_the_ranks_channel(folder: Path, statement: str) -> None:
    packets, out = observed(folder, statement)
    assert out == ""
    assert [packet["type"] for packet in packets] == ["hello", "progress"]
    assert (packets[1]["step"], packets[1]["loss"]) == (3, 1.5)


def test_a_report_may_leave_out_the_step(folder: Path) -> None:
    packets, out = observed(folder, "from slurm_ft.train import report; report(loss=1.5); report(tokens=8)")
    assert out == ""
    assert [(packet["loss"], packet["tokens"]) for packet in packets[1:]] == [(1.5, None), (None, 8)]


def test_loading_a_file_that_is_no_checkpoint_of_the_run_proves_no_resume(folder: Path) -> None:
    torch.save({"weight": torch.ones(2)}, folder / "state.pt")
    code = """
        import torch
        weight = torch.nn.Parameter(torch.load("state.pt")["weight"])
        optimizer = torch.optim.SGD([weight], lr=0.1)
        for _ in range(5):
            weight.sum().backward()
            optimizer.step()
    """
    packets, out = observed(folder, code, rank=0, MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port()))
    stepped = [packet for packet in packets if packet["type"] == "stepped"]
    assert [(packet["loaded"], packet["saved"]) for packet in stepped] == [
        (None, (folder / "state.pt").stat().st_mtime)
    ], out


def test_a_python_without_slurm_ft_is_observed_and_can_import_ours(folder: Path) -> None:
    code = "import slurm_ft.train as ours; ours.report(step=1); print(ours.__file__)\n" + textwrap.dedent(TORCHFT)
    packets, out = observed(folder, code, "-S", "-E", "x.py")
    assert [packet["type"] for packet in packets][:2] == ["hello", "progress"], out
    assert len(packets) == 6
    assert slurm_ft.train.__file__ in out.splitlines()


@needs_torchft
def test_training_api_needs_only_torch_and_torchft(folder: Path) -> None:
    code = (
        "import sys; sys.modules.update(dict.fromkeys(['click', 'cloudpickle', 'jinja2', 'submitit', 'zmq']))\n"
        "from slurm_ft.train import ft, kept, local_sgd; print(ft.__file__)"
    )
    packages = os.path.dirname(os.path.dirname(torch.__file__))  # without what `site` adds: no slurm_ft
    _, out = observed(folder, code, "-S", "-W", "ignore", "x.py", PYTHONPATH=packages)
    assert out.splitlines()[-1:] == [str(Path(slurm_ft.train.__file__).with_name("ft.py"))], out


def test_agents_slurm_ft_takes_precedence_over_an_installed_one(folder: Path) -> None:
    write(folder / "theirs" / "slurm_ft" / "__init__.py", "")
    code = "import slurm_ft; from slurm_ft.train import report; report(step=1); print(slurm_ft.__file__)"
    packets, out = observed(folder, code, "-S", "x.py", PYTHONPATH=f"{folder}/theirs")
    assert [packet["type"] for packet in packets] == ["hello", "progress"], out
    assert out == f"{slurm_ft.__file__}\n"


def test_hooks_work_in_an_old_python(folder: Path) -> None:
    write(folder / "old" / "sitecustomize.py", "import dataclasses, traceback; del dataclasses.dataclass")
    code = "import sys; assert 'slurm_ft.train.recovery.saver' not in sys.modules\n" + textwrap.dedent(TORCHFT)
    packets, out = observed(folder, code, PYTHONPATH=f"{folder}/old")
    assert len(packets) == 5, out


def test_file_rendezvous_is_separate_per_attempt_and_replica(folder: Path) -> None:
    """A shared file would make ranks wait for a dead one."""
    code = """
        import os, signal
        from torch.distributed.rendezvous import rendezvous
        store, _, _ = next(rendezvous("file:///{}/meet", rank=0, world_size=1))
        print(store.check(["address"]), flush=True)
        store.set("address", "here")
        os.kill(os.getpid(), signal.SIGKILL)
    """.format(str(folder).strip("/"))
    environ = {"MASTER_PORT": str(free_port())}
    for replica, attempt in (("0", "1"), ("0", "2"), ("1", "1")):
        _, out = observed(folder, code, **environ, SLURM_FT_REPLICA=replica, SLURM_FT_ATTEMPT=attempt)
        assert out == "False\n"
    assert (folder / "meet").exists()


def test_a_program_that_imports_no_torch_pays_for_none(folder: Path) -> None:
    packets, out = observed(folder, "import sys; print([name for name in sys.modules if name[:5] == 'torch'])", rank=0)
    assert (out, len(packets)) == ("[]\n", 1)


def test_ignored_signal_appears_as_default(folder: Path) -> None:
    write(
        folder / "p.py",
        """
        import os, signal

        print(signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGUSR1)
        signal.signal(signal.SIGUSR1, lambda *_: print("heard"))
        os.kill(os.getpid(), signal.SIGUSR1)
        """,
    )
    ignore_signal = die_with_parent(os.getpid(), ignored_signal=signal.SIGUSR1)
    argv = rank_argv(("python", "p.py"), sys.executable)
    done = subprocess.run(argv, env=CLEAN, capture_output=True, text=True, timeout=30, preexec_fn=ignore_signal)
    assert (done.returncode, done.stdout) == (0, "True\nheard\n"), done.stderr

"""Looking for files gives pathlib's answers, but does not take a failing file system for an empty one."""

import ast
import errno
import os
from pathlib import Path

import pytest

import slurm_ft
from slurm_ft.util import lookup

PREDICATES = ("exists", "is_dir", "is_file", "is_symlink")
PATTERNS = ("*", "*/*", "a/*.pt", "*/b", "a/b/2.pt", "missing", "missing/*", "[!a]*", "**/*", "a/**/*.pt", ".hidden/*")
NOT_PATHS = ("lookup", "os.path", "glob", "results", "entry")
"""Modules, and the entries of os.scandir."""
LOCAL_FILES_ONLY = (
    "agent/zygote/",
    "cli/docs.py",
    "cli/templates.py",
    "health/",
    "native/",
    "node/",
    "sbatch_templates/",
    "testing/",
    "train/titan/options.py",
    "util/capacity.py",
    "util/installation.py",
    "util/memory_cgroups.py",
    "util/procfs.py",
)
"""These look at the node or at installed packages, and not for the files of a run."""


@pytest.fixture
def tree(tmp_path):
    (tmp_path / "a/b").mkdir(parents=True)
    for name in ("a/1.pt", "a/b/2.pt", ".hidden"):
        (tmp_path / name).touch()
    for name, target in {"link": "a", "dangling": "missing", "loop": "loop"}.items():
        (tmp_path / name).symlink_to(target)
    return tmp_path


def fail(monkeypatch, function, path):
    original = getattr(os, function)

    def failing(asked, **options):
        if asked == path:
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        return original(asked, **options)

    monkeypatch.setattr(os, function, failing)


@pytest.mark.parametrize("predicate", PREDICATES)
def test_predicates_answer_like_pathlib(tree, predicate):
    for name in ("a", "a/1.pt", "a/1.pt/below", "link", "dangling", "loop", "missing", "\0"):
        assert getattr(lookup, predicate)(tree / name) == getattr(tree / name, predicate)(), name


@pytest.mark.parametrize("pattern", PATTERNS)
def test_glob_finds_what_pathlib_does(tree, pattern):
    assert sorted(lookup.glob(tree, pattern)) == sorted(tree.glob(pattern))
    assert not list(lookup.glob(tree / "missing", pattern))


@pytest.mark.parametrize("predicate", PREDICATES)
def test_predicates_raise_if_the_file_system_fails(tree, monkeypatch, predicate):
    fail(monkeypatch, "stat", tree / "a")
    with pytest.raises(OSError, match="Stale"):
        getattr(lookup, predicate)(tree / "a")


@pytest.mark.parametrize(
    ("function", "path", "pattern"),
    [("stat", "", "*"), ("scandir", "a", "*/*"), ("scandir", "a/b", "**/*"), ("stat", "a/1.pt", "*/1.pt")],
)
def test_glob_raises_if_the_file_system_fails(tree, monkeypatch, function, path, pattern):
    fail(monkeypatch, function, tree / path)
    with pytest.raises(OSError, match="Stale"):
        list(lookup.glob(tree, pattern))


def test_source_does_not_ask_pathlib_about_shared_files():
    package = Path(slurm_ft.__file__).parent
    found = []
    for file in package.rglob("*.py"):
        name = str(file.relative_to(package))
        if name.startswith(LOCAL_FILES_ONLY):
            continue
        for node in ast.walk(ast.parse(file.read_bytes())):
            is_lookup = isinstance(node, ast.Attribute) and node.attr in (*PREDICATES, "glob", "rglob")
            if is_lookup and ast.unparse(node.value) not in NOT_PATHS:
                found.append(f"{name}:{node.lineno}")
    assert not found, "use slurm_ft.util.lookup"

"""The patch registry and its warnings, and the rule that only patches/ touches the internals of other packages."""

import ast
import re
import socket
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import slurm_ft.train
from slurm_ft.errors import SlurmFTError
from slurm_ft.train import notices
from slurm_ft.train.hooks import ADAPTERS
from slurm_ft.train.patches import observer, registry, torch, torchft, torchft_internals, versions, wrapping

TRAIN = Path(slurm_ft.train.__file__).parent
PATCH_FILES = [*TRAIN.glob("patches/**/*.py"), *TRAIN.glob("single_replica/patches/*.py")]
PATCH_SOURCE = "\n".join(file.read_text() for file in PATCH_FILES)
PLAIN_CLASS = re.compile(r"^class (\w+)(?:\(abc\.ABC\))?:\n(?: .*\n|\n)*", re.MULTILINE)
"""A class without a base other than ABC, which inherits no names from another package."""
PLAIN_CLASSES = {name for file in TRAIN.rglob("*.py") for name in PLAIN_CLASS.findall(file.read_text())}
PRIVATE_IN_PATCHES = set(
    re.findall(r'[."](_[a-z]\w*)', PLAIN_CLASS.sub(lambda match: match[0].replace("self.", ""), PATCH_SOURCE))
)


@pytest.fixture(autouse=True)
def forget_warnings(monkeypatch):
    monkeypatch.setattr(registry, "_checked", set())
    monkeypatch.setattr(notices, "_warnings", {})
    monkeypatch.setattr(notices, "_forward", None)


def test_registry_lists_exactly_the_applied_patches():
    keys = re.findall(r'(?<![.\w])(?:applying|wrap|wrapped|replace)\("(\w+)"', PATCH_SOURCE)
    assert {*keys, *ADAPTERS.values()} == set(registry.PATCHES)
    packages = {patch.package for patch in registry.PATCHES.values()}
    assert packages == {*versions.SUPPORTED_VERSIONS, "python", "numpy", "mpi4py"}


def test_registry_names_each_replaced_function():
    """`replace` checks that too, but CI does not run the patches for all versions."""
    calls = [
        node
        for file in PATCH_FILES
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ("wrap", "wrapped", "replace", "call_before")
    ]
    literals = [(key, name) for key, _, name, *_ in (call.args for call in calls) if isinstance(name, ast.Constant)]
    assert len(literals) > 50
    assert [name.value for key, name in literals if name.value not in registry.PATCHES[key.value].names] == []
    with pytest.raises(LookupError, match="does not list getcwd"):
        wrapping.replace("exits", SimpleNamespace(getcwd=print), "getcwd", print)


@pytest.mark.parametrize(("calls", "steps"), [("aaa", "123"), ("abab", "1122"), ("ddgddg", "122344"), ("aabb", "1223")])
def test_a_training_step_may_call_several_optimizers(calls, steps):
    counter = observer.StepCounter()
    optimizers = {name: type(name, (), {"__hash__": None})() for name in calls}
    assert "".join(str(counter.count(optimizers[name])) for name in calls) == steps


def test_failed_patch_warns_once_with_the_consequence(capsys):
    for _ in range(2):
        torch.patch_env_rendezvous(SimpleNamespace())
    output = capsys.readouterr().err
    assert output.count(registry.PATCHES["env_rendezvous"].without) == 1
    assert "no attribute '_rendezvous_handlers'" in output


def test_required_patch_raises_if_its_target_was_renamed(capsys):
    with pytest.raises(AttributeError, match="_step_post_hook"):
        torchft.set_sync_hook(SimpleNamespace(), print)
    assert registry.PATCHES["sync_retry"].without in capsys.readouterr().err


@pytest.mark.parametrize(
    ("version", "warnings"), [("2.6.0", 0), ("2.14.1+rocm7.0", 0), ("2.130.0", 1), ("2.17.0", 1), ("2.14.0.dev1", 1)]
)
def test_untested_version_warns_once(monkeypatch, capsys, version, warnings):
    monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(__version__=version))
    for _ in range(2):
        torch.shield_workers(SimpleNamespace(_set_worker_signal_handlers=print))
    assert capsys.readouterr().err.count(f"torch version {version} is untested") == warnings


@pytest.mark.parametrize(
    ("titan", "torch", "tested"),
    [
        ("0.6.0", "2.16.0", "0.5.0"),
        ("0.5.1", "2.15.1+rocm7.2", "0.4.0"),
        ("0.10.0.dev20270101", "2.13.0", "0.3.0"),
        ("0.5.0+cu132", "2.16.0", None),
        ("0.2.2", "2.16.0", None),
        ("0.0.0+unknown", "2.16.0", None),
    ],
)
def test_a_newer_torchtitan_is_named_with_a_tested_one_that_fits(monkeypatch, titan, torch, tested):
    monkeypatch.setattr(versions, "find_version", {"torchtitan": titan, "torch": torch}.get)
    warning = versions.untested_warning("torchtitan", titan) or ""
    assert ("is newer" in warning) == (f"`pip install torchtitan=={tested}`" in warning) == bool(tested)

    def fail_in(module, kind):
        with versions.naming_newer_titan():
            exec("raise kind('moved')", {"__name__": module, "kind": kind})

    expected = (SlurmFTError, r"^torchtitan \S+ is newer.*: moved") if tested else (TypeError, "^moved")
    with pytest.raises(expected[0], match=expected[1]):
        fail_in("slurm_ft.train.titan.config", TypeError)
    with pytest.raises(RuntimeError, match=r"^moved"):
        fail_in("torchtitan.trainer", RuntimeError)
    with pytest.raises(KeyError):
        fail_in("my_config", KeyError)


def test_nightly_that_shadows_the_release_is_recognized(monkeypatch, tmp_path):
    (tmp_path / "torchft_nightly-2026.10.26.dist-info").mkdir()
    monkeypatch.setitem(sys.modules, "torchft", SimpleNamespace(__file__=f"{tmp_path}/torchft/__init__.py"))
    assert versions.find_version("torchft") == "2026.10.26"


@pytest.mark.parametrize("page", ["<html></html>", "<h3>Heartbeats</h3><li>replica_0 (12 ms)</li>"])
def test_unknown_status_page_warns(capsys, page):
    assert torchft_internals.parse_status_page(page) == ({}, {})
    assert "unknown format" in capsys.readouterr().err


def test_warnings_of_the_zygote_are_forwarded_by_the_rank():
    torch.patch_env_rendezvous(SimpleNamespace())
    forwarded = {}
    notices.forward_warnings(forwarded.__setitem__)
    assert registry.PATCHES["env_rendezvous"].without in forwarded["env_rendezvous"]


def test_reconfigure_of_torchft_nightly_is_watched():
    group = SimpleNamespace(reconfigure=lambda options: "work")
    torchft.wrap_configure(group, lambda original, options: ("watched", original(options)))
    assert group.reconfigure(SimpleNamespace(handles=["a", "b"])) == ("watched", "work")
    with pytest.raises(RuntimeError, match="Lighthouse is too old"):
        group.reconfigure(SimpleNamespace(handles=["", ""]))


@pytest.mark.parametrize("attribute", ["_quorum_id", "_uuid"])
def test_link_test_connects_a_group_of_either_torchft(attribute):
    group = SimpleNamespace(**{attribute: None}, _pg=None, _create_pg=lambda store, rank, size: (store, rank, size))
    assert not torchft_internals.was_configured(group)
    torchft_internals.connect_pair(group, "store", 1, "test-7")
    assert group._pg == ("store", 1, 2) and torchft_internals.was_configured(group)


def test_torchft_0_2_needs_no_store_address_with_a_new_torch(capsys):
    base = type("ProcessGroup", (), {"get_reconfigure_handle": print})
    torchft.patch_store_address(SimpleNamespace(ProcessGroup=type("ProcessGroup", (base,), {})), lambda: "10.0.0.7")
    assert "failed" not in capsys.readouterr().err


def test_store_of_torchft_0_3_is_advertised_by_address():
    module = SimpleNamespace(socket=socket, ProcessGroup=SimpleNamespace(get_reconfigure_handle=print))
    torchft.patch_store_address(module, lambda: "10.0.0.7")
    assert module.socket.gethostname() == "10.0.0.7" != socket.gethostname()
    wrapper = SimpleNamespace(_pg=SimpleNamespace(_rendezvous_store=SimpleNamespace(port=4711)))
    assert torchft_internals.rendezvous_port(wrapper) == 4711


@pytest.mark.parametrize(
    ("error", "warning"),
    [
        ("[gloo/transport/tcp/pair.cc:545] Read error [10.0.0.7]:52: Connection reset by peer.", "([10.0.0.7]:52)"),
        ("[gloo/transport/tcp/pair.cc:553] Connection closed by peer [10.0.0.7]:52. This is", "([10.0.0.7]:52)"),
        ("[gloo/transport/tcp/unbound_buffer.cc:78] Timed out waiting 60000ms for recv operation", None),
    ],
)
def test_exit_of_a_peer_is_logged_without_a_traceback(error, warning):
    warnings = []
    tracebacks = []
    logger = SimpleNamespace(warn=warnings.append, exception=tracebacks.append)
    torchft.log_first_error_only(SimpleNamespace(_logger=logger, errored=lambda: None))
    try:
        raise RuntimeError(error)
    except RuntimeError:
        logger.exception(error)
    assert tracebacks == ([] if warning else [error])
    assert [warning in line for line in warnings] == ([True] if warning else [])


def names_in(file):
    """Returns the public names that a module of patches/titan defines, or imports in order to provide them."""
    tree = ast.parse((TRAIN / "patches/titan" / file).read_text())
    names = set()
    for node in tree.body:
        match node:
            case (
                ast.FunctionDef(name)
                | ast.ClassDef(name)
                | ast.Assign([ast.Name(name)])
                | ast.AnnAssign(ast.Name(name))
            ):
                names.add(name)
            case ast.ImportFrom(names=aliases):
                provides_all = file.endswith("__init__.py")
                names |= {each.asname or each.name for each in aliases if provides_all or each.asname == each.name}
    return {name for name in names if not is_private(name)}


def names_in_use(files):
    sources = [text for file in files if re.search(r"titan( import |\.)upstream", text := file.read_text())]
    return set(re.findall(r"upstream\.(\w+)", "".join(sources)))


def test_the_interface_to_torchtitan_has_exactly_the_names_in_use():
    for_tests = {"Engine"}
    assert names_in("v0_5/__init__.py") == names_in_use(TRAIN.rglob("*.py")) | for_tests


def test_torchtitan_0_4_only_replaces_names_of_the_interface():
    assert names_in("v0_4.py") <= names_in("v0_5/__init__.py")


def test_torchtitan_0_3_provides_every_name_in_use():
    callers = [file for file in TRAIN.rglob("*.py") if file.parent.name != "v0_5"]
    assert names_in_use(callers) <= names_in("v0_3.py") <= names_in("v0_5/__init__.py")


@pytest.mark.parametrize(("module", "importers"), [("v0_3", set()), ("v0_4", {"v0_3.py"})])
def test_only_the_chooser_and_older_versions_need_the_file_of_an_old_torchtitan(module, importers):
    found = {file for file in TRAIN.rglob("*.py") if re.search(rf"^ *from .*\b{module}\b", file.read_text(), re.M)}
    assert found == {TRAIN / "patches/titan" / name for name in ("__init__.py", *importers)}


def is_private(name):
    return re.match(r"_[A-Za-z]", name) is not None and name not in ("_make", "_replace", "_asdict")  # NamedTuple's API


def root_name(node):
    return re.match(r"\w*", ast.unparse(node))[0]


def violations(source):
    """Yields the AST nodes that use another object's private names, or that monkey patch."""
    nodes = list(ast.walk(ast.parse(source)))
    imported = {}
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                path = f"{getattr(node, 'module', '')}.{alias.name}".strip(".").split(".")
                imported[alias.asname or alias.name.split(".")[0]] = path[0]
                if any(map(is_private, path)):
                    yield node
    upstream = {name for name, package in imported.items() if package in versions.SUPPORTED_VERSIONS}
    stdlib = {name for name, package in imported.items() if package in sys.stdlib_module_names}
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef)]
    nested = {item.name for function in functions for item in function.body if isinstance(item, ast.FunctionDef)}
    plain = {name for name in PLAIN_CLASSES if imported.get(name, "slurm_ft") == "slurm_ft"} | {"abc.ABC"}
    ours = [node for node in nodes if isinstance(node, ast.ClassDef) and set(map(ast.unparse, node.bases)) <= plain]
    in_our_classes = {node for owner in ours for node in ast.walk(owner)}
    for node in nodes:
        match node:
            case ast.Attribute(ast.Call(ast.Name("super"))) if node in in_our_classes:
                pass
            case ast.Attribute(ctx=ast.Store()) if root_name(node) in upstream:
                yield node
            case ast.Attribute(attr="wraps"):
                yield node
            case ast.Attribute(value, attr) if is_private(attr) and ast.unparse(value) not in {"self", *stdlib}:
                yield node
            case ast.Call(ast.Name("setattr"), [owner, *_]) if root_name(owner) in upstream:
                yield node
            case ast.Call(ast.Name("getattr" | "hasattr" | "setattr"), [_, ast.Constant(name), *_]) if is_private(name):
                yield node
            case ast.Assign([ast.Attribute(owner)], value) if ast.unparse(owner) != "self":
                if isinstance(value, ast.Lambda) or ast.unparse(value) in nested:
                    yield node
            case ast.ClassDef() if node not in ours:
                yield from inherited_private_names(node)


def inherited_private_names(subclass):
    """A subclass owns a private name if it both defines and reads it. Otherwise the name belongs to a base class."""
    defined = {}
    read = {}
    for node in ast.walk(subclass):
        match node:
            case (
                ast.FunctionDef(name) | ast.Name(name, ast.Store()) | ast.Attribute(ast.Name("self"), name, ast.Store())
            ):
                defined[name] = node
            case ast.Attribute(ast.Name("self"), name):
                read[name] = node
    for name, node in (defined | read).items():
        if is_private(name) and (name not in defined or name not in read or name in PRIVATE_IN_PATCHES):
            yield node


def test_only_patches_touch_upstream_internals():
    files = [file for file in TRAIN.rglob("*.py") if file not in PATCH_FILES]
    assert [f"{file.relative_to(TRAIN)}:{node.lineno}" for file in files for node in violations(file.read_text())] == []


@pytest.mark.parametrize(
    "source",
    [
        "from torch.utils._pytree import tree_map",
        "manager._pg.abort()",
        "getattr(sync, '_fragments', ())",
        "import torch\ntorch.load = load",
        "import torch\nsetattr(torch, name, load)",
        "optimizer.step = lambda: None",
        "def patch(optimizer):\n def step(): ...\n optimizer.step = step",
        "class A(Base):\n def f(self): super()._inherited()",
        "class A(PerStep, Base):\n def f(self): return self._inherited",
        "class A(PerStep):\n def f(self): return self._manager._pg",
        "from torch import PerStep\nclass A(PerStep):\n def f(self): return self._inherited",
        "class A(Base):\n def _override(self): ...",
        "class A(Base):\n def f(self): return self._inherited",
        "class A(Base):\n def f(self): self._commit_failures = self._commit_failures + 1",
    ],
)
def test_violations_are_detected(source):
    assert list(violations(source))

"""The private names of torch, torchft and torchtitan that slurm-ft uses exist in the installed versions."""

import ast
import importlib
import re
import sys
from pathlib import Path
from types import ModuleType

import pytest

from slurm_ft.train import notices
from slurm_ft.train.patches import private_names
from slurm_ft.train.patches.private_names import FOR_DIAGNOSES, NEEDED
from slurm_ft.train.runtime.guards import libraries

PATCH_FILES = list(Path(private_names.__file__).parents[1].glob("**/patches/**/*.py"))
OF_OTHER_PACKAGES = {"csv_logs", "environ", "exits", "files", "import_hooks", "lightning", "resources", "spawning"}
OF_OTHER_PACKAGES |= {"torchdata_internals", "wandb", "registry", "versions", "private_names"}
OPTIONAL = {
    *("_dynamo", "_FrameAction", "_FrameExecStrategy"),  # for the speed of torch.compile
    *("_exit", "_getframe", "_replace"),  # Python's
    *("_on_call", "_dtensor", "_quorum_"),  # ours
    "_set_sequence_number_for_group",  # patched only if it exists
    "_sampler",  # Lightning's
    "_dump_nccl_trace",  # only builds with NCCL have it
    # These differ between torchtitan's versions. They are used at the start, or for metrics.
    *("_build_llama3_layers", "_fragment", "_load_config", "_build_metric_logger", "_get_metrics_rank"),
    *("_resolve_base", "_resume_base_model_view"),
}


def used_names(file):
    nodes = list(ast.walk(ast.parse(file.read_text())))
    own = {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.ClassDef)}
    own |= {node.attr for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)}
    for node in nodes:
        match node:
            case ast.Attribute(ast.Name("self"), name) if name in own:
                pass
            case ast.Attribute(attr=name) | ast.alias(name):
                yield name
            case ast.ImportFrom(str(path)) | ast.Constant(str(path)) if re.fullmatch(r"[\w.]+", path):
                yield from path.split(".")


def test_each_private_name_in_use_is_listed():
    listed = set(re.findall(r"\w+", f"{NEEDED} {FOR_DIAGNOSES}".replace(r"\n", " ")))
    files = [file for file in PATCH_FILES if file.stem not in OF_OTHER_PACKAGES]
    files = [file for file in files if not file.match("single_replica/patches/trainer.py")]
    used = {name for file in files for name in used_names(file) if re.match("_[A-Za-z]", name)}
    assert used - listed == OPTIONAL


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")  # of the imports
@pytest.mark.parametrize("package", ["torch", "torchft", "torchtitan"])
def test_installed_version_has_each_name(package):
    pytest.importorskip(package)
    if package == "torchtitan":
        importlib.import_module("slurm_ft.train.patches.titan")
    for key in (*NEEDED, *FOR_DIAGNOSES):
        path = key.partition(":")[0]
        if path.partition(".")[0] != package or path in sys.modules:
            continue
        is_of_another_version = package == "torchtitan" and not importlib.util.find_spec(path)
        if not is_of_another_version:
            importlib.import_module(path)
    assert private_names.missing(NEEDED, package) + private_names.missing(FOR_DIAGNOSES, package) == []


@pytest.fixture
def torchft_without(monkeypatch):
    """Installs a torchft.manager whose Manager lacks a name, under a subclass of ours that still uses it."""

    def install(lacking):
        names = f"{NEEDED['torchft.manager:Manager']} {FOR_DIAGNOSES['torchft.manager:Manager']}".split()
        module = ModuleType("torchft.manager")
        body = "; ".join(f"self.{name} = None" for name in names if name != lacking)
        exec(f"class Manager:\n def __init__(self): {body}", vars(module))
        exec("class _ManagerLogger: _replica_id = None\nclass _ManagedWork: _work = None", vars(module))
        module.Manager = type("Manager", (module.Manager,), {"__module__": "slurm_ft.train", lacking: None})
        monkeypatch.setitem(sys.modules, "torchft", ModuleType("torchft"))
        monkeypatch.setitem(sys.modules, "torchft.manager", module)

    def refuse(cause, hint):
        raise SystemExit(cause)

    monkeypatch.setattr(libraries, "refuse", refuse)
    monkeypatch.setattr(notices, "_warnings", {})
    monkeypatch.setattr(notices, "_forward", None)
    return install


def test_missing_name_that_recovery_needs_is_refused(torchft_without):
    torchft_without("_commit_failures")
    with pytest.raises(SystemExit, match=r"lacks Manager\._commit_failures, without which"):
        libraries.check_libraries()


def test_missing_name_of_a_diagnosis_only_warns(torchft_without, capsys):
    torchft_without("_update_fr_path")
    libraries.check_libraries()
    assert "lacks Manager._update_fr_path" in capsys.readouterr().err


def test_constructor_that_the_program_has_wrapped_proves_nothing(torchft_without):
    torchft_without("_commit_failures")
    assert private_names.missing(NEEDED, "torchft") == ["Manager._commit_failures"]
    stock = sys.modules["torchft.manager"].Manager.__base__
    original = stock.__init__
    stock.__init__ = lambda self: original(self)
    assert private_names.missing(NEEDED, "torchft") == []

"""Type checkers must see the same top-level names as the lazy imports provide at run time."""

import ast
import importlib
import inspect

import slurm_ft

BODY = ast.parse(inspect.getsource(slurm_ft)).body


def test_type_checkers_see_every_public_name():
    (block,) = [node for node in BODY if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"]
    imports = [node for node in block.body if isinstance(node, ast.ImportFrom)]
    modules = {alias.name: node.module for node in imports for alias in node.names}
    assert sorted(modules) == sorted(slurm_ft.__all__)
    for name, module in modules.items():
        assert getattr(slurm_ft, name) is getattr(importlib.import_module(module), name)


def test_getattr_is_hidden_from_type_checkers():
    """Otherwise they accept misspelled names."""
    assert "__getattr__" not in [node.name for node in BODY if isinstance(node, ast.FunctionDef)]
    assert "__getattr__" not in [ast.unparse(node.targets[0]) for node in BODY if isinstance(node, ast.Assign)]

"""Reads a program and its own modules, without running them, to find the imports that may happen before it starts.

The scan follows the order of execution. It stops at the first statement that may change the result of a later import in
a way that the steps of preloader.py cannot express.

Only unconditional top-level imports are preloaded. The scan follows variables and `sys.path` entries that are made from
literals and `__file__`. It stops at a computed variable, `load_dotenv()`, `os.chdir()`, `import unsloth` or a monkey
patch, for example. The ranks import the rest, and the agent's log gives the reason.
"""

from __future__ import annotations

import ast
import contextlib
import importlib.util
import os
import re
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path

from slurm_ft.agent.zygote.preloader import RANK_VARIABLES, SEEDED
from slurm_ft.train.preload.packages import FRAMEWORKS, IMPORT_FIRST, LIGHTNING_PACKAGES, NATIVE_VARIABLES, PACKAGES

LAZY_PACKAGES = frozenset({"transformers", "trl"})
MAX_FILES = 200

_OPAQUE_CALLS = re.compile(
    r"(os\.environ|sys\.path|sys\.modules|sys\.meta_path)\.(update|setdefault|pop|clear|insert|append|extend|remove)"
    r"|os\.(putenv|unsetenv|chdir)|site\.addsitedir|ctypes\.cdll\.LoadLibrary|(.*\.)?(load_dotenv|read_env|setup_root)"
)
_PATH_CALLS = re.compile(
    r"str|pathlib\.Path|os\.(getcwd|fspath)|os\.path\.(join|dirname|abspath|realpath|normpath)|.*\.(resolve|absolute)"
)
_PATH_MODULES = ("os", "os.path", "pathlib")


@dataclass
class _Module:
    """A scanned file. `aliases` maps names to what they import, and `values` holds its known strings and paths."""

    path: str
    package: str
    aliases: dict[str, str] = field(default_factory=dict)
    values: dict[str, object] = field(default_factory=dict)

    def qualify(self, node: ast.AST) -> str:
        """Returns a dotted name with its alias resolved."""
        if isinstance(node, ast.Attribute):
            return f"{self.qualify(node.value)}.{node.attr}"
        return self.aliases.get(node.id, node.id) if isinstance(node, ast.Name) else ""

    def evaluate(self, node: ast.expr | None) -> str | Path | None:
        """Returns the value of an expression made of literals, `__file__` and path functions, or else None."""
        if node is None:
            return None
        for part in ast.walk(node):
            if isinstance(part, ast.Call) and not _PATH_CALLS.fullmatch(self.qualify(part.func)):
                return None
            if isinstance(part, ast.Mult | ast.Pow | ast.comprehension) or self.qualify(part).startswith("os.environ"):
                return None
        names = {"__builtins__": {"str": str}, "__file__": self.path, **self.values}
        try:
            value = eval(compile(ast.Expression(node), self.path, "eval"), names)
        except Exception:
            return None
        return value if isinstance(value, str | Path) else None


class ImportScan:
    """Collects the preload steps of one program.

    `path` is the start of the program's sys.path. With `same_python`, the program runs in this process's environment,
    where editable installs can be found too.

    Attributes:
        steps: The steps for preloader.py.
        names: All imported names, and the used attributes of slurm_ft, whether they are preloaded or not.
        packages: The packages that the steps import.
        files: The program's own source files.
        stopped_at: The file and line after which nothing is preloaded, or ''.
        skipped: The packages that the program imports only after that line.
    """

    def __init__(self, path: Sequence[str], same_python: bool) -> None:
        self.steps: list[str] = []
        self.names: set[str] = set()
        self.packages: set[str] = set()
        self.stopped_at = ""
        self.skipped: set[str] = set()
        self._home = path[0]
        self._path = list(path)
        self._same_python = same_python
        self._main = self._main_package = ""
        self._specs: dict[str, ModuleSpec | None] = {}
        self.files: set[str] = set()
        self._definitions: dict[str, list[tuple[_Module, list[ast.stmt]]]] = {}
        self._affected: dict[str, str] = {}  # package -> the line that it must not be imported before

    def scan_script(self, path: str) -> None:
        self._main = path.removesuffix(".py")
        self._scan_file(path, "", certain=True)

    def scan_main_module(self, name: str) -> None:
        """Scans what `python -m name` runs."""
        self._main = f"/{name.replace('.', '/')}"
        self._main_package = name.partition(".")[0]
        self._scan_module(f"{name}.__main__", certain=True)

    def _scan_file(self, path: str, package: str, certain: bool) -> None:
        """Scans a file once. `certain` is False for code that may not run, whose imports are not preloaded."""
        if path in self.files:
            return
        self.files.add(path)
        if len(self.files) > MAX_FILES:
            self._stop(path)
            return
        try:
            self._visit_all(ast.parse(Path(path).read_bytes()).body, _Module(path, package), certain)
        except (OSError, SyntaxError, ValueError, RecursionError):  # the rank reports the error, if it is one
            self._stop(path)

    def _scan_module(self, name: str, certain: bool) -> bool:
        """Scans a module and its parents. Returns False if its package is not the program's own."""
        top, *parts = name.split(".")
        if top not in self._specs:
            self._specs[top] = self._find_own(top)
        spec = self._specs[top]
        qualified = top
        while spec is not None:
            locations = list(spec.submodule_search_locations or ())
            if spec.origin and spec.origin.endswith(".py"):
                self._scan_file(spec.origin, qualified if locations else qualified.rpartition(".")[0], certain)
            if not parts:
                break
            qualified += f".{parts[0]}"
            spec = PathFinder.find_spec(parts.pop(0), locations)
        return self._specs[top] is not None

    def _find_own(self, name: str) -> ModuleSpec | None:
        if name == "slurm_ft" or name in sys.stdlib_module_names:
            return None
        if name in PACKAGES and name != self._main_package:  # many projects have a datasets.py
            spec = PathFinder.find_spec(name, [self._home])
            return spec if spec and spec.origin else None
        spec = PathFinder.find_spec(name, self._path)
        if spec is None and self._same_python:
            with contextlib.suppress(ImportError, ValueError):
                spec = importlib.util.find_spec(name)
        if spec is None or name == self._main_package:
            return spec
        location = Path(next(iter(spec.submodule_search_locations or ()), spec.origin or ""))
        return None if str(location.parent) != self._home and _has_installed_packages(location.parent) else spec

    def _stop(self, where: str) -> None:
        self.stopped_at = self.stopped_at or where

    def _add(self, step: str) -> None:
        if not self.stopped_at and ("=" in step or step not in self.steps):
            self.steps.append(step)

    def _affect(self, packages: Iterable[str], where: str) -> None:
        self._affected = dict.fromkeys(set(packages) - self.packages, where) | self._affected

    def _visit_all(self, nodes: Iterable[ast.AST], module: _Module, certain: bool) -> None:
        for node in nodes:
            self._visit(node, module, certain)

    def _visit(self, node: ast.AST, module: _Module, certain: bool) -> None:
        where = f"{module.path}:{getattr(node, 'lineno', 0)}"
        match node:
            case ast.Import() | ast.ImportFrom():
                self._visit_import(node, module, certain, where)
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                self._definitions.setdefault(node.name, []).append((module, node.body))
            case ast.ClassDef():
                self._visit_all([*node.bases, *node.body], module, False)
                self._definitions.setdefault(node.name, []).extend(self._definitions.pop("__init__", ()))
            case ast.If(test=ast.Compare(ast.Name("__name__"), [ast.Eq()])) if not self._is_main(module):
                self._visit_all(node.orelse, module, certain)
            case ast.Try():
                for statement in node.body:  # a failed import skips the rest
                    self._visit(statement, module, certain and isinstance(statement, ast.Import | ast.ImportFrom))
                self._visit_all([*node.handlers, *node.orelse, *node.finalbody], module, False)
            case ast.Assign(targets, value):
                self._visit(value, module, False)
                for target in targets:
                    self._assign(target, module.evaluate(value) if certain else None, module, where)
            case (
                ast.Name(ctx=ast.Store()) | ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store() | ast.Del())
            ):
                self._assign(node, None, module, where)
            case _:
                self._visit_all(ast.iter_child_nodes(node), module, certain and isinstance(node, ast.Expr))
                if isinstance(node, ast.Call):
                    self._call(node, module, certain, where)
                elif isinstance(node, ast.Name | ast.Attribute):
                    self._use(module.qualify(node))

    def _is_main(self, module: _Module) -> bool:
        return module.path.removesuffix(".py").endswith((self._main, "/__main__"))

    def _visit_import(self, node: ast.Import | ast.ImportFrom, module: _Module, certain: bool, where: str) -> None:
        for alias in node.names:
            if isinstance(node, ast.Import):
                step = alias.name
                target = step if alias.asname else step.partition(".")[0]
                bound = alias.asname or target
            else:
                parent = module.package.rsplit(".", node.level - 1)[0] if node.level else ""
                source = ".".join(filter(None, [parent, node.module]))
                step = f"{source}:{alias.name}"
                target = f"{source}.{alias.name}"
                bound = alias.asname or alias.name
            module.aliases[bound] = target
            owner, _, attribute = target.rpartition(".")
            if target in _PATH_MODULES or owner in _PATH_MODULES:
                module.values[bound] = getattr(sys.modules[owner], attribute, None) if owner else sys.modules[target]
            self._import(step.removesuffix(":*"), certain, where)

    def _import(self, step: str, certain: bool, where: str) -> None:
        name = step.replace(":", ".")
        package = name.partition(".")[0]
        self.names.add(name)
        if package in IMPORT_FIRST:
            self._stop(where)
        elif package and not self._scan_module(name, certain) and package in PACKAGES and certain:
            self._stop(self._affected.get(package, ""))
            self._add(step)
            if package not in self.packages:
                (self.skipped if self.stopped_at else self.packages).add(package)

    def _use(self, name: str) -> None:
        """Handles a reference to a name. Any function of that name counts as called."""
        owner, _, attribute = name.rpartition(".")
        if owner in LAZY_PACKAGES and owner in self.packages:
            self._add(f"{owner}:{attribute}")
        elif owner.startswith("slurm_ft"):
            self.names.add(name)
        for module, body in self._definitions.pop(attribute, ()):
            self._visit_all(body, module, False)

    def _assign(self, target: ast.expr, value: str | Path | None, module: _Module, where: str) -> None:
        name = module.qualify(target.value if isinstance(target, ast.Subscript) else target)
        if isinstance(target, ast.Name):
            module.values.pop(target.id, None)
            if value is not None:
                module.values[target.id] = value
        elif isinstance(target, ast.Tuple | ast.List):
            self._visit_all(target.elts, module, False)
        elif name == "os.environ" and isinstance(target, ast.Subscript):
            self._set_variable(module.evaluate(target.slice), value, where)
        elif name in ("os.environ", "sys.path", "sys.modules", "sys.meta_path"):
            self._stop(where)
        elif name in ("sys.stdout", "sys.stderr"):  # log handlers keep the stream that they find on import
            self._affect(PACKAGES, where)
        elif name.partition(".")[0] in self.packages and not re.search(r"\.(backends|config)\.", name):
            self._affect(FRAMEWORKS, where)  # a monkey patch, which `from ... import` would miss

    def _call(self, node: ast.Call, module: _Module, certain: bool, where: str) -> None:
        name = module.qualify(node.func)
        function = name.rpartition(".")[2]
        match name, node.args:
            case "os.environ.setdefault", [key, value]:
                self._set_variable(module.evaluate(key), module.evaluate(value) if certain else None, where, "?=")
            case "os.environ.pop", [key, *_]:
                self._set_variable(module.evaluate(key), None, where)
            case "os.environ.update", [] | [ast.Dict()]:
                items: list[tuple[object, ast.expr]] = [(keyword.arg, keyword.value) for keyword in node.keywords]
                if node.args and isinstance(literal := node.args[0], ast.Dict):
                    items[:0] = zip(map(module.evaluate, literal.keys), literal.values, strict=True)
                for item, value in items:
                    self._set_variable(item, module.evaluate(value) if certain else None, where)
            case "sys.path.insert" | "sys.path.append", [*_, entry]:
                self._extend_path(module.evaluate(entry), function == "insert", where)
            case _ if _OPAQUE_CALLS.fullmatch(name):
                self._stop(where)
            case _ if name == "random.seed" or function in ("set_seed", "seed_everything"):
                self._add(SEEDED)
            case _ if function in ("basicConfig", "addHandler"):  # Lightning adds a handler if the root logger has none
                self._affect(LIGHTNING_PACKAGES, where)
            case _ if function in ("dictConfig", "fileConfig"):  # these disable the loggers that already exist
                self._affect(PACKAGES, where)

    def _set_variable(self, name: object, value: object, where: str, operator: str = "=") -> None:
        if not isinstance(name, str) or not name.isidentifier():
            self._stop(where)
        elif isinstance(value, str) and "\0" not in value and (operator == "?=" or not RANK_VARIABLES.fullmatch(name)):
            self._add(f"{name}{operator}{value}")
        elif NATIVE_VARIABLES.search(name) and "torch" not in self.packages:
            self._stop(where)
        else:
            self._add(f"?{name}")

    def _extend_path(self, entry: str | Path | None, first: bool, where: str) -> None:
        """Follows a new sys.path entry, unless it may change which packages a framework finds."""
        directory = os.path.abspath(entry or "")
        specs = (PathFinder.find_spec(package, [directory]) for package in PACKAGES)
        if entry is not None and directory == self._home:
            return
        if entry is None or _has_installed_packages(Path(directory)) or any(spec and spec.origin for spec in specs):
            self._stop(where)
        else:
            self._path.insert(0 if first else len(self._path), directory)
            self._specs.clear()


def _has_installed_packages(directory: Path) -> bool:
    return directory.name in ("site-packages", "dist-packages") or any(directory.glob("*.dist-info"))

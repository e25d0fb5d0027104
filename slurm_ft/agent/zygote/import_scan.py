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
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from typing import NamedTuple

from slurm_ft.agent.zygote.preloader import RANK_VARIABLES, SEEDED
from slurm_ft.train.preload.packages import FRAMEWORKS, IMPORT_FIRST, LIGHTNING_PACKAGES, NATIVE_VARIABLES, PACKAGES

_PATH_CALLS = re.compile(
    r"str|pathlib\.Path|os\.(getcwd|fspath)|os\.path\.(join|dirname|abspath|realpath|normpath)|.*\.(resolve|absolute)"
)
_PATH_MODULES = ("os", "os.path", "pathlib")

LAZY_PACKAGES = frozenset({"transformers", "trl"})
MAX_FILES = 200

_OPAQUE_CALLS = re.compile(
    r"(os\.environ|sys\.path|sys\.modules|sys\.meta_path)\.(update|setdefault|pop|clear|insert|append|extend|remove)"
    r"|os\.(putenv|unsetenv|chdir)|site\.addsitedir|ctypes\.cdll\.LoadLibrary|(.*\.)?(load_dotenv|read_env|setup_root)"
)
"""Calls whose effect on later imports the scan cannot follow."""


# --- The names in one source file -------------------------------------------------------------------------------------


class _ImportedName(NamedTuple):
    """One name of an import statement, such as `from a import b as c`.

    Attributes:
        step: The step for preloader.py: `a:b`.
        target: The full name of the object that the statement binds: `a.b`.
        variable: The name to which it binds that object: `c`.
    """

    step: str
    target: str
    variable: str


@dataclass
class _SourceModule:
    """A scanned file. `aliases` maps names to what they import, and `values` holds its known strings and paths."""

    path: str
    package: str
    aliases: dict[str, str] = field(default_factory=dict)
    values: dict[str, object] = field(default_factory=dict)

    def resolve(self, statement: ast.Import | ast.ImportFrom, alias: ast.alias) -> _ImportedName:
        """Returns what one of the names in an import statement of this file stands for."""
        if isinstance(statement, ast.ImportFrom):
            source = self._absolute_source(statement)
            return _ImportedName(f"{source}:{alias.name}", f"{source}.{alias.name}", alias.asname or alias.name)
        if alias.asname:
            return _ImportedName(alias.name, alias.name, alias.asname)
        package = alias.name.partition(".")[0]  # `import a.b` binds `a`
        return _ImportedName(alias.name, package, package)

    def _absolute_source(self, statement: ast.ImportFrom) -> str:
        parent = ""
        if statement.level:
            parent = self.package.rsplit(".", statement.level - 1)[0]
        return ".".join(part for part in (parent, statement.module) if part)

    def bind(self, name: _ImportedName) -> None:
        """Records an imported name. What comes from the modules for paths also becomes available to `evaluate`."""
        self.aliases[name.variable] = name.target
        owner, _, attribute = name.target.rpartition(".")
        if owner in _PATH_MODULES:
            self.values[name.variable] = getattr(sys.modules[owner], attribute, None)
        elif name.target in _PATH_MODULES:
            self.values[name.variable] = sys.modules[name.target]

    def assign(self, variable: str, value: str | Path | None) -> None:
        """Records the value of a variable. None means that it is no longer known."""
        self.values.pop(variable, None)
        if value is not None:
            self.values[variable] = value

    def qualify(self, node: ast.AST) -> str:
        """Returns a dotted name with its alias resolved. Any part that is not a name is left empty."""
        if isinstance(node, ast.Attribute):
            return f"{self.qualify(node.value)}.{node.attr}"
        if isinstance(node, ast.Name):
            return self.aliases.get(node.id, node.id)
        return ""

    def evaluate(self, node: ast.expr | None) -> str | Path | None:
        """Returns the value of an expression made of literals, `__file__` and path functions, or else None."""
        if node is None:
            return None
        if not all(self._may_evaluate(part) for part in ast.walk(node)):
            return None
        names = {"__builtins__": {"str": str}, "__file__": self.path, **self.values}
        try:
            value = eval(compile(ast.Expression(node), self.path, "eval"), names)
        except Exception:
            return None
        return value if isinstance(value, str | Path) else None

    def _may_evaluate(self, part: ast.AST) -> bool:
        """Returns whether a part of an expression is cheap, has no effects, and is the same here as in a rank."""
        if isinstance(part, ast.Call):
            return _PATH_CALLS.fullmatch(self.qualify(part.func)) is not None
        if isinstance(part, ast.Mult | ast.Pow | ast.comprehension):
            return False
        return not self.qualify(part).startswith("os.environ")


# --- The program's own modules, as opposed to installed packages ------------------------------------------------------


class _OwnModules:
    """Searches the program's sys.path, without importing anything.

    Args:
        path: The start of that sys.path. Its first entry, `home`, is the program's directory.
        same_python: Whether the program runs in this process's environment, where editable installs can be found too.
    """

    def __init__(self, path: Sequence[str], same_python: bool) -> None:
        self.home = path[0]
        self.main_package = ""
        """The package that `python -m` runs. It counts as the program's own even if it is installed."""
        self._path = list(path)
        self._same_python = same_python
        self._specs: dict[str, ModuleSpec | None] = {}

    def add_directory(self, directory: str, first: bool) -> None:
        """Adds an entry to the start or the end of the path."""
        if first:
            self._path.insert(0, directory)
        else:
            self._path.append(directory)
        self._specs.clear()

    def find(self, name: str) -> ModuleSpec | None:
        """Returns a top-level module or package, if it is the program's own."""
        if name not in self._specs:
            self._specs[name] = self._search(name)
        return self._specs[name]

    def _search(self, name: str) -> ModuleSpec | None:
        if name == "slurm_ft" or name in sys.stdlib_module_names:
            return None
        if name == self.main_package:
            return self._find_anywhere(name)
        if name in PACKAGES:  # many projects have a datasets.py
            return _find_with_source(name, self.home)
        spec = self._find_anywhere(name)
        if spec is None or self._is_installed(spec):
            return None
        return spec

    def _find_anywhere(self, name: str) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, self._path)
        if spec is None and self._same_python:
            with contextlib.suppress(ImportError, ValueError):
                spec = importlib.util.find_spec(name)
        return spec

    def _is_installed(self, spec: ModuleSpec) -> bool:
        folders = list(spec.submodule_search_locations or ())
        location = folders[0] if folders else spec.origin
        directory = Path(location or "").parent
        return str(directory) != self.home and _has_installed_packages(directory)


def _source_files(top: ModuleSpec, name: str) -> Iterator[tuple[str, str]]:
    """Yields the files that `import name` runs, each with its `__package__`. `top` is the first part of `name`."""
    qualified, *parts = name.split(".")
    spec: ModuleSpec | None = top
    while spec is not None:
        folders = list(spec.submodule_search_locations or ())
        if spec.origin and spec.origin.endswith(".py"):
            package = qualified if folders else qualified.rpartition(".")[0]
            yield spec.origin, package
        if not parts:
            return
        part = parts.pop(0)
        qualified += f".{part}"
        spec = PathFinder.find_spec(part, folders)


def _may_shadow_packages(directory: str) -> bool:
    """Returns whether adding a directory to sys.path may change which packages a framework finds."""
    if _has_installed_packages(Path(directory)):
        return True
    return any(_find_with_source(package, directory) for package in PACKAGES)


def _find_with_source(name: str, directory: str) -> ModuleSpec | None:
    """Finds a module or a regular package. A plain folder of that name would not shadow an installed package."""
    spec = PathFinder.find_spec(name, [directory])
    if spec is None or not spec.origin:
        return None
    return spec


def _has_installed_packages(directory: Path) -> bool:
    return directory.name in ("site-packages", "dist-packages") or any(directory.glob("*.dist-info"))


# --- The scan ---------------------------------------------------------------------------------------------------------


class ImportScan:
    """Collects the preload steps of one program.

    `path` is the start of the program's sys.path. With `same_python`, the program runs in this process's environment,
    where editable installs can be found too.

    In the methods, `certain` is False for code that may not run, whose imports are not preloaded. `where` is the file
    and line that is being scanned.

    Attributes:
        steps: The steps for preloader.py.
        names: All imported names, and the used attributes of slurm_ft, whether they are preloaded or not.
        packages: The packages that the steps import.
        files: The program's own source files.
        stopped_at: The file and line after which nothing is preloaded, or None.
        skipped: The packages that the program imports only after that line.
    """

    def __init__(self, path: Sequence[str], same_python: bool) -> None:
        self.steps: list[str] = []
        self.names: set[str] = set()
        self.packages: set[str] = set()
        self.files: set[str] = set()
        self.stopped_at: str | None = None
        self.skipped: set[str] = set()
        self._own = _OwnModules(path, same_python)
        self._main = ""  # how the path of the main module ends, without `.py`
        self._definitions: dict[
            str, list[tuple[_SourceModule, list[ast.stmt]]]
        ] = {}  # the unvisited functions, by name
        self._affected: dict[str, str] = {}  # package -> the line that it must not be imported before

    def scan_script(self, path: str) -> None:
        """Scans what `python path` runs."""
        self._main = path.removesuffix(".py")
        self._scan_file(path, "", certain=True)

    def scan_main_module(self, name: str) -> None:
        """Scans what `python -m name` runs."""
        self._main = f"/{name.replace('.', '/')}"
        self._own.main_package = name.partition(".")[0]
        self._scan_module(f"{name}.__main__", certain=True)

    def _scan_file(self, path: str, package: str, certain: bool) -> None:
        """Scans a file, unless it has been scanned before."""
        if path in self.files:
            return
        self.files.add(path)
        if len(self.files) > MAX_FILES:
            self._stop(path)
            return
        try:
            tree = ast.parse(Path(path).read_bytes())
            self._visit_all(tree.body, _SourceModule(path, package), certain)
        except (OSError, SyntaxError, ValueError, RecursionError):  # the rank reports the error, if it is one
            self._stop(path)

    def _scan_module(self, name: str, certain: bool) -> bool:
        """Scans a module and its parents. Returns False if its package is not the program's own."""
        top = self._own.find(name.partition(".")[0])
        if top is None:
            return False
        for path, package in _source_files(top, name):
            self._scan_file(path, package, certain)
        return True

    # The result

    def _stop(self, where: str) -> None:
        """Ends the preloading. The scan itself goes on, to collect `names` and `skipped`."""
        if self.stopped_at is None:
            self.stopped_at = where

    def _add(self, step: str) -> None:
        if self.stopped_at is not None:
            return
        sets_variable = "=" in step  # it may undo another assignment, so a repetition counts
        if sets_variable or step not in self.steps:
            self.steps.append(step)

    def _affect(self, packages: Iterable[str], where: str) -> None:
        """Notes that the first import of any of these packages must follow this line, and so ends the preloading."""
        for package in packages:
            if package not in self.packages:
                self._affected.setdefault(package, where)

    # Statements

    def _visit_all(self, nodes: Iterable[ast.AST], module: _SourceModule, certain: bool) -> None:
        for node in nodes:
            self._visit(node, module, certain)

    def _visit(self, node: ast.AST, module: _SourceModule, certain: bool) -> None:
        where = f"{module.path}:{getattr(node, 'lineno', 0)}"
        match node:
            case ast.Import() | ast.ImportFrom():
                is_lazy = getattr(node, "is_lazy", False)  # since Python 3.15
                for alias in node.names:
                    imported = module.resolve(node, alias)
                    module.bind(imported)
                    self._import(imported.step.removesuffix(":*"), certain and not is_lazy, where)
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                self._definitions.setdefault(node.name, []).append((module, node.body))
            case ast.ClassDef():
                self._visit_class(node, module)
            case ast.If(test=ast.Compare(ast.Name("__name__"), [ast.Eq()])) if not self._is_main(module):
                self._visit_all(node.orelse, module, certain)
            case ast.Try():
                self._visit_try(node, module, certain)
            case ast.Assign(targets, value):
                self._visit(value, module, certain=False)
                for target in targets:
                    self._assign(target, _known_value(value, module, certain), module, where)
            case (
                ast.Name(ctx=ast.Store()) | ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store() | ast.Del())
            ):
                self._assign(node, None, module, where)
            case _:
                is_plain_statement = isinstance(node, ast.Expr)  # not a branch, a loop or a part of an expression
                self._visit_all(ast.iter_child_nodes(node), module, certain and is_plain_statement)
                if isinstance(node, ast.Call):
                    self._call(node, module, certain, where)
                elif isinstance(node, ast.Name | ast.Attribute):
                    self._use(module.qualify(node))

    def _is_main(self, module: _SourceModule) -> bool:
        return module.path.removesuffix(".py").endswith((self._main, "/__main__"))

    def _visit_class(self, node: ast.ClassDef, module: _SourceModule) -> None:
        self._visit_all([*node.bases, *node.body], module, certain=False)
        constructors = self._definitions.pop("__init__", [])  # they run when the class's name is used
        self._definitions.setdefault(node.name, []).extend(constructors)

    def _visit_try(self, node: ast.Try, module: _SourceModule, certain: bool) -> None:
        for statement in node.body:
            is_import = isinstance(statement, ast.Import | ast.ImportFrom)
            self._visit(statement, module, certain and is_import)  # a failed import skips the rest
        self._visit_all([*node.handlers, *node.orelse, *node.finalbody], module, certain=False)

    def _import(self, step: str, certain: bool, where: str) -> None:
        """Handles an import: scans a module of the program, or adds the step for a package that can be preloaded."""
        name = step.replace(":", ".")
        package = name.partition(".")[0]
        self.names.add(name)
        if package in IMPORT_FIRST:
            self._stop(where)
            return
        if not package:  # a relative import outside a package
            return
        is_own = self._scan_module(name, certain)
        if is_own or not certain or package not in PACKAGES:
            return
        if package in self._affected:
            self._stop(self._affected[package])
        self._add(step)
        if self.stopped_at is None:
            self.packages.add(package)
        elif package not in self.packages:
            self.skipped.add(package)

    def _use(self, name: str) -> None:
        """Handles a reference to a name. Any function of that name counts as called."""
        owner, _, attribute = name.rpartition(".")
        if owner in LAZY_PACKAGES and owner in self.packages:
            self._add(f"{owner}:{attribute}")
        elif owner.startswith("slurm_ft"):
            self.names.add(name)
        for module, body in self._definitions.pop(attribute, ()):
            self._visit_all(body, module, certain=False)

    def _assign(self, target: ast.expr, value: str | Path | None, module: _SourceModule, where: str) -> None:
        """Handles an assignment or a deletion. `value` is None unless it is a known string or path."""
        name = module.qualify(target.value if isinstance(target, ast.Subscript) else target)
        if isinstance(target, ast.Name) and target.id == "__lazy_modules__":
            self._stop(where)
        elif isinstance(target, ast.Name):
            module.assign(target.id, value)
        elif isinstance(target, ast.Tuple | ast.List):
            self._visit_all(target.elts, module, certain=False)
        elif name == "os.environ" and isinstance(target, ast.Subscript):
            self._set_variable(module.evaluate(target.slice), value, where)
        elif name in ("os.environ", "sys.path", "sys.modules", "sys.meta_path"):
            self._stop(where)
        elif name in ("sys.stdout", "sys.stderr"):  # log handlers keep the stream that they find on import
            self._affect(PACKAGES, where)
        elif self._is_monkey_patch(name):  # `from ... import` would miss it
            self._affect(FRAMEWORKS, where)

    def _is_monkey_patch(self, name: str) -> bool:
        """Returns whether assigning to a dotted name changes a preloaded package, other than by one of its settings."""
        if name.partition(".")[0] not in self.packages:
            return False
        return re.search(r"\.(backends|config)\.", name) is None

    def _call(self, node: ast.Call, module: _SourceModule, certain: bool, where: str) -> None:
        """Handles the calls that are known to matter for later imports."""
        name = module.qualify(node.func)
        function = name.rpartition(".")[2]
        match name, node.args:
            case "os.environ.setdefault", [key, value]:
                self._set_variable(module.evaluate(key), _known_value(value, module, certain), where, is_default=True)
            case "os.environ.pop", [key, *_]:
                self._set_variable(module.evaluate(key), None, where)
            case "os.environ.update", [] | [ast.Dict()]:
                for variable, value in _updated_variables(node, module):
                    self._set_variable(variable, _known_value(value, module, certain), where)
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

    def _set_variable(self, name: object, value: object, where: str, is_default: bool = False) -> None:
        """Handles a change of the environment. With `is_default`, an existing value stays."""
        if not isinstance(name, str) or not name.isidentifier():
            self._stop(where)
            return
        is_known = isinstance(value, str) and "\0" not in value
        if is_known and is_default:
            self._add(f"{name}?={value}")
        elif is_known and not RANK_VARIABLES.fullmatch(name):
            self._add(f"{name}={value}")
        elif NATIVE_VARIABLES.search(name) and "torch" not in self.packages:
            self._stop(where)  # the zygote would not notice if a native library read it
        else:
            self._add(f"?{name}")

    def _extend_path(self, entry: str | Path | None, first: bool, where: str) -> None:
        """Follows a new sys.path entry, unless it may change which packages a framework finds."""
        if entry is None:
            self._stop(where)
            return
        directory = os.path.abspath(entry)
        if directory == self._own.home:
            return
        if _may_shadow_packages(directory):
            self._stop(where)
        else:
            self._own.add_directory(directory, first)


def _known_value(node: ast.expr, module: _SourceModule, certain: bool) -> str | Path | None:
    """Returns the value that a statement assigns, or None if that is unknown or the statement may not run."""
    return module.evaluate(node) if certain else None


def _updated_variables(call: ast.Call, module: _SourceModule) -> list[tuple[object, ast.expr]]:
    """Returns the names and the expressions in `os.environ.update({...}, NAME=...)`. An unknown name is None."""
    variables: list[tuple[object, ast.expr]] = []
    for argument in call.args:
        if isinstance(argument, ast.Dict):
            for key, value in zip(argument.keys, argument.values, strict=True):
                variables.append((module.evaluate(key), value))
    for keyword in call.keywords:
        variables.append((keyword.arg, keyword.value))
    return variables

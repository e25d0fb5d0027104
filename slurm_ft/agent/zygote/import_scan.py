"""Reads a program and its own modules, without running them, to find the imports that may happen before it starts.

The scan follows the order of execution. It stops at the first statement that may change the result of a later import in
a way that the steps of preloader.py cannot express.

Only unconditional top-level imports are preloaded. The scan follows variables and `sys.path` entries that are made from
literals and `__file__`. It stops at a computed variable, `load_dotenv()`, `os.chdir()`, `import unsloth` or a monkey
patch, for example. The ranks import the rest, and the agent's log gives the reason.
"""

from __future__ import annotations

import ast
import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from slurm_ft.agent.zygote.own_modules import OwnModules, may_shadow_packages, source_files
from slurm_ft.agent.zygote.preloader import RANK_VARIABLES, SEEDED
from slurm_ft.agent.zygote.source_module import SourceModule
from slurm_ft.train.preload.packages import FRAMEWORKS, IMPORT_FIRST, LIGHTNING_PACKAGES, NATIVE_VARIABLES, PACKAGES

LAZY_PACKAGES = frozenset({"transformers", "trl"})
MAX_FILES = 200

_OPAQUE_CALLS = re.compile(
    r"(os\.environ|sys\.path|sys\.modules|sys\.meta_path)\.(update|setdefault|pop|clear|insert|append|extend|remove)"
    r"|os\.(putenv|unsetenv|chdir)|site\.addsitedir|ctypes\.cdll\.LoadLibrary|(.*\.)?(load_dotenv|read_env|setup_root)"
)
"""Calls whose effect on later imports the scan cannot follow."""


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
        self._own = OwnModules(path, same_python)
        self._main = ""  # how the path of the main module ends, without `.py`
        self._definitions: dict[str, list[tuple[SourceModule, list[ast.stmt]]]] = {}  # the unvisited functions, by name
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
            self._visit_all(tree.body, SourceModule(path, package), certain)
        except (OSError, SyntaxError, ValueError, RecursionError):  # the rank reports the error, if it is one
            self._stop(path)

    def _scan_module(self, name: str, certain: bool) -> bool:
        """Scans a module and its parents. Returns False if its package is not the program's own."""
        top = self._own.find(name.partition(".")[0])
        if top is None:
            return False
        for path, package in source_files(top, name):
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

    def _visit_all(self, nodes: Iterable[ast.AST], module: SourceModule, certain: bool) -> None:
        for node in nodes:
            self._visit(node, module, certain)

    def _visit(self, node: ast.AST, module: SourceModule, certain: bool) -> None:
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

    def _is_main(self, module: SourceModule) -> bool:
        return module.path.removesuffix(".py").endswith((self._main, "/__main__"))

    def _visit_class(self, node: ast.ClassDef, module: SourceModule) -> None:
        self._visit_all([*node.bases, *node.body], module, certain=False)
        constructors = self._definitions.pop("__init__", [])  # they run when the class's name is used
        self._definitions.setdefault(node.name, []).extend(constructors)

    def _visit_try(self, node: ast.Try, module: SourceModule, certain: bool) -> None:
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

    def _assign(self, target: ast.expr, value: str | Path | None, module: SourceModule, where: str) -> None:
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

    def _call(self, node: ast.Call, module: SourceModule, certain: bool, where: str) -> None:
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
        if may_shadow_packages(directory):
            self._stop(where)
        else:
            self._own.add_directory(directory, first)


def _known_value(node: ast.expr, module: SourceModule, certain: bool) -> str | Path | None:
    """Returns the value that a statement assigns, or None if that is unknown or the statement may not run."""
    return module.evaluate(node) if certain else None


def _updated_variables(call: ast.Call, module: SourceModule) -> list[tuple[object, ast.expr]]:
    """Returns the names and the expressions in `os.environ.update({...}, NAME=...)`. An unknown name is None."""
    variables: list[tuple[object, ast.expr]] = []
    for argument in call.args:
        if isinstance(argument, ast.Dict):
            for key, value in zip(argument.keys, argument.values, strict=True):
                variables.append((module.evaluate(key), value))
    for keyword in call.keywords:
        variables.append((keyword.arg, keyword.value))
    return variables

"""What the import scan (import_scan.py) knows about the names in one source file."""

from __future__ import annotations

import ast
import re
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

_PATH_CALLS = re.compile(
    r"str|pathlib\.Path|os\.(getcwd|fspath)|os\.path\.(join|dirname|abspath|realpath|normpath)|.*\.(resolve|absolute)"
)
_PATH_MODULES = ("os", "os.path", "pathlib")


class ImportedName(NamedTuple):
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
class SourceModule:
    """A scanned file. `aliases` maps names to what they import, and `values` holds its known strings and paths."""

    path: str
    package: str
    aliases: dict[str, str] = field(default_factory=dict)
    values: dict[str, object] = field(default_factory=dict)

    def resolve(self, statement: ast.Import | ast.ImportFrom, alias: ast.alias) -> ImportedName:
        """Returns what one of the names in an import statement of this file stands for."""
        if isinstance(statement, ast.ImportFrom):
            source = self._absolute_source(statement)
            return ImportedName(f"{source}:{alias.name}", f"{source}.{alias.name}", alias.asname or alias.name)
        if alias.asname:
            return ImportedName(alias.name, alias.name, alias.asname)
        package = alias.name.partition(".")[0]  # `import a.b` binds `a`
        return ImportedName(alias.name, package, package)

    def _absolute_source(self, statement: ast.ImportFrom) -> str:
        parent = ""
        if statement.level:
            parent = self.package.rsplit(".", statement.level - 1)[0]
        return ".".join(part for part in (parent, statement.module) if part)

    def bind(self, name: ImportedName) -> None:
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

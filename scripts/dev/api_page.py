"""Renders the signatures and docstrings of the names in api_names.py as Markdown.

griffe reads the source without importing it, so this needs neither torch nor Monarch.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import griffe
from api_names import Name, Page

LINE_LENGTH = 110

Member = griffe.Object | griffe.Alias


@cache
def load(root: Path) -> Member:
    """Reads the package in the directory `root`."""
    package = griffe.load("slurm_ft", search_paths=[root], allow_inspection=False)
    package["train"].set_member("keep", griffe.Alias("keep", package["train.kept.keep"]))  # not its lazy stand-in
    return package


def find(root: Path, path: str) -> Member:
    """Returns the object at a path below `slurm_ft`. Raises KeyError if there is none."""
    item = load(root)[path]
    # A submodule hides the function of the same name that its package exports.
    return item.members.get(item.name, item) if item.is_module else item


def lines(root: Path, page: Page) -> Iterator[str]:
    """Yields the body of a page."""
    yield from (page.introduction, "")
    for title, names in page.sections.items():
        yield from (f"## {title}", "")
        for name in names:
            yield from entry(name, find(root, name.path))


def entry(name: Name, item: Member) -> Iterator[str]:
    if name.text_only:
        yield from docstring(item, name)
        return
    yield from (f"### `slurm_ft.{name.path}`", "")
    if item.is_function:
        yield from code(decorators(item) + signature(item.name, item))
    elif item.is_class:
        yield from code(class_signature(item, name.constructor))
    yield from docstring(item, name)
    if name.note:
        yield from (name.note, "")
    for method in name.methods.split():
        yield from (f"#### `{item.name}.{method}`", "")
        yield from code(decorators(item[method]) + signature(method, item[method]))
        yield from docstring(item[method], Name(method))


def decorators(function: Member) -> str:
    """Returns what precedes a function's name and changes how it is called."""
    names = (str(decorator.value).rpartition(".")[2] for decorator in function.decorators)
    shown = [f"@{name}\n" for name in names if name in ("classmethod", "staticmethod", "contextmanager")]
    return "".join(shown) + ("async " if "async" in function.labels else "")


def has_docstring(member: Member) -> bool:
    try:
        return member.docstring is not None
    except griffe.AliasResolutionError:  # the name is imported from another package
        return False


def class_signature(cls: Member, with_constructor: bool) -> str:
    constructor = cls.all_members.get("__init__")
    bases = ", ".join(str(base) for base in cls.bases)
    header = f"class {cls.name}({bases})" if bases else f"class {cls.name}"
    if any(str(base).endswith("Enum") for base in cls.bases):
        return "\n    ".join([header, *(f"{name} = {member.value}" for name, member in cls.attributes.items())])
    if constructor is None or not with_constructor:
        return header
    call = signature(cls.name, constructor).removesuffix(" -> None")
    return f"{header}\n{call}" if bases else call


def signature(name: str, function: Member) -> str:
    words = list(parameters(function))
    result = f" -> {function.returns}" if function.returns else ""
    line = f"{name}({', '.join(words)}){result}"
    if len(line) <= LINE_LENGTH:
        return line
    return "\n".join([f"{name}(", *(f"    {word}," for word in words), f"){result}"])


def parameters(function: Member) -> Iterator[str]:
    kinds = griffe.ParameterKind
    prefixes = {kinds.var_positional: "*", kinds.var_keyword: "**"}
    keywords_begun = False
    for position, parameter in enumerate(function.parameters):
        is_bound = position == 0 and parameter.name in ("self", "cls")
        if is_bound or parameter.name.startswith("_"):
            continue
        if parameter.kind is kinds.keyword_only and not keywords_begun:
            yield "*"
        keywords_begun |= parameter.kind in (kinds.keyword_only, kinds.var_positional)
        prefix = prefixes.get(parameter.kind, "")
        annotation = f": {parameter.annotation}" if parameter.annotation else ""
        default = f" = {parameter.default}" if parameter.default is not None and not prefix else ""
        yield f"{prefix}{parameter.name}{annotation}{default}"


def code(text: str) -> tuple[str, ...]:
    return "```python", text, "```", ""


def docstring(item: Member, name: Name) -> Iterator[str]:
    """Yields a docstring, with Google-style sections such as `Args:` as lists."""
    lists: dict[str, list[str]] = {}
    for section in sections(item):
        if isinstance(section, griffe.DocstringSectionText):
            yield from (section.value.replace("::\n", ":\n"), "")
        elif isinstance(section, griffe.DocstringSectionAdmonition):
            yield from (f"{section.title}:", "", textwrap.indent(section.value.contents, "    "), "")
        elif name.constructor or not isinstance(section, griffe.DocstringSectionParameters):
            lists[section.kind.value.capitalize()] = list(map(list_item, section.value))
    if item.is_class:
        lists["Attributes"] = attribute_items(item, name)
    for title, items in lists.items():
        if items:
            yield from (f"{title}:", "", *items, "")


def sections(item: Member) -> list[griffe.DocstringSection]:
    return item.docstring.parse("google", warnings=False, returns_multiple_items=False) if item.docstring else []


def attribute_items(cls: Member, name: Name) -> list[str]:
    """Returns the list of a class's attributes. Raises KeyError if `name` mentions an undocumented attribute."""
    described = {}
    for section in sections(cls):
        if isinstance(section, griffe.DocstringSectionAttributes):
            described |= {element.name: element.description for element in section.value}
    for member in cls.all_members.values():
        if not member.name.startswith("_") and has_docstring(member) and member.is_attribute:
            described[member.name] = member.docstring.value
    for attribute in name.without.split():
        del described[attribute]
    return [f"- `{attribute}`: {one_line(described[attribute])}" for attribute in name.only.split() or described]


def list_item(element: griffe.DocstringElement) -> str:
    label = element.annotation if isinstance(element, griffe.DocstringRaise) else element.name
    return f"- `{label}`: {one_line(element.description)}" if label else f"- {one_line(element.description)}"


def one_line(text: str) -> str:
    return re.sub(r"\s+", " ", text)

"""Lists the simple commands of a shell script, using tree-sitter's bash grammar. Nothing is executed."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tree_sitter import Node

SHELLS = ("sh", "bash", "zsh", "dash", "ksh", "csh", "tcsh")
UNKNOWN = "$_"
"""Stands for text that only the running shell knows, such as a command's output."""
MAX_VALUE_LENGTH = 100_000

_PREFIXES = frozenset({"time", "exec", "nohup", "eval", "env", "command"})
_LOOPS = frozenset({"for_statement", "c_style_for_statement", "while_statement"})
_BRANCHES = frozenset({"if_statement", "case_statement", "function_definition"})
_NOT_STATEMENTS = frozenset({"command_substitution", "process_substitution", "heredoc_body"})
_VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)(?:\[[@*]\])?(?::?[-=]([^$`]*))?\})")


@dataclass(frozen=True)
class Command:
    """A simple command, without leading assignments and prefixes such as `time`.

    Attributes:
        line: The number of the line on which `before` starts.
        words: Its words as written.
        argv: Its arguments, with the variables that the script has assigned so far. Other expansions contain a `$`.
        before: The source from the start of its line, continuation lines included.
        source: The source from its first word to the end of its line, likewise.
        prefixes: The words such as `exec` that precede it.
        variables: The script's variables at this point.
        conditional: Whether it is inside an `if`, a `case` or a function.
        in_loop: Whether it is inside a loop.
        background: Whether it runs with `&`.
        has_input: Whether its stdin is a file, a here-document or a pipe.
        last: Whether it is the script's entire last statement.
    """

    line: int
    words: tuple[str, ...]
    argv: tuple[str, ...]
    before: str
    source: str
    prefixes: tuple[str, ...]
    variables: Mapping[str, str]
    conditional: bool
    in_loop: bool
    background: bool
    has_input: bool
    last: bool


def _parse(source: bytes) -> Node:
    # Imported here because most commands never parse a script.
    import tree_sitter
    import tree_sitter_bash

    return tree_sitter.Parser(tree_sitter.Language(tree_sitter_bash.language())).parse(source).root_node


def is_valid(text: str) -> bool:
    """Returns whether the script parses without errors. If not, `commands` may be incomplete."""
    return not _parse(text.encode(errors="replace")).has_error


def commands(text: str, inherited: Mapping[str, str] | None = None) -> list[Command]:
    """Returns a script's commands in order, except those in command substitutions and here-documents."""
    source = text.encode(errors="replace")
    variables = dict(inherited or {})
    result = []
    pending = [_parse(source)]
    while pending:
        node = pending.pop()
        if node.type == "variable_assignment":
            _assign(node, variables)
        elif node.type == "command":
            if command := _command(node, source, variables):
                result.append(command)
        elif node.type not in _NOT_STATEMENTS:
            pending += reversed(node.named_children)
    return result


def _text(node: Node) -> str:
    return (node.text or b"").decode(errors="replace")


def _assign(node: Node, variables: dict[str, str]) -> None:
    name = _text(node.children[0])
    value = node.child_by_field_name("value")
    previous = variables.get(name, "") if node.children[1].type == "+=" else ""
    variables[name] = (previous + (_value(value, variables) if value else ""))[:MAX_VALUE_LENGTH]


def _value(node: Node, variables: Mapping[str, str]) -> str:
    """Returns a word after expansion and quote removal."""
    text = _text(node)
    match node.type:
        case "raw_string":
            return text[1:-1]
        case "array":
            return "".join(f" {_value(item, variables)}" for item in node.named_children if item.type != "comment")
        case "command_name" | "concatenation":
            return "".join(_value(part, variables) for part in node.children)
        case "string":
            return _string_value(node, variables)
        case "simple_expansion" | "expansion" if match := _VARIABLE.search(text):
            # Inside a string, tree-sitter counts leading whitespace as part of the expansion.
            if match.end() != len(text):
                return UNKNOWN
            return text[: match.start()] + variables.get(match[1] or match[2], (match[3] or match[0]).strip("\"'"))
        case "expansion" | "command_substitution" | "arithmetic_expansion" | "process_substitution":
            return " " * text[:1].isspace() + UNKNOWN
    return re.sub(r"\\(.)", r"\1", text)


def _string_value(node: Node, variables: Mapping[str, str]) -> str:
    def literal(start: int, end: int) -> str:
        return re.sub(r'\\(?:\n|([$`"\\]))', r"\1", (node.text or b"")[start:end].decode(errors="replace"))

    parts = []
    position = 1
    for child in node.named_children:
        if child.type != "string_content":
            parts += [literal(position, child.start_byte - node.start_byte), _value(child, variables)]
            position = child.end_byte - node.start_byte
    return "".join([*parts, literal(position, -1)]).replace("\\\n", "")


def _fields(node: Node, variables: Mapping[str, str]) -> list[str]:
    text = _text(node)
    value = _value(node, variables)
    return [value] if re.search("[\"'\\\\]", text) and "[@]" not in text else value.split()


def _ancestors(node: Node | None) -> Iterator[Node]:
    while node is not None:
        yield node
        node = node.parent


def _has_input(node: Node) -> bool:
    redirects = node.children_by_field_name("redirect")
    # tree-sitter attaches the redirections of `a && b <file` to the whole list.
    for item in _ancestors(node):
        if item.prev_sibling is not None and item.prev_sibling.type in ("|", "|&"):
            return True
        if item.type == "redirected_statement":
            redirects += item.named_children[1:]
        if item.end_byte != node.end_byte:
            break
    return any(re.match(r"0?<(?!\s*/dev/null|&-)", _text(item)) for item in redirects)


def _command(node: Node, source: bytes, variables: Mapping[str, str]) -> Command | None:
    words = [*node.children_by_field_name("name"), *node.children_by_field_name("argument")]
    prefixes = []
    while len(words) > 1 and (_text(words[0]) in _PREFIXES or re.match(r"\w+=", _text(words[0]))):
        if _text(words[1]).startswith("-"):
            break
        prefixes.append(_text(words.pop(0)))
    argv = tuple(field for word in words for field in _fields(word, variables))
    if "eval" in prefixes:
        argv = tuple(" ".join(argv).split())
    if not argv:
        return None
    start = source.rfind(b"\n", 0, node.start_byte) + 1
    end = node.end_byte
    while source[:start].endswith(b"\\\n") and b"#" not in source[:start].splitlines()[-1]:
        start = source.rfind(b"\n", 0, start - 1) + 1
    end += len(re.split(rb"(?<!\\)\n", source[end:], maxsplit=1)[0])
    ancestors = list(_ancestors(node))
    statements = [child for child in ancestors[-1].children if child.type != "comment"]
    return Command(
        line=source.count(b"\n", 0, start) + 1,
        words=tuple(map(_text, words)),
        argv=argv,
        before=source[start : words[0].start_byte].decode(errors="replace"),
        source=source[words[0].start_byte : end].decode(errors="replace"),
        prefixes=tuple(prefixes),
        variables=dict(variables),
        conditional=any(item.type in _BRANCHES for item in ancestors),
        in_loop=any(item.type in _LOOPS for item in ancestors),
        background=any(item.next_sibling is not None and item.next_sibling.type == "&" for item in ancestors),
        has_input=_has_input(node),
        last=statements[-1] == node,
    )

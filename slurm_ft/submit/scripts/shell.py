"""Lists the simple commands of a shell script, using tree-sitter's bash grammar. Nothing is executed.

The time is linear in the length of the script. So nothing here looks up a node's parent or sibling, which tree-sitter
finds by a search, and no command gets a copy of the text or the variables before it.
"""

from __future__ import annotations

import bisect
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from tree_sitter import Node

SHELLS = ("sh", "bash", "zsh", "dash", "ksh", "csh", "tcsh")
UNKNOWN = "$_"
"""Stands for text that only the running shell knows, such as a command's output."""
MAX_VALUE_LENGTH = 100_000

_PREFIXES = frozenset({"time", "exec", "nohup", "eval", "env", "command"})
_LOOPS = frozenset({"for_statement", "c_style_for_statement", "while_statement"})
_BRANCHES = frozenset({"if_statement", "case_statement", "function_definition"})
_SUBSTITUTIONS = frozenset({"command_substitution", "process_substitution"})
_NOT_STATEMENTS = _SUBSTITUTIONS | {"heredoc_body"}
_SUBSHELLS = frozenset({"subshell", "pipeline"})
_LINE_END = re.compile(rb"(?<!\\)\n")
_VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)(?:\[[@*]\])?(?::?[-=]([^$`]*))?\})")


@dataclass(frozen=True)
class Command:
    """A simple command, without leading assignments and prefixes such as `time`.

    Attributes:
        words: Its words as written.
        argv: Its arguments, with the variables that the script has assigned so far. Other expansions contain a `$`.
        prefixes: The words such as `exec` that precede it.
        variables: The script's variables at this point.
        conditional: Whether it is inside an `if`, a `case` or a function.
        after_operator: Whether it follows `&&` or `||`.
        in_loop: Whether it is inside a loop.
        in_subshell: Whether it is inside parentheses or a pipeline.
        background: Whether it runs with `&`.
        has_input: Whether its stdin is a file, a here-document or a pipe.
        last: Whether it is the script's entire last statement.
        span: The offsets of its start, its first word and its end in `script`.
    """

    words: tuple[str, ...]
    argv: tuple[str, ...]
    prefixes: tuple[str, ...]
    variables: Mapping[str, str] = field(compare=False)
    conditional: bool
    after_operator: bool
    in_loop: bool
    in_subshell: bool
    background: bool
    has_input: bool
    last: bool
    span: tuple[int, int, int]
    script: bytes = field(repr=False, compare=False)

    @property
    def _line_start(self) -> int:
        """The start of its line, or of the first of several that backslashes continue."""
        start = self.script.rfind(b"\n", 0, self.span[0]) + 1
        while self.script.endswith(b"\\\n", 0, start):
            previous = self.script.rfind(b"\n", 0, start - 1) + 1
            if b"#" in self.script[previous:start]:
                break
            start = previous
        return start

    @property
    def line(self) -> int:
        """The number of the line on which `before` starts."""
        return self.script.count(b"\n", 0, self._line_start) + 1

    @property
    def before(self) -> str:
        """The source from the start of its line, continuation lines included."""
        return self.script[self._line_start : self.span[1]].decode(errors="replace")

    @property
    def source(self) -> str:
        """The source from its first word to the end of its line, likewise."""
        line_end = _LINE_END.search(self.script, self.span[2])
        return self.script[self.span[1] : line_end.start() if line_end else None].decode(errors="replace")

    @property
    def preceding_text(self) -> str:
        return self.script[: self.span[0]].decode(errors="replace")


class _Variables(Mapping[str, str]):
    """A script's variables at one point. All points share one history of assignments."""

    def __init__(self, inherited: Mapping[str, str], history: dict[str, list[tuple[int, str]]], count: int = 0) -> None:
        self._inherited = inherited
        self._history = history  # the number and the value of each assignment, by name
        self._count = count  # the assignments so far

    def assigned(self, name: str, value: str) -> _Variables:
        self._history.setdefault(name, []).append((self._count, value))
        return _Variables(self._inherited, self._history, self._count + 1)

    def __getitem__(self, name: str) -> str:
        assignments = self._history.get(name, [])
        earlier = bisect.bisect_left(assignments, self._count, key=itemgetter(0))
        return assignments[earlier - 1][1] if earlier else self._inherited[name]

    def __iter__(self) -> Iterator[str]:
        return (name for name in {**self._inherited, **self._history} if name in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)


class _Place(NamedTuple):
    """What a node's ancestors and siblings say about it. The fields are those of `Command`."""

    conditional: bool = False
    after_operator: bool = False
    in_loop: bool = False
    in_subshell: bool = False
    background: bool = False
    has_input: bool = False
    last: bool = False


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
    variables = _Variables(inherited or {}, {})
    result = []
    pending = [(_parse(source), _Place())]
    while pending:
        node, place = pending.pop()
        if node.type == "variable_assignment":
            variables = _assign(node, variables)
        elif node.type == "command":
            if command := _command(node, place, source, variables):
                result.append(command)
        elif node.type not in _NOT_STATEMENTS:
            pending += reversed(list(_children(node, place)))
    return result


def functions(text: str) -> dict[str, str]:
    """Returns the bodies of the functions that a script defines at its top level, by name."""
    statements = _parse(text.encode(errors="replace")).children
    definitions = (node.named_children for node in statements if node.type == "function_definition")
    return {_text(name): " ".join(map(_text, body)) for name, *body in definitions}


def substitutions(text: str) -> Iterator[str]:
    """Yields the statements in a script's command and process substitutions, also in nested ones."""
    pending = [_parse(text.encode(errors="replace"))]
    while pending:
        node = pending.pop()
        pending += node.named_children
        if node.type in _SUBSTITUTIONS:
            yield from map(_text, node.named_children)


def _children(node: Node, place: _Place) -> Iterator[tuple[Node, _Place]]:
    """Yields the named children of a node, each with its place in the script."""
    children = [child for child in node.children if child.type != "comment"]
    types = ["", *(child.type for child in children), ""]
    # tree-sitter attaches the redirections of `a && b <file` to the whole list.
    is_redirected = node.type == "redirected_statement" and _reads_input(node.named_children[1:])
    end = node.end_byte
    for index, child in enumerate(children):
        if not child.is_named:
            continue
        before = types[index]
        after = types[index + 2]
        inherits_input = place.has_input and child.end_byte == end
        yield (
            child,
            _Place(
                conditional=place.conditional or node.type in _BRANCHES,
                after_operator=place.after_operator or before in ("&&", "||"),
                in_loop=place.in_loop or node.type in _LOOPS,
                in_subshell=place.in_subshell or node.type in _SUBSHELLS,
                background=place.background or after == "&",
                has_input=inherits_input or is_redirected or before in ("|", "|&"),
                last=node.type == "program" and index == len(children) - 1,
            ),
        )


def _text(node: Node) -> str:
    return (node.text or b"").decode(errors="replace")


def _assign(node: Node, variables: _Variables) -> _Variables:
    name = _text(node.children[0])
    value_node = node.child_by_field_name("value")
    value = _value(value_node, variables) if value_node else ""
    if node.children[1].type == "+=":
        value = variables.get(name, "") + value
    return variables.assigned(name, value[:MAX_VALUE_LENGTH])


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
            name = match[1] or match[2]
            if_unset = match[3] or match[0]  # the default in `${NAME:-default}`, or else the text as it is
            return text[: match.start()] + variables.get(name, if_unset.strip("\"'"))
        case "expansion" | "command_substitution" | "arithmetic_expansion" | "process_substitution":
            return f" {UNKNOWN}" if text[:1].isspace() else UNKNOWN
    return re.sub(r"\\(.)", r"\1", text)


def _string_value(node: Node, variables: Mapping[str, str]) -> str:
    text = node.text or b""

    def literal(start: int, end: int) -> str:
        return re.sub(r'\\(?:\n|([$`"\\]))', r"\1", text[start:end].decode(errors="replace"))

    parts = []
    position = 1
    for child in node.named_children:
        if child.type != "string_content":
            parts += [literal(position, child.start_byte - node.start_byte), _value(child, variables)]
            position = child.end_byte - node.start_byte
    return "".join([*parts, literal(position, -1)]).replace("\\\n", "")


def _fields(node: Node, variables: Mapping[str, str]) -> list[str]:
    """Returns the arguments to which a word expands."""
    text = _text(node)
    value = _value(node, variables)
    is_quoted = re.search("[\"'\\\\]", text) is not None
    is_whole_array = "[@]" in text
    return [value] if is_quoted and not is_whole_array else value.split()


def _reads_input(redirects: list[Node]) -> bool:
    return any(re.match(r"0?<(?!\s*/dev/null|&-)", _text(item)) for item in redirects)


def _is_prefix(word: str) -> bool:
    is_assignment = re.match(r"\w+=", word) is not None
    return is_assignment or word in _PREFIXES


def _command(node: Node, place: _Place, source: bytes, variables: Mapping[str, str]) -> Command | None:
    words = [*node.children_by_field_name("name"), *node.children_by_field_name("argument")]
    prefixes = []
    while len(words) > 1 and _is_prefix(_text(words[0])):
        if _text(words[1]).startswith("-"):
            break
        prefixes.append(_text(words.pop(0)))
    argv = tuple(part for word in words for part in _fields(word, variables))
    if "eval" in prefixes:
        argv = tuple(" ".join(argv).split())
    if not argv:
        return None
    place = place._replace(has_input=place.has_input or _reads_input(node.children_by_field_name("redirect")))
    span = node.start_byte, words[0].start_byte, node.end_byte
    return Command(tuple(map(_text, words)), argv, tuple(prefixes), variables, *place, span, source)

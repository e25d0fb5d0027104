"""Reads text files written by users, whatever byte order mark and line endings their editor chose."""

from __future__ import annotations

import codecs
import re
from pathlib import Path
from typing import Any

from slurm_ft.errors import UsageError

BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig", "UTF-8 with a byte order mark"),
    (codecs.BOM_UTF16_LE, "utf-16", "UTF-16"),
    (codecs.BOM_UTF16_BE, "utf-16", "UTF-16"),
)
"""Each byte order mark, with its Python codec and the encoding's name in editors."""
NO_BREAK = re.compile(r"""("(?:[^"\\\n]|\\.)*"|'[^'\n]*')|[\u00a0\u2007\u202f]""")
"""Matches a quoted string, or a non-breaking space pasted from a web page, which TOML rejects outside strings."""


def detect_encoding(content: bytes) -> tuple[str, str]:
    """Returns the codec and display name of the encoding that the first bytes indicate, or ("utf-8", "")."""
    if content[1:4:2] == b"\0\0" and content[0] and content[2]:
        return "utf-16-le", "UTF-16"  # no byte order mark, but starts with two ASCII characters in UTF-16
    return next(((codec, label) for bom, codec, label in BYTE_ORDER_MARKS if content.startswith(bom)), ("utf-8", ""))


def decode_text(content: bytes, origin: object) -> str:
    """Decodes a file's content and terminates every line, including the last, with a Unix newline.

    Raises UsageError, naming `origin` and the line, if the content cannot be decoded.
    """
    codec, _ = detect_encoding(content)
    try:
        text = content.decode(codec).replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise UsageError(
            f"{origin}, line {line}: the byte 0x{content[error.start]:02x} is not valid UTF-8",
            f"save the file as UTF-8; if it is from Windows: `iconv -f cp1252 -t utf-8 {origin} > NEW`",
        ) from None
    return text if text.endswith("\n") or not text else f"{text}\n"


def read_text_file(path: Path) -> str:
    """Returns a file's text, normalized by `decode_text`. Raises OSError or UsageError."""
    return decode_text(path.read_bytes(), path)


def parse_toml(text: str) -> dict[str, Any]:
    """Parses TOML, accepting non-breaking spaces as whitespace. Raises TOMLDecodeError."""
    import tomllib  # ranks import this module, and may run on Python 3.10

    return tomllib.loads(NO_BREAK.sub(lambda match: match[1] or " ", text))

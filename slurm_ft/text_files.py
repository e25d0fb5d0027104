from __future__ import annotations

import codecs
from pathlib import Path

from slurm_ft.errors import UsageError

BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig", "UTF-8 with a byte order mark"),
    (codecs.BOM_UTF16_LE, "utf-16", "UTF-16"),
    (codecs.BOM_UTF16_BE, "utf-16", "UTF-16"),
)
"""How a file begins, its encoding, and what editors call it."""


def detect_encoding(content: bytes) -> tuple[str, str]:
    """The encoding that the first bytes of a file name, and its name in editors; ("utf-8", "") without such a mark."""
    if content[1:4:2] == b"\0\0" and content[0] and content[2]:
        return "utf-16-le", "UTF-16"  # without a mark: text of our kind begins with letters of one byte
    return next(((name, words) for mark, name, words in BYTE_ORDER_MARKS if content.startswith(mark)), ("utf-8", ""))


def decode_text(content: bytes, origin: object) -> str:
    """The text of a file that people write, however their editor has saved it; each line ends in the same way, the last
    one too. Raises UsageError, which names the line, for one that is not UTF-8 and does not say what it is."""
    name, _ = detect_encoding(content)
    try:
        text = content.decode(name).replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError as error:
        number = content.count(b"\n", 0, error.start) + 1
        raise UsageError(
            f"{origin}, line {number}: the byte 0x{content[error.start]:02x} is no letter in UTF-8",
            f"save the file as UTF-8; if it is from Windows: `iconv -f cp1252 -t utf-8 {origin} > NEW`",
        ) from None
    return text if text.endswith("\n") or not text else f"{text}\n"


def read_text_file(path: Path) -> str:
    """The text of this file. Raises OSError, and UsageError as `decoded` does."""
    return decode_text(path.read_bytes(), path)

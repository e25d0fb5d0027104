"""Bounds the text that comes from a user's program, which may put a whole data set into an exception."""

from __future__ import annotations

import json
from typing import Any

MAX_FIELD_LENGTH = 4096
"""The longest string in a packet or a report. It equals PATH_MAX, so no path is truncated."""
SHORT_FIELD_LENGTH = 200
"""The fallback for a message with many long strings."""


def truncate(text: str, length: int) -> str:
    """Returns at most `length` characters of `text`. Keeps both ends, because either may name an error's cause."""
    if len(text) <= length:
        return text
    marker = f" [truncated from {len(text)} characters] "
    room = max(0, length - len(marker))
    end = room // 4
    return text[: room - end] + marker + text[len(text) - end :]


def truncate_strings(value: Any, length: int = MAX_FIELD_LENGTH) -> Any:
    """Returns a copy of a JSON value with all its strings truncated."""
    if isinstance(value, str):
        return truncate(value, length)
    if isinstance(value, dict):
        return {key: truncate_strings(item, length) for key, item in value.items()}
    if isinstance(value, list):
        return [truncate_strings(item, length) for item in value]
    return value


def fit_json(encoded: bytes, max_bytes: int) -> bytes | None:
    """Truncates the strings of a JSON document that exceeds `max_bytes`. Returns None if that is not enough."""
    for length in (MAX_FIELD_LENGTH, SHORT_FIELD_LENGTH):
        if len(encoded) > max_bytes:
            encoded = json.dumps(truncate_strings(json.loads(encoded), length)).encode()
    return encoded if len(encoded) <= max_bytes else None

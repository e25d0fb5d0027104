"""Recognizes a checkpoint file whose writer was killed. Needs only the standard library."""

from __future__ import annotations

import contextlib
import json
import zipfile
from pathlib import Path
from typing import BinaryIO

PICKLE = b"\x80"
"""The first byte of a pickle. A zip file begins with PK."""


def is_truncated(file: Path) -> bool:
    """Returns whether a file of torch.save or safetensors ends early. Reads only its header or its end."""
    with file.open("rb") as stream:
        start = stream.read(8)
        size = file.stat().st_size
        if len(start) < 8:  # SpeechBrain, for one, writes a number as text to a .ckpt file
            return file.suffix == ".safetensors" or start[:1] in (b"", b"P", PICKLE)
        if file.suffix != ".safetensors":
            return start.startswith(b"PK") and not _has_zip_directory(stream)
        return _is_truncated_safetensors(stream, header_bytes=int.from_bytes(start, "little"), size=size)


def _is_truncated_safetensors(stream: BinaryIO, header_bytes: int, size: int) -> bool:
    """Returns whether a file of `size` bytes lacks a part of its header or its tensors. `stream` is at the header."""
    try:
        entries = json.loads(stream.read(min(header_bytes, size))).values()
    except ValueError:
        return True
    tensor_ends = [entry["data_offsets"][1] for entry in entries if "data_offsets" in entry]
    return bool(size < 8 + header_bytes + max(tensor_ends, default=0))


def _has_zip_directory(stream: BinaryIO) -> bool:
    """Returns whether a zip file ends with its directory.

    zipfile.is_zipfile() would accept the four bytes of the end marker in the middle of a tensor.
    """
    try:
        with zipfile.ZipFile(stream) as archive:
            return bool(archive.namelist())
    except (zipfile.BadZipFile, ValueError):
        return False


def is_zip(path: str) -> bool:
    with contextlib.suppress(FileNotFoundError, IsADirectoryError), open(path, "rb") as file:
        return file.read(4) == b"PK\x03\x04"
    return False


def has_valid_checksums(path: str) -> bool:
    """Verifies the checksums in a file of torch.save(), by reading all of it. Other formats have none, and pass."""
    if not is_zip(path):
        return True
    try:
        with zipfile.ZipFile(path) as archive:
            has_checksums = any(entry.CRC for entry in archive.infolist())  # a program can turn them off
            return not has_checksums or archive.testzip() is None
    except zipfile.BadZipFile:
        return False

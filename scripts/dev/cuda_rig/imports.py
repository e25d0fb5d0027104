"""Finds the functions that torch imports from NVIDIA's libraries. The loader needs each of them, called or not."""

from __future__ import annotations

import re
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

NVIDIA_LIBRARY = re.compile(r"\(NEEDED\).*\[(lib(?:cu|nv|nccl)\S+)\]")
UNDEFINED_SYMBOL = re.compile(r" U (\w+)@?(\S*)")


@dataclass
class Imports:
    """What torch needs of one library. `version` is that of its symbols, if they have one."""

    functions: set[str] = field(default_factory=set)
    version: str = ""


def of_torch(torch: Path) -> dict[str, Imports]:
    """Returns the imports by the file name of their library."""
    files = sorted(torch.glob("lib/*.so"))
    needed = NVIDIA_LIBRARY.findall(subprocess.check_output(["readelf", "--dynamic", *files], text=True))
    libraries = {name: Imports() for name in needed}
    symbols = subprocess.check_output(["nm", "--dynamic", "--undefined-only", *files], text=True)
    for function, version in set(UNDEFINED_SYMBOL.findall(symbols)):
        name = version if version in libraries else _guess_library(function, list(libraries))
        if name:
            libraries[name].functions.add(function)
            libraries[name].version = version or libraries[name].version
    return libraries


def _guess_library(function: str, libraries: list[str]) -> str | None:
    """Returns the library whose name begins the function's, such as libcusparseLt.so.0 for cusparseLtInit."""
    unmangled = re.sub(r"^_Z\d+", "", function).lower()
    prefixes = {re.split(r"[._]", name.removeprefix("lib"))[0].lower(): name for name in libraries}
    matches = [prefix for prefix in prefixes if unmangled.startswith(prefix)]
    return prefixes[max(matches, key=len)] if matches else None

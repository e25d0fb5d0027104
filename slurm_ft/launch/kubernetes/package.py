"""The copy of slurm-ft that kubernetes_head.sh installs if the image lacks it."""

from __future__ import annotations

import functools
import io
import os
import re
import tarfile
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

from slurm_ft import __version__
from slurm_ft.util import lookup
from slurm_ft.util.installation import PACKAGE

PART_BYTES = 1_000_000
"""A Secret holds at most 1 MiB."""
OMITTED = re.compile(r"__pycache__|\.(so|png)$|^(native/lib|testing)/")
"""The test clusters and binaries. Native libraries would not load if the image's platform differs."""


def package_parts() -> dict[str, bytes]:
    """Returns the archive in parts that each fit a Secret. Their file names sort in the order of joining."""
    archive = package_archive()
    return {
        f"slurm_ft.tar.bz2.{number:04}": archive[start : start + PART_BYTES]
        for number, start in enumerate(range(0, len(archive), PART_BYTES))
    }


@functools.cache
def package_archive() -> bytes:
    """Returns this slurm-ft package as a tar.bz2, to be unpacked in site-packages."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:bz2", format=tarfile.GNU_FORMAT, dereference=True) as archive:
        for name in sorted(_package_files()):
            archive.add(PACKAGE / name, f"slurm_ft/{name}")
        for name, text in _metadata_files().items():
            content = text.encode()
            member = tarfile.TarInfo(f"slurm_ft-{__version__}.dist-info/{name}")
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return packed.getvalue()


def _package_files() -> Iterator[str]:
    # In a clone, the manual and the templates are links to folders outside the package.
    for folder, _, names in os.walk(PACKAGE, followlinks=True):
        for name in names:
            path = Path(folder, name)
            relative = path.relative_to(PACKAGE).as_posix()
            if lookup.is_file(path) and not OMITTED.search(relative):  # an editor's lock file is a dangling link
                yield relative


def _metadata_files() -> dict[str, str]:
    """Returns the metadata that the copy needs to submit runs itself, and that submitit needs to find the plugin."""
    distribution = metadata.distribution("slurm-ft")
    fields = [
        "Metadata-Version: 2.1",
        "Name: slurm-ft",
        f"Version: {__version__}",
        *(f"Requires-Dist: {line}" for line in distribution.requires or ()),
    ]
    return {
        "METADATA": "\n".join(fields) + "\n",
        "entry_points.txt": distribution.read_text("entry_points.txt") or "",
    }


def requirements() -> str:
    """Returns the requirements.txt that installs slurm-ft's dependencies in an image."""
    dependencies = metadata.requires("slurm-ft") or []
    return "\n".join([*(line for line in dependencies if "extra ==" not in line), "kubernetes"])

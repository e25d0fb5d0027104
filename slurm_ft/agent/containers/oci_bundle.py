"""Derives the OCI bundle for `srun --container` from the user's bundle."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from slurm_ft.agent.containers.binds import DEVICES, Bind
from slurm_ft.util import lookup
from slurm_ft.util.files import read_json, write_json

CONFIG = "config.json"
ROOT = "rootfs"
SHARED_NAMESPACES = frozenset({"network", "ipc", "uts"})
"""Namespaces that the container must share with the host."""


def root_binds(root: Path, target: Path) -> list[Bind]:
    """Returns the bind mounts that make the directory `target` mirror `root`, and copies top-level symlinks.

    Slurm 22.05 ignores the configured root path and looks inside the bundle, and runtimes reject a symlink there.
    """
    target.mkdir(parents=True, exist_ok=True)
    for link in filter(lookup.is_symlink, root.iterdir()):
        with contextlib.suppress(FileExistsError):
            (target / link.name).symlink_to(os.readlink(link))
    return [Bind(str(path), f"/{path.name}") for path in sorted(root.iterdir()) if not lookup.is_symlink(path)]


def adapt_config(
    config: Mapping[str, Any], root: Sequence[Bind], binds: Sequence[Bind], platform: str
) -> dict[str, Any]:
    """Returns the user's config.json with the host's network and /dev/shm, and `binds` mounted on top of `root`."""
    linux = dict(config.get("linux", {}))
    linux["namespaces"] = [entry for entry in linux.get("namespaces", []) if entry.get("type") not in SHARED_NAMESPACES]
    devices = [Bind(path, path) for path in DEVICES.get(platform, ()) if path.startswith("/")]
    added = [Bind("/dev/shm", "/dev/shm"), *devices, *binds]
    targets = {bind.target for bind in added}
    original = [mount for mount in config.get("mounts", []) if mount.get("destination") not in targets]
    process = {**config.get("process", {}), "terminal": False, "cwd": "/"}
    result = {name: value for name, value in config.items() if name != "hostname"}
    covered = targets | {mount.get("destination") for mount in original}
    mounts = [*_mounts([bind for bind in root if bind.target not in covered]), *original, *_mounts(added)]
    return {**result, "root": {"path": ROOT}, "process": process, "mounts": mounts, "linux": linux}


def _mounts(binds: Sequence[Bind]) -> list[dict[str, Any]]:
    modes = {False: "rw", True: "ro"}
    return [
        {"destination": bind.target, "source": bind.source, "type": "none", "options": ["rbind", modes[bind.read_only]]}
        for bind in binds
    ]


def is_bundle(directory: Path) -> bool:
    return lookup.is_file(directory / CONFIG)


def create(source: Path, target: Path, binds: Sequence[Bind], platform: str) -> dict[str, str]:
    """Writes an adapted copy of the bundle `source` to `target`. Returns the image's environment variables."""
    config = read_json(source / CONFIG)
    root = root_binds(source / config.get("root", {}).get("path", ROOT), target / ROOT)
    write_json(target / CONFIG, adapt_config(config, root, binds, platform))
    return dict(item.split("=", 1) for item in config.get("process", {}).get("env", []) if "=" in item)

"""A bundle that Slurm can start as a container of ours (`srun --container`), made of the user's."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from slurm_ft.containers.binds import DEVICES, Bind
from slurm_ft.files import read_json, write_json

CONFIG, ROOT = "config.json", "rootfs"
SHARED_NAMESPACES = frozenset({"network", "ipc", "uts"})
"""Namespaces that a bundle must not have of its own."""


def root_binds(root: Path, own: Path) -> list[Bind]:
    """What makes the empty folder `own` show this root. Slurm 22.05 takes the root of a bundle from the bundle's own
    folder, whatever the bundle says, and no runtime takes a link there."""
    own.mkdir(parents=True, exist_ok=True)
    for link in filter(Path.is_symlink, root.iterdir()):
        with contextlib.suppress(FileExistsError):
            (own / link.name).symlink_to(os.readlink(link))
    return [Bind(str(place), f"/{place.name}") for place in sorted(root.iterdir()) if not place.is_symlink()]


def adapt_config(
    config: Mapping[str, Any], root: Sequence[Bind], binds: Sequence[Bind], platform: str
) -> dict[str, Any]:
    """The user's OCI bundle as ours: the host's network and /dev/shm, and these binds above those of its root."""
    linux = dict(config.get("linux", {}))
    linux["namespaces"] = [each for each in linux.get("namespaces", []) if each.get("type") not in SHARED_NAMESPACES]
    devices = [Bind(path, path) for path in DEVICES.get(platform, ()) if path.startswith("/")]
    wanted = [Bind("/dev/shm", "/dev/shm"), *devices, *binds]
    targets = {bind.target for bind in wanted}
    kept = [mount for mount in config.get("mounts", []) if mount.get("destination") not in targets]
    process = {**config.get("process", {}), "terminal": False, "cwd": "/"}
    result = {name: value for name, value in config.items() if name != "hostname"}
    covered = targets | {mount.get("destination") for mount in kept}
    mounts = [*_mounts([bind for bind in root if bind.target not in covered]), *kept, *_mounts(wanted)]
    return {**result, "root": {"path": ROOT}, "process": process, "mounts": mounts, "linux": linux}


def _mounts(binds: Sequence[Bind]) -> list[dict[str, Any]]:
    modes = {False: "rw", True: "ro"}
    return [
        {"destination": bind.target, "source": bind.source, "type": "none", "options": ["rbind", modes[bind.read_only]]}
        for bind in binds
    ]


def is_bundle(folder: Path) -> bool:
    """Is this folder a bundle?"""
    return (folder / CONFIG).is_file()


def create(theirs: Path, own: Path, binds: Sequence[Bind], platform: str) -> dict[str, str]:
    """Make our bundle of the user's; gives the variables of the image."""
    config = read_json(theirs / CONFIG)
    root = root_binds(theirs / config.get("root", {}).get("path", ROOT), own / ROOT)
    write_json(own / CONFIG, adapt_config(config, root, binds, platform))
    return dict(item.split("=", 1) for item in config.get("process", {}).get("env", []) if "=" in item)

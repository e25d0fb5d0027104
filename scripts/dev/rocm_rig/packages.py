"""Unpacks Debian's ROCm into the cache, with all its dependencies, including libc. Nothing is installed."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import rig_cache
import slurm_releases

from slurm_ft.errors import LaunchError

# Each package from experimental is named with its version. Preferring that whole suite would mix two releases of libc.
LIBRARIES = {
    "libamdhip64-7": "7.2.4-1~exp2",
    "librccl1": "7.2.4-1~exp3",
    "libhsa-runtime64-1": "7.2.4+dfsg-1~exp1",
    "libamd-comgr3": "7.2.4+dfsg-1~exp1",
    "librocm-smi64-7": "7.2.4-1~exp1",
}
HEADERS = {
    "libamdhip64-dev": LIBRARIES["libamdhip64-7"],
    "librccl-dev": LIBRARIES["librccl1"],
    "libhsa-runtime-dev": LIBRARIES["libhsa-runtime64-1"],
}
DRIVER_HEADERS = ("libdrm-dev", "linux-libc-dev")
DOWNLOAD_SECONDS = 3600.0
SEE_README = "see `Another version of ROCm` in scripts/dev/rocm_rig/README.md"


def unpacked() -> Path:
    """Returns a folder with `lib` and `include`, and downloads it if necessary."""
    return rig_cache.ROCM.entry("packages", (LIBRARIES, HEADERS, DRIVER_HEADERS), _fill)


def choose_version(package: str, tested: str, offered: Sequence[str]) -> str:
    """Returns the tested version, or else another Debian revision of the same release of ROCm, with a warning."""
    if tested in offered:
        return tested
    release, _, _ = tested.rpartition("-")
    for version in offered:
        if version.startswith(f"{release}-"):
            print(f"warning: Debian has replaced {package} {tested}; trying {version}", file=sys.stderr)
            return version
    raise LaunchError(
        f"Debian has replaced {package} {tested}: sid and experimental have {', '.join(offered) or 'no such package'}",
        SEE_README,
    )


def _fill(folder: Path) -> None:
    print("== downloading Debian's ROCm (440 MB)", file=sys.stderr)
    root = folder / "root"
    for package in _download(folder / "apt"):
        subprocess.run(["dpkg", "-x", package, root], check=True)
    (root / "usr/lib/x86_64-linux-gnu").rename(folder / "lib")
    # Sid's other kernel headers do not fit this machine's compiler.
    (folder / "include/linux").mkdir(parents=True)
    for name in ("hip", "hsa", "rccl", "libdrm", "linux/kfd_ioctl.h"):
        (root / "usr/include" / name).rename(folder / "include" / name)
    (folder / "include/drm").symlink_to("libdrm")
    # LLVM's own search path would override Python's, and lead to this machine's libraries.
    for library in folder.glob("lib/libLLVM.so.*"):
        subprocess.run(["patchelf", "--remove-rpath", library], check=True)
    shutil.rmtree(root)
    shutil.rmtree(folder / "apt")


def _download(folder: Path) -> list[Path]:
    mirrors = slurm_releases.own_mirrors()
    if "Debian" not in mirrors:
        raise LaunchError("apt knows no mirror of Debian", "this check needs Debian; try apt-get update")
    sid = slurm_releases.Release("rocm", "Debian", "sid")
    keys = slurm_releases.keyring("Debian", folder, mirrors)
    apt = slurm_releases.Apt(folder, mirrors["Debian"], sid, keys, other_suites=("experimental",))

    def pinned(versions: dict[str, str]) -> list[str]:
        return [f"{name}={choose_version(name, tested, apt.versions(name))}" for name, tested in versions.items()]

    libraries = pinned(LIBRARIES)
    headers = [*pinned(HEADERS), *DRIVER_HEADERS]
    try:
        apt.download(libraries, DOWNLOAD_SECONDS)
        apt.download_alone(headers)  # they depend on whole compilers
    except LaunchError as error:
        hint = error.hint or f"if the mirror works, Debian has replaced a package that ROCm needs; {SEE_README}"
        raise LaunchError(error.message, hint) from None
    return sorted(apt.archives.glob("*.deb"))

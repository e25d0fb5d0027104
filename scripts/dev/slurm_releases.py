"""Unpacks Slurm releases from Debian and Ubuntu packages, as prefixes for `devcluster --slurm-root`.

apt downloads and verifies each release with private lists and state, so it needs no root and changes no installed
package. The packages are unpacked with all dependencies, including libc. patchelf then points each program at the
unpacked loader and libraries. Since this needs neither LD_LIBRARY_PATH nor chroot, jobs still use the machine's own
libraries.

    <cache>/<release>/bin, sbin      only Slurm's patched programs, so these can come first on PATH
    <cache>/<release>/lib/slurm      a link to the plugins
    <cache>/<release>/root           the unpacked libraries
    <cache>/<release>/release.json   the exact version; written last, so it indicates a complete release

The cache cannot be moved, because the programs refer to their libraries by absolute path.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from slurm_ft.errors import LaunchError, UsageError

SECONDS = 300.0
"""The timeout of one apt call. A release is about 30 MB."""

PACKAGES = ("slurmctld", "slurmd", "slurm-client", "slurmdbd")
HEADERS = ("libslurm-dev",)
CLIENTS = (
    "srun",
    "sbatch",
    "salloc",
    "scancel",
    "scontrol",
    "sinfo",
    "squeue",
    "sacct",
    "sacctmgr",
    "sattach",
    "sdiag",
)
DAEMONS = ("slurmctld", "slurmd", "slurmstepd", "slurmdbd")
RECORD = "release.json"


@dataclass(frozen=True)
class Release:
    """The source of a Slurm release: distribution (apt's Origin), suite and components."""

    name: str
    origin: str
    suite: str
    components: str = "main"


RELEASES = (
    Release("22.05", "Debian", "bookworm"),
    Release("23.11", "Ubuntu", "noble", "main universe"),
    Release("24.11", "Debian", "trixie"),
    Release("25.11", "Ubuntu", "resolute", "main universe"),
    Release("26.05", "Debian", "sid"),
)

KEYRINGS = {
    "Debian": "usr/share/keyrings/debian-archive-keyring.gpg",
    "Ubuntu": "usr/share/keyrings/ubuntu-archive-keyring.gpg",
}


def default_cache() -> Path:
    base = os.environ.get("XDG_CACHE_HOME")
    return (Path(base) if base else Path.home() / ".cache") / "slurm-ft" / "slurm"


def own_mirrors() -> dict[str, str]:
    """The mirrors that this machine's apt uses, by origin."""
    argv = ["apt-get", "indextargets", "--format", "$(LABEL)|$(REPO_URI)", "Identifier: Packages"]
    try:
        lines = _run(argv, {}).splitlines()
    except LaunchError:
        return {}
    mirrors = dict(line.split("|", 1) for line in reversed(lines) if "|" in line)
    return {origin: mirrors[origin] for origin in KEYRINGS if origin in mirrors}


def prefix(release: Release, cache: Path, mirrors: Mapping[str, str], headers: bool = False) -> Path:
    """Returns the directory of a release, downloading it if necessary.

    Raises LaunchError with apt's message if the download fails, and UsageError if no mirror is known.
    """
    directory = cache / release.name
    record = _read(directory / RECORD)
    if record.get("place") == str(directory) and (record.get("headers") or not headers):
        return directory
    if release.origin not in mirrors:
        raise UsageError(
            f"Slurm {release.name} comes from {release.origin}, for which no mirror is configured",
            f"name one with --mirror {release.origin}=URI",
        )
    shutil.rmtree(directory, ignore_errors=True)
    (directory / "root").mkdir(parents=True)
    packages = (*PACKAGES, *(HEADERS if headers else ()))
    _fetch(release, directory, mirrors, packages)
    _build(directory, patchelf(cache))
    version = _run([str(directory / "sbin" / "slurmctld"), "-V"], {}).split()[-1]
    record = {"place": str(directory), "version": version, "package": _package(directory), "headers": headers}
    (directory / RECORD).write_text(json.dumps(record, indent=1) + "\n")
    shutil.rmtree(directory / "apt")
    return directory


def version_of(directory: Path) -> str:
    """The exact version of the packages, such as 24.11.5-4+deb13u1."""
    return str(_read(directory / RECORD).get("package", ""))


def _fetch(release: Release, directory: Path, mirrors: Mapping[str, str], packages: Sequence[str]) -> None:
    apt = Apt(directory / "apt", mirrors[release.origin], release, keyring(release.origin, directory, mirrors))
    apt.download(packages)
    for package in sorted(apt.archives.glob("*.deb")):
        _run(["dpkg", "-x", str(package), str(directory / "root")], {})
    # Packages older than Debian 13 still have a /lib beside /usr/lib.
    for name in ("lib", "lib64"):
        if (old := directory / "root" / name).is_dir():
            shutil.copytree(old, directory / "root" / "usr" / name, symlinks=True, dirs_exist_ok=True)
            shutil.rmtree(old)
    # Only libraries and headers are used, and the programs below.
    for name in ("usr/share", "etc", "var", "usr/lib/systemd", "usr/lib/python3"):
        shutil.rmtree(directory / "root" / name, ignore_errors=True)


class Apt:
    """apt with private state: it sees the given suites of one mirror, and no installed packages.

    Creating it fetches their lists. All calls raise LaunchError with apt's message.
    """

    def __init__(
        self, folder: Path, mirror: str, release: Release, keys: Path, other_suites: Sequence[str] = ()
    ) -> None:
        self.archives = folder / "cache" / "archives"
        for name in ("state/lists/partial", "cache/archives/partial"):
            (folder / name).mkdir(parents=True)
        (folder / "state" / "status").touch()
        suites = (release.suite, *other_suites)
        sources = "".join(f"deb [signed-by={keys}] {mirror} {suite} {release.components}\n" for suite in suites)
        (folder / "sources.list").write_text(sources)
        settings = {
            "Dir::State": folder / "state",
            "Dir::State::status": folder / "state" / "status",
            "Dir::Cache": folder / "cache",
            "Dir::Etc::sourcelist": folder / "sources.list",
            "Dir::Etc::sourceparts": "-",
            "APT::Install-Recommends": "false",
            "APT::Sandbox::User": "root",
            "Debug::NoLocking": "true",
        }
        (folder / "apt.conf").write_text("".join(f'{name} "{value}";\n' for name, value in settings.items()))
        self._environment = {"APT_CONFIG": str(folder / "apt.conf")}
        # By default, an unreachable mirror is only a warning, and its packages then seem not to exist.
        _run(["apt-get", "update", "-qq", "-o", "APT::Update::Error-Mode=any"], self._environment)

    def versions(self, package: str) -> list[str]:
        """Returns the versions that the suites offer, newest first."""
        rows = _run(["apt-cache", "madison", package], self._environment).splitlines()
        return [row.split("|")[1].strip() for row in rows]

    def download(self, packages: Sequence[str], seconds: float = SECONDS) -> None:
        """Downloads the packages and their dependencies."""
        _run(["apt-get", "install", "-qq", "--yes", "--download-only", *packages], self._environment, seconds=seconds)

    def download_alone(self, packages: Sequence[str]) -> None:
        """Downloads the packages without their dependencies."""
        _run(["apt-get", "download", "-qq", *packages], self._environment, cwd=self.archives)


def keyring(origin: str, directory: Path, mirrors: Mapping[str, str]) -> Path:
    """Returns a distribution's keyring: the installed one, or else the one from Debian's package."""
    installed = Path("/") / KEYRINGS[origin]
    if installed.exists() or origin == "Debian":
        return installed
    if "Debian" not in mirrors:
        raise LaunchError(
            f"the keys of {origin} are not on this machine", f"install the package {origin.lower()}-keyring"
        )
    trixie = next(release for release in RELEASES if release.suite == "trixie")
    apt = Apt(directory / "keys", mirrors["Debian"], trixie, keyring("Debian", directory, mirrors))
    apt.download((f"{origin.lower()}-keyring",))
    for package in apt.archives.glob(f"{origin.lower()}-keyring*.deb"):
        _run(["dpkg", "-x", str(package), str(directory / "keys")], {})
    return directory / "keys" / KEYRINGS[origin]


def patchelf(cache: Path) -> str:
    """Returns the path of patchelf, unpacking its package into the cache if it is not installed."""
    if installed := shutil.which("patchelf"):
        return installed
    directory = cache / "patchelf"
    if not (directory / "usr/bin/patchelf").exists():
        directory.mkdir(parents=True, exist_ok=True)
        _run(["apt-get", "download", "-qq", "patchelf"], {}, cwd=directory)
        _run(["dpkg", "-x", str(next(directory.glob("*.deb"))), str(directory)], {})
    return str(directory / "usr/bin/patchelf")


def _build(directory: Path, patcher: str) -> None:
    root = directory / "root" / "usr"
    plugins = next(root.glob("lib/*/slurm-wlm"))
    (directory / "lib").mkdir()
    (directory / "lib" / "slurm").symlink_to(plugins)
    for folder, names in (("bin", CLIENTS), ("sbin", DAEMONS)):
        (directory / folder).mkdir()
        for name in names:
            source = next(root / folder / name_ for name_ in (f"{name}-wlm", name) if (root / folder / name_).exists())
            patch(source, directory / folder / name, plugins, patcher)
    shutil.rmtree(root / "bin")
    shutil.rmtree(root / "sbin")


def patch(source: Path, target: Path, plugins: Path, patcher: str) -> None:
    """Copies a program, and points the copy at the loader and libraries of the release that contains `plugins`."""
    libraries = plugins.parent
    loader = next(libraries.glob("ld-linux*.so.*"))
    shutil.copy2(source, target)
    # Unlike RUNPATH, RPATH also applies to the dependencies of plugins.
    options = ["--set-interpreter", str(loader), "--force-rpath", "--set-rpath", f"{plugins}:{libraries}"]
    _run([patcher, *options, str(target)], {})


def _package(directory: Path) -> str:
    package = next((directory / "apt" / "cache" / "archives").glob("slurmctld_*.deb"))
    return package.name.split("_")[1].replace("%3a", ":")


def _read(path: Path) -> dict[str, object]:
    try:
        record = json.loads(path.read_text())
    except (OSError, ValueError):
        return {}
    return record if isinstance(record, dict) else {}


def _run(argv: Sequence[str], environment: Mapping[str, str], cwd: Path | None = None, seconds: float = SECONDS) -> str:
    quiet = {"DEBIAN_FRONTEND": "noninteractive", "LC_ALL": "C", "SLURM_CONF": os.devnull}
    try:
        result = subprocess.run(
            argv, env={**os.environ, **quiet, **environment}, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True,
            text=True, errors="replace", timeout=seconds,
        )  # fmt: skip
    except subprocess.TimeoutExpired:
        raise LaunchError(f"`{' '.join(argv[:2])}` timed out after {seconds:.0f} s", "is the mirror slow?") from None
    except OSError as error:
        raise LaunchError(f"`{argv[0]}` cannot be run: {error.strerror}", "this needs Debian or Ubuntu") from None
    if result.returncode:
        lines = [line for line in (result.stderr or result.stdout).splitlines() if line.strip()]
        raise LaunchError(f"`{' '.join(argv[:2])}` failed: {lines[-1] if lines else result.returncode}")
    return result.stdout

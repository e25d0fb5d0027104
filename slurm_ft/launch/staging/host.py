"""Installs and later removes a node's staged environment: `python -m slurm_ft.launch.staging.host --run-dir DIR ...`.

The process unpacks the archive, prints one status line and keeps running, because Slurm would not start a cleanup step
in a canceled job. It removes the copy when it is terminated or the run has ended or lost its head, after the last
process that uses the copy has exited. If it is killed, the next staging process on the node cleans up.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from slurm_ft import env
from slurm_ft.keeper.address import make_private_directory
from slurm_ft.launch.staging.mirror import FOLDERS, broadcast_path
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm import job_signals
from slurm_ft.util import lookup, procfs
from slurm_ft.util.stdio import ignore_stdio_errors
from slurm_ft.util.syscalls import memfd_create

LOCAL_HOST = "here"
"""The node name in status lines when running without Slurm."""
DIGEST = "sha256"
"""The file that marks a staged copy as complete. It contains the archive's SHA-256."""
BLOCK = 1 << 20
MAX_SHEBANG_BYTES = 127
"""The longest `#!` line that all Linux versions support."""
LEASE_POLL_INTERVAL = 10.0
PROCESS_POLL_INTERVAL = 0.2
"""Seconds between checks of the run's lease, and between checks for processes that still use the copy."""
STALE_ARCHIVE_AGE = 3600.0
"""Seconds after which a broadcast archive counts as abandoned and is deleted."""
EXIT_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


class StagingError(Exception):
    """The environment cannot be staged on this node."""


def install(copy: Path, sent: Path | None, archive: Path, sha256: str) -> None:
    """Unpacks the environment to `copy`, unless an earlier job left an identical copy there.

    Prefers `sent`, the archive that sbcast delivered, over the shared `archive`. Raises StagingError or OSError.
    """
    if not lookup.is_dir(copy.parent.parent):
        raise StagingError(f"directory {copy.parent.parent} does not exist")
    make_private_directory(copy)
    with _locked(copy.parent):
        remove_stale(copy)
        with contextlib.suppress(OSError):
            if (copy / DIGEST).read_text() == sha256:
                return
        temporary = Path(tempfile.mkdtemp(dir=copy.parent, prefix=f"{copy.name}."))
        try:
            _unpack_with_fallback(sent, archive, temporary, sha256)
            relocate(temporary, copy, json.loads((temporary / FOLDERS).read_text()))
            (temporary / DIGEST).write_text(sha256)
            shutil.rmtree(copy)
            os.rename(temporary, copy)
        finally:
            shutil.rmtree(temporary, ignore_errors=True)


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Locks a directory exclusively. Several runs may share a node, and devcluster nodes share a disk."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _unpack_with_fallback(sent: Path | None, archive: Path, into: Path, sha256: str) -> None:
    """Unpacks `sent`, or `archive` if that fails. Deletes `sent` before the fallback, to free its disk space."""
    if sent is not None:
        try:
            unpack(sent, into, sha256)
            return
        except (StagingError, OSError):
            shutil.rmtree(into)
            into.mkdir(mode=0o700)
        finally:
            sent.unlink(missing_ok=True)
    unpack(archive, into, sha256)


def unpack(archive: Path, into: Path, sha256: str) -> None:
    """Extracts an archive. Raises StagingError on insufficient space, a digest mismatch or a tar failure, or
    OSError."""
    digest = hashlib.sha256()
    descriptor = memfd_create("tar-stderr")
    with open(archive, "rb") as source, open(descriptor, "rb") as stderr:
        size = os.fstat(source.fileno()).st_size
        free = shutil.disk_usage(into).free
        if free < size:
            raise StagingError(f"{into.parent.parent} has {_gb(free)} free, but the environment needs {_gb(size)}")
        argv = ["tar", "--extract", "--no-same-owner", f"--directory={into}"]
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stderr=stderr) as tar:
            assert tar.stdin is not None
            with contextlib.suppress(BrokenPipeError):
                while block := source.read(BLOCK):
                    digest.update(block)
                    tar.stdin.write(block)
        stderr.seek(0)
        lines = stderr.read().decode(errors="replace").splitlines()
    if digest.hexdigest() != sha256:
        raise StagingError(f"{archive} is damaged")
    if tar.returncode:
        raise StagingError(next(iter(lines), f"tar exited with code {tar.returncode}"))


def _gb(size: int) -> str:
    return f"{size / 1e9:.1f} GB"


def relocate(root: Path, copy: Path, folders: Sequence[str]) -> None:
    """Rewrites the absolute interpreter paths in scripts and pyvenv.cfg to point into the staged copy.

    `root` is the current location of the files, and `copy` their final location.
    """
    names = b"|".join(re.escape(os.fsencode(folder)) for folder in sorted(folders, key=len, reverse=True))
    python = re.compile(rb"(?<=[\s'\"!])(?=(?:" + names + rb")/bin\b)")
    for folder in folders:
        directory = Path(f"{root}{folder}")
        for file in (directory / "pyvenv.cfg", *lookup.glob(directory, "bin/*")):
            if lookup.is_symlink(file) or not lookup.is_file(file):
                continue
            text = file.read_bytes()
            changed = python.sub(os.fsencode(copy), text)
            first_line = changed.partition(b"\n")[0]
            is_valid_script = text.startswith(b"#!") and len(first_line) <= MAX_SHEBANG_BYTES
            if is_valid_script or file.name == "pyvenv.cfg":
                file.write_bytes(changed)


def remove_stale(copy: Path) -> None:
    """Removes this user's unused copies and abandoned archives from other runs."""
    for other in lookup.glob(copy.parent, "python-*"):
        if other != copy and not find_processes(str(other)):
            shutil.rmtree(other, ignore_errors=True)
    for sent in lookup.glob(copy.parent.parent, Path(broadcast_path(str(copy), "*")).name):
        with contextlib.suppress(OSError):
            if time.time() - sent.lstat().st_mtime > STALE_ARCHIVE_AGE:
                sent.unlink()


def find_processes(text: str) -> list[int]:
    """Returns the PIDs of other processes whose command line or environment contains `text`."""
    pids = []
    for pid in procfs.pids():
        with contextlib.suppress(OSError):
            variables = [f"{name}={value}" for name, value in procfs.environ(pid).items()]
            if pid != os.getpid() and any(text in entry for entry in variables + procfs.argv(pid)):
                pids.append(pid)
    return pids


def remove(copy: Path) -> None:
    """Waits until no process uses the staged copy, then deletes it."""
    while find_processes(f"{env.COPY}={copy}"):
        time.sleep(PROCESS_POLL_INTERVAL)
    shutil.rmtree(copy, ignore_errors=True)


def _on_exit_signal(number: int, frame: object) -> None:
    _ignore_exit_signals()  # a second signal must not interrupt the cleanup
    sys.exit()


def _ignore_exit_signals() -> None:
    for number in EXIT_SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--run-dir", required=True)
    parser.add_argument("--copy", required=True, type=Path, help="Directory to unpack the environment into.")
    parser.add_argument("--sha256", required=True)
    parser.add_argument("--sent", type=Path, help="Local archive delivered by sbcast. Deleted after use.")
    parser.add_argument("--orphan-timeout", type=float, required=True, metavar="SECONDS")
    parser.add_argument("archive", type=Path, help="Shared archive, used if --sent is missing or damaged.")
    options = parser.parse_args()
    ignore_stdio_errors()
    for signum in job_signals.nonfatal_signals(os.environ):
        signal.signal(signum, signal.SIG_IGN)  # Slurm sends its time limit warning to all job steps
    for number in EXIT_SIGNALS:
        signal.signal(number, _on_exit_signal)
    host = os.environ.get("SLURMD_NODENAME") or LOCAL_HOST
    try:
        install(options.copy, options.sent, options.archive, options.sha256)
        print(f"{host}: ready", flush=True)
        lease.wait_for_end(RunPaths(options.run_dir).lease, options.orphan_timeout, LEASE_POLL_INTERVAL)
    except (StagingError, OSError) as error:
        print(f"{host}: no copy: {error}", flush=True)
    finally:
        _ignore_exit_signals()
        remove(options.copy)


if __name__ == "__main__":
    main()

"""Holds one host's copy of the run's Python environment: `python -m slurm_ft.staging.host --run-dir DIR ...`.

It unpacks the copy, says so or why not in one line, and stays: only a process that is there already can take the copy
away when the job is cancelled, since Slurm starts no more steps then. It does so when it is told to end, or when nobody
looks after the run any more, and not before the last process that was started from the copy has ended. What was left by
one that was killed is cleared by the next on that host.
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

from slurm_ft import env, lease
from slurm_ft.keeper.address import make_private_directory
from slurm_ft.lease import LeaseWatch
from slurm_ft.paths import RunPaths
from slurm_ft.slurm import job_signals
from slurm_ft.staging.layout import FOLDERS, broadcast_path
from slurm_ft.stdio import ignore_stdio_errors
from slurm_ft.syscalls import memfd_create

LOCAL_HOST = "here"
"""What a host without a name in Slurm calls itself."""
DIGEST = "sha256"
"""In a complete copy: the digest of its archive."""
BLOCK = 1 << 20
MAX_SHEBANG_BYTES = 127
"""Bytes of a script's first line that every Linux reads."""
LEASE_POLL_INTERVAL, PROCESS_POLL_INTERVAL = 10.0, 0.2
"""Seconds between two looks at the run, and at the processes that use the copy."""
STALE_ARCHIVE_AGE = 3600.0
"""Seconds after which an archive that was sent is nobody's any more."""
EXIT_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


class StagingError(Exception):
    """There can be no copy; the words say why."""


def install(copy: Path, sent: Path | None, archive: Path, sha256: str) -> None:
    """Make this host's copy from the archive that was sent, or else from the shared one. A copy of an earlier job may
    be there already. Raises NoCopy, OSError.
    """
    if not copy.parent.parent.is_dir():
        raise StagingError(f"there is no folder {copy.parent.parent}")
    make_private_directory(copy)
    with _locked(copy.parent):
        remove_stale(copy)
        with contextlib.suppress(OSError):
            if (copy / DIGEST).read_text() == sha256:
                return
        new = Path(tempfile.mkdtemp(dir=copy.parent, prefix=f"{copy.name}."))
        try:
            _unpack_with_fallback(sent, archive, new, sha256)
            relocate(new, copy, json.loads((new / FOLDERS).read_text()))
            (new / DIGEST).write_text(sha256)
            shutil.rmtree(copy)
            os.rename(new, copy)
        finally:
            shutil.rmtree(new, ignore_errors=True)


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """One process at a time: the hosts of a devcluster share their disk, and runs their hosts."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _unpack_with_fallback(sent: Path | None, archive: Path, into: Path, sha256: str) -> None:
    """What was sent is taken away first, whatever it was: the room may be needed."""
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
    """Raises NoCopy where there is no room, or when the archive is not the one with this digest; OSError."""
    digest = hashlib.sha256()
    words = memfd_create("words")
    with open(archive, "rb") as source, open(words, "rb") as said:
        size, free = os.fstat(source.fileno()).st_size, shutil.disk_usage(into).free
        if free < size:
            raise StagingError(f"{into.parent.parent} has {_gb(free)} left, and the environment takes {_gb(size)}")
        argv = ["tar", "--extract", "--no-same-owner", f"--directory={into}"]
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stderr=said) as tar:
            assert tar.stdin is not None
            with contextlib.suppress(BrokenPipeError):
                while block := source.read(BLOCK):
                    digest.update(block)
                    tar.stdin.write(block)
        said.seek(0)
        lines = said.read().decode(errors="replace").splitlines()
    if digest.hexdigest() != sha256:
        raise StagingError(f"{archive} is damaged")
    if tar.returncode:
        raise StagingError(next(iter(lines), f"tar exited with code {tar.returncode}"))


def _gb(size: int) -> str:
    return f"{size / 1e9:.1f} GB"


def relocate(root: Path, copy: Path, folders: Sequence[str]) -> None:
    """Have what starts a Python by its whole path start the copy's: scripts, and a virtual environment its base.

    `root` is where the files are now, `copy` where they will be.
    """
    names = b"|".join(re.escape(os.fsencode(folder)) for folder in sorted(folders, key=len, reverse=True))
    python = re.compile(rb"(?<=[\s'\"!])(?=(?:" + names + rb")/bin\b)")
    for folder in folders:
        place = Path(f"{root}{folder}")
        for file in (place / "pyvenv.cfg", *place.glob("bin/*")):
            if file.is_symlink() or not file.is_file():
                continue
            text = file.read_bytes()
            changed = python.sub(os.fsencode(copy), text)
            script = text.startswith(b"#!") and len(changed.partition(b"\n")[0]) <= MAX_SHEBANG_BYTES
            if script or file.name == "pyvenv.cfg":
                file.write_bytes(changed)


def remove_stale(copy: Path) -> None:
    """Take away what is left of other runs of this user that nobody uses or looks after any more."""
    for other in copy.parent.glob("python-*"):
        if other != copy and not find_processes(str(other)):
            shutil.rmtree(other, ignore_errors=True)
    for sent in copy.parent.parent.glob(Path(broadcast_path(str(copy), "*")).name):
        with contextlib.suppress(OSError):
            if time.time() - sent.lstat().st_mtime > STALE_ARCHIVE_AGE:
                sent.unlink()


def find_processes(words: str) -> list[int]:
    """The other processes that have these words on their command line or in their environment."""
    name, found = os.fsencode(words), []
    for process in Path("/proc").iterdir():
        with contextlib.suppress(OSError):
            pid = int(process.name) if process.name.isdigit() else os.getpid()
            if pid != os.getpid() and any(name in (process / file).read_bytes() for file in ("environ", "cmdline")):
                found.append(pid)
    return found


def wait_for_run_end(run: RunPaths, orphan_timeout: float) -> None:
    """Return when the run is over, or when nobody has looked after it for so long."""
    watch = LeaseWatch()
    while True:
        claim = None  # a folder that is away counts as a change
        with contextlib.suppress(OSError):
            claim = lease.newest(run.lease)
        if claim is not None and claim.ended is not None:
            return
        if watch.unchanged(time.monotonic(), claim) > orphan_timeout:
            return
        time.sleep(LEASE_POLL_INTERVAL)


def remove(copy: Path) -> None:
    """Take the copy away as soon as no process is left that was started from it."""
    while find_processes(f"{env.COPY}={copy}"):
        time.sleep(PROCESS_POLL_INTERVAL)
    shutil.rmtree(copy, ignore_errors=True)


def _on_exit_signal(number: int, frame: object) -> None:
    _ignore_exit_signals()  # what follows takes its time
    sys.exit()


def _ignore_exit_signals() -> None:
    for number in EXIT_SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--run-dir", required=True)
    parser.add_argument("--copy", required=True, type=Path, help="its folder")
    parser.add_argument("--sha256", required=True)
    parser.add_argument("--sent", type=Path, help="the archive on this host's disk, to be taken away")
    parser.add_argument("--orphan-timeout", type=float, required=True, metavar="SECONDS")
    parser.add_argument("archive", type=Path, help="the shared one, for a host to which none was sent")
    options = parser.parse_args()
    ignore_stdio_errors()
    for each in {int(signal.SIGUSR1), int(signal.SIGUSR2), job_signals.step_warning_signal(os.environ)} - {0}:
        signal.signal(each, signal.SIG_IGN)  # Slurm's word to all steps that the time limit is near
    for number in EXIT_SIGNALS:
        signal.signal(number, _on_exit_signal)
    host = os.environ.get("SLURMD_NODENAME") or LOCAL_HOST
    try:
        install(options.copy, options.sent, options.archive, options.sha256)
        print(f"{host}: ready", flush=True)
        wait_for_run_end(RunPaths(options.run_dir), options.orphan_timeout)
    except (StagingError, OSError) as error:
        print(f"{host}: no copy: {error}", flush=True)
    finally:
        _ignore_exit_signals()
        remove(options.copy)


if __name__ == "__main__":
    main()

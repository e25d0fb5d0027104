"""The first process of a pod: `python entry.py LOG -- ARGV [-- ARGV-BESIDE]`.

It ends with the first command, and the pod with it. What is printed goes into the pod's own log and, in an agent's
pod, into LOG in the run folder. TERM goes to the first command. Without a LOG, in the head's pod, it ends everything
at once: the run goes on without its head, and another one comes. Uses the standard library alone.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading

ENTRY = os.path.abspath(__file__)
SECRET_DIR = "/etc/slurm-ft"
"""Where every pod has the run's Secret."""
KEYS_DIR = "/dev/shm/slurm-ft-keys"
"""Where its keys are for our user alone: of a Secret's files Kubernetes knows no owner but root."""
FLUSH_TIMEOUT = 1.0


def copy_keys() -> None:
    os.makedirs(KEYS_DIR, 0o700, exist_ok=True)
    for name in os.listdir(SECRET_DIR):
        if ".key" in name:
            with open(os.path.join(SECRET_DIR, name), "rb") as file:
                key = os.open(os.path.join(KEYS_DIR, name), os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
                os.write(key, file.read())
                os.close(key)


def split_commands(words: list[str]) -> list[list[str]]:
    """The command lines between the `--`."""
    found: list[list[str]] = []
    for word in words:
        if word == "--":
            found.append([])
        else:
            found[-1].append(word)
    return found


def tee_output(source: int, path: str) -> None:
    """Write what comes to our own output and into the file."""
    log = -1
    while piece := os.read(source, 65536):
        with contextlib.suppress(OSError):
            os.write(1, piece)
        with contextlib.suppress(OSError):  # the run folder may be away
            if log < 0:
                os.makedirs(os.path.dirname(path), exist_ok=True)
                log = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
            os.write(log, piece)


def main() -> int:
    path, first, *others = sys.argv[1], *split_commands(sys.argv[2:])
    copy_keys()
    out, copier = None, None
    if path:
        source, out = os.pipe()
        copier = threading.Thread(target=tee_output, args=(source, path), daemon=True)
        copier.start()
    process = subprocess.Popen(first, stdout=out, stderr=out)
    for other in others:
        subprocess.Popen(other, stdout=out, stderr=out)
    if out is not None:
        os.close(out)

    def on_term(number: int, _: object) -> None:
        if not path:
            os._exit(128 + number)
        process.send_signal(number)

    signal.signal(signal.SIGTERM, on_term)
    while True:  # whoever lost its parent in this pod is our child
        pid, status = os.wait()
        if pid == process.pid:
            break
    if copier is not None:
        copier.join(FLUSH_TIMEOUT)
    code = os.waitstatus_to_exitcode(status)
    return 128 - code if code < 0 else code


if __name__ == "__main__":
    sys.exit(main())

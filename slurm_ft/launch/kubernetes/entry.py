"""The init process of a pod: `python -m slurm_ft.launch.kubernetes.entry LOG -- ARGV [-- BACKGROUND-ARGV]`.

It exits when the first command does, which ends the pod. In an agent pod, output goes to both the pod log and LOG in
the run folder, and SIGTERM is forwarded to the first command. In a head pod LOG is empty, and SIGTERM ends the pod
without stopping the run, so that a new head takes over. In both, termination.py runs first and may delay the signal.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading

from slurm_ft.util.own_python import own_python

ENTRY = "slurm_ft.launch.kubernetes.entry"
SECRET_DIR = "/etc/slurm-ft"
"""The mount point of the run's Secret in every pod."""
KEYS_DIR = "/dev/shm/slurm-ft-keys"
"""Holds private copies of the run's keys, because Kubernetes makes root the owner of a Secret's files."""
FLUSH_TIMEOUT = 1.0
KEEP_RUNNING = 3
"""The exit code with which termination.py makes the pod ignore SIGTERM."""


def copy_keys() -> None:
    os.makedirs(KEYS_DIR, 0o700, exist_ok=True)
    for name in os.listdir(SECRET_DIR):
        if ".key" in name:
            with open(os.path.join(SECRET_DIR, name), "rb") as file:
                key = os.open(os.path.join(KEYS_DIR, name), os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
                os.write(key, file.read())
                os.close(key)


def split_commands(arguments: list[str]) -> list[list[str]]:
    """Splits `arguments` into command lines at each `--`."""
    commands: list[list[str]] = []
    for argument in arguments:
        if argument == "--":
            commands.append([])
        else:
            commands[-1].append(argument)
    return commands


def tee_output(source: int, path: str) -> None:
    """Copies everything from the descriptor `source` to stdout and to the file `path`."""
    log = -1
    while chunk := os.read(source, 65536):
        with contextlib.suppress(OSError):
            os.write(1, chunk)
        with contextlib.suppress(OSError):  # the run folder may be unavailable
            if log < 0:
                os.makedirs(os.path.dirname(path), exist_ok=True)
                log = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
            os.write(log, chunk)


def main() -> int:
    signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))  # PID 1 ignores it by default
    path = sys.argv[1]
    is_head_pod = not path
    first, *others = split_commands(sys.argv[2:])
    copy_keys()
    out = None
    copier = None
    if not is_head_pod:
        source, out = os.pipe()
        copier = threading.Thread(target=tee_output, args=(source, path), daemon=True)
        copier.start()
    process = subprocess.Popen(first, stdout=out, stderr=out)
    for other in others:
        subprocess.Popen(other, stdout=out, stderr=out)
    if out is not None:
        os.close(out)

    hooks: list[subprocess.Popen[bytes]] = []

    def on_term(number: int, _: object) -> None:
        if not hooks:
            hooks.append(subprocess.Popen([*own_python(), "-m", "slurm_ft.launch.kubernetes.termination"]))

    signal.signal(signal.SIGTERM, on_term)
    while True:  # as PID 1, this process also reaps the pod's orphans
        pid, status = os.wait()
        if pid == process.pid:
            break
        hook_has_exited = bool(hooks) and pid == hooks[0].pid
        if hook_has_exited and os.waitstatus_to_exitcode(status) != KEEP_RUNNING:
            if is_head_pod:
                return 128 + signal.SIGTERM
            os.kill(process.pid, signal.SIGTERM)
    if copier is not None:
        copier.join(FLUSH_TIMEOUT)
    code = os.waitstatus_to_exitcode(status)
    return 128 - code if code < 0 else code


if __name__ == "__main__":
    sys.exit(main())

"""Starts and controls the model from a test."""

import contextlib
import functools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from slurm_ft.util.processes import die_with_parent

REPOSITORY = Path(__file__).parents[3]
TRIAL_MOUNT = "import sys; from tests.clusters.nfs import fuse; fuse.mount_in_new_namespace(sys.argv[1])"


@functools.cache
def obstacle():
    """Returns why this machine cannot run the model, or ''."""
    if os.geteuid() != 0:
        return "the model of NFS needs root"
    if not shutil.which("nsenter"):
        return "the model of NFS needs nsenter"
    with tempfile.TemporaryDirectory() as directory:
        command = [sys.executable, "-c", TRIAL_MOUNT, directory]
        trial = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True)
    if trial.returncode:
        error = trial.stderr.splitlines()[-1]
        is_refused = error.startswith(("OSError", "PermissionError", "FileNotFoundError"))
        assert is_refused, trial.stderr
        return f"the model of NFS needs /dev/fuse and the right to mount it: {error}"
    return ""


class Nfs:
    """Exports `directory` to some nodes, each of which has it at the same path in its own mount namespace.

    The test itself sees the server's disk there, so it never waits, and changes no node's cache. `options` are the
    fields of `server.Options`. Skips the test if this machine cannot run the model.
    """

    def __init__(self, directory, nodes, **options):
        if obstacle():
            pytest.skip(obstacle())
        self.directory = directory
        directory.mkdir(exist_ok=True)
        self._daemon = subprocess.Popen(
            [sys.executable, "-m", "tests.clusters.nfs.daemon", directory, json.dumps(options), *nodes],
            cwd=REPOSITORY,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,  # a CPU share of its own
            preexec_fn=die_with_parent(os.getpid(), signal.SIGKILL),
        )
        self._namespaces = self._call("namespaces")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        """Fails every current and later access by a node."""
        if self._daemon.returncode is None:
            self._daemon.kill()
            self._daemon.communicate()

    def command(self, node, command):
        """Returns `command`, wrapped so that it runs on a node, in the shared directory."""
        # nsenter's own --wd would open the directory before the mount covers it.
        return ["nsenter", f"--mount={self._namespaces[node]}", "env", f"--chdir={self.directory}", *command]

    @contextlib.contextmanager
    def paused(self):
        self._call("pause")
        try:
            yield
        finally:
            self._call("resume")

    def power_off(self, node):
        """Drops a node's unsent data and starts the end of its lease. The caller kills its processes."""
        self._call("power_off", node)

    def power_on(self, node):
        self._call("power_on", node)

    def waiting_requests(self, node):
        """Returns how many of a node's system calls wait for the server."""
        return self._call("waiting_requests", node)

    def delegation_waits(self):
        """Returns each change so far that had to wait for a dead node, as a dict with `node`, `holder` and `path`."""
        return self._call("delegation_waits")

    def _call(self, *words):
        print(*words, file=self._daemon.stdin, flush=True)
        reply = self._daemon.stdout.readline()
        assert reply, "the model's daemon has ended: see stderr"
        return json.loads(reply)

"""A devcluster whose nodes share a directory through the model of NFS."""

import subprocess
import sys
from pathlib import Path

from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.nfs.model import Nfs
from tests.support.waiting import STARTUP

LOGIN = "login"


class NfsCluster(DevCluster):
    """The nodes and a login node mount `shared`. All other paths are on one local disk, as on any devcluster."""

    def __init__(self, shared, nfs_options=None, **shape):
        super().__init__(**shape)
        self.shared = shared
        self._nfs_options = nfs_options or {}

    def __enter__(self):
        self.nfs = Nfs(self.shared, [LOGIN, *self.hosts], **self._nfs_options)
        try:
            return super().__enter__()
        except BaseException:
            self.nfs.close()
            raise

    def __exit__(self, *_):
        self.nfs.close()  # first, because a process that waits for the server may be unable to exit
        self.down(grace=0)

    def _spawn(self, name, command, extra=None):
        if name in self.hosts:
            command = self.nfs.command(name, command)
        super()._spawn(name, command, extra)

    def command(self, command):
        """Returns `command`, wrapped so that it runs on the login node, in `shared`."""
        return self.nfs.command(LOGIN, command)

    @property
    def environ(self):
        environ = super().environ
        return {**environ, "PATH": f"{Path(sys.executable).parent}:{environ['PATH']}", "OMP_NUM_THREADS": "1"}

    def call(self, *command):
        """Runs a command on the login node, and returns its output."""
        result = subprocess.run(
            self.command(command),
            env=self.environ,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=STARTUP,
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def kill_host(self, host):
        """The node loses power, and with it the data that it has not sent."""
        self.nfs.power_off(host)
        return super().kill_host(host)

    def revive_host(self, host):
        self.nfs.power_on(host)
        super().revive_host(host)

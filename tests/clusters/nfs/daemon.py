"""The process that serves all mounts. It has one thread, and puts aside the requests that must wait.

    python -m tests.clusters.nfs.daemon DIRECTORY OPTIONS NODE...

Each line of stdin calls a method of `Commands`, and gets one line of JSON in reply. When this process ends, the kernel
fails all requests, so nothing stays stuck in a mount.
"""

import contextlib
import errno
import json
import os
import re
import resource
import select
import signal
import sys
import time
from pathlib import Path

from tests.clusters.nfs import fuse
from tests.clusters.nfs.client import Client
from tests.clusters.nfs.server import MustWait, Options, Server

RETRY_SECONDS = 0.1


def is_being_killed(thread):
    try:
        status = Path(f"/proc/{thread}/status").read_text()
    except OSError:
        return False
    pending = re.findall(r"(?:SigPnd|ShdPnd):\s*(\w+)", status)
    return any(int(signals, 16) & 1 << (signal.SIGKILL - 1) for signals in pending)


class Mount:
    def __init__(self, directory, client):
        self.client = client
        self.device, self.namespace = fuse.mount_in_new_namespace(directory)
        self.waiting = []

    def fileno(self):
        return self.device

    def receive(self):
        try:
            request = fuse.Request.read(self.device)
        except (BlockingIOError, FileNotFoundError):  # its process was killed meanwhile
            return
        if request.opcode not in fuse.WITHOUT_REPLY:
            self._attempt(request)

    def retry(self):
        requests, self.waiting = self.waiting, []
        for request in requests:
            # As on a hard mount, only SIGKILL ends a wait. The kernel leaves that to this process.
            if is_being_killed(request.thread):
                self._reply(request, error=errno.EINTR)
            else:
                self._attempt(request)

    def _attempt(self, request):
        try:
            payload = self.client.answer(request)
        except MustWait:
            self.waiting.append(request)
        except OSError as error:
            self._reply(request, error=error.errno)
        else:
            self._reply(request, payload)

    def _reply(self, request, payload=b"", error=0):
        with contextlib.suppress(FileNotFoundError):  # the kernel has given up the request
            request.reply(self.device, payload, error)


class Commands:
    def __init__(self, server, mounts):
        self.server = server
        self.mounts = mounts

    def namespaces(self):
        return {node: f"/proc/{os.getpid()}/fd/{mount.namespace}" for node, mount in self.mounts.items()}

    def pause(self):
        self.server.is_paused = True

    def resume(self):
        self.server.is_paused = False

    def power_off(self, node):
        self.mounts[node].client.power_off()

    def power_on(self, node):
        self.mounts[node].client.power_on()

    def waiting_requests(self, node):
        return len(self.mounts[node].waiting)

    def delegation_waits(self):
        return self.server.delegation_waits


def serve(mounts, commands):
    next_retry = 0.0
    while True:
        ready, _, _ = select.select([sys.stdin, *mounts], [], [], RETRY_SECONDS)
        for source in ready:
            if source is not sys.stdin:
                source.receive()
            elif line := sys.stdin.readline():
                name, *arguments = line.split()
                print(json.dumps(getattr(commands, name)(*arguments)), flush=True)
            else:
                return
        if time.monotonic() > next_retry:
            next_retry = time.monotonic() + RETRY_SECONDS
            for mount in mounts:
                mount.retry()
                mount.client.write_back()


def main(directory, options, *nodes):
    _, max_descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_descriptors, max_descriptors))
    os.umask(0)  # the kernel has applied the caller's
    server = Server(directory, Options(**json.loads(options)))
    mounts = {node: Mount(directory, Client(node, server)) for node in nodes}
    serve(list(mounts.values()), Commands(server, mounts))


if __name__ == "__main__":
    main(*sys.argv[1:])

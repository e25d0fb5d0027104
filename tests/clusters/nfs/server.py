"""What the nodes share: the files, who has them open, and the delegations."""

import collections
import contextlib
import os
import time
from dataclasses import dataclass, field

from tests.clusters.nfs import fuse


@dataclass(frozen=True)
class Options:
    """The defaults are Linux's, in seconds."""

    delegations: bool = True
    """False is like NFSv3."""
    lease: float = 90
    directory_cache: float = 30  # acdirmin
    min_file_cache: float = 3  # acregmin
    max_file_cache: float = 60  # acregmax
    write_back: float = 30  # dirty_expire_centisecs
    clock_offset: float = 0
    """How far the server's clock is ahead."""


class MustWait(Exception):
    """The request is repeated later, so it must not have changed anything yet."""


@dataclass(eq=False)
class File:
    """A file, directory or link. Its descriptor is never closed, so that no other file gets its inode number."""

    descriptor: int
    delegates: set = field(default_factory=set)
    writers: collections.Counter = field(default_factory=collections.Counter)

    @property
    def path(self):
        return b"/proc/self/fd/%d" % self.descriptor

    def child(self, name):
        return self.path + b"/" + name


class Server:
    def __init__(self, directory, options):
        self.options = options
        self.clock_offset = int(options.clock_offset * fuse.NANOSECONDS)
        self.files = {fuse.ROOT: File(os.open(directory, os.O_PATH))}
        self.is_paused = False
        self.lease_ends = {}
        """Has only the dead nodes."""
        self.delegation_waits = []

    def find(self, path):
        """Returns the file with this name, without following a symbolic link. Raises OSError."""
        inode = os.lstat(path).st_ino
        if inode not in self.files:
            self.files[inode] = File(os.open(path, os.O_PATH | os.O_NOFOLLOW))
        return self.files[inode]

    def has_lease(self, node):
        return time.monotonic() < self.lease_ends.get(node, float("inf"))

    def offer_delegation(self, file, node):
        has_other_writer = any(writer != node and self.has_lease(writer) for writer in +file.writers)
        if self.options.delegations and not has_other_writer:
            file.delegates.add(node)

    def recall(self, file, node):
        """Takes back the other nodes' delegations before `node` changes a file. A live node returns its own at once."""
        for holder in file.delegates - {node}:
            if holder in self.lease_ends and self.has_lease(holder):
                self._record_wait(file, node, holder)
                raise MustWait
            file.delegates.remove(holder)

    def recall_name(self, path, node):
        with contextlib.suppress(FileNotFoundError):
            self.recall(self.find(path), node)

    def _record_wait(self, file, node, holder):
        wait = {"node": node, "holder": holder, "path": os.fsdecode(os.readlink(file.path))}
        if wait not in self.delegation_waits:
            self.delegation_waits.append(wait)

    def lose(self, node):
        self.lease_ends[node] = time.monotonic() + self.options.lease

    def forget(self, node):
        """A node that has booted again tells the server to drop its earlier state."""
        del self.lease_ends[node]
        for file in self.files.values():
            file.delegates.discard(node)
            del file.writers[node]

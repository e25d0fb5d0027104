"""One node's view of the server. Each FUSE operation has a method of the same name, which returns the reply."""

import collections
import errno
import os
import stat
import time
from dataclasses import dataclass

from tests.clusters.nfs import fuse
from tests.clusters.nfs.server import MustWait


@dataclass(frozen=True)
class CachedStatus:
    status: os.stat_result
    fetched: float
    lifetime: float

    def has_expired(self):
        return time.monotonic() > self.fetched + self.lifetime


@dataclass(frozen=True)
class Write:
    made: float
    handle: int
    offset: int
    data: bytes


class Client:
    def __init__(self, name, server):
        self.name = name
        self.server = server
        self.options = server.options
        self.is_off = False
        self.statuses = {}
        self.missing_names = collections.defaultdict(set)
        self.known_names = collections.defaultdict(dict)
        self.unsent = {}
        self.write_handles = set()
        self.listings = {}

    def answer(self, request):
        """Returns the reply. Raises OSError or MustWait."""
        if request.opcode not in fuse.OPERATIONS:
            raise OSError(errno.ENOSYS, "not modelled")
        method = getattr(self, fuse.OPERATIONS[request.opcode].name.lower())
        return method(self.server.files.get(request.node), request) or b""

    def power_off(self):
        self.is_off = True
        self.unsent.clear()
        self.write_handles.clear()  # the server does not learn that they are closed
        self.server.lose(self.name)

    def power_on(self):
        self.is_off = False
        self.statuses.clear()
        self.missing_names.clear()
        self.known_names.clear()
        self.server.forget(self.name)

    def write_back(self):
        """Sends the data that has waited for long enough."""
        for file, writes in list(self.unsent.items()):
            is_due = time.monotonic() > writes[0].made + self.options.write_back
            if is_due and not self.server.is_paused:
                self._send(file)

    # -- caches

    def _reach_server(self):
        # A dead node's processes wait to be killed. An error would let them report the failure.
        if self.server.is_paused or self.is_off:
            raise MustWait

    def _revalidate(self, file):
        self._reach_server()
        status = os.fstat(file.descriptor)
        if self._has_changed(file, status):
            self.missing_names.pop(file, None)
        self.known_names.pop(file, None)
        self.statuses[file] = CachedStatus(status, time.monotonic(), self._lifetime(file, status))

    def _has_changed(self, file, status):
        if file not in self.statuses or self.statuses[file].status.st_ctime_ns != status.st_ctime_ns:
            return True
        # The disk's clock may be too coarse to show a change.
        return any(os.path.lexists(file.child(name)) for name in self.missing_names.get(file, ()))

    def _lifetime(self, file, status):
        """Linux trusts a file's attributes twice as long whenever they have outlasted their time in the cache."""
        if stat.S_ISDIR(status.st_mode):
            return self.options.directory_cache
        if self._has_changed(file, status):
            return self.options.min_file_cache
        cached = self.statuses[file]
        if cached.has_expired():
            return min(2 * cached.lifetime, self.options.max_file_cache)
        return cached.lifetime

    def _status(self, file):
        if file not in self.statuses or self.statuses[file].has_expired():
            self._revalidate(file)
        return self.statuses[file].status

    def _attributes(self, file):
        status = self._status(file)
        unsent_ends = [write.offset + len(write.data) for write in self.unsent.get(file, ())]
        return fuse.attributes(status, max([status.st_size, *unsent_ends]), self.server.clock_offset)

    def _entry(self, file):
        return fuse.entry_reply(self._status(file), self._attributes(file))

    def _new_entry(self, directory, name):
        file = self.server.find(directory.child(name))
        self._revalidate(directory)
        self._revalidate(file)
        return self._entry(file)

    def _send(self, file):
        if file not in self.unsent:
            return
        self._reach_server()
        for write in self.unsent.pop(file):
            os.pwrite(write.handle, write.data, write.offset)
        self._revalidate(file)

    # -- the mount

    def init(self, _, request):
        return fuse.init_reply()

    def statfs(self, file, request):
        self._reach_server()
        return fuse.statfs_reply(os.statvfs(file.descriptor))

    # -- names

    def lookup(self, directory, request):
        (name,) = request.names()
        self._status(directory)  # once that has expired, a change of the directory is noticed
        if name in self.missing_names[directory]:
            raise OSError(errno.ENOENT, "cached as missing")
        self._reach_server()
        file = self.known_names[directory].get(name)
        if file is not None and os.fstat(file.descriptor).st_nlink:  # otherwise ESTALE causes a new lookup
            return self._entry(file)
        try:
            file = self.server.find(directory.child(name))
        except FileNotFoundError:
            self.missing_names[directory].add(name)
            raise
        if stat.S_ISREG(os.fstat(file.descriptor).st_mode):
            self.known_names[directory][name] = file
        return self._entry(file)

    def readlink(self, link, request):
        return os.readlink(b"", dir_fd=link.descriptor)

    def symlink(self, directory, request):
        name, target = request.names()
        self._revalidate(directory)
        os.symlink(target, directory.child(name))
        return self._new_entry(directory, name)

    def mkdir(self, directory, request):
        (mode,) = request.fields("I")
        (name,) = request.names(8)
        self._revalidate(directory)
        os.mkdir(directory.child(name), mode)
        return self._new_entry(directory, name)

    def link(self, directory, request):
        (node,) = request.fields("Q")
        (name,) = request.names(8)
        file = self.server.files[node]
        self._revalidate(directory)
        self._send(file)
        self.server.recall(file, self.name)
        # Only with a directory descriptor does Python follow the link in /proc.
        os.link(file.path, name, dst_dir_fd=directory.descriptor)
        return self._new_entry(directory, name)

    def unlink(self, directory, request):
        (name,) = request.names()
        self._reach_server()
        self.server.recall_name(directory.child(name), self.name)
        os.unlink(directory.child(name))
        self._revalidate(directory)

    def rmdir(self, directory, request):
        (name,) = request.names()
        self._reach_server()
        os.rmdir(directory.child(name))
        self._revalidate(directory)

    def rename(self, directory, request):
        (node,) = request.fields("Q")
        old_name, new_name = request.names(8)
        new_directory = self.server.files[node]
        source = directory.child(old_name)
        target = new_directory.child(new_name)
        self._reach_server()
        self.server.recall_name(source, self.name)
        self.server.recall_name(target, self.name)
        os.rename(source, target)
        self._revalidate(directory)
        self._revalidate(new_directory)

    def opendir(self, directory, request):
        self._revalidate(directory)
        self.listings[request.unique] = os.listdir(directory.path)
        return fuse.open_reply(request.unique, is_file=False)

    def readdir(self, directory, request):
        handle, offset, size = request.fields("2QI")
        return fuse.directory_reply(self.listings[handle], offset, size)

    def releasedir(self, directory, request):
        (handle,) = request.fields("Q")
        del self.listings[handle]

    # -- attributes

    def getattr(self, file, request):
        self._send(file)  # only the server can say what time the writes have
        return fuse.attributes_reply(self._attributes(file))

    def setattr(self, file, request):
        valid, size, seconds, fraction, mode = request.fields("I12xQ16xQ12xI4xI")
        self._reach_server()
        self._send(file)
        self.server.recall(file, self.name)
        if valid & fuse.SET_MODE:
            os.chmod(file.path, stat.S_IMODE(mode))
        if valid & fuse.SET_SIZE:
            os.truncate(file.path, size)
        if valid & fuse.SET_MTIME_TO_NOW:
            os.utime(file.path)
        elif valid & fuse.SET_MTIME:
            on_disk = seconds * fuse.NANOSECONDS + fraction - self.server.clock_offset
            os.utime(file.path, ns=(on_disk, on_disk))
        self._revalidate(file)
        return fuse.attributes_reply(self._attributes(file))

    # -- data

    def create(self, directory, request):
        flags, mode = request.fields("2I")
        (name,) = request.names(16)
        path = directory.child(name)
        self._revalidate(directory)
        if not flags & os.O_EXCL:
            self.server.recall_name(path, self.name)  # it exists if this node has only cached it as missing
        handle = os.open(path, flags, stat.S_IMODE(mode))
        return self._new_entry(directory, name) + self._opened(self.server.find(path), handle, flags)

    def open(self, file, request):
        (flags,) = request.fields("I")
        self._revalidate(file)
        if flags & os.O_ACCMODE != os.O_RDONLY:
            self.server.recall(file, self.name)
        handle = os.open(file.path, flags & ~(os.O_NOFOLLOW | os.O_DIRECT))
        return self._opened(file, handle, flags)

    def _opened(self, file, handle, flags):
        if flags & os.O_ACCMODE != os.O_RDONLY:
            self.write_handles.add(handle)
            file.writers[self.name] += 1
        elif not flags & os.O_DIRECT:
            self.server.offer_delegation(file, self.name)
        return fuse.open_reply(handle)

    def read(self, file, request):
        handle, offset, size = request.fields("2QI")
        self._reach_server()
        self._send(file)
        known_bytes = max(0, self._status(file).st_size - offset)
        return os.pread(handle, min(size, known_bytes), offset)

    def write(self, file, request):
        handle, offset, size, flags = request.fields("2QI12xI")
        data = request.body[-size:]
        # An append first asks the server for the file's size.
        needs_server = flags & (os.O_APPEND | os.O_DSYNC)
        if needs_server or self.is_off:
            self._reach_server()
        self.unsent.setdefault(file, []).append(Write(time.monotonic(), handle, offset, data))
        if flags & os.O_DSYNC:
            self._send(file)
        return fuse.write_reply(size)

    def flush(self, file, request):
        """Follows each close(2), also that of a duplicate."""
        self._send(file)

    def fsync(self, file, request):
        self._send(file)

    def release(self, file, request):
        (handle,) = request.fields("Q")
        if handle in self.write_handles:
            self._send(file)
            self.write_handles.remove(handle)
            file.writers[self.name] -= 1
        os.close(handle)

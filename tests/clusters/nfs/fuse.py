"""The part of the kernel's FUSE protocol that the model needs. The layouts are those of <linux/fuse.h>."""

import ctypes
import enum
import os
import stat
import struct
from dataclasses import dataclass

ROOT = 1
"""The node ID of a mount's top directory."""
MAX_WRITE = 1 << 17
REQUEST_BYTES = 2 * MAX_WRITE
NANOSECONDS = 10**9
BLOCK_BYTES = 4096
MAX_NAME = 255

# The fields of a SETATTR request that are valid.
SET_MODE = 1 << 0
SET_SIZE = 1 << 3
SET_MTIME = 1 << 5
SET_MTIME_TO_NOW = 1 << 8

IN_HEADER = struct.Struct("2I2Q4I")
OUT_HEADER = struct.Struct("IiQ")
LIBC = ctypes.CDLL(None, use_errno=True)


class Operation(enum.IntEnum):
    LOOKUP = 1
    GETATTR = 3
    SETATTR = 4
    READLINK = 5
    SYMLINK = 6
    MKDIR = 9
    UNLINK = 10
    RMDIR = 11
    RENAME = 12
    LINK = 13
    OPEN = 14
    READ = 15
    WRITE = 16
    STATFS = 17
    RELEASE = 18
    FSYNC = 20
    FLUSH = 25
    INIT = 26
    OPENDIR = 27
    READDIR = 28
    RELEASEDIR = 29
    CREATE = 35


OPERATIONS = {operation.value: operation for operation in Operation}
WITHOUT_REPLY = (2, 36, 42)  # FORGET, INTERRUPT and BATCH_FORGET


@dataclass(frozen=True, eq=False)
class Request:
    opcode: int
    unique: int
    node: int
    thread: int
    body: bytes

    @classmethod
    def read(cls, device):
        packet = os.read(device, REQUEST_BYTES)
        _, opcode, unique, node, _, _, thread, _ = IN_HEADER.unpack_from(packet)
        return cls(opcode, unique, node, thread, packet[IN_HEADER.size :])

    def fields(self, layout):
        return struct.unpack_from(layout, self.body)

    def names(self, offset=0):
        return self.body[offset:].split(b"\0")[:-1]

    def reply(self, device, payload=b"", error=0):
        os.write(device, OUT_HEADER.pack(OUT_HEADER.size + len(payload), -error, self.unique) + payload)


def init_reply():
    big_writes = 1 << 5
    parallel_lookups = 1 << 18
    more_flags = 1 << 30
    shared_mmap = 1 << 4  # in the second word of flags
    version = (7, 26)
    read_ahead = 0
    background_limits = (16, 12)
    flags = big_writes | parallel_lookups | more_flags
    reply = struct.pack("4I2H2I4xI", *version, read_ahead, flags, *background_limits, MAX_WRITE, 1, shared_mmap)
    return reply.ljust(64, b"\0")


def attributes(status, size, clock_offset):
    times = (status.st_atime_ns, status.st_mtime_ns, status.st_ctime_ns)
    seconds, fractions = zip(*(divmod(time + clock_offset, NANOSECONDS) for time in times), strict=True)
    sizes = (size, status.st_blocks)
    inode = (status.st_mode, status.st_nlink, status.st_uid, status.st_gid)
    return struct.pack("6Q10I", status.st_ino, *sizes, *seconds, *fractions, *inode, 0, BLOCK_BYTES, 0)


def attributes_reply(packed_attributes):
    """The kernel may not cache them, because the model decides what is stale."""
    return bytes(16) + packed_attributes


def entry_reply(status, packed_attributes):
    """The kernel keeps a directory's name for a second, which saves a request for each part of each path."""
    name_seconds = 1 if stat.S_ISDIR(status.st_mode) else 0
    return struct.pack("4Q2I", status.st_ino, 0, name_seconds, 0, 0, 0) + packed_attributes


def open_reply(handle, is_file=True):
    bypass_page_cache = 1
    return struct.pack("Q2I", handle, bypass_page_cache if is_file else 0, 0)


def write_reply(size):
    return struct.pack("2I", size, 0)


def directory_reply(names, offset, size):
    unknown_inode = 0xFFFFFFFF
    reply = b""
    for next_offset, name in enumerate(names[offset:], offset + 1):
        entry = struct.pack("2Q2I", unknown_inode, next_offset, len(name), 0) + name + bytes(-len(name) % 8)
        if len(reply) + len(entry) > size:
            break
        reply += entry
    return reply


def statfs_reply(usage):
    counts = (usage.f_blocks, usage.f_bfree, usage.f_bavail, usage.f_files, usage.f_ffree)
    return struct.pack("5Q4I24x", *counts, usage.f_bsize, MAX_NAME, usage.f_frsize, 0)


def mount_in_new_namespace(directory):
    """Returns descriptors of the FUSE device and of the only mount namespace in which it covers `directory`.

    The caller, which must have one thread, stays in its namespace. So the mount disappears with its last user.
    """
    new_mounts = 0x20000  # CLONE_NEWNS
    do_not_propagate = 1 << 14 | 1 << 19  # MS_REC | MS_SLAVE
    device = os.open("/dev/fuse", os.O_RDWR | os.O_NONBLOCK)
    options = b"fd=%d,rootmode=40000,user_id=0,group_id=0,allow_other" % device
    home = os.open("/proc/self/ns/mnt", os.O_RDONLY)
    _check(LIBC.unshare(new_mounts))
    _check(LIBC.mount(None, b"/", None, do_not_propagate, None))
    _check(LIBC.mount(b"nfs-model", os.fsencode(directory), b"fuse", 0, options))
    namespace = os.open("/proc/self/ns/mnt", os.O_RDONLY)
    _check(LIBC.setns(home, new_mounts))
    os.close(home)
    return device, namespace


def _check(result):
    if result:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))

"""Free space within quotas, and memory within cgroup limits."""

import os
import struct

import pytest

from slurm_ft.util import capacity, syscalls

FREE = 4096 * 1000


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.fixture
def space(monkeypatch):
    fields = [4096, 4096, 5000, 2000, 1000, 100, 50, 50, 0, 255]

    def statvfs(path):
        os.stat(path)
        return os.statvfs_result(fields)

    monkeypatch.setattr(os, "statvfs", statvfs)
    return fields


@pytest.fixture
def lfs(tmp_path, monkeypatch):
    """Makes `tmp_path` a Lustre mount. Returns a function that installs the script of its `lfs`."""
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")

    def install(script):
        mounts = f"/dev/sda / ext4 rw 0 0\nmds@o2ib:/scratch {tmp_path} lustre rw 0 0\n"
        write(tmp_path, {"proc/self/mounts": mounts, "bin/lfs": f"#!/bin/sh\n{script}\n"})
        (tmp_path / "bin/lfs").chmod(0o755)

    return install


def test_free_space_of_a_folder_that_does_not_exist_yet(tmp_path, space):
    assert capacity.free_bytes(tmp_path / "run/state") == FREE
    space[2] = 0  # no size
    assert capacity.free_bytes(tmp_path) == capacity.UNKNOWN
    space[8] = os.ST_RDONLY
    assert capacity.free_bytes(tmp_path) == 0


@pytest.mark.parametrize(
    ("hard", "soft", "grace_end", "free"),
    [(0, 0, 0, FREE), (300, 0, 0, 200 << 10), (300, 50, 1 << 40, 200 << 10), (300, 50, 1, 0), (1 << 30, 0, 0, FREE)],
)
@pytest.mark.parametrize("limited", [0, 1], ids=["user", "group"])
def test_kernel_quota(tmp_path, space, monkeypatch, limited, hard, soft, grace_end, free):
    def get_quota(folder, device, kind, owner):
        return struct.pack("=9Q", hard, soft, 100 << 10, 0, 0, 7, grace_end, 0, 0) if kind == limited else bytes(72)

    monkeypatch.setattr(syscalls, "get_quota", get_quota)
    assert capacity.free_bytes(tmp_path) == free


@pytest.mark.parametrize(
    ("row", "free"),
    [
        ("   /scratch     100       0       0       -      12       0       0       -", FREE),
        ("/a/long/name/2\n     100*     50     300  6d23h59m      12       0       0       -", 200 << 10),
        ("   /scratch     100*     50     300    none      12*     10      20    none", 0),
        ("lfs quota: quotactl failed: Operation not permitted", FREE),
    ],
)
@pytest.mark.parametrize("limited", ["-u", "-g"])
def test_lustre_quota(tmp_path, space, lfs, limited, row, free):
    lfs(f'[ "$3" = {limited} ] && echo "{row}"')
    assert capacity.free_bytes(tmp_path / "run", root=tmp_path) == free


def test_tool_that_hangs_is_given_up(tmp_path, space, lfs, monkeypatch):
    monkeypatch.setattr(capacity, "TOOL_TIMEOUT", 0.3)
    lfs("exec sleep 1000")
    assert capacity.free_bytes(tmp_path, root=tmp_path) == FREE


V1 = {
    "proc/self/cgroup": "3:memory:/job/step\n",
    "sys/fs/cgroup/memory/job/memory.oom_control": "",
    "sys/fs/cgroup/memory/job/memory.limit_in_bytes": "9000\n",
    "sys/fs/cgroup/memory/job/memory.stat": "rss 1\nshmem 1\ntotal_cache 6000\ntotal_rss 2000\ntotal_shmem 1000\n",
}
V2 = {
    "proc/self/cgroup": "0::/job/step\n",
    "sys/fs/cgroup/job/memory.events": "",
    "sys/fs/cgroup/job/memory.max": "9000\n",
    "sys/fs/cgroup/job/memory.stat": "anon 2000\nfile 6000\nshmem 1000\n",
}


@pytest.mark.parametrize("cgroups", [V1, V2])
def test_available_memory_respects_the_cgroup_and_ignores_its_page_cache(tmp_path, cgroups):
    write(tmp_path, cgroups | {"proc/meminfo": "MemAvailable:   1000 kB\n"})
    assert capacity.available_memory(tmp_path) == 6000
    write(tmp_path, {"proc/meminfo": "MemAvailable:   2 kB\n"})
    assert capacity.available_memory(tmp_path) == 2048


@pytest.mark.parametrize(("cgroups", "limit"), [(V1, 9000), (V2, 9000), ({}, 100 << 10)])
def test_memory_ceiling_counts_swap_and_what_others_may_free(tmp_path, cgroups, limit):
    meminfo = "MemTotal: 100 kB\nMemAvailable: 1 kB\nSwapTotal: 3 kB\n"
    write(tmp_path, cgroups | {"proc/meminfo": meminfo, "proc/self/status": "RssAnon:\t 1 kB\nRssFile:\t 5 kB\n"})
    assert capacity.memory_ceiling(tmp_path) == limit + 2048


def test_available_memory_leaves_out_a_gpu_that_is_a_numa_node(tmp_path):
    fields = {"MemTotal": 96, "MemFree": 60, "Active(anon)": 6, "Active(file)": 20, "Inactive(file)": 10}
    for number, cpus in enumerate(["0-71\n", "\n"]):
        meminfo = "".join(f"Node {number} {name}:   {kib} kB\n" for name, kib in fields.items())
        write(tmp_path / f"sys/devices/system/node/node{number}", {"cpulist": cpus, "meminfo": meminfo})
    write(tmp_path, {"proc/meminfo": "MemAvailable:   175 kB\n"})
    assert capacity.available_memory(tmp_path) == 85 << 10

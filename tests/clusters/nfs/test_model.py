"""The model has the behaviours that the tests on it rely on."""

import time

import pytest

from tests.support.waiting import wait_until


def test_missing_name_stays_missing_until_its_directory_is_opened(mount):
    _, a, b = mount()
    assert not b("os.path.exists('file')")
    b("os.scandir().close()")  # too early, because the directory has not changed yet
    a("write('file', 'text')")
    assert not b("os.path.exists('file')")
    b("os.scandir().close()")
    assert b("read('file')") == "text"


def test_name_leads_to_the_replaced_file_until_its_directory_is_opened(mount):
    _, a, b = mount()
    a("write('file', 'old')")
    assert b("read('file')") == "old"
    a("os.rename('file', 'kept'), write('file', 'new')")
    assert b("read('file')") == "old"
    b("os.scandir().close()")
    assert b("read('file')") == "new"


def test_attributes_are_stale_until_the_file_is_opened(mount):
    _, a, b = mount()
    a("write('file', 'old'), os.utime('file', (1, 1))")
    size_and_time = "os.path.getsize('file'), os.path.getmtime('file')"
    assert b(size_and_time) == (3, 1)
    a("write('file', 'longer'), os.utime('file', (2, 2))")
    assert b(size_and_time) == (3, 1)
    assert b("read('file')") == "longer"
    assert b(size_and_time) == (6, 2)


def test_caches_expire(mount):
    _, a, b = mount(directory_cache=0.2, min_file_cache=0.2, max_file_cache=0.2, write_back=0.2)
    assert not b("os.path.exists('file')")
    descriptor = a("os.open('file', os.O_WRONLY | os.O_CREAT)")
    wait_until(lambda: b("os.path.exists('file')"))
    a(f"os.write({descriptor}, b'text')")
    wait_until(lambda: b("os.path.getsize('file')") == 4)


def test_data_stays_on_its_node_until_a_close_and_is_lost_with_the_node(mount):
    nfs, a, b = mount()
    descriptor = a("os.open('file', os.O_WRONLY | os.O_CREAT | os.O_APPEND)")
    a(f"os.write({descriptor}, b'sent')")
    assert b("read('file')") == ""
    a(f"os.close(os.dup({descriptor})), os.write({descriptor}, b' lost')")
    nfs.power_off("a")
    a.kill()
    assert b("read('file')") == "sent"


@pytest.mark.parametrize("change", ["write('file', '')", "os.unlink('file')", "os.rename('new', 'file')"])
def test_dead_nodes_delegation_blocks_a_change(mount, tmp_path, change):
    nfs, a, b = mount()
    b("write('file', 'old'), write('new', 'new')")
    a("read('file')")
    nfs.power_off("a")
    b.start(change)
    assert wait_until(nfs.delegation_waits) == [{"node": "b", "holder": "a", "path": str(tmp_path / "file")}]
    assert (tmp_path / "file").read_text() == "old"
    nfs.power_on("a")
    assert b.result() is None


def test_delegation_ends_with_the_lease(mount):
    nfs, a, b = mount(lease=0.5)
    a("write('file', 'old'), read('file')")
    nfs.power_off("a")
    assert b("write('file', 'new'), read('file')") == (None, "new")


def test_no_delegation_is_granted_while_another_node_has_the_file_open_for_writing(mount):
    nfs, a, b = mount(lease=5)
    b("os.open('file', os.O_WRONLY | os.O_CREAT)")
    a("read('file')")
    nfs.power_off("a")
    b("write('file', 'new')")
    assert not nfs.delegation_waits()


def test_no_delegation_is_granted_for_direct_io(mount):
    nfs, a, b = mount(lease=5)
    b("write('file', 'old')")
    assert a("os.read(os.open('file', os.O_RDONLY | os.O_DIRECT), 3).decode()") == "old"
    nfs.power_off("a")
    b("write('file', 'new')")
    assert not nfs.delegation_waits()


def test_rename_onto_a_symbolic_link_does_not_follow_it(mount):
    nfs, a, b = mount(lease=5)
    b("write('file', 'old'), os.symlink('file', 'link'), os.symlink('elsewhere', 'new')")
    assert a("read('link')") == "old"
    nfs.power_off("a")
    b("os.rename('new', 'link')")
    assert b("os.readlink('link'), read('file')") == ("elsewhere", "old")
    assert not nfs.delegation_waits()


def test_pause_blocks_an_append_until_it_ends_or_the_process_is_killed(mount):
    nfs, a, b = mount()
    descriptor = a("os.open('file', os.O_WRONLY | os.O_CREAT | os.O_APPEND)")
    with nfs.paused():
        a.start(f"os.write({descriptor}, b'text')")
        b.start("os.mkdir('directory')")
        wait_until(lambda: nfs.waiting_requests("a") and nfs.waiting_requests("b"))
        b.kill()
    assert a.result() == 4


def test_servers_clock_sets_the_times(mount):
    _, a, _ = mount(clock_offset=3600)
    before = time.time()
    a("write('file', '')")
    assert a("os.path.getmtime('file')") == pytest.approx(before + 3600, abs=900)

"""Measuring the program's connections does not change them."""

import os
import socket

from slurm_ft.train.runtime.communication import connections
from slurm_ft.train.runtime.monitors import utilization


def test_blocking_socket_stays_blocking_under_a_default_timeout():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        client.sendall(bytes(1000))
        with server.accept()[0] as peer:
            peer.recv(1000, socket.MSG_WAITALL)
            socket.setdefaulttimeout(600)
            try:
                moved = connections.bytes_moved([os.readlink(f"/proc/self/fd/{peer.fileno()}")])
            finally:
                socket.setdefaulttimeout(None)
            assert moved == 1000
            assert os.get_blocking(peer.fileno())


def test_finding_links_and_sparing_a_connection_leave_it_blocking():
    with socket.create_server(("127.0.0.2", 0)) as server, socket.create_connection(server.getsockname()):
        with server.accept()[0] as peer:
            inode = os.readlink(f"/proc/self/fd/{peer.fileno()}")
            socket.setdefaulttimeout(600)
            try:
                assert utilization.links()[inode][0] == "127.0.0.2>127.0.0.1"
                assert connections.shut_down([inode], server_ports=[server.getsockname()[1]]) == 0
            finally:
                socket.setdefaulttimeout(None)
            assert os.get_blocking(peer.fileno())
        assert os.get_blocking(server.fileno())


def test_descriptor_that_has_become_a_pipe_is_not_held_open(monkeypatch):
    reader, writer = os.pipe2(os.O_NONBLOCK)
    monkeypatch.setattr(connections.procfs, "descriptors", lambda: {writer: "socket:[1]"})
    assert utilization.links() == {}
    os.close(writer)
    assert os.read(reader, 1) == b""
    os.close(reader)

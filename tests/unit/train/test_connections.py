"""Measuring the program's connections does not change them."""

import os
import socket

from slurm_ft.train.runtime import connections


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

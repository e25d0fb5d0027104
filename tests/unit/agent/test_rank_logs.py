"""The way of a rank's output from its pipe to its file."""

import asyncio
import errno
import os
import select
import socket
import threading

import pytest

from slurm_ft.agent import launched, rank_logs
from slurm_ft.agent.rank_logs import RankLogs
from slurm_ft.train.runtime import launcher
from tests.support.waiting import wait_until


class Server:
    """The file system under the logs. It can pause, and fail with the given errors."""

    def __init__(self, monkeypatch):
        self.responds = threading.Event()
        self.responds.set()
        self.errors = []
        self.published = b""
        open_file = rank_logs.LogFile._open

        def open_when_responding(file):
            self.responds.wait()
            if self.errors:
                code = self.errors.pop(0)
                raise OSError(code, os.strerror(code))
            return open_file(file)

        def publish(descriptor):
            with open(f"/proc/self/fd/{descriptor}", "rb") as file:
                self.published = file.read()

        monkeypatch.setattr(rank_logs.LogFile, "_open", open_when_responding)
        monkeypatch.setattr(rank_logs, "publish", publish)


@pytest.fixture
def server(monkeypatch):
    return Server(monkeypatch)


@pytest.fixture
def logs(server):
    logs = RankLogs()
    yield logs
    server.responds.set()
    logs.release()
    asyncio.run(logs.flush())


@pytest.fixture
def log(logs, tmp_path):
    log = logs.of(tmp_path / "attempt_1" / "0.log")
    flush(log)
    return log


def flush(log):
    asyncio.run(log.flush())


def test_rank_goes_on_while_the_server_pauses(server, log):
    server.responds.clear()
    lines = [f"step {step}\n".encode() for step in range(30_000)]  # several times what a pipe holds
    for line in lines:
        os.write(log.fileno(), line)
    assert log.path.read_bytes() == b""
    server.responds.set()
    flush(log)
    assert server.published == b"".join(lines)


def test_rank_waits_for_a_full_buffer_and_loses_nothing(server, log, monkeypatch):
    monkeypatch.setattr(rank_logs, "BUFFER_BYTES", 100_000)
    server.responds.clear()
    data = os.urandom(1_000_000)
    rank = threading.Thread(target=os.write, args=(log.fileno(), data))
    rank.start()
    poller = select.poll()
    poller.register(log.fileno(), select.POLLOUT)
    wait_until(lambda: len(log._buffer) >= 100_000 and not poller.poll(0), 60, "buffer and pipe are full")
    rank.join(0.2)
    assert rank.is_alive()
    assert len(log._buffer) < 100_000 + 65_536
    server.responds.set()
    rank.join()
    flush(log)
    assert log.path.read_bytes() == data


def test_output_leaves_the_node_without_a_flush(server, log, monkeypatch):
    monkeypatch.setattr(rank_logs, "PUBLISH_INTERVAL", 0.05)
    os.write(log.fileno(), b"no newline")
    wait_until(lambda: server.published == b"no newline", 60, "it is published")


def test_line_of_the_agent_follows_what_the_rank_has_printed(log):
    for number in range(200):
        os.write(log.fileno(), f"rank {number}\n".encode())
        log.add(f"agent {number}")
    flush(log)
    assert log.path.read_text() == "".join(f"rank {number}\nagent {number}\n" for number in range(200))


def test_transient_errors_lose_nothing(server, log):
    server.errors = [errno.ESTALE, errno.EIO]
    os.write(log.fileno(), b"kept\n")
    flush(log)
    assert log.path.read_bytes() == b"kept\n"


def test_full_disk_does_not_stop_the_rank_and_the_gap_is_named(server, log):
    server.errors = [errno.ENOSPC] * 1000
    for _ in range(3):
        os.write(log.fileno(), b"lost\n")
        flush(log)
    server.errors = []
    os.write(log.fileno(), b"kept\n")
    flush(log)
    assert log.path.read_text() == "\nslurm-ft: 15 bytes of output are missing here: No space left on device\nkept\n"


def test_output_that_the_server_refuses_late_is_reported(tmp_path, monkeypatch):
    def refuse(descriptor):
        os.truncate(descriptor, 0)
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr(rank_logs, "publish", refuse)
    file = rank_logs.LogFile(tmp_path / "log")
    for _ in range(2):
        file.append(b"lost\n")
        file.publish()
    file.append(b"kept\n")
    file.close()
    assert (tmp_path / "log").read_text().endswith(" 10 bytes of output are missing here: Disk quota exceeded\nkept\n")


def test_timeout_of_one_flush_does_not_end_another(server, log):
    async def main():
        patient = asyncio.ensure_future(log.flush())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(log.flush(), 0.05)
        assert not patient.done()
        server.responds.set()
        await patient

    server.responds.clear()
    log.add("last words")
    asyncio.run(main())
    assert server.published == b"last words\n"


def test_process_that_outlives_its_attempt_keeps_its_log(logs, log):
    survivor = os.dup(log.fileno())
    logs.release()
    os.write(survivor, b"still here\n")
    asyncio.run(logs.flush())
    assert log.path.read_bytes() == b"still here\n"
    assert not log.closed.done()
    os.close(survivor)
    log.closed.result(60)


def test_launcher_gets_more_pipes_than_fit_in_a_packet(tmp_path):
    agent, far_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with agent, far_end, open(tmp_path / "first", "w") as first, open(tmp_path / "last", "w") as last:
        launched._send_reply(agent, {"ranks": []}, [first.fileno()] * 300 + [last.fileno()])
        reply, received = launcher._receive_reply(far_end)
        is_last = [os.path.sameopenfile(descriptor, last.fileno()) for descriptor in received]
        for descriptor in received:
            os.close(descriptor)
    assert reply == {"ranks": []}
    assert is_last == [False] * 300 + [True]

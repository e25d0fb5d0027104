"""The page of a run, live: a small web server for its owner's browsers.

It listens on the loopback address alone. That is open to all users of the machine, so a browser must show a cookie,
which it gets for the token in the printed address. Names of other hosts are refused: a site that lets its name point
here (DNS rebinding) must not read a run.

The log is read on, and the page made, once for all browsers, and only while one looks. A browser keeps one connection
open, which tells it that there is a new version; then it fetches that.
"""

from __future__ import annotations

import getpass
import gzip
import hashlib
import re
import secrets
import socket
import sys
import threading
import time
from hmac import compare_digest
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from socketserver import TCPServer
from typing import Any
from urllib.parse import parse_qs, urlsplit

from slurm_ft.errors import UsageError
from slurm_ft.event_log import log_size
from slurm_ft.observe import page
from slurm_ft.observe.ledger import read
from slurm_ft.paths import RunPaths

LOOPBACK = "127.0.0.1"
NAMES = (LOOPBACK, "localhost")
"""Of this machine, in the address line of a browser on it or at the near end of a tunnel."""
POLL_SECONDS = 0.5
PACE = 10
"""Making the page takes at most one part in so many of the time."""
ALIVE_SECONDS = 15.0
"""A browser hears something this often, so that a connection that is gone is noticed. That somebody looks after the
run, or its job still waits, is asked twice as seldom."""
TAIL = 1 << 20
"""Bytes of a log that are shown: its end."""

LOG = re.compile(r"/log/(\d{1,6})/(\d{1,6})/(\d{1,6})")
POLICY = (
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'nonce-{}'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
REFUSED = "Open the address that `slurm-ft dashboard` has printed: it lets this browser in.\n"


class Board:
    """The newest page of a run, for all who look at it."""

    def __init__(self, paths: RunPaths) -> None:
        self._paths, self._lock = paths, threading.Lock()
        self._ledger, self._log = read(paths)
        self._made_of: object = None
        self._next = 0.0
        self.version = 0
        self.values: dict[str, Any] = {}
        self.content = ""

    def renew(self) -> int:
        """Make the page anew where there is news, unless that was just done; gives its version."""
        with self._lock:
            there = self._there()
            if there != self._made_of and time.monotonic() >= self._next:
                began = time.monotonic()
                self._ledger.catch_up(self._log)
                self.values = page.compute(self._paths, self._ledger, self._log.damaged, time.time())
                self.content = page.content(self.values, self.version + 1)
                self._made_of, self.version = there, self.version + 1
                self._next = time.monotonic() + max(POLL_SECONDS, PACE * (time.monotonic() - began))
            return self.version

    def _there(self) -> object:
        """Changes with what the page is made of."""
        try:
            state = self._paths.state.stat().st_mtime_ns
        except OSError:
            state = 0
        over = self._ledger.state.ended is not None
        return log_size(self._paths.events), state, over or time.time() // (2 * ALIVE_SECONDS)


class Dashboard(ThreadingHTTPServer):
    """Serves the page of one run. Raises UsageError for a port that is taken."""

    daemon_threads = True

    def __init__(self, paths: RunPaths, port: int = 0) -> None:
        self.token, self.pass_ = secrets.token_urlsafe(24), secrets.token_urlsafe(24)
        # Cookies know no ports: two dashboards behind tunnels must not take each other's.
        self.cookie = f"slurm-ft-{hashlib.sha256(self.token.encode()).hexdigest()[:12]}={self.pass_}"
        self.over = threading.Event()
        self.paths = paths
        try:
            super().__init__((LOOPBACK, port), Visit)
        except OSError as error:
            raise UsageError(
                f"port {port} cannot be used: {error.strerror}", "leave --port out for a free one"
            ) from None
        self.board = Board(paths)
        self.board.renew()

    def server_bind(self) -> None:
        TCPServer.server_bind(self)  # that of HTTPServer asks a nameserver what we are called

    @property
    def port(self) -> int:
        return int(self.server_address[1])

    @property
    def address(self) -> str:
        return f"http://{LOOPBACK}:{self.port}/?token={self.token}"

    @property
    def tunnel(self) -> str:
        """What brings the port to one's own machine."""
        return f"ssh -L {self.port}:{LOOPBACK}:{self.port} {getpass.getuser()}@{socket.gethostname()}"

    def server_close(self) -> None:
        self.over.set()
        super().server_close()

    def handle_error(self, request: Any, client_address: Any) -> None:
        if not isinstance(sys.exc_info()[1], OSError):  # a browser that went away is none
            super().handle_error(request, client_address)


class Visit(BaseHTTPRequestHandler):
    """One request."""

    server: Dashboard
    server_version, sys_version = "slurm-ft", ""
    timeout = 60.0

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        asked = parse_qs(url.query)
        if not self._to_this_machine():
            self._send(HTTPStatus.MISDIRECTED_REQUEST, "This is no site of that name.\n")
        elif compare_digest(asked.get("token", [""])[0].encode(), self.server.token.encode()):
            self._let_in()
        elif not self._is_let_in():
            self._send(HTTPStatus.FORBIDDEN, REFUSED)
        elif url.path == "/":
            self._page()
        elif url.path == "/content":
            self._send(HTTPStatus.OK, self.server.board.content, "text/html")
        elif url.path == "/events":
            self._events(asked.get("since", [""])[0])
        elif match := LOG.fullmatch(url.path):
            self._log(*map(int, match.groups()))
        else:
            self._send(HTTPStatus.NOT_FOUND, "There is no such page.\n")

    # --- who may see it --------------------------------------------------------------------------------------

    def _to_this_machine(self) -> bool:
        try:
            return urlsplit(f"//{self.headers.get('Host', '')}").hostname in NAMES
        except ValueError:
            return False

    def _is_let_in(self) -> bool:
        wanted = self.server.cookie.encode()
        shown = ";".join(self.headers.get_all("Cookie", [])).split(";")
        return any(compare_digest(cookie.strip().encode(errors="replace"), wanted) for cookie in shown)

    def _let_in(self) -> None:
        """Take the token for a cookie, and lead away from the address that holds it."""
        cookie = f"{self.server.cookie}; HttpOnly; SameSite=Strict; Path=/"
        self._send(HTTPStatus.SEE_OTHER, "", headers={"Location": "/", "Set-Cookie": cookie})

    # --- what there is to see --------------------------------------------------------------------------------

    def _page(self) -> None:
        board, nonce = self.server.board, secrets.token_urlsafe(16)
        board.renew()
        words = page.document(board.values, board.content, nonce)
        self._send(HTTPStatus.OK, words, "text/html", {"Content-Security-Policy": POLICY.format(nonce)})

    def _events(self, seen: str) -> None:
        """Tell of each new version until the browser goes away."""
        self._begin(HTTPStatus.OK, "text/event-stream", {})
        said = time.monotonic()
        while not self.server.over.wait(POLL_SECONDS):
            version = str(self.server.board.renew())
            if version != seen or time.monotonic() - said > ALIVE_SECONDS:
                self.wfile.write(f"data: {version}\n\n".encode() if version != seen else b":\n\n")
                seen, said = version, time.monotonic()

    def _log(self, replica: int, attempt: int, rank: int) -> None:
        words = tail(self.server.paths, self.server.paths.rank_log(replica, attempt, rank))
        if words is None:
            self._send(HTTPStatus.NOT_FOUND, "There is no such log, or not yet.\n")
        else:
            self._send(HTTPStatus.OK, words)

    # --- answers ---------------------------------------------------------------------------------------------

    def _send(
        self, status: HTTPStatus, words: str | bytes, kind: str = "text/plain", headers: dict[str, str] | None = None
    ) -> None:
        body, headers = words.encode() if isinstance(words, str) else words, dict(headers or {})
        if "gzip" in self.headers.get("Accept-Encoding", "") and len(body) > 1000:
            body, headers["Content-Encoding"] = gzip.compress(body, 4), "gzip"  # tunnels may be slow
        self._begin(status, kind, {**headers, "Content-Length": str(len(body))})
        self.wfile.write(body)

    def _begin(self, status: HTTPStatus, kind: str, headers: dict[str, str]) -> None:
        usual = {
            "Content-Type": f"{kind}; charset=utf-8",
            "Cache-Control": "no-store",
            "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'",
            "Referrer-Policy": "no-referrer",
            "X-Content-Type-Options": "nosniff",
        }
        self.send_response(status)
        for name, value in (usual | headers).items():
            self.send_header(name, value)
        self.end_headers()

    def log_message(self, format: str, *args: Any) -> None:
        """Nothing: a line for each request would hide the address, and hold its token."""


def tail(paths: RunPaths, log: Path) -> bytes | None:
    """The end of a log; None where there is none in the run's folder. A program may have made a link of it."""
    try:
        if not log.resolve().is_relative_to(paths.root.resolve()) or not log.is_file():
            return None
        with open(log, "rb") as file:
            size = file.seek(0, 2)
            file.seek(max(0, size - TAIL))
            words = file.read(TAIL)
    except OSError:
        return None
    return words if size <= TAIL else b"[the last 1 MB; `slurm-ft logs` prints all]\n" + words.partition(b"\n")[2]

"""Web server for the live report page of a run.

The server listens on loopback only. Since all users of the machine can reach that, it requires a cookie, which a
browser obtains with the token in the printed URL. It rejects other Host headers to prevent DNS rebinding.

The page is rendered once for all browsers, and only while one is connected. Server-sent events announce each new
version, which the browser then fetches.
"""

from __future__ import annotations

import getpass
import gzip
import hashlib
import re
import secrets  # noqa: TID251 (only the command serves a dashboard)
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
from slurm_ft.observe.ledger import read
from slurm_ft.observe.render import page
from slurm_ft.run_folder.event_log import log_size
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup

LOOPBACK = "127.0.0.1"
ALLOWED_HOSTS = (LOOPBACK, "localhost")
"""The host names that a browser uses on this machine or through an SSH tunnel."""
POLL_SECONDS = 0.5
PAUSE_FACTOR = 10
"""After rendering the page, wait this many times the rendering time, to limit CPU use."""
KEEPALIVE_SECONDS = 15.0
"""Interval between keepalives, which detect closed connections. Without new events, the run's liveness and its job's
state are checked at twice this interval."""
TAIL = 1 << 20
"""The number of bytes to serve from the end of a log."""

LOG = re.compile(r"/log/(\d{1,6})/(\d{1,6})/(\d{1,6})")
POLICY = (
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'nonce-{}'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
REFUSED = "Access denied. Open the URL that `slurm-ft dashboard` printed, including its token.\n"


class PageCache:
    """The latest rendering of a run's page, shared by all connections."""

    def __init__(self, paths: RunPaths) -> None:
        self._paths = paths
        self._lock = threading.Lock()
        self._ledger, self._log = read(paths)
        self._rendered: object = None
        self._next = 0.0
        self.version = 0
        self.values: dict[str, Any] = {}
        self.content = ""

    def refresh(self) -> int:
        """Renders the page if its inputs changed and the rate limit allows. Returns the current version."""
        with self._lock:
            fingerprint = self._fingerprint()
            if fingerprint != self._rendered and time.monotonic() >= self._next:
                start = time.monotonic()
                self._ledger.catch_up(self._log)
                self.values = page.compute(self._paths, self._ledger, self._log.damaged, time.time())
                self.content = page.content(self.values, self.version + 1)
                self._rendered = fingerprint
                self.version = self.version + 1
                self._next = time.monotonic() + max(POLL_SECONDS, PAUSE_FACTOR * (time.monotonic() - start))
            return self.version

    def _fingerprint(self) -> object:
        """Returns a value that changes whenever the page needs to be rendered again."""
        try:
            state = self._paths.state.stat().st_mtime_ns
        except OSError:
            state = 0
        is_done = self._ledger.state.ended == 0  # otherwise a job may enter or leave the queue
        return log_size(self._paths.events), state, is_done or time.time() // (2 * KEEPALIVE_SECONDS)


class Dashboard(ThreadingHTTPServer):
    """Serves the page of one run. Raises UsageError if the port is unavailable."""

    def __init__(self, paths: RunPaths, port: int = 0) -> None:
        self.token = secrets.token_urlsafe(24)
        session_key = secrets.token_urlsafe(24)
        # Cookies are not scoped by port, so each dashboard needs its own cookie name.
        self.cookie = f"slurm-ft-{hashlib.sha256(self.token.encode()).hexdigest()[:12]}={session_key}"
        self.closed = threading.Event()
        self.paths = paths
        try:
            super().__init__((LOOPBACK, port), Handler)
        except OSError as error:
            raise UsageError(
                f"cannot listen on port {port}: {error.strerror}", "omit --port to use a free port"
            ) from None
        self.cache = PageCache(paths)
        self.cache.refresh()

    def server_bind(self) -> None:
        TCPServer.server_bind(self)  # HTTPServer's version does a reverse DNS lookup

    @property
    def port(self) -> int:
        return int(self.server_address[1])

    @property
    def address(self) -> str:
        return f"http://{LOOPBACK}:{self.port}/?token={self.token}"

    @property
    def tunnel(self) -> str:
        """The ssh command that forwards the port to the user's workstation."""
        return f"ssh -L {self.port}:{LOOPBACK}:{self.port} {getpass.getuser()}@{socket.gethostname()}"

    def server_close(self) -> None:
        self.closed.set()
        super().server_close()

    def handle_error(self, request: Any, client_address: Any) -> None:
        if not isinstance(sys.exc_info()[1], OSError):  # a closed connection is not an error
            super().handle_error(request, client_address)


class Handler(BaseHTTPRequestHandler):
    server: Dashboard
    server_version = "slurm-ft"
    sys_version = ""
    timeout = 60.0

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = parse_qs(url.query)
        if not self._host_allowed():
            self._send(HTTPStatus.MISDIRECTED_REQUEST, "Invalid Host header. Use localhost or 127.0.0.1.\n")
        elif compare_digest(query.get("token", [""])[0].encode(), self.server.token.encode()):
            self._log_in()
        elif not self._is_authenticated():
            self._send(HTTPStatus.FORBIDDEN, REFUSED)
        elif url.path == "/":
            self._page()
        elif url.path == "/content":
            self._send(HTTPStatus.OK, self.server.cache.content, "text/html")
        elif url.path == "/events":
            self._events(query.get("since", [""])[0])
        elif match := LOG.fullmatch(url.path):
            self._log(*map(int, match.groups()))
        else:
            self._send(HTTPStatus.NOT_FOUND, "Page not found.\n")

    # --- access control --------------------------------------------------------------------------------------

    def _host_allowed(self) -> bool:
        try:
            return urlsplit(f"//{self.headers.get('Host', '')}").hostname in ALLOWED_HOSTS
        except ValueError:
            return False

    def _is_authenticated(self) -> bool:
        expected = self.server.cookie.encode()
        cookies = ";".join(self.headers.get_all("Cookie", [])).split(";")
        return any(compare_digest(cookie.strip().encode(errors="replace"), expected) for cookie in cookies)

    def _log_in(self) -> None:
        """Sets the session cookie and redirects, which removes the token from the address bar."""
        cookie = f"{self.server.cookie}; HttpOnly; SameSite=Strict; Path=/"
        self._send(HTTPStatus.SEE_OTHER, "", headers={"Location": "/", "Set-Cookie": cookie})

    # --- routes ------------- --------------------------------------------------------------------------------

    def _page(self) -> None:
        cache = self.server.cache
        nonce = secrets.token_urlsafe(16)
        cache.refresh()
        content = page.document(cache.values, cache.content, nonce)
        self._send(HTTPStatus.OK, content, "text/html", {"Content-Security-Policy": POLICY.format(nonce)})

    def _events(self, seen: str) -> None:
        """Sends a server-sent event for each new page version until the browser disconnects."""
        self._send_headers(HTTPStatus.OK, "text/event-stream", {})
        sent_at = time.monotonic()
        while not self.server.closed.wait(POLL_SECONDS):
            version = str(self.server.cache.refresh())
            if version != seen or time.monotonic() - sent_at > KEEPALIVE_SECONDS:
                self.wfile.write(f"data: {version}\n\n".encode() if version != seen else b":\n\n")
                seen = version
                sent_at = time.monotonic()

    def _log(self, replica: int, attempt: int, rank: int) -> None:
        content = tail(self.server.paths, self.server.paths.rank_log(replica, attempt, rank))
        if content is None:
            self._send(HTTPStatus.NOT_FOUND, "Log not found. The rank may not have started yet.\n")
        else:
            self._send(HTTPStatus.OK, content)

    # --- responses -------------------------------------------------------------------------------------------

    def _send(
        self,
        status: HTTPStatus,
        content: str | bytes,
        content_type: str = "text/plain",
        headers: dict[str, str] | None = None,
    ) -> None:
        body = content.encode() if isinstance(content, str) else content
        headers = dict(headers or {})
        if "gzip" in self.headers.get("Accept-Encoding", "") and len(body) > 1000:
            # tunnels may be slow
            body = gzip.compress(body, 4)
            headers["Content-Encoding"] = "gzip"
        self._send_headers(status, content_type, {**headers, "Content-Length": str(len(body))})
        self.wfile.write(body)

    def _send_headers(self, status: HTTPStatus, content_type: str, headers: dict[str, str]) -> None:
        defaults = {
            "Content-Type": f"{content_type}; charset=utf-8",
            "Cache-Control": "no-store",
            "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'",
            "Referrer-Policy": "no-referrer",
            "X-Content-Type-Options": "nosniff",
        }
        self.send_response(status)
        for name, value in (defaults | headers).items():
            self.send_header(name, value)
        self.end_headers()

    def log_message(self, format: str, *args: Any) -> None:
        """Disables request logging, which would scroll the URL out of view and print the token."""


def tail(paths: RunPaths, log: Path) -> bytes | None:
    """Returns the end of a log, or None if it is missing or is a symlink that leaves the run folder."""
    try:
        if not log.resolve().is_relative_to(paths.root.resolve()) or not lookup.is_file(log):
            return None
        with open(log, "rb") as file:
            size = file.seek(0, 2)
            file.seek(max(0, size - TAIL))
            content = file.read(TAIL)
    except OSError:
        return None
    return content if size <= TAIL else b"[the last 1 MB; `slurm-ft logs` prints all]\n" + content.partition(b"\n")[2]

"""The dashboard server: access control, live updates and rank logs."""

import http.client
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from slurm_ft.errors import UsageError
from slurm_ft.observe.render import dashboard as dashboard_module
from slurm_ft.observe.render.dashboard import TAIL, Dashboard, PageCache, tail
from tests.support.histories import healed_run, write_run

EVENTS = healed_run()


@pytest.fixture
def dashboard(tmp_path: Path) -> Iterator[Dashboard]:
    """Serves a run that is halfway through."""
    with Dashboard(write_run(tmp_path / "a", EVENTS[:60])) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def get(dashboard: Dashboard, path: str, **headers: str) -> tuple[http.client.HTTPResponse, str]:
    connection = http.client.HTTPConnection("127.0.0.1", dashboard.port, timeout=20)
    connection.request("GET", path, headers=headers)
    response = connection.getresponse()
    body = response.read().decode(errors="replace") if response.getheader("Content-Length") else ""  # else a stream
    connection.close()
    return response, body


@pytest.fixture
def browse(dashboard: Dashboard) -> Callable[[str], tuple[int, str]]:
    """Returns a function that sends authenticated requests."""
    response, _ = get(dashboard, f"/?token={dashboard.token}")
    cookie = str(response.getheader("Set-Cookie")).partition(";")[0]

    def send(path: str) -> tuple[int, str]:
        response, body = get(dashboard, path, Cookie=f"other=1; {cookie}")
        return response.status, body

    return send


def test_token_is_exchanged_for_a_cookie(dashboard: Dashboard) -> None:
    response, body = get(dashboard, dashboard.address.partition(str(dashboard.port))[2])
    assert (response.status, response.getheader("Location"), body) == (303, "/", "")
    cookie = str(response.getheader("Set-Cookie"))
    assert "HttpOnly" in cookie and "SameSite=Strict" in cookie and dashboard.token not in cookie


@pytest.mark.parametrize("path", ["/", "/content", "/events", "/log/0/1/0", "/?token=x", "/?token=%ff", "/nothing"])
@pytest.mark.parametrize("cookie", ["", "slurm-ft=x", "é"])
def test_requests_without_a_token_are_forbidden(dashboard: Dashboard, path: str, cookie: str) -> None:
    response, body = get(dashboard, path, Cookie=cookie)
    assert response.status == 403
    assert body == "Access denied. Open the URL that `slurm-ft dashboard` printed, including its token.\n"


@pytest.mark.parametrize("host", ["evil.example", "evil.example:80", "127.0.0.1.evil.example", "", "["])
def test_foreign_host_header_is_rejected(dashboard: Dashboard, host: str) -> None:
    response, body = get(dashboard, f"/?token={dashboard.token}", Host=host)
    assert response.status == 421 and "titan" not in body and response.getheader("Set-Cookie") is None


def test_tunnel_may_use_another_port(dashboard: Dashboard) -> None:
    assert get(dashboard, f"/?token={dashboard.token}", Host="localhost:1")[0].status == 303


def test_new_events_notify_the_browser(dashboard: Dashboard, browse: Callable[[str], tuple[int, str]]) -> None:
    assert "Yes, it finished successfully" not in browse("/")[1]
    cookie = dashboard.cookie
    connection = http.client.HTTPConnection("127.0.0.1", dashboard.port, timeout=20)
    connection.request("GET", f"/events?since={dashboard.cache.version}", headers={"Cookie": cookie})
    stream = connection.getresponse()
    with dashboard.paths.events.open("a") as file:
        file.writelines(event.to_line() for event in EVENTS[60:])
    assert stream.readline().startswith(b"data: ")
    assert "Yes, it finished successfully" in browse("/content")[1]
    connection.close()


def test_page_is_rendered_only_after_a_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dashboard_module, "POLL_SECONDS", 0)
    monkeypatch.setattr(dashboard_module, "PAUSE_FACTOR", 0)
    paths = write_run(tmp_path / "b", EVENTS)
    cache = PageCache(paths)
    assert {cache.refresh() for _ in range(5)} == {1}
    with paths.events.open("a") as file:
        file.write(EVENTS[-1].to_line())
    assert {cache.refresh() for _ in range(5)} == {2}


def test_log_tail_is_served_as_plain_text(dashboard: Dashboard, browse: Callable[[str], tuple[int, str]]) -> None:
    log = dashboard.paths.rank_log(2, 1, 0)
    log.parent.mkdir(parents=True)
    log.write_bytes(b"<script>\xff\x1b[2J\n")
    response, _ = get(dashboard, "/log/2/1/0", Cookie=dashboard.cookie)
    assert response.getheader("Content-Type") == "text/plain; charset=utf-8"
    assert response.getheader("X-Content-Type-Options") == "nosniff"
    log.write_bytes(b"line\n" * TAIL)
    body = browse("/log/2/1/0")[1]
    assert len(body) < 1.1 * TAIL and body.startswith("[the last 1 MB") and body.endswith("line\nline\n")


@pytest.mark.parametrize("path", ["/log/../../run.json", "/log/0/1/9", "/log/0/1/0/../../../run.json", "/run.json"])
def test_only_logs_are_served(browse: Callable[[str], tuple[int, str]], path: str) -> None:
    assert browse(path)[0] == 404


def test_symlink_out_of_the_run_folder_is_not_followed(tmp_path: Path, dashboard: Dashboard) -> None:
    (tmp_path / "private").write_text("x")
    log = dashboard.paths.rank_log(0, 1, 0)
    log.parent.mkdir(parents=True)
    log.symlink_to(tmp_path / "private")
    assert tail(dashboard.paths, log) is None


def test_pending_run_has_a_page(tmp_path: Path) -> None:
    with Dashboard(write_run(tmp_path / "b", [])) as early:
        assert "It has not started" in early.cache.content


def test_port_in_use_is_a_usage_error(dashboard: Dashboard) -> None:
    with pytest.raises(UsageError, match=f"cannot listen on port {dashboard.port}"):
        Dashboard(dashboard.paths, dashboard.port)


def test_server_listens_only_on_loopback(dashboard: Dashboard) -> None:
    assert dashboard.server_address[0] == "127.0.0.1"
    assert f"-L {dashboard.port}:127.0.0.1:{dashboard.port} " in dashboard.tunnel

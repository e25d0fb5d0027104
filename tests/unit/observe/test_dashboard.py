"""The live page: only a browser that was given its address sees it. It follows the log, and shows logs of the run."""

import http.client
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from slurm_ft.errors import UsageError
from slurm_ft.observe import dashboard as dashboard_module
from slurm_ft.observe.dashboard import TAIL, Board, Dashboard, tail
from tests.histories import healed_run, write_run

EVENTS = healed_run()


@pytest.fixture
def dashboard(tmp_path: Path) -> Iterator[Dashboard]:
    """That of a run of which the first half has happened."""
    with Dashboard(write_run(tmp_path / "a", EVENTS[:60])) as found:
        thread = threading.Thread(target=found.serve_forever, args=(0.01,))
        thread.start()
        yield found
        found.shutdown()
        thread.join()


def ask(dashboard: Dashboard, path: str, **headers: str) -> tuple[http.client.HTTPResponse, str]:
    connection = http.client.HTTPConnection("127.0.0.1", dashboard.port, timeout=20)
    connection.request("GET", path, headers=headers)
    answer = connection.getresponse()
    words = answer.read().decode(errors="replace") if answer.getheader("Content-Length") else ""  # or it has no end
    connection.close()
    return answer, words


@pytest.fixture
def see(dashboard: Dashboard) -> Callable[[str], tuple[int, str]]:
    """Asks as a browser that was let in."""
    answer, _ = ask(dashboard, f"/?token={dashboard.token}")
    cookie = str(answer.getheader("Set-Cookie")).partition(";")[0]

    def asked(path: str) -> tuple[int, str]:
        answer, words = ask(dashboard, path, Cookie=f"other=1; {cookie}")
        return answer.status, words

    return asked


def test_the_token_is_exchanged_for_a_cookie_and_leaves_the_address(dashboard: Dashboard) -> None:
    answer, words = ask(dashboard, dashboard.address.partition(str(dashboard.port))[2])
    assert (answer.status, answer.getheader("Location"), words) == (303, "/", "")
    cookie = str(answer.getheader("Set-Cookie"))
    assert "HttpOnly" in cookie and "SameSite=Strict" in cookie and dashboard.token not in cookie


@pytest.mark.parametrize("path", ["/", "/content", "/events", "/log/0/1/0", "/?token=x", "/?token=%ff", "/nothing"])
@pytest.mark.parametrize("cookie", ["", "slurm-ft=x", "é"])
def test_without_the_token_nothing_is_seen(dashboard: Dashboard, path: str, cookie: str) -> None:
    answer, words = ask(dashboard, path, Cookie=cookie)
    assert answer.status == 403
    assert words == "Open the address that `slurm-ft dashboard` has printed: it lets this browser in.\n"


@pytest.mark.parametrize("host", ["evil.example", "evil.example:80", "127.0.0.1.evil.example", "", "["])
def test_a_name_of_elsewhere_is_refused_even_with_the_token(dashboard: Dashboard, host: str) -> None:
    answer, words = ask(dashboard, f"/?token={dashboard.token}", Host=host)
    assert answer.status == 421 and "titan" not in words and answer.getheader("Set-Cookie") is None


def test_the_near_end_of_a_tunnel_may_have_another_port(dashboard: Dashboard) -> None:
    assert ask(dashboard, f"/?token={dashboard.token}", Host="localhost:1")[0].status == 303


def test_a_browser_hears_of_the_log_that_grows_and_gets_the_new_content(
    dashboard: Dashboard, see: Callable[[str], tuple[int, str]]
) -> None:
    assert "Yes, it has ended well" not in see("/")[1]
    cookie = dashboard.cookie
    connection = http.client.HTTPConnection("127.0.0.1", dashboard.port, timeout=20)
    connection.request("GET", f"/events?since={dashboard.board.version}", headers={"Cookie": cookie})
    news = connection.getresponse()
    with dashboard.paths.events.open("a") as file:
        file.writelines(event.to_line() for event in EVENTS[60:])
    assert news.readline().startswith(b"data: ")
    assert "Yes, it has ended well" in see("/content")[1]
    connection.close()


def test_the_page_is_made_anew_only_for_news(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dashboard_module, "POLL_SECONDS", 0)
    monkeypatch.setattr(dashboard_module, "PACE", 0)
    paths = write_run(tmp_path / "b", EVENTS)
    board = Board(paths)
    assert {board.renew() for _ in range(5)} == {1}
    with paths.events.open("a") as file:
        file.write(EVENTS[-1].to_line())
    assert {board.renew() for _ in range(5)} == {2}


def test_a_log_is_shown_as_plain_text_by_its_end(dashboard: Dashboard, see: Callable[[str], tuple[int, str]]) -> None:
    log = dashboard.paths.rank_log(2, 1, 0)
    log.parent.mkdir(parents=True)
    log.write_bytes(b"<script>\xff\x1b[2J\n")
    answer, _ = ask(dashboard, "/log/2/1/0", Cookie=dashboard.cookie)
    assert answer.getheader("Content-Type") == "text/plain; charset=utf-8"
    assert answer.getheader("X-Content-Type-Options") == "nosniff"
    log.write_bytes(b"line\n" * TAIL)
    words = see("/log/2/1/0")[1]
    assert len(words) < 1.1 * TAIL and words.startswith("[the last 1 MB") and words.endswith("line\nline\n")


@pytest.mark.parametrize("path", ["/log/../../run.json", "/log/0/1/9", "/log/0/1/0/../../../run.json", "/run.json"])
def test_nothing_but_logs_is_served(see: Callable[[str], tuple[int, str]], path: str) -> None:
    assert see(path)[0] == 404


def test_a_link_out_of_the_run_folder_is_not_followed(tmp_path: Path, dashboard: Dashboard) -> None:
    (tmp_path / "private").write_text("x")
    log = dashboard.paths.rank_log(0, 1, 0)
    log.parent.mkdir(parents=True)
    log.symlink_to(tmp_path / "private")
    assert tail(dashboard.paths, log) is None


def test_a_run_that_has_not_started_has_a_page_too(tmp_path: Path) -> None:
    with Dashboard(write_run(tmp_path / "b", [])) as early:
        assert "It has not started" in early.board.content


def test_a_port_that_is_taken_is_a_usage_error(dashboard: Dashboard) -> None:
    with pytest.raises(UsageError, match=f"port {dashboard.port} cannot be used"):
        Dashboard(dashboard.paths, dashboard.port)


def test_it_parse_listen_address_the_loopback_address_alone(dashboard: Dashboard) -> None:
    assert dashboard.server_address[0] == "127.0.0.1"
    assert f"-L {dashboard.port}:127.0.0.1:{dashboard.port} " in dashboard.tunnel

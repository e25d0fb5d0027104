import io
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.errors import RunFolderError, UsageError
from slurm_ft.observe import logs
from slurm_ft.observe.logs import Log, LogReader, LogTarget
from slurm_ft.run_folder.paths import RunPaths


def write(paths: RunPaths, replica: int, attempt: int, rank: int, content: bytes) -> Path:
    path = paths.rank_log(replica, attempt, rank)
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("ab") as file:
        file.write(content)
    return path


@pytest.fixture
def paths(tmp_path: Path) -> RunPaths:
    paths = RunPaths(tmp_path)
    write(paths, 0, 1, 0, b"zero\n")
    write(paths, 0, 1, 1, b"one\n")
    write(paths, 2, 1, 0, b"old\n")
    write(paths, 2, 2, 0, b"new\nd\xe9j\xe0\nhalf")
    return paths


def shown(paths: RunPaths, target: LogTarget, lines: int | None = None) -> bytes:
    out = io.BytesIO()
    logs.show(logs.find(paths, target), out, lines)
    return out.getvalue()


def test_latest_attempt_is_printed_unchanged_with_a_final_newline(paths: RunPaths) -> None:
    assert shown(paths, LogTarget.parse("2")) == b"new\nd\xe9j\xe0\nhalf\n"


def test_lines_of_several_ranks_are_labeled(paths: RunPaths) -> None:
    assert shown(paths, LogTarget.parse("0")) == b"0/0 | zero\n0/1 | one\n"
    assert shown(paths, LogTarget.parse("0/1")) == b"one\n"


def test_attempt_can_be_selected(paths: RunPaths) -> None:
    assert shown(paths, LogTarget.parse("2", attempt=1)) == b"old\n"


def test_missing_log_lists_the_available_ones(paths: RunPaths) -> None:
    with pytest.raises(RunFolderError) as caught:
        logs.find(paths, LogTarget.parse("7/0"))
    assert "replica 7, rank 0" in caught.value.message
    assert "2 (attempt 1 to 2)" in caught.value.hint
    with pytest.raises(RunFolderError) as caught:
        logs.find(RunPaths(paths.root / "none"), LogTarget())
    assert "no rank has started" in caught.value.hint


def test_invalid_target_is_rejected() -> None:
    for wrong in ("x", "1/", "/2", "1/2/3"):
        with pytest.raises(UsageError):
            LogTarget.parse(wrong)


@given(st.lists(st.binary(max_size=5), max_size=12), st.integers(0, 6), st.booleans(), st.integers(1, 7))
def test_tail_position_matches_tail(content: list[bytes], count: int, ended: bool, block: int) -> None:
    text = b"\n".join(part.replace(b"\n", b"") for part in content) + (b"\n" if ended else b"")
    whole = text.removesuffix(b"\n").split(b"\n") if text else []
    expected = b"\n".join(whole[-count:]) if count else b""
    before = logs.BLOCK
    logs.BLOCK = block
    try:
        file = io.BytesIO(text)
        file.seek(logs.tail_position(file, count))
        assert file.read().removesuffix(b"\n") == expected
    finally:
        logs.BLOCK = before


@given(st.binary(max_size=60), st.lists(st.integers(0, 60), max_size=6))
def test_growing_log_is_read_exactly_once(
    tmp_path_factory: pytest.TempPathFactory, content: bytes, cuts: list[int]
) -> None:
    path = tmp_path_factory.mktemp("log") / "0.log"
    reader = LogReader(Log(0, 1, 0, path))
    seen = b""
    at = 0
    for cut in [*sorted(cuts), len(content)]:
        with path.open("ab") as file:
            file.write(content[at:cut])
        at = max(at, min(cut, len(content)))
        seen += b"".join(reader.poll())
    seen += b"".join(reader.poll(last=True))
    assert seen.removesuffix(b"\n") == content.removesuffix(b"\n")


def follow(paths: RunPaths, target: LogTarget, *steps: Callable[[], object], **options: int) -> bytes:
    """Follows the logs, running one of `steps` at each poll, and stops after the last."""
    left = list(steps)
    out = io.BytesIO()
    logs.follow(paths, target, out, lambda: not left, wait=lambda seconds: left.pop(0)() and None, **options)
    return out.getvalue()


def test_follow_keeps_lines_whole_and_switches_attempts(paths: RunPaths) -> None:
    out = follow(
        paths,
        LogTarget.parse("2/0"),
        lambda: write(paths, 2, 2, 0, b" line\n"),
        lambda: write(paths, 2, 2, 0, b"cut off by a kill"),
        lambda: write(paths, 2, 3, 0, b"third\n"),
    )
    assert out == b"new\nd\xe9j\xe0\nhalf line\ncut off by a kill\nthird\n"


def test_follow_waits_for_new_logs(tmp_path: Path) -> None:
    paths = RunPaths(tmp_path)
    assert follow(paths, LogTarget(), lambda: write(paths, 0, 1, 0, b"a\n")) == b"0/0 | a\n"


def test_follow_starts_at_the_tail(paths: RunPaths) -> None:
    write(paths, 0, 1, 0, b"more\n")
    out = follow(paths, LogTarget.parse("0/0"), lambda: write(paths, 0, 1, 0, b"and more\n"), lines=1)
    assert out == b"more\nand more\n"


def test_truncated_log_is_read_from_the_start(paths: RunPaths) -> None:
    def cut() -> None:
        paths.rank_log(0, 1, 0).write_bytes(b"z\n")

    assert follow(paths, LogTarget.parse("0/0"), cut) == b"zero\nz\n"


def test_deleted_log_is_ignored(paths: RunPaths) -> None:
    assert follow(paths, LogTarget.parse("0/0"), lambda: paths.rank_log(0, 1, 0).unlink()) == b"zero\n"


def test_overlong_line_is_split(paths: RunPaths, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logs, "MAX_LINE_BYTES", 10)
    path = write(paths, 5, 1, 0, b"x" * 25)
    assert b"".join(LogReader(Log(5, 1, 0, path)).poll()) == b"x" * 25 + b"\n"

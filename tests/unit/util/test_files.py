import json
import os
import stat
import threading
from pathlib import Path

import pytest

from slurm_ft.errors import RunFolderError
from slurm_ft.util.files import read_json, write_atomic, write_json


def test_readers_never_see_partial_content(tmp_path: Path) -> None:
    path = tmp_path / "state.json"
    finished = threading.Event()
    values = [{"all": "a" * 300_000}, {"all": "b" * 10}]
    write_json(path, values[0])

    def write() -> None:
        for number in range(60):
            write_json(path, values[number % 2])
        finished.set()

    writer = threading.Thread(target=write)
    writer.start()
    while not finished.is_set():
        assert read_json(path) in values
    writer.join()


def test_failed_write_keeps_the_old_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "state.json"
    write_atomic(path, "old")

    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "replace", full)
    with pytest.raises(OSError, match="No space"):
        write_atomic(path, "new")
    assert path.read_text() == "old"
    assert os.listdir(tmp_path) == ["state.json"]


@pytest.mark.parametrize("mode", [0o644, 0o600])
def test_mode_ignores_the_umask(tmp_path: Path, mode: int) -> None:
    previous = os.umask(0o077)
    try:
        write_atomic(tmp_path / "file", "", mode)
    finally:
        os.umask(previous)
    assert stat.S_IMODE((tmp_path / "file").stat().st_mode) == mode


def test_json_is_indented(tmp_path: Path) -> None:
    write_json(tmp_path / "x.json", {"b": 1, "a": [2]})
    text = (tmp_path / "x.json").read_text()
    assert list(json.loads(text)) == ["b", "a"]
    assert text.endswith("}\n") and len(text.splitlines()) > 2


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (None, "there is no"),
        (b"", "cannot be read"),
        (b"{", "cannot be read"),
        (b"[1]", "does not contain a JSON object"),
        (b"\xff", "cannot be read"),
    ],
)
def test_missing_or_damaged_json_is_reported(tmp_path: Path, content: bytes | None, message: str) -> None:
    if content is not None:
        (tmp_path / "state.json").write_bytes(content)
    with pytest.raises(RunFolderError, match=message) as caught:
        read_json(tmp_path / "state.json")
    assert "state.json" in caught.value.message
    assert caught.value.hint


def test_directory_is_not_readable_as_json(tmp_path: Path) -> None:
    with pytest.raises(RunFolderError, match="cannot be read"):
        read_json(tmp_path)

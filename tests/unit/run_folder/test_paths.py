import stat
from pathlib import Path

import pytest

from slurm_ft.errors import RunFolderError
from slurm_ft.run_folder.paths import RunPaths


def test_all_paths_are_inside_the_run_folder(tmp_path: Path) -> None:
    paths = RunPaths(tmp_path / "my run (v2)")
    files = [value for value in vars(paths).values() if isinstance(value, Path)]
    files += [paths.rank_log(0, 1, 2), paths.step_log(0, 1), paths.error(0, 1, 2)]
    assert all(file.is_relative_to(paths.root) for file in files)


def test_no_two_ranks_attempts_or_replicas_share_a_file(tmp_path: Path) -> None:
    paths = RunPaths(tmp_path)
    locations = [(1, 11, 1), (11, 1, 1), (1, 1, 11), (1, 1, 1)]
    assert len({paths.rank_log(*location) for location in locations}) == 4
    assert len({paths.error(*location) for location in locations}) == 4


def test_a_relative_folder_is_made_absolute_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    paths = RunPaths("runs/x")
    monkeypatch.chdir("/")
    assert paths.root == tmp_path / "runs/x"


def test_create_makes_the_secret_directory_private(tmp_path: Path) -> None:
    paths = RunPaths(tmp_path / "run")
    paths.root.mkdir()
    paths.secret.mkdir(mode=0o755)
    paths.create()
    assert stat.S_IMODE(paths.secret.stat().st_mode) == 0o700
    paths.create()


@pytest.mark.parametrize("location", ["file/run", "file"])
def test_unwritable_run_folder_has_a_hint(tmp_path: Path, location: str) -> None:
    (tmp_path / "file").write_text("mine")
    with pytest.raises(RunFolderError, match="cannot be written") as caught:
        RunPaths(tmp_path / location).create()
    assert "--run-dir" in caught.value.hint
    assert caught.value.exit_code == 2
    assert (tmp_path / "file").read_text() == "mine"

import grp
import os
import pickle
import pwd
import stat
import subprocess
import sys
from types import SimpleNamespace

import pytest

from slurm_ft.submit.job_entry import load_submission
from slurm_ft.train.single_replica.patches.lightning import trusting
from slurm_ft.util import private

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="changes the owner of files")


@pytest.fixture
def file(tmp_path):
    """A private file in a folder that all users can write."""
    path = tmp_path / "checkpoint" / "record"
    path.parent.mkdir()
    path.parent.chmod(0o777)
    private.write(path, b"state")
    if os.geteuid() == 0:
        os.chown(path, -1, 4242)
    return path


def group_with(monkeypatch, name, members):
    gid = os.getegid() if os.geteuid() else 4242
    monkeypatch.setattr(pwd, "getpwuid", lambda uid: pwd.struct_passwd(("ada", "", uid, gid, "", "", "")))
    monkeypatch.setattr(grp, "getgrgid", lambda gid: grp.struct_group((name, "", gid, members)))


def test_new_folders_and_files_are_private_whatever_the_umask(tmp_path):
    tmp_path.chmod(0o775)
    before = os.umask(0)
    try:
        private.make_folder(tmp_path / "a/b")
        private.write(tmp_path / "a/b/c", b"")
    finally:
        os.umask(before)
    modes = [stat.S_IMODE((tmp_path / name).stat().st_mode) for name in (".", "a", "a/b", "a/b/c")]
    assert modes == [0o775, 0o700, 0o700, 0o600]


def test_a_private_file_in_a_shared_folder_is_read(file):
    with private.open_checked(file) as stream:
        assert stream.read() == b"state"


def test_a_file_that_all_can_write_is_refused(file):
    file.chmod(0o666)
    with pytest.raises(private.NotPrivate, match=r"record` can be written by all users \(mode 0666\)"):
        private.open_checked(file)


@pytest.mark.parametrize(("name", "members"), [("project", []), ("ada", ["bob"])])
def test_a_file_that_a_shared_group_can_write_is_refused(file, monkeypatch, name, members):
    group_with(monkeypatch, name, members)
    file.chmod(0o664)
    with pytest.raises(private.NotPrivate, match="by its group"):
        private.check(file.parent)


def test_a_group_of_the_process_may_write_only_in_a_pod_of_a_run(file, monkeypatch):
    group_with(monkeypatch, "project", [])
    monkeypatch.setattr(os, "getgroups", lambda: [file.stat().st_gid])
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "a Slurm cluster in pods")
    file.chmod(0o664)
    with pytest.raises(private.NotPrivate, match="by its group"):
        private.check(file)
    monkeypatch.setenv("SLURM_FT_IN_POD", "1")
    private.check(file)

    file.chmod(0o666)
    with pytest.raises(private.NotPrivate, match="by all users"):
        private.check(file)
    file.chmod(0o664)
    monkeypatch.setattr(os, "getgroups", list)
    monkeypatch.setattr(os, "getegid", lambda: -1)
    with pytest.raises(private.NotPrivate, match="by its group"):
        private.check(file)


def test_a_user_private_group_may_write(file, monkeypatch):
    group_with(monkeypatch, "ada", [])
    file.chmod(0o664)
    private.check(file)


@needs_root
def test_a_file_of_another_user_is_refused(file):
    os.chown(file, 4242, -1)
    with pytest.raises(private.NotPrivate, match=r"another user \(uid 4242\)"):
        private.open_checked(file)


def test_a_file_system_without_modes_is_usable(file, monkeypatch):
    real_open = os.open

    def open_without_mode(*args, **kwargs):
        descriptor = real_open(*args, **kwargs)
        os.fchmod(descriptor, 0o777)
        return descriptor

    file.chmod(0o777)
    monkeypatch.setattr(os, "open", open_without_mode)
    private.check(file)
    monkeypatch.undo()


def test_a_rank_stops_at_a_checkpoint_that_others_can_write(file):
    file.chmod(0o666)
    code = (
        "import sys, pathlib; from slurm_ft.train.runtime.guards.pickles import *; "
        "require_private(pathlib.Path(sys.argv[1]))"
    )
    rank = subprocess.run([sys.executable, "-c", code, file.parent], capture_output=True, text=True, check=False)
    assert rank.returncode != 0
    assert f"chmod -R go-w {file.parent}" in rank.stderr
    assert file.read_bytes() == b"state"


def test_forbidding_foreign_writes_leaves_a_file_readable(file):
    file.chmod(0o666)
    private.forbid_foreign_writes(file)
    assert stat.S_IMODE(file.stat().st_mode) == 0o644


@pytest.mark.parametrize(("mode", "weights_only"), [(0o644, False), (0o666, None)])
def test_lightning_unpickles_any_object_only_from_a_private_checkpoint(file, mode, weights_only):
    class Strategy:
        def load_checkpoint(self, path, weights_only):
            return weights_only

    file.chmod(mode)
    trainer = SimpleNamespace(strategy=Strategy())
    with trusting(trainer, str(file), watch=lambda checkpoint: checkpoint):
        assert trainer.strategy.load_checkpoint(file, weights_only=None) is weights_only


def test_a_job_does_not_unpickle_a_submission_that_others_can_write(file, capsys):
    private.write(file, pickle.dumps("the run"))
    assert load_submission(file) == "the run"
    file.chmod(0o666)
    with pytest.raises(SystemExit):
        load_submission(file)
    assert "can be written by all users" in capsys.readouterr().err

"""A program that starts over cannot destroy its checkpoints. Each attempt is a process."""

import errno
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from slurm_ft.run_folder import preserved
from slurm_ft.util.kept_files import empty_if_linked

PRELUDE = """
import itertools, os, pickle, shutil, sys
from pathlib import Path
from slurm_ft.train.runtime.guards import checkpoint_guard
from slurm_ft.train.runtime.monitors import protection

guard = checkpoint_guard.CheckpointGuard(sys.argv[1], "0", "0", lambda key, text: print(text))

def train(steps, numbers=itertools.count(1)):
    for _ in range(steps):
        guard.before_update(guard, next(numbers))

def save(path, content):
    os.makedirs(os.path.dirname(path), exist_ok=True)
    guard.before_save(path)
    Path(path).write_text(content)
"""
WAYS_TO_SAVE = {
    "in place": "save('out/ckpt.pt', STATE)",
    "rename": "save('out/tmp123', STATE); os.replace('out/tmp123', 'out/ckpt.pt')",
    "rename a folder": "save('tmp/model', STATE); shutil.rmtree('out', True); os.rename('tmp', 'out')",
    "plain file": "os.makedirs('out', exist_ok=True); Path('out/model.pth.tar').write_text(STATE)",
    "rotate": "save(f'out/{STATE}.pt', STATE); [f.unlink() for f in Path('out').iterdir() if f.stem != STATE]",
    "previous copy": "os.path.exists('out/a.pt') and os.rename('out/a.pt', 'out/b.pt'); save('out/b.pt', STATE); "
    "os.rename('out/b.pt', 'out/a.pt')",
}


class Program:
    def __init__(self, folder, run):
        self.folder = folder
        self.run = run

    def attempt(self, code):
        """Returns the attempt's warning."""
        preserved.current_series(self.run, "0").link()
        argv = [sys.executable, "-c", PRELUDE + code, self.run]
        return subprocess.run(argv, cwd=self.folder, stdout=subprocess.PIPE, text=True, check=True).stdout

    def kept(self):
        links = [link for series in preserved.all_series(self.run, "0") for link in series.links()]
        return sorted(Path(link.kept).read_text() for link in links)


@pytest.fixture
def program(tmp_path):
    return Program(tmp_path, tmp_path / "run")


@pytest.mark.parametrize("has_hard_links", [True, False])
@pytest.mark.parametrize("way", WAYS_TO_SAVE)
def test_a_checkpoint_survives_an_attempt_that_starts_over(program, monkeypatch, way, has_hard_links):
    def refuse(*_):
        raise OSError(errno.EPERM, "no hard links")

    if not has_hard_links:
        monkeypatch.setattr(os, "link", refuse)
    assert program.attempt(f"STATE = '30'; train(30); {WAYS_TO_SAVE[way]}") == ""
    warning = program.attempt(f"STATE = '10'; train(10); {WAYS_TO_SAVE[way]}")
    assert program.kept() == ["30"]
    assert [file.read_text() for file in (program.folder / "out").iterdir()] == ["10"]
    assert f"copy {program.run}/preserved/0/1/files/" in warning and "after 30 optimizer steps" in warning


def test_own_files_beside_a_checkpoint_survive_the_deletion_of_their_folder(program):
    writes = "open('out/before', 'w').write('b'); save('out/model.pt', '30'); open('out/info', 'w').write('i')"
    program.attempt(f"os.mkdir('out'); train(30); {writes}")
    (program.folder / "out/foreign").write_text("another job's")
    program.attempt("os.system('rm -r out')")
    assert program.attempt("train(3)") != ""
    assert program.kept() == ["30", "b", "i"]


def test_a_program_that_resumes_leaves_no_links(program):
    program.attempt("train(30); save('out/ckpt.pt', '30')")
    inode = (program.folder / "out/ckpt.pt").stat().st_ino
    assert program.attempt("guard.after_load('out/ckpt.pt'); train(10); save('out/ckpt.pt', '40')") == ""
    status = (program.folder / "out/ckpt.pt").stat()
    assert (status.st_ino, status.st_nlink, program.kept()) == (inode, 1, [])
    assert "after 40 optimizer steps" in program.attempt("train(3)")


@pytest.mark.parametrize("loaded", ["pretrained.pt", "cache.pt", "early.pt", "losses.pt"])
def test_loading_another_file_is_not_resuming(program, loaded):
    (program.folder / "out").mkdir()
    (program.folder / "out/pretrained.pt").write_text("w" * 100)
    program.attempt("""
save('out/cache.pt', 'c' * 100); train(1); save('out/early.pt', 'e' * 100)
train(29); save('out/ckpt.pt', 's' * 100); save('out/losses.pt', 'l')
""")
    assert "out/ckpt.pt" in program.attempt(f"guard.after_load('out/{loaded}'); train(3); save('out/ckpt.pt', '')")
    assert "s" * 100 in program.kept()


def test_following_the_advice_resumes_without_another_warning(program):
    program.attempt("train(30); save('out/30.pt', '30')")
    program.attempt("shutil.rmtree('out'); train(10); save('out/10.pt', '10')")
    shutil.copy(program.run / "preserved/0/1/files/out/30.pt", program.folder / "out")
    assert program.attempt("guard.after_load('out/30.pt'); train(5)") == ""


def test_a_cache_is_not_a_checkpoint(program):
    for _ in range(2):
        assert program.attempt("save('out/cache.pt', 'c'); train(5)") == ""


def test_a_program_without_an_optimizer_is_protected(program):
    program.attempt("save('out/ckpt.pt', 'old')")
    assert program.attempt("save('out/ckpt.pt', 'new')") != ""
    assert program.kept() == ["old"]


def test_many_restarts_keep_the_furthest_and_the_newest(program):
    for steps in (20, 90, 30, 40, 10):
        warning = program.attempt(f"train({steps}); save('out/ckpt.pt', '{steps}')")
    assert program.kept() == ["40", "90"]
    assert "after 90 optimizer steps" in warning


def test_nothing_is_recorded_if_slurm_ft_restores_the_state(program):
    program.attempt("protection.update('adapter', resumes=True); train(30); save('out/ckpt.pt', '30')")
    assert not program.run.exists()


def test_a_finished_run_leaves_nothing(program):
    program.attempt("train(30); save('out/ckpt.pt', '30')")
    preserved.finish(program.run)
    assert list(program.run.iterdir()) == []


def test_checkpoints_on_another_file_system_are_kept_there(tmp_path):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as scratch:
        if os.stat(scratch).st_dev == tmp_path.stat().st_dev:
            pytest.skip("needs two file systems")
        program = Program(Path(scratch), tmp_path)
        program.attempt("train(30); save('out/ckpt.pt', '30')")
        assert f"{scratch}/.slurm-ft-preserved/" in program.attempt("shutil.rmtree('out'); train(3)")
        assert program.kept() == ["30"]


def test_submitits_pickles_are_not_checkpoints(program):
    pickles = "[Path(name).write_text('p' * 100) for name in ('7_0_result.pkl.attempt', '7_submitted.pkl')]"
    program.attempt(f"train(20); save('out/ckpt.pt', '20'); train(10); {pickles}")
    warning = program.attempt("os.environ['SUBMITIT_EXECUTOR'] = 'slurm_ft'; open('7_submitted.pkl'); train(3)")
    assert "out/ckpt.pt" in warning and "submit the function again" in warning
    assert program.kept() == ["20"]


CHECKPOINTABLE_SAVES = {
    "ckpt.pt": "train(10); save('./ckpt.pt', state)",
    "state.ckpt": "Path('log').write_text(state); Path('state.ckpt').write_text(state)",
    "last": "Path('new').write_text(state); os.replace('new', 'last')",
}


@pytest.mark.parametrize("file", CHECKPOINTABLE_SAVES)
def test_a_retry_that_must_resume_does_so_or_leaves_the_checkpoint_in_place(program, capfd, file):
    def attempt(must_resume, states, start=""):
        loop = f"for state in {states!r}: {CHECKPOINTABLE_SAVES[file]}"
        return program.attempt(f"guard.watch_checkpointable({must_resume})\n{start}\n{loop}")

    attempt(False, "123")
    with pytest.raises(subprocess.CalledProcessError, match="status 93"):
        attempt(True, "12")
    assert f"to load {program.folder / file}; submit the function again" in capfd.readouterr().err
    assert (program.folder / file).read_text() == "3"
    load = f"guard.after_load('{file}')" if file.endswith(".pt") else f"open('{file}')"
    assert attempt(True, "45", load) == ""
    assert (program.folder / file).read_text() == "5"


@pytest.mark.parametrize(("file", "checkpoint"), [("010.json", "last"), ("out/config.json", "state.ckpt")])
def test_a_retry_that_reads_another_file_runs_on_and_destroys_nothing(program, file, checkpoint):
    (program.folder / "out").mkdir()
    save = CHECKPOINTABLE_SAVES[checkpoint]
    program.attempt(f"guard.watch_checkpointable(False); Path('{file}').write_text('c')\nfor state in '123': {save}")
    warning = program.attempt(f"guard.watch_checkpointable(True); open('{file}')\nfor state in '12': {save}")
    assert "was not seen to load a checkpoint" in warning
    assert [kept.read_text() for kept in program.run.rglob(checkpoint)] == ["3"]
    assert (program.folder / checkpoint).read_text() == "2"


def test_a_file_that_may_be_a_log_is_kept_and_does_not_stop_a_retry(program):
    rewrite = "Path('progress').write_text(state)"
    program.attempt(f"guard.watch_checkpointable(False)\nfor state in '123': {rewrite}")
    warning = program.attempt(f"guard.watch_checkpointable(True)\nfor state in '12': {rewrite}")
    assert f"kept in {program.run}/preserved/0/1/files. If it has started over" in warning
    assert program.kept() == ["3"]


def test_a_file_that_is_written_once_does_not_stop_a_retry(program):
    for must_resume in (False, True):
        assert program.attempt(f"guard.watch_checkpointable({must_resume}); Path('config').write_text('c')") == ""


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize("maps_ids", [False, True])
def test_overwritten_file_keeps_its_owner(program, maps_ids):
    """If the file system maps user IDs, the user's own files and folders all seem to be somebody else's."""
    program.attempt("train(30); save('out/ckpt.pt', '30')")
    series = preserved.current_series(program.run, "0")
    series.link()
    file = program.folder / "out/ckpt.pt"
    os.chown(file, 65534, -1)
    if maps_ids:
        os.chown(Path(series.links()[0].kept).parent, 65534, -1)
    warnings = program.attempt("train(10); save('out/ckpt.pt', '10')")
    assert file.read_text() == "10"
    if maps_ids:
        assert program.kept() == ["30"]
    else:
        assert file.stat().st_uid == 65534 and "it belongs to another user" in warnings


@pytest.mark.parametrize("is_linked", [False, True])
def test_write_protected_file_is_not_emptied(tmp_path, monkeypatch, is_linked):
    file = tmp_path / "ckpt.pt"
    file.write_text("30")
    link = preserved.current_series(tmp_path / "run", "0").add(file)
    if not is_linked:
        os.unlink(link.kept)
    monkeypatch.setattr(os, "access", lambda *_: False)  # no mode stops root
    link._replace(is_linked=is_linked).set_aside(str(file), in_place=True)
    empty_if_linked(str(file))
    assert file.read_text() == "30"

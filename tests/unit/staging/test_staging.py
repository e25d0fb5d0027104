"""`--stage`: what is packed, how a host gets its copy and loses it, and what starts from there."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from slurm_ft import env
from slurm_ft.controller import staging
from slurm_ft.controller.staging import Staging
from slurm_ft.core.spec import HostSpec, ReplicaSpec, RunSpec
from slurm_ft.errors import SpecError, TryAgain, UsageError
from slurm_ft.paths import RunPaths
from slurm_ft.staging import host, pack
from slurm_ft.staging.host import StagingError
from slurm_ft.staging.layout import FOLDERS, StagedEnvironment, shared_path, staging_dir, start_argv
from slurm_ft.staging.pack import Archive, Source
from tests.waiting import run

PACKAGES = "env/lib/python3.11/site-packages"
COPIED = {
    "base/bin/python3.11": "#!/bin/sh\n",
    "base/lib/libpython3.11.so.1.0": "library",
    "base/lib/python3.11/os.py": "",
    "env/pyvenv.cfg": "home = {here}/base/bin\n",
    "env/bin/torchrun": "#!{here}/env/bin/python\n",
    f"{PACKAGES}/torch/__init__.py": "weights = 1\n",
    f"{PACKAGES}/torch/__pycache__/__init__.cpython-311.pyc": "code",
}
LINKED = {
    "base/include/Python.h": "",
    "base/lib/libpython3.11.a": "for compilers",
    "base/lib/python3.11/site-packages/other.py": "",
    "base/lib/python3.11/test/test_os.py": "",
    "env/share/man": "",
}


@pytest.fixture
def here(tmp_path: Path) -> Path:
    """A shared folder with a virtual environment and its base, in small."""
    here = tmp_path / "shared"
    for name, text in (COPIED | LINKED).items():
        (here / name).parent.mkdir(parents=True, exist_ok=True)
        (here / name).write_text(text.format(here=here))
    (here / "env/bin/python").symlink_to(here / "base/bin/python3.11")
    (here / "env/lib64").symlink_to("lib")
    return here


def source(here: Path) -> Source:
    return Source((str(here / "base"), str(here / "env")), frozenset([str(here / PACKAGES)]))


@pytest.fixture
def archive(here: Path, tmp_path: Path) -> Archive:
    return pack.ensure_archive(source(here), tmp_path / "kept")


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    """Where a host's copy is to be, on its own disk."""
    (tmp_path / "disk").mkdir()
    return tmp_path / "disk" / "slurm-ft-0" / "python-0"


def test_what_python_reads_is_copied_and_the_rest_is_a_link(here: Path, archive: Archive, copy: Path) -> None:
    host.install(copy, None, Path(archive.path), archive.sha256)
    for name in (*COPIED, *LINKED, "env/bin/python", f"{PACKAGES.replace('lib', 'lib64', 1)}/torch/__init__.py"):
        place = Path(f"{copy}{here}", name)
        assert place.exists(), "all names below the environment are there"
        assert place.resolve().is_relative_to(copy) is (name not in LINKED), name
    assert Path(f"{copy}{here}/env/pyvenv.cfg").read_text() == f"home = {copy}{here}/base/bin\n"
    assert copy.stat().st_mode & 0o777 == 0o700


def test_an_environment_below_its_base_has_its_own_place(here: Path, tmp_path: Path, copy: Path) -> None:
    (here / "base/envs/other").mkdir(parents=True)
    (here / "env").rename(here / "base/envs/mine")
    inner = here / "base/envs/mine"
    what = Source((str(here / "base"), str(inner)), frozenset([str(inner / "lib/python3.11/site-packages")]))
    archive = pack.ensure_archive(what, tmp_path / "kept")
    host.install(copy, None, Path(archive.path), archive.sha256)
    assert not Path(f"{copy}{inner}").is_symlink()
    assert Path(f"{copy}{inner}/lib/python3.11/site-packages/torch/__init__.py").resolve().is_relative_to(copy)
    assert Path(f"{copy}{here}/base/envs/other").is_symlink()


def test_scripts_start_the_copys_python_if_the_kernel_reads_such_a_long_line(tmp_path: Path) -> None:
    scripts = tmp_path / "env/bin"
    scripts.mkdir(parents=True)
    (scripts / "torchrun").write_text("#!/env/bin/python\n'/env/bin/python /my/env/bin/x'\n")
    host.relocate(tmp_path, Path("/copy"), ["/env"])
    assert (scripts / "torchrun").read_text() == "#!/copy/env/bin/python\n'/copy/env/bin/python /my/env/bin/x'\n"
    host.relocate(tmp_path, Path("/" + "c" * 120), ["/copy/env", "/env"])
    assert (scripts / "torchrun").read_text().startswith("#!/copy/env/bin/python\n")


def test_the_same_content_is_packed_once_and_another_takes_its_place(here: Path, archive: Archive) -> None:
    kept = Path(archive.path)
    subprocess.run(["sha256sum", "--check", "--quiet", kept.with_suffix(".sha256")], cwd=kept.parent, check=True)
    before = kept.stat().st_ino
    (here / PACKAGES / "torch/__pycache__/new.pyc").write_text("Python writes these whenever it likes")
    assert pack.ensure_archive(source(here), kept.parent) == archive
    assert kept.stat().st_ino == before
    (here / PACKAGES / "torch/__init__.py").write_text("weights = 22\n")
    changed = pack.ensure_archive(source(here), kept.parent)
    assert changed.sha256 != archive.sha256
    assert {path.name for path in kept.parent.iterdir()} == {
        f"{Path(changed.path).stem}.{end}" for end in ("tar", "sha256")
    }


def test_an_environment_that_changes_while_it_is_packed_is_not_used(
    here: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = pack._write

    def write_beside_pip(*arguments: Any) -> str:
        with open(here / PACKAGES / "torch/__init__.py", "a") as file:
            file.write("more\n")
        return write(*arguments)

    monkeypatch.setattr(pack, "_write", write_beside_pip)
    with pytest.raises(TryAgain, match="changes while it is packed"):
        pack.ensure_archive(source(here), tmp_path / "kept")
    assert list((tmp_path / "kept").iterdir()) == []


def test_what_was_sent_badly_is_read_from_the_shared_archive(archive: Archive, copy: Path, tmp_path: Path) -> None:
    sent = tmp_path / "disk" / "sent.tar"
    data = bytearray(Path(archive.path).read_bytes())
    data[len(data) // 2] ^= 1
    sent.write_bytes(data)
    host.install(copy, sent, Path(archive.path), archive.sha256)
    assert (copy / FOLDERS).exists()
    assert not sent.exists()


def test_a_host_without_a_copy_says_why_in_one_sentence(
    archive: Archive, copy: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = copy.parents[1]
    with pytest.raises(StagingError, match=r"\.tar is damaged$"):
        host.install(copy, None, Path(archive.path), "another")
    with pytest.raises(StagingError, match="there is no folder /nowhere"):
        host.install(Path("/nowhere/slurm-ft-0/python-0"), None, Path(archive.path), archive.sha256)
    monkeypatch.setattr(shutil, "disk_usage", lambda place: shutil._ntuple_diskusage(10, 10, 0))  # type: ignore[attr-defined]
    with pytest.raises(StagingError, match=f"{disk} has 0.0 GB left, and the environment takes 0.0 GB"):
        host.install(copy, None, Path(archive.path), archive.sha256)
    assert [*copy.parent.iterdir(), *copy.iterdir()] == [copy], "nothing half done is left"


def test_a_link_of_somebody_elses_is_not_followed(archive: Archive, copy: Path, tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir()
    copy.parent.symlink_to(tmp_path / "elsewhere")
    with pytest.raises(PermissionError, match="is not a folder of this user's alone"):
        host.install(copy, None, Path(archive.path), archive.sha256)
    assert list((tmp_path / "elsewhere").iterdir()) == []


def test_copies_that_nobody_looks_after_go_and_others_stay(archive: Archive, copy: Path) -> None:
    left, used = (copy.with_name(name) for name in ("python-1", "python-2"))
    for place in (left, used):
        place.mkdir(parents=True)
    copy.parent.chmod(0o700)
    user = subprocess.Popen(["sleep", "60"], env={env.COPY: str(used)})
    try:
        assert host.find_processes(str(used)) == [user.pid]
        host.install(copy, None, Path(archive.path), archive.sha256)
        assert (left.exists(), used.exists()) == (False, True)
    finally:
        user.kill()
        user.wait()


@pytest.mark.parametrize("there", [True, False])
def test_a_python_starts_from_the_copy_where_there_is_one(tmp_path: Path, there: bool) -> None:
    python, copy = tmp_path / "python", tmp_path / "copy"
    for place, text in ((python, "shared"), *([(Path(f"{copy}{python}"), "copy")] if there else [])):
        place.parent.mkdir(parents=True, exist_ok=True)
        place.write_text(f'#!/bin/sh\necho {text} "$@" "${env.COPY}"\n')
        place.chmod(0o755)
    argv = start_argv(str(copy), [str(python), "-m", "a b"])
    out = subprocess.run(argv, capture_output=True, text=True, check=True).stdout
    assert out == f"{'copy' if there else 'shared'} -m a b {copy}\n"
    assert start_argv("", [str(python)]) == [str(python)]


def test_a_rank_finds_in_the_copy_what_is_there_and_all_else_where_it_was(tmp_path: Path) -> None:
    (tmp_path / FOLDERS).write_text(json.dumps(["/home/me/env"]))
    copy = StagedEnvironment.found({env.COPY: str(tmp_path)})
    assert copy.command(("/home/me/env/bin/python", "x.py")) == (f"{tmp_path}/home/me/env/bin/python", "x.py")
    assert copy.command(("python", "x.py")) == ("python", "x.py")
    assert copy.command(("/home/me/environment/run",)) == ("/home/me/environment/run",)
    found = copy.environment({"PATH": "/home/me/env/bin:/usr/bin", "PYTHONPATH": "/home/me", "HOME": "/home/me"})
    assert found == {"PATH": f"{tmp_path}/home/me/env/bin:/usr/bin", "PYTHONPATH": "/home/me", "HOME": "/home/me"}
    assert StagedEnvironment.found({env.COPY: "/gone"}) == StagedEnvironment.found({}) == StagedEnvironment()
    assert StagedEnvironment().environment(found) == found
    # A head that an agent starts must not name this host's copy to others.
    assert shared_path(f"{tmp_path}/home/me/env/bin/python", {env.COPY: str(tmp_path)}) == "/home/me/env/bin/python"


def test_the_folder_has_one_name_on_all_hosts_and_another_for_each_run() -> None:
    first, second = (staging_dir(f"/runs/{name}", "$DISK/", {"DISK": "/local"}) for name in "ab")
    assert first.startswith(f"/local/slurm-ft-{os.getuid()}/python-")
    assert first != second
    assert staging_dir("/runs/a", "", {}) == ""
    with pytest.raises(SpecError, match="--stage is `disk`"):
        RunSpec("r", ReplicaSpec(("true",)), host=HostSpec(stage="disk")).validate()


def python_that_says(folder: Path, **about: Any) -> str:
    """A program that answers for a Python with such an environment."""
    folder.mkdir(exist_ok=True)
    (folder / "python").write_text(f"#!/bin/sh\necho '{json.dumps({'path': [], 'more': [], **about})}'\n")
    (folder / "python").chmod(0o755)
    return str(folder / "python")


def test_the_hosts_own_python_is_not_copied_and_a_modules_packages_are(tmp_path: Path) -> None:
    own = python_that_says(tmp_path, prefixes=["/usr", "/usr"], path=["/usr/lib/python3/dist-packages"])
    with pytest.raises(UsageError, match="is the host's own, and there is no environment to copy"):
        pack.find_source([own], {})
    packages = "/apps/torch/lib/python3.11/site-packages"
    own = python_that_says(
        tmp_path, prefixes=["/usr", "/usr"], path=[packages, "/home/me"], more=[packages, "/home/me"]
    )
    assert pack.find_source([own], {}) == Source((packages,), frozenset([packages]))
    with pytest.raises(UsageError, match="does not say where its environment is"):
        pack.find_source(["/bin/true"], {})


def test_a_run_has_its_copy_before_steps_are_launched_and_takes_it_away(
    here: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    environment = {"prefixes": source(here).folders, "path": [str(here / PACKAGES)]}
    monkeypatch.setattr(staging, "pythons", lambda *_: [python_that_says(tmp_path / "bin", **environment)])
    monkeypatch.delenv("SLURMD_NODENAME", raising=False)
    paths = RunPaths(tmp_path / "runs" / "r")
    paths.create()
    (tmp_path / "disk").mkdir()
    spec, notes = RunSpec("r", ReplicaSpec(("python", "x.py"))), list[str]()

    async def story() -> None:
        for disk in ("disk", "nowhere"):
            folder = staging_dir(paths.root, str(tmp_path / disk), {})
            made = Staging(paths, spec, folder, None, notes.append, lambda: None)
            assert made.busy
            await made.run(["local0", "local1"])
            assert not made.busy
            assert Path(folder, FOLDERS).exists() is (disk == "disk")
            await made.end()
            assert not Path(folder).exists()

    run(story())
    assert notes[0].startswith("the Python environment (0.0 GB) is on the nodes' local disks after ")
    assert notes[1:] == [f"no copy of the Python environment on any node: there is no folder {tmp_path}/nowhere"]

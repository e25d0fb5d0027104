"""Tests `--stage` from packing through installation to cleanup."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from slurm_ft import env
from slurm_ft.controller.services import staging
from slurm_ft.controller.services.staging import Staging
from slurm_ft.core.spec import HostSpec, ReplicaSpec, RunSpec
from slurm_ft.errors import SpecError, TryAgain, UsageError
from slurm_ft.launch.staging import host, pack
from slurm_ft.launch.staging.host import StagingError
from slurm_ft.launch.staging.mirror import FOLDERS, StagedEnvironment, shared_path, staging_dir, start_argv
from slurm_ft.launch.staging.pack import Archive, Source
from slurm_ft.run_folder.paths import RunPaths
from tests.support.waiting import run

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
def shared(tmp_path: Path) -> Path:
    """A shared directory with a miniature virtual environment and its base Python."""
    shared = tmp_path / "shared"
    for name, text in (COPIED | LINKED).items():
        (shared / name).parent.mkdir(parents=True, exist_ok=True)
        (shared / name).write_text(text.format(here=shared))
    (shared / "env/bin/python").symlink_to(shared / "base/bin/python3.11")
    (shared / "env/lib64").symlink_to("lib")
    return shared


def source(shared: Path) -> Source:
    return Source((str(shared / "base"), str(shared / "env")), frozenset([str(shared / PACKAGES)]))


@pytest.fixture
def archive(shared: Path, tmp_path: Path) -> Archive:
    return pack.ensure_archive(source(shared), tmp_path / "kept")


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    """The staging directory on a node's local disk."""
    (tmp_path / "disk").mkdir()
    return tmp_path / "disk" / "slurm-ft-0" / "python-0"


def test_python_files_are_copied_and_others_linked(shared: Path, archive: Archive, copy: Path) -> None:
    host.install(copy, None, Path(archive.path), archive.sha256)
    for name in (*COPIED, *LINKED, "env/bin/python", f"{PACKAGES.replace('lib', 'lib64', 1)}/torch/__init__.py"):
        path = Path(f"{copy}{shared}", name)
        assert path.exists(), "all names below the environment are there"
        assert path.resolve().is_relative_to(copy) is (name not in LINKED), name
    assert Path(f"{copy}{shared}/env/pyvenv.cfg").read_text() == f"home = {copy}{shared}/base/bin\n"
    assert copy.stat().st_mode & 0o777 == 0o700


def test_environment_inside_its_base_is_copied(shared: Path, tmp_path: Path, copy: Path) -> None:
    (shared / "base/envs/other").mkdir(parents=True)
    (shared / "env").rename(shared / "base/envs/mine")
    inner = shared / "base/envs/mine"
    nested = Source((str(shared / "base"), str(inner)), frozenset([str(inner / "lib/python3.11/site-packages")]))
    archive = pack.ensure_archive(nested, tmp_path / "kept")
    host.install(copy, None, Path(archive.path), archive.sha256)
    assert not Path(f"{copy}{inner}").is_symlink()
    assert Path(f"{copy}{inner}/lib/python3.11/site-packages/torch/__init__.py").resolve().is_relative_to(copy)
    assert Path(f"{copy}{shared}/base/envs/other").is_symlink()


def test_shebangs_are_relocated_unless_too_long(tmp_path: Path) -> None:
    scripts = tmp_path / "env/bin"
    scripts.mkdir(parents=True)
    (scripts / "torchrun").write_text("#!/env/bin/python\n'/env/bin/python /my/env/bin/x'\n")
    host.relocate(tmp_path, Path("/copy"), ["/env"])
    assert (scripts / "torchrun").read_text() == "#!/copy/env/bin/python\n'/copy/env/bin/python /my/env/bin/x'\n"
    host.relocate(tmp_path, Path("/" + "c" * 120), ["/copy/env", "/env"])
    assert (scripts / "torchrun").read_text().startswith("#!/copy/env/bin/python\n")


def test_archive_is_cached_until_the_environment_changes(shared: Path, archive: Archive) -> None:
    cached = Path(archive.path)
    subprocess.run(["sha256sum", "--check", "--quiet", cached.with_suffix(".sha256")], cwd=cached.parent, check=True)
    before = cached.stat().st_ino
    (shared / PACKAGES / "torch/__pycache__/new.pyc").write_text("Python writes these whenever it likes")
    assert pack.ensure_archive(source(shared), cached.parent) == archive
    assert cached.stat().st_ino == before
    (shared / PACKAGES / "torch/__init__.py").write_text("weights = 22\n")
    changed = pack.ensure_archive(source(shared), cached.parent)
    assert changed.sha256 != archive.sha256
    assert {path.name for path in cached.parent.iterdir()} == {
        f"{Path(changed.path).stem}.{end}" for end in ("tar", "sha256")
    }


def test_changing_environment_is_rejected(shared: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write = pack._write

    def write_beside_pip(*arguments: Any) -> str:
        with open(shared / PACKAGES / "torch/__init__.py", "a") as file:
            file.write("more\n")
        return write(*arguments)

    monkeypatch.setattr(pack, "_write", write_beside_pip)
    with pytest.raises(TryAgain, match="changed while it was being packed"):
        pack.ensure_archive(source(shared), tmp_path / "kept")
    assert list((tmp_path / "kept").iterdir()) == []


def test_corrupt_broadcast_falls_back_to_the_shared_archive(archive: Archive, copy: Path, tmp_path: Path) -> None:
    sent = tmp_path / "disk" / "sent.tar"
    data = bytearray(Path(archive.path).read_bytes())
    data[len(data) // 2] ^= 1
    sent.write_bytes(data)
    host.install(copy, sent, Path(archive.path), archive.sha256)
    assert (copy / FOLDERS).exists()
    assert not sent.exists()


def test_install_errors_are_explained_and_leave_no_files(
    archive: Archive, copy: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = copy.parents[1]
    with pytest.raises(StagingError, match=r"\.tar is damaged$"):
        host.install(copy, None, Path(archive.path), "another")
    with pytest.raises(StagingError, match="directory /nowhere does not exist"):
        host.install(Path("/nowhere/slurm-ft-0/python-0"), None, Path(archive.path), archive.sha256)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: shutil._ntuple_diskusage(10, 10, 0))  # type: ignore[attr-defined]
    with pytest.raises(StagingError, match=f"{disk} has 0.0 GB free, but the environment needs 0.0 GB"):
        host.install(copy, None, Path(archive.path), archive.sha256)
    assert [*copy.parent.iterdir(), *copy.iterdir()] == [copy], "nothing half done is left"


def test_symlinked_staging_directory_is_rejected(archive: Archive, copy: Path, tmp_path: Path) -> None:
    (tmp_path / "elsewhere").mkdir()
    copy.parent.symlink_to(tmp_path / "elsewhere")
    with pytest.raises(PermissionError, match="is not a private directory of this user"):
        host.install(copy, None, Path(archive.path), archive.sha256)
    assert list((tmp_path / "elsewhere").iterdir()) == []


def test_only_unused_copies_are_removed(archive: Archive, copy: Path) -> None:
    left, used = (copy.with_name(name) for name in ("python-1", "python-2"))
    for path in (left, used):
        path.mkdir(parents=True)
    copy.parent.chmod(0o700)
    user = subprocess.Popen(["sleep", "60"], env={env.COPY: str(used)})
    try:
        assert host.find_processes(str(used)) == [user.pid]
        host.install(copy, None, Path(archive.path), archive.sha256)
        assert (left.exists(), used.exists()) == (False, True)
    finally:
        user.kill()
        user.wait()


@pytest.mark.parametrize("staged", [True, False])
def test_staged_python_is_preferred(tmp_path: Path, staged: bool) -> None:
    python = tmp_path / "python"
    copy = tmp_path / "copy"
    for path, text in ((python, "shared"), *([(Path(f"{copy}{python}"), "copy")] if staged else [])):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f'#!/bin/sh\necho {text} "$@" "${env.COPY}"\n')
        path.chmod(0o755)
    argv = start_argv(str(copy), [str(python), "-m", "a b"])
    out = subprocess.run(argv, capture_output=True, text=True, check=True).stdout
    assert out == f"{'copy' if staged else 'shared'} -m a b {copy}\n"
    assert start_argv("", [str(python)]) == [str(python)]


def test_only_staged_paths_are_redirected(tmp_path: Path) -> None:
    (tmp_path / FOLDERS).write_text(json.dumps(["/home/me/env"]))
    copy = StagedEnvironment.from_environ({env.COPY: str(tmp_path)})
    assert copy.command(("/home/me/env/bin/python", "x.py")) == (f"{tmp_path}/home/me/env/bin/python", "x.py")
    assert copy.command(("python", "x.py")) == ("python", "x.py")
    assert copy.command(("/home/me/environment/run",)) == ("/home/me/environment/run",)
    result = copy.environment({"PATH": "/home/me/env/bin:/usr/bin", "PYTHONPATH": "/home/me", "HOME": "/home/me"})
    assert result == {"PATH": f"{tmp_path}/home/me/env/bin:/usr/bin", "PYTHONPATH": "/home/me", "HOME": "/home/me"}
    assert (
        StagedEnvironment.from_environ({env.COPY: "/gone"}) == StagedEnvironment.from_environ({}) == StagedEnvironment()
    )
    assert StagedEnvironment().environment(result) == result
    # A head started by an agent must not pass this node's staged paths to other nodes.
    assert shared_path(f"{tmp_path}/home/me/env/bin/python", {env.COPY: str(tmp_path)}) == "/home/me/env/bin/python"


def test_staging_directory_is_unique_per_run() -> None:
    first, second = (staging_dir(f"/runs/{name}", "$DISK/", {"DISK": "/local"}) for name in "ab")
    assert first.startswith(f"/local/slurm-ft-{os.getuid()}/python-")
    assert first != second
    assert staging_dir("/runs/a", "", {}) == ""
    with pytest.raises(SpecError, match="--stage is `disk`"):
        RunSpec("r", ReplicaSpec(("true",)), host=HostSpec(stage="disk")).validate()


def fake_python(folder: Path, **info: Any) -> str:
    """Creates a fake interpreter that reports the given environment."""
    folder.mkdir(exist_ok=True)
    (folder / "python").write_text(f"#!/bin/sh\necho '{json.dumps({'path': [], 'more': [], **info})}'\n")
    (folder / "python").chmod(0o755)
    return str(folder / "python")


def test_system_python_is_skipped_but_module_packages_are_staged(tmp_path: Path) -> None:
    python = fake_python(tmp_path, prefixes=["/usr", "/usr"], path=["/usr/lib/python3/dist-packages"])
    with pytest.raises(UsageError, match="is the system Python, so there is no environment to stage"):
        pack.find_source([python], {})
    packages = "/apps/torch/lib/python3.11/site-packages"
    python = fake_python(tmp_path, prefixes=["/usr", "/usr"], path=[packages, "/home/me"], more=[packages, "/home/me"])
    assert pack.find_source([python], {}) == Source((packages,), frozenset([packages]))
    with pytest.raises(UsageError, match="cannot query the environment of"):
        pack.find_source(["/bin/true"], {})


def test_incomplete_status_line_is_no_result():
    log = "node1: ready\nnode2: no copy: disk full\nnode3: no copy: "
    assert staging.RESULT_LINE.findall(log) == [("node1", ""), ("node2", "disk full")]


def test_controller_stages_and_removes_the_environment(
    shared: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    environment = {"prefixes": source(shared).folders, "path": [str(shared / PACKAGES)]}
    monkeypatch.setattr(staging, "pythons", lambda *_: [fake_python(tmp_path / "bin", **environment)])
    monkeypatch.delenv("SLURMD_NODENAME", raising=False)
    paths = RunPaths(tmp_path / "runs" / "r")
    paths.create()
    (tmp_path / "disk").mkdir()
    spec = RunSpec("r", ReplicaSpec(("python", "x.py")))
    notes = list[str]()

    async def scenario() -> None:
        for disk in ("disk", "nowhere", "crash"):
            if disk == "crash":
                monkeypatch.setattr(staging.HoldersRequest, "agent_argv", lambda _: ["false"])
            folder = staging_dir(paths.root, str(tmp_path / disk), {})
            stager = Staging(paths, spec, folder, None, notes.append, lambda: None)
            assert stager.busy
            await stager.run(["local0", "local1"])
            assert not stager.busy
            assert Path(folder, FOLDERS).exists() is (disk == "disk")
            await stager.end()
            assert not Path(folder).exists()

    run(scenario())
    assert notes[0].startswith("the Python environment (0.0 GB) is on the nodes' local disks after ")
    assert notes[1:] == [
        f"no copy of the Python environment on any node: directory {tmp_path}/nowhere does not exist",
        f"no copy of the Python environment on any node: staging ended early; see {paths.root}/staging.log",
    ]

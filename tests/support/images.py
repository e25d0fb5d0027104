"""Builds minimal container images offline, for tests and benchmarks.

An image is an almost empty root file system. Containers bind-mount this machine's /usr and Python into it.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

LINKS = ("bin", "sbin", "lib", "lib32", "lib64")
FOLDERS = ("dev", "etc", "proc", "root", "run", "sys", "tmp", "usr", "var", "var/tmp", ".singularity.d/env")
PATH = f"{Path(sys.executable).parent}:/usr/bin:/bin"
FILES = {"etc/passwd": "root:x:0:0::/root:/bin/sh\n", "etc/group": "root:x:0:\n",
         ".singularity.d/env/10-path.sh": f"export PATH={PATH}\n"}  # fmt: skip
"""Files in the image. Apptainer images set environment variables through .singularity.d/env."""
IMAGE = "localhost/slurm-ft:test"
CHECKOUT = Path(__file__).resolve().parents[2]
HYBRID = Path("/sys/fs/cgroup/unified")


@dataclass(frozen=True)
class Image:
    """An image for one runtime, and the variables with which that runtime works on this machine."""

    runtime: str
    name: str
    environ: dict[str, str] = field(default_factory=dict)

    @property
    def options(self) -> list[str]:
        """The `slurm-ft` options that select this image."""
        return [f"--image={self.name}", f"--container-runtime={self.runtime}", *(f"--bind={bind}" for bind in binds())]


def binds() -> list[str]:
    """Returns the bind mounts that provide /usr and Python."""
    pythons = {str(Path(path).resolve()) for path in (sys.prefix, sys.base_prefix)}
    return ["/usr:/usr:ro", *(f"{path}:{path}:ro" for path in sorted(pythons) if not path.startswith("/usr"))]


def unavailable_reason(runtime: str) -> str:
    """Returns why this runtime cannot be used on this machine, or ''."""
    program = "runc" if runtime == "oci" else runtime
    if os.getuid() != 0:
        return "building the test images needs root"
    return "" if shutil.which(program) else f"there is no {program}: scripts/test installs it where it can"


def make(runtime: str, folder: Path) -> Image:
    """Builds an image for `podman`, `apptainer` or `oci` in `folder`."""
    return {"podman": _podman, "apptainer": _apptainer, "oci": _bundle}[runtime](folder)


def fill(root: Path) -> None:
    """Creates the minimal root file system in `root`."""
    for name in FOLDERS:
        (root / name).mkdir(parents=True, exist_ok=True)
    for name in ("tmp", "var/tmp"):
        (root / name).chmod(0o1777)
    for name in LINKS:
        if Path("/", name).is_symlink():
            (root / name).symlink_to(os.readlink(Path("/", name)))
    for name, text in FILES.items():
        (root / name).write_text(text)


def _add_sleep(root: Path) -> None:
    """Copies `sleep` and its libraries into the image for the pod sandbox, which has no bind mounts."""
    program = shutil.which("sleep") or "/usr/bin/sleep"
    libraries = subprocess.run(["ldd", program], check=True, capture_output=True, text=True, timeout=60).stdout
    for path in (program, *re.findall(r"(/\S+) \(0x", libraries)):
        target = Path(os.path.realpath(root / path[1:]))  # follows symlinks such as lib64, which may still dangle
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, target)


def archive(file: Path) -> str:
    """Writes the image as an archive for `ctr images import`, and returns its name.

    Its default command sleeps. Containers must mount `binds()` and CHECKOUT.
    """
    layer = io.BytesIO()
    with tempfile.TemporaryDirectory() as folder, tarfile.open(fileobj=layer, mode="w") as tar:
        fill(Path(folder, "root"))
        _add_sleep(Path(folder, "root"))
        tar.add(Path(folder, "root"), ".")
    config = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}.get(os.uname().machine, os.uname().machine),
        "os": "linux",
        "config": {"Env": [f"PATH={PATH}", f"PYTHONPATH={CHECKOUT}"], "Cmd": ["sleep", "infinity"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer.getvalue()).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [IMAGE], "Layers": ["layer.tar"]}]
    members = {"manifest.json": json.dumps(manifest).encode(), "config.json": json.dumps(config).encode()}
    with tarfile.open(file, mode="w") as tar:
        for member, content in (members | {"layer.tar": layer.getvalue()}).items():
            info = tarfile.TarInfo(member)
            info.size = len(content)
            tar.addfile(info, io.BytesIO(content))
    return IMAGE


def _apptainer(folder: Path) -> Image:
    fill(folder / "root")
    # Without CAP_SYS_RESOURCE, root cannot pass all its capabilities to the container.
    return Image("apptainer", str(folder / "root"), {"APPTAINER_NO_PRIVS": "1"})


def _bundle(folder: Path) -> Image:
    """Builds an OCI bundle from `runc spec`, with the image's PATH."""
    subprocess.run(["runc", "spec"], cwd=folder, check=True, timeout=60)
    config = json.loads((folder / "config.json").read_text())
    config["process"]["env"] = [f"PATH={PATH}"]
    (folder / "config.json").write_text(json.dumps(config))
    fill(folder / "rootfs")
    return Image("oci", str(folder))


SETTINGS = """\
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
"""
"""Podman asks for higher limits than a root without CAP_SYS_RESOURCE may set."""

STORAGE = """\
[storage]
driver = "overlay"
runroot = "{folder}/run"
graphroot = "{folder}/storage"
"""

WRAPPER = """\
#!/bin/sh
# crun refuses hybrid cgroup setups, so hide the cgroup v2 mount from it.
exec unshare --mount sh -c 'umount {hybrid}; exec {podman} "$@"' podman "$@"
"""


def _podman(folder: Path) -> Image:
    """Imports the image into a private Podman storage in `folder`."""
    program = shutil.which("podman")
    assert program is not None
    files = {"CONTAINERS_CONF": SETTINGS, "CONTAINERS_STORAGE_CONF": STORAGE.format(folder=folder)}
    environ = {name: str(folder / name) for name in files}
    for name, text in files.items():
        (folder / name).write_text(text)
    if (HYBRID / "cgroup.controllers").exists() and (HYBRID / "cgroup.controllers").read_text().strip():
        wrapper = folder / "bin" / "podman"
        wrapper.parent.mkdir()
        wrapper.write_text(WRAPPER.format(hybrid=HYBRID, podman=program))
        wrapper.chmod(0o755)
        environ["PATH"] = f"{wrapper.parent}:{os.environ['PATH']}"
    fill(folder / "root")
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        tar.add(folder / "root", ".")
    subprocess.run(
        [program, "import", f"--change=ENV PATH={PATH}", "-", "localhost/slurm-ft-test"],
        input=out.getvalue(), env={**os.environ, **environ}, check=True, capture_output=True, timeout=60,
    )  # fmt: skip
    return Image("podman", "localhost/slurm-ft-test", environ)

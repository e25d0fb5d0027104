"""Images made of this machine's own Python, in a moment and without a network, for tests and measurements: an almost
empty root, into which each container has /usr and this Python bound."""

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
"""The last is how an image for Apptainer sets a variable."""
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
        """What `slurm-ft` is to be told."""
        return [f"--image={self.name}", f"--container-runtime={self.runtime}", *(f"--bind={bind}" for bind in binds())]


def binds() -> list[str]:
    """What makes the image whole."""
    pythons = {str(Path(place).resolve()) for place in (sys.prefix, sys.base_prefix)}
    return ["/usr:/usr:ro", *(f"{place}:{place}:ro" for place in sorted(pythons) if not place.startswith("/usr"))]


def unavailable_reason(runtime: str) -> str:
    """Why there can be no container by this runtime here, or ''."""
    program = "runc" if runtime == "oci" else runtime
    if os.getuid() != 0:
        return "images are made by root here"
    return "" if shutil.which(program) else f"there is no {program}: scripts/test installs it where it can"


def make(runtime: str, folder: Path) -> Image:
    """An image for `podman`, `apptainer` or `oci`, in this folder."""
    return {"podman": _podman, "apptainer": _apptainer, "oci": _bundle}[runtime](folder)


def fill(root: Path) -> None:
    """The almost empty root, as a folder."""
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
    """`sleep` with its libraries: it keeps a pod's namespaces, and nothing is bound into it for that."""
    program = shutil.which("sleep") or "/usr/bin/sleep"
    needed = subprocess.run(["ldd", program], check=True, capture_output=True, text=True, timeout=60).stdout
    for place in (program, *re.findall(r"(/\S+) \(0x", needed)):
        inside = Path(os.path.realpath(root / place[1:]))  # through links such as lib64, which may lead nowhere yet
        inside.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(place, inside)


def archive(file: Path) -> str:
    """The almost empty root as an archive for `ctr images import`; returns the image's name. Without a command of its
    own it sleeps. Who runs it binds what `binds` says, and CHECKOUT."""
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
            about = tarfile.TarInfo(member)
            about.size = len(content)
            tar.addfile(about, io.BytesIO(content))
    return IMAGE


def _apptainer(folder: Path) -> Image:
    fill(folder / "root")
    # A root without CAP_SYS_RESOURCE cannot give all privileges on.
    return Image("apptainer", str(folder / "root"), {"APPTAINER_NO_PRIVS": "1"})


def _bundle(folder: Path) -> Image:
    """What `runc spec` writes, with the variables of our image."""
    subprocess.run(["runc", "spec"], cwd=folder, check=True, timeout=60)
    config = json.loads((folder / "config.json").read_text())
    config["process"]["env"] = [f"PATH={PATH}"]
    (folder / "config.json").write_text(json.dumps(config))
    fill(folder / "rootfs")
    return Image("oci", str(folder))


def oci_conf(folder: Path) -> str:
    """Slurm's oci.conf for runc, which keeps its state in this folder."""
    orders = {"Query": "state", "Kill": "kill --all", "Delete": "delete --force", "Run": "run --bundle %b"}
    lines = (f'RunTime{what}="runc --root={folder} {order} %n.%u.%j.%s.%t"' for what, order in orders.items())
    return "\n".join(lines) + "\n"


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
# crun does not run where the second version of cgroups has a part of the controllers: it is not to see that.
exec unshare --mount sh -c 'umount {hybrid}; exec {podman} "$@"' podman "$@"
"""


def _podman(folder: Path) -> Image:
    """The image lies in a storage of its own."""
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

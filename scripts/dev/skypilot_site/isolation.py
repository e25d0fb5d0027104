"""Keeps SkyPilot away from this machine's network, home directory and environment variables.

SkyPilot reports its usage, leaves servers running, and edits .ssh and .bashrc in the home that /etc/passwd names.
"""

from __future__ import annotations

import os
import pwd
import socket
import subprocess
import sys
from pathlib import Path

TMP = Path("/tmp")
"""Inside, this is the scratch folder."""
HOME = TMP / "home"
PASSWD = f"root:*:0:0::{HOME}:/bin/bash\nsshd:*:65534:65534::/run/sshd:/bin/false\n"
ENTER = """
set -e
mount --bind "$1" /tmp
mount --bind /tmp/passwd /etc/passwd
mount --bind --read-only "$2" "$2"
mount --types tmpfs --options mode=755 tmpfs /run
ip link set lo up
shift 2
cd
"$@"
exit
"""
"""The shell stays as process 1. It reaps orphans, and its end kills all that is left."""


def run(argv: list[str], scratch: Path, cache: Path) -> int:
    """Runs a command in namespaces of its own, and returns its exit code."""
    (scratch / HOME.name).mkdir()
    (scratch / "passwd").write_text(PASSWD)
    environ = {
        "HOME": str(HOME),
        "PATH": "/usr/bin:/usr/sbin",
        "LANG": "C.UTF-8",
        "SKYPILOT_DISABLE_USAGE_COLLECTION": "1",
    }
    unshare = ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"]
    enter = ["bash", "-c", ENTER, "bash", str(scratch), str(cache)]
    command = ["setpriv", "--pdeathsig=KILL", *unshare, *enter, *argv]
    return subprocess.run(command, env=environ, stdin=subprocess.DEVNULL).returncode


def require() -> None:
    """Exits unless this process is isolated. Call it before the cluster adds its own interfaces."""
    conditions = {
        "no network besides loopback": [name for _, name in socket.if_nameindex()] == ["lo"],
        "a scratch home": Path.home() == Path(pwd.getpwuid(os.geteuid()).pw_dir) == HOME,
        "usage collection turned off": os.environ.get("SKYPILOT_DISABLE_USAGE_COLLECTION") == "1",
    }
    if unmet := [name for name, holds in conditions.items() if not holds]:
        sys.exit(f"error: SkyPilot may run only with {', and '.join(unmet)}")

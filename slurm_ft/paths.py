"""The run folder: every file name of a run has its owner here.

run.json                    the spec of the latest job; for its owner only: it may hold secrets of --env
events.jsonl                what happened; append only; the controller is its only writer
state.json                  a snapshot for readers; replaced at most once a second
lease/                      who looks after the run: one file for each term of office (slurm_ft/lease.py)
session.json                what a head needs that takes over on another host
controller.log, head.log, keeper.log, staging.log    words of our own processes
secret/                     0700: the run's CURVE keys, the address of the controller, what was read of a long log
control/                    requests of `inject` and `stop`: one small file each
keepers/<host>.json         where other hosts reach a keeper, with --copies
copies/<name>.json          which host's keeper has the copy of what is kept under this name
stop                        touch it and the run saves and stops in order
save                        touch it and the ranks are asked to save
chain.json                  the jobs of the run's chain; `submit --chain` writes it
submitted.json              the job of a script that is to begin this run; `submit SCRIPT` writes it
again.json                  how the run goes on after this job; the head writes it
saved.json                  the newest complete saves; the controller writes it, `last_save()` reads it
errors/<r>-<attempt>-<rank>.json           a rank's traceback (torch elastic's protocol)
replicas/<r>/attempt_<n>/<rank>.log        a rank's output
replicas/<r>/step_<n>.log                  the words of the step itself (srun, agent)
tensorboard/replica_<r>                    what a script writes for TensorBoard
spares/<host>-<x>.log                      the same of an agent that stands by
containers/<x>                             the bundle of a container that Slurm starts
"""

from __future__ import annotations

import codecs
import contextlib
import json
import os
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from slurm_ft.errors import RunFolderError, UsageError
from slurm_ft.storage import is_transient, protect_output


class RunPaths:
    """The file names of one run. Makes nothing by itself except in `create`."""

    def __init__(self, root: str | Path) -> None:
        self.root = Path(os.path.abspath(root))
        self.spec = self.root / "run.json"
        self.events = self.root / "events.jsonl"
        self.state = self.root / "state.json"
        self.lease = self.root / "lease"
        self.session = self.root / "session.json"
        self.stop = self.root / "stop"
        self.save = self.root / "save"
        self.chain = self.root / "chain.json"
        self.again = self.root / "again.json"
        self.submitted = self.root / "submitted.json"
        self.saved = self.root / "saved.json"
        self.controller_log = self.root / "controller.log"
        self.head_log = self.root / "head.log"
        self.secret = self.root / "secret"
        self.endpoint = self.secret / "endpoint"
        self.lighthouse = self.secret / "lighthouse"
        self.transport_secret = self.secret / "agent.key_secret"
        self.previous_spec = self.secret / "previous_run.json"
        self.history = self.secret / "history"
        self.ledger = self.secret / "ledger"
        self.control = self.root / "control"
        self.keepers = self.root / "keepers"
        self.copies = self.root / "copies"
        self.errors = self.root / "errors"
        self.hosts = self.root / "hosts"
        self.containers = self.root / "containers"

    def rank_log(self, replica: int, attempt: int, rank: int) -> Path:
        return self.root / "replicas" / str(replica) / f"attempt_{attempt}" / f"{rank}.log"

    def step_log(self, replica: int, step: int) -> Path:
        return self.root / "replicas" / str(replica) / f"step_{step}.log"

    def spare_log(self, number: str) -> Path:
        return self.root / "spares" / f"{number}.log"

    def error(self, replica: int, attempt: int, rank: int) -> Path:
        return self.errors / f"{replica}-{attempt}-{rank}.json"

    def create(self) -> None:
        """Make the folders. Raises RunFolderError when the place cannot be written."""
        try:
            for folder in (self.root, self.control, self.errors, self.root / "replicas"):
                folder.mkdir(parents=True, exist_ok=True)
            self.secret.mkdir(mode=0o700, exist_ok=True)
            self.secret.chmod(0o700)
        except OSError as error:
            raise RunFolderError(
                f"the run folder `{self.root}` cannot be written: {error.strerror}",
                "choose another with --run-dir; it must be on a file system that every host shares",
            ) from None

    def remove_empty(self) -> None:
        """Take away what `create` has made, as far as nothing is in it."""
        for folder in (self.control, self.errors, self.root / "replicas", self.secret, self.root):
            with contextlib.suppress(OSError):
                folder.rmdir()


def write_atomic(path: Path, content: str | bytes, mode: int = 0o644, sync: bool = False) -> None:
    """Write this beside `path` and rename it there, so that no reader ever sees half of it."""
    handle, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(handle, "wb") as file:
            file.write(content.encode() if isinstance(content, str) else content)
            if sync:  # or a crash of this host may leave an empty file under the final name
                file.flush()
                os.fsync(file.fileno())
        os.chmod(name, mode)
        os.replace(name, path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(name)
        raise


def write_json(
    path: Path, value: Mapping[str, Any], mode: int = 0o644, indent: int | None = 1, sync: bool = False
) -> None:
    """With an indent it is for people too, and takes four times as long."""
    write_atomic(path, json.dumps(value, indent=indent) + "\n", mode, sync)


def read_json(path: Path) -> dict[str, Any]:
    """The object in a JSON file. Raises RunFolderError, with the reason, when there is none."""
    try:
        value = json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        raise RunFolderError(f"there is no `{path}`", "is this the folder of a run? see `slurm-ft list`") from None
    except (OSError, ValueError) as error:
        hint = "check its file system, and try again" if is_transient(error) else "the file is damaged"
        raise RunFolderError(f"`{path}` cannot be read: {error}", hint) from None
    if not isinstance(value, dict):
        raise RunFolderError(f"`{path}` holds no object", "the file is damaged")
    return value


MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig", "UTF-8 with a byte order mark"),
    (codecs.BOM_UTF16_LE, "utf-16", "UTF-16"),
    (codecs.BOM_UTF16_BE, "utf-16", "UTF-16"),
)
"""How a file begins, its encoding, and what editors call it."""


def encoding(content: bytes) -> tuple[str, str]:
    """The encoding that the first bytes of a file name, and its name in editors; ("utf-8", "") without such a mark."""
    if content[1:4:2] == b"\0\0" and content[0] and content[2]:
        return "utf-16-le", "UTF-16"  # without a mark: text of our kind begins with letters of one byte
    return next(((name, words) for mark, name, words in MARKS if content.startswith(mark)), ("utf-8", ""))


def decoded(content: bytes, origin: object) -> str:
    """The text of a file that people write, however their editor has saved it; each line ends in the same way, the last
    one too. Raises UsageError, which names the line, for one that is not UTF-8 and does not say what it is."""
    name, _ = encoding(content)
    try:
        text = content.decode(name).replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError as error:
        number = content.count(b"\n", 0, error.start) + 1
        raise UsageError(
            f"{origin}, line {number}: the byte 0x{content[error.start]:02x} is no letter in UTF-8",
            f"save the file as UTF-8; if it is from Windows: `iconv -f cp1252 -t utf-8 {origin} > NEW`",
        ) from None
    return text if text.endswith("\n") or not text else f"{text}\n"


def read(path: Path) -> str:
    """The text of this file. Raises OSError, and UsageError as `decoded` does."""
    return decoded(path.read_bytes(), path)


class _Forgiving:
    """A text stream whose errors of writing are passed over: its file may be on a full disk."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        with contextlib.suppress(OSError):
            self._stream.write(text)
        return len(text)

    def flush(self) -> None:
        with contextlib.suppress(OSError):
            self._stream.flush()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def forgive() -> None:
    """For a process that has more to do than to speak: let no print of it fail from now on."""
    protect_output()
    sys.stdout, sys.stderr = _Forgiving(sys.stdout), _Forgiving(sys.stderr)

"""The same checks on all hosts of a job, by one srun: `python -m slurm_ft.health.hosts` on each host answers in JSON.

Some things a host can only find out together with the others: is the folder shared, are they reached, whose clock is
off. Each host writes a token with its address and port into a folder of the check's own. Who sees all tokens sees the
shared folder. Then each calls the next one of the list, so n hosts make n connections, and both tell their time. The
port is open for some seconds and answers one who knows the check's word with the time, and nothing else; where it was
asked for, libfabric is tried over the same connection. What is asked of a host is in a variable and not among its
arguments, which other users of the host could read.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import secrets
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from slurm_ft import __version__, env
from slurm_ft.agent.network import reachable
from slurm_ft.gpus import VNIS
from slurm_ft.health import fabric, node
from slurm_ft.health.node import Check, Wanted, bounded, checks, folder_faults, nearest
from slurm_ft.launch.base import Allocation
from slurm_ft.launch.srun import PROBE_OPTIONS, site_allocation, srun_argv, step_environment

PART = 400
"""Characters of an answer in one line. Slurm tears lines of more than 1024 bytes, and those of other hosts come in
between; a quote or a backslash in a part takes two."""


def look(order: Mapping[str, Any], host: str) -> dict[str, Any]:
    """Do what the order says, as this host."""
    begun = time.monotonic()
    answer: dict[str, Any] = {"host": host, "version": __version__, "python": sys.executable}
    wanted = Wanted(
        order["gpus"],
        order["environ"] | dict(os.environ),
        order["shared"],
        order["scratch"],
        state=order.get("state", 0.0),
        copies=order.get("copies", 1),
    )
    post, faults = None, []
    folder, hosts = Path(order["folder"]), list(order["hosts"])
    # Before the processes of the checks are forked: the others wait for it. A fork does not mind the one thread.
    if order["folder"]:
        try:
            others = [name for name in hosts if name != host]
            address = node.address(wanted.environ) or reachable(socket.gethostname(), others)
        except OSError as error:
            address = ""
            faults.append(f"this host has no address that the others reach: {error}")
        try:
            post = Post(address, order["word"], order["transport"]) if address else None
            if post is not None:
                write_token(folder, host, {"address": address, "port": post.port})
        except OSError as error:
            faults.append(f"{folder.parent} cannot be written: {error}")
    looks: dict[str, Check] = {"programs and libraries": partial(absent, order["folders"])}
    faults += bounded(looks | checks(wanted, frozenset(order["areas"])), order["seconds"])
    if post is not None:
        found = tokens(folder, hosts)
        faults += [f"{folder.parent} is not shared: what {other} writes is not seen" for other in hosts
                   if other not in found]  # fmt: skip
        following = hosts[(hosts.index(host) + 1) % len(hosts)]
        if "network" in order["areas"] and following in found:
            token = found[following]
            try:
                here = address if order["transport"] else ""
                answer["ahead"], way = call(str(token["address"]), int(str(token["port"])), order["word"], here)
                answer |= {"transport": f"to {following}: {way}"} if way else {}
            except OSError as error:
                faults.append(f"{following} is not reached at {token['address']}: {error}")
            # The one before us calls when its checks have ended, one of which may hang, and it has seen all tokens.
            patience = order["seconds"] + SHARED_WITHIN + CALL_WITHIN
            post.wait(max(0.0, begun + patience - time.monotonic()))
    return answer | {"faults": faults}


def absent(folders: Mapping[str, str]) -> list[str]:
    """Folders that are on the host which asks and not here: a module or a mount that is missing."""
    return [f"there is no {folder}, which {variable} names" for folder, variable in folders.items()
            if not Path(folder).is_dir()]  # fmt: skip


def in_parts(answer: Mapping[str, Any]) -> list[str]:
    """The answer as lines of JSON that say whose they are. `answers_in` joins them. Pure."""
    text = json.dumps(answer)
    return [json.dumps({"host": answer["host"], "part": text[at : at + PART]}) for at in range(0, len(text), PART)]


def main() -> None:
    order = json.loads(os.environ[env.CHECK])
    host = os.environ.get("SLURMD_NODENAME") or socket.gethostname().split(".")[0]
    print("\n".join(in_parts(look(order, host))), flush=True)


SHARED_WITHIN = 10.0
"""Seconds until a file must be seen by the others; NFS keeps what it knows of a folder for 3 s and more."""
CALL_WITHIN = 3.0
TRY_WITHIN = 10.0
SKEW_LIMIT = 2.0
"""Seconds. Slurm's credentials bear minutes, but logs of several hosts cannot be put in order beyond this."""


class Post:
    """A host's port: answers `word` with the time, and with memory to write to where a `transport` is to be tried."""

    def __init__(self, address: str, word: str, transport: bool = False) -> None:
        self._word, self._address, self._transport = word.encode(), address, transport
        self._socket = socket.create_server((address, 0))
        self._called = threading.Event()
        self.port: int = self._socket.getsockname()[1]
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        while True:
            with contextlib.suppress(OSError):
                connection, _ = self._socket.accept()
                with connection:
                    connection.settimeout(CALL_WITHIN)
                    if connection.recv(256) == self._word:
                        connection.sendall(f"{time.time():.6f}\n".encode())
                        if self._transport:
                            connection.settimeout(TRY_WITHIN)
                            fabric.receive(connection, self._address)
                        self._called.set()

    def wait(self, seconds: float) -> bool:
        """Until somebody has called."""
        return self._called.wait(seconds)


def call(address: str, port: int, word: str, here: str = "") -> tuple[float, str]:
    """How far ahead of ours the clock of the other is, in seconds; half the round trip is the error. And with our
    address, `here`, how a state would travel there. Raises OSError."""
    with socket.create_connection((address, port), CALL_WITHIN) as connection, connection.makefile() as answers:
        connection.settimeout(CALL_WITHIN)
        begun = time.time()
        connection.sendall(word.encode())
        answer = answers.readline()
        ended = time.time()
        if not answer:
            raise ConnectionError("it hung up")
        connection.settimeout(TRY_WITHIN)
        way = fabric.measure(answers.readline(), here) if here else ""
    return float(answer) - (begun + ended) / 2, way


def write_token(folder: Path, host: str, facts: Mapping[str, object]) -> None:
    hidden = folder / f".{host}"
    hidden.write_text(json.dumps(facts), encoding="utf-8")
    hidden.rename(folder / host)


def tokens(folder: Path, hosts: Sequence[str], seconds: float = SHARED_WITHIN) -> dict[str, dict[str, object]]:
    """The tokens of all these hosts, or of those that were seen in time."""
    deadline = time.monotonic() + seconds
    found: dict[str, dict[str, object]] = {}
    while len(found) < len(hosts):
        with contextlib.suppress(OSError):
            for path in folder.iterdir():  # listing makes NFS look again
                if path.name in hosts and path.name not in found:
                    found[path.name] = json.loads(path.read_text(encoding="utf-8"))
        if len(found) == len(hosts) or time.monotonic() > deadline:
            break
        time.sleep(0.05)
    return found


def clocks(hosts: Sequence[str], ahead: Mapping[str, float]) -> dict[str, float]:
    """By how many seconds each host's clock is ahead of most of them. `ahead[h]`: of h's next one against h.

    Pure. A host behind one that could not be asked is left out, since nothing is known of it.
    """
    offsets = {hosts[0]: 0.0} if hosts else {}
    for host, following in itertools.pairwise(hosts):
        if host in offsets and host in ahead:
            offsets[following] = offsets[host] + ahead[host]
    middle = sorted(offsets.values())[len(offsets) // 2] if offsets else 0.0
    return {host: offset - middle for host, offset in offsets.items()}


def clock_faults(hosts: Sequence[str], ahead: Mapping[str, float]) -> dict[str, str]:
    """A sentence for each host whose clock is off. Pure."""
    return {
        host: f"its clock is {abs(offset):.1f} s {'ahead of' if offset > 0 else 'behind'} the others'"
        for host, offset in clocks(hosts, ahead).items()
        if abs(offset) > SKEW_LIMIT
    }


SECONDS = 45.0
"""For all of it: some seconds for srun, the checks, the folder and the calls."""
SEARCHED = ("PATH", "LD_LIBRARY_PATH", "PYTHONPATH", "MODULEPATH")
NOISE = "lacks support for cpu binding"
"""What srun says where the site binds no CPUs, and what is no fault."""
NEEDS_FOLDER = frozenset({"network", "storage"})

Fault = tuple[str, str]


def check_hosts(
    hosts: Sequence[str], wanted: Wanted, areas: frozenset[str], seconds: float, transport: bool = False
) -> tuple[list[Fault], dict[str, str]]:
    """(host, fault) for each fault of each host. `seconds` bounds the checks of one host. With `transport` and the area
    `network` also how a state would travel from each host to the next."""
    folder = None
    if areas & NEEDS_FOLDER and wanted.shared:
        # Not in this process: a file server that does not answer must not hang it.
        if faults := bounded({"the run folder": partial(folder_faults, wanted.shared, "run")}, seconds):
            return [(os.uname().nodename, fault) for fault in faults], {}
        folder = nearest(Path(wanted.shared)) / f".slurm-ft-check-{secrets.token_hex(8)}"
        try:
            folder.mkdir(mode=0o700)
        except OSError as error:
            return [(os.uname().nodename, f"the run folder {wanted.shared} cannot be written: {error.strerror}")], {}
    order = {
        "areas": sorted(areas),
        "gpus": wanted.gpus,
        # The tasks have our environment by themselves; here is what the settings add to it.
        "environ": {name: text for name, text in wanted.environ.items() if name not in os.environ},
        "shared": wanted.shared,
        "scratch": wanted.scratch,
        "state": wanted.state,
        "copies": wanted.copies,
        "folder": str(folder or ""),
        "hosts": list(hosts),
        "folders": search_folders(os.environ),
        "word": secrets.token_hex(16),
        "seconds": seconds,
        "transport": transport,
    }
    try:
        answers, words = _ask(hosts, order)
    finally:
        if folder is not None:
            shutil.rmtree(folder, ignore_errors=True)
    found = faults_of(hosts, answers, words)
    if "network" in areas and len(hosts) > 1 and not found and on_slingshot(wanted.environ):
        vnis = vni_fault(site_allocation(os.environ), hosts)
        found += [(hosts[0], vnis)] if vnis else []
    return found, {str(answer["host"]): str(answer["transport"]) for answer in answers if "transport" in answer}


def search_folders(environ: Mapping[str, str]) -> dict[str, str]:
    """The folders that are here of those in which programs and libraries are looked for, and the variable of each."""
    found: dict[str, str] = {}
    for variable in SEARCHED:
        for folder in environ.get(variable, "").split(":"):
            if folder.startswith("/") and Path(folder).is_dir():
                found.setdefault(folder, variable)
    return found


def command(
    hosts: Sequence[str], order: Mapping[str, Any], surroundings: Mapping[str, str]
) -> tuple[list[str], dict[str, str]]:
    argv = [sys.executable, "-m", "slurm_ft.health.hosts"]
    environ = {**step_environment(surroundings, ""), env.CHECK: json.dumps(order)}
    allocation = site_allocation(surroundings)
    return srun_argv(allocation, "sft-check", hosts, argv, *allocation.gpus, *PROBE_OPTIONS), environ


def _ask(hosts: Sequence[str], order: Mapping[str, Any]) -> tuple[list[dict[str, Any]], str]:
    argv, environ = command(hosts, order, os.environ)
    try:
        process = subprocess.Popen(
            argv,
            env=environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
        )
    except OSError as error:
        return [], f"srun cannot be started: {error.strerror}"
    try:
        out, words = process.communicate(timeout=SECONDS)
    except subprocess.TimeoutExpired:
        process.terminate()  # srun hands it on to its tasks; Slurm ends the step after a minute in any case
        try:
            out, words = process.communicate(timeout=5)
        except subprocess.TimeoutExpired:
            process.kill()
            out, words = process.communicate()
    return answers_in(out), words


def answers_in(text: str) -> list[dict[str, Any]]:
    """The answers of the hosts, whose parts come in order, but for those of other hosts in between. Pure."""
    texts: dict[str, str] = {}
    for line in text.splitlines():
        with contextlib.suppress(ValueError):
            value = json.loads(line)
            if isinstance(value, dict) and {"host", "part"} <= value.keys():
                texts[value["host"]] = texts.get(value["host"], "") + value["part"]
    found = []
    for whole in texts.values():
        with contextlib.suppress(ValueError):  # its end has not come
            found.append(json.loads(whole))
    return found


def faults_of(hosts: Sequence[str], answers: Sequence[Mapping[str, Any]], words: str) -> list[Fault]:
    """Put together what the hosts have answered, in the order of `hosts`. `words` are srun's own. Pure."""
    by_host = {str(answer["host"]): answer for answer in answers}
    clocks = clock_faults(hosts, {host: answer["ahead"] for host, answer in by_host.items() if "ahead" in answer})
    found: list[Fault] = []
    for host in hosts:
        answer = by_host.get(host)
        if answer is None:
            found.append((host, f"no answer{_srun_words(words, host)}"))
            continue
        found += [(host, str(fault)) for fault in answer["faults"]]
        if answer["version"] != __version__:
            found.append((host, f"slurm-ft there is {answer['version']}, and here {__version__}"))
        if host in clocks:
            found.append((host, clocks[host]))
    return found


def _srun_words(words: str, host: str) -> str:
    lines = [line.strip() for line in words.splitlines() if line.strip() and NOISE not in line]
    about = [line for line in lines if host in line] or [line for line in lines if "error" in line] or lines
    return f": {about[-1]}" if about else ""


SLINGSHOT_SECONDS = 30.0
WRITE = "write #SBATCH --network=job_vni,single_node_vni, or the site's word for a VNI of the whole job"


def on_slingshot(environ: Mapping[str, str], root: Path = Path("/")) -> bool:
    """Has this host such a network, or do its settings speak of one?"""
    return (root / "sys/class/cxi").exists() or any(name.startswith(("SLINGSHOT_", "FI_CXI_")) for name in environ)


def fault(found: Mapping[str, str]) -> str:
    """Why steps that were given these VNIs do not reach each other, or ''. Pure.

    With HPE's switch plugin each step has a VNI of its own, a number without which the fabric carries nothing. Replicas
    are steps, so they need the VNI of the whole job, which a job has if it asks for it.
    """
    lists = [set(text.split(",")) - {""} for text in found.values()]
    if not any(lists) or set.intersection(*lists):
        return ""
    said = ", ".join(f"{host}: {text or 'none'}" for host, text in found.items())
    return f"two steps of this job share no VNI of Slingshot ({said}), so replicas do not reach each other: {WRITE}"


def vni_fault(allocation: Allocation, hosts: Sequence[str]) -> str:
    """Start one step on each of two hosts, and compare their VNIs. '' where Slurm names none."""
    environ = step_environment(os.environ, "")
    steps = {
        host: subprocess.Popen(
            srun_argv(allocation, "sft-check-vni", [host], ["/bin/sh", "-c", f'echo "${{{VNIS}}}"'], *PROBE_OPTIONS),
            env=environ, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True,
        )
        for host in hosts[:2]
    }  # fmt: skip
    found = {}
    for host, step in steps.items():
        try:
            found[host] = step.communicate(timeout=SLINGSHOT_SECONDS)[0].strip()
        except subprocess.TimeoutExpired:
            step.terminate()
            step.communicate()
            return f"a step on {host} did not begin within {SLINGSHOT_SECONDS:.0f} s"
    return fault(found)


if __name__ == "__main__":
    main()

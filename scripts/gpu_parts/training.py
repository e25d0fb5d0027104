"""What ranks do with a GPU: keep their state there, come from a fork, give it to a peer, train; and the host's check.

Without a GPU that torch can use, each runs on the CPU and says so: a mistake of its own is found in any case.
"""

from __future__ import annotations

import asyncio
import hashlib
import importlib.util
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import types
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from gpu_parts.common import MIB, Children, Needs, ensure, part, rate

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
CPU = "torch sees no GPU; on the CPU"
STEPS, KILLED_AT = 400, 20


def torch_device() -> str:
    """`cuda` (so torch names AMD's too) or `cpu`. Asked in another process: ours is to touch no GPU."""
    if importlib.util.find_spec("torch") is None:
        raise Needs("torch is not installed", "torch")
    code = "import torch; print(torch.cuda.device_count())"
    count = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True).stdout
    return "cuda" if int(count) else "cpu"


def seen(device: str, words: str) -> str:
    if device == "cpu":
        raise Needs(f"{CPU}: {words}")
    return words


def environment(**more: str) -> dict[str, str]:
    """That of a program which imports slurm-ft from this tree."""
    path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
    return {**os.environ, "PYTHONPATH": path, **more}


# --- the keeper ----------------------------------------------------------------------------------------------------


@contextmanager
def started(*argv: str, **variables: str) -> Iterator[subprocess.Popen[str]]:
    """A Python program, killed at the end."""
    environ = environment(**variables)
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, *argv], env=environ, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def lines(process: subprocess.Popen[str]) -> Iterator[list[str]]:
    """The words of each line that it prints. Raises AssertionError when it fails."""
    assert process.stdout is not None and process.stderr is not None
    for line in process.stdout:
        yield line.split()
    if process.wait() > 0:
        raise AssertionError(process.stderr.read().strip().rpartition("\n")[2])


@part
def state_of_a_killed_rank(name: str, size: int) -> str:
    """The keeper holds live memory of the GPU: a rank that is killed goes on at the very step, and ends with the same
    weights as one that was left alone."""
    from slurm_ft.keeper.address import socket_path

    device = torch_device()
    rank = partial(started, str(HERE / "kept_rank.py"), str(STEPS), device, RANK="0", WORLD_SIZE="1")
    with tempfile.TemporaryDirectory() as folder:
        path = socket_path(folder, "here")
        kept = {"SLURM_FT_KEEPER": str(path), "SLURM_FT_KEEPER_MODE": "live"}
        with started("-m", "slurm_ft.keeper.server", "--run-dir", folder, "--host", "here"):
            while not path.exists():
                time.sleep(0.01)
            with rank(**kept) as first:
                reached = next(int(words[1]) for words in lines(first) if words == ["step", str(KILLED_AT)])
                first.send_signal(signal.SIGKILL)
                first.wait()
            begun = time.perf_counter()
            with rank(**kept) as second:
                told = list(lines(second))
            took = time.perf_counter() - begun
        with rank() as alone:
            expected = list(lines(alone))[-1]
    source, step, *why = told[0][1:]
    ensure(source == "live", f"the killed rank's state is not found: {source} {' '.join(why)}")
    ensure(reached <= int(step) < STEPS, f"killed after step {reached}, it goes on from step {step}")
    ensure(told[-1] == expected, "it ends with other weights than a rank that was left alone")
    return seen(device, f"killed at step {step} and went on from there, the same to the last bit; {took:.1f} s")


# --- ranks from a fork ---------------------------------------------------------------------------------------------


async def fork_ranks(folder: Path, device: str) -> str:
    """A rank that uses the GPU, another one beside it, and a third in the place of the first, which is killed."""
    from slurm_ft.agent.zygote_client import ZygoteClient, ZygoteSpec

    pids: dict[int, int] = {}
    ends: dict[int, int] = {}
    changed = asyncio.Event()

    def told(of: dict[int, int], rank: int, value: int, *_: float) -> None:
        of[rank] = value
        changed.set()

    async def until(true: Any) -> None:
        while not true():
            changed.clear()
            with_timeout = asyncio.wait_for(changed.wait(), 0.1)
            try:
                await with_timeout
            except TimeoutError:
                continue

    def log(rank: int) -> Path:
        return folder / f"{rank}.log"

    command = [sys.executable, str(HERE / "forked_rank.py"), device]
    environ = environment(WORLD_SIZE="1")
    preloads = [ZygoteSpec([*command, *more], ["torch"], environ) for more in (["stay"], [])]
    forkers = [ZygoteClient(each, partial(told, pids), partial(told, ends), lambda: None) for each in preloads]
    cpus = sorted(os.sched_getaffinity(0))
    try:
        staying, ending = forkers
        staying.fork(0, {**environ, "RANK": "0"}, str(log(0)), cpus)
        await until(lambda: 0 in ends or (log(0).exists() and "computed" in log(0).read_text()))
        ensure(0 not in ends, f"a forked rank ends with {ends.get(0)}: {last_line(log(0))}")
        begun = time.perf_counter()
        ending.fork(1, {**environ, "RANK": "1"}, str(log(1)), cpus)
        await until(lambda: 1 in ends)
        ensure(ends[1] == 0, f"one beside another ends with {ends[1]}: {last_line(log(1))}")
        took = time.perf_counter() - begun
        os.kill(pids[0], signal.SIGKILL)
        await until(lambda: 0 in ends)
        ending.fork(2, {**environ, "RANK": "2"}, str(log(2)), cpus)
        await until(lambda: 2 in ends)
        ensure(ends[2] == 0, f"one after a killed one ends with {ends[2]}: {last_line(log(2))}")
    finally:
        for forker in forkers:
            forker.close()
    return f"beside another and after a killed one; {took:.2f} s from the fork to the end"


def last_line(log: Path) -> str:
    return log.read_text(errors="replace").strip().rpartition("\n")[2] if log.exists() else "it has written nothing"


@part
def forked_ranks(name: str, size: int) -> str:
    """Ranks that are forked from a process which has imported torch, as after a repair."""
    device = torch_device()
    with tempfile.TemporaryDirectory() as folder:
        return seen(device, asyncio.run(fork_ranks(Path(folder), device)))


# --- a peer's state ------------------------------------------------------------------------------------------------


def stand_in() -> None:
    """Where torchft or xxhash are not installed, what the transport takes from them."""
    if importlib.util.find_spec("torchft") is None:
        for module in ("torchft", "torchft.checkpointing", "torchft.checkpointing.transport"):
            sys.modules[module] = types.ModuleType(module)
        base = types.new_class("CheckpointTransport", (), {}, lambda names: names.update(__class_getitem__=classmethod(
            lambda owner, _: owner)))  # fmt: skip
        sys.modules["torchft.checkpointing.transport"].CheckpointTransport = base  # type: ignore[attr-defined]
    if importlib.util.find_spec("xxhash") is None:
        sys.modules["xxhash"] = types.ModuleType("xxhash")
        digest = partial(hashlib.blake2b, digest_size=16)
        sys.modules["xxhash"].xxh3_128 = digest  # type: ignore[attr-defined]


def serve_or_fetch(rank: int, pipe: Connection, device: str, size: int) -> None:
    """Rank 0 gives its state to rank 1, which has another one and gets it in place."""
    import torch

    stand_in()
    from slurm_ft.train.transport import PeerTransport

    dice = torch.Generator().manual_seed(rank)
    state = {"weights": torch.randn(size // 4, generator=dice).to(device), "step": 7 if rank == 0 else 0}
    limit = timedelta(seconds=60)
    transport = PeerTransport(limit, host="127.0.0.1", key=b"k" * 32, into=lambda: state)
    if rank == 0:
        transport.send_checkpoint([1], 7, state, limit)
        pipe.send(transport.metadata())
        pipe.poll(None)
    donor = pipe.recv()
    begun = time.perf_counter()
    got = transport.recv_checkpoint(0, donor, 7, limit)
    took = time.perf_counter() - begun
    expected = torch.randn(size // 4, generator=torch.Generator().manual_seed(0))
    ensure(got["step"] == 7 and torch.equal(got["weights"].cpu(), expected), "another state has arrived")
    ensure(got["weights"].data_ptr() == state["weights"].data_ptr(), "it was not written in place")
    pipe.send(took)


@part
def transport_of_a_state(name: str, size: int) -> str:
    """From the GPU of one process to that of another, as when a restarted replica heals."""
    device = torch_device()
    with Children(2, serve_or_fetch, (device, size)) as peers:
        peers.pipes[1].send(peers.hear(0))
        took = peers.hear(1)
    return seen(device, f"{size // MIB} MiB, {rate(size, took)}")


# --- a training ----------------------------------------------------------------------------------------------------


CLI = "from slurm_ft.cli import main; main()"
PACKAGES = ("torchtitan", "torchft", "zmq", "click", "jinja2")


@part
def titan_with_a_kill(name: str, size: int) -> str:
    """Two replicas with a GPU each train together by torchtitan; one is killed, heals from the other, and both end."""
    if missing := [package for package in PACKAGES if importlib.util.find_spec(package) is None]:
        raise Needs(f"not installed: {', '.join(missing)}", missing[0])
    import torch

    device = "cuda" if torch.cuda.device_count() > 1 else "cpu"
    with tempfile.TemporaryDirectory() as folder:
        run = f"{folder}/run"
        options = ["--steps", "60", "--sync-steps", "5"]
        # Both replicas are on this host, and each is to see a GPU of its own.
        own = '"$REPLICA_GROUP_ID"' if device == "cuda" else '""'
        words = f'CUDA_VISIBLE_DEVICES={own} exec "$0" "$SLURM_FT_BOOTSTRAP" -m slurm_ft.train.titan "$@"'
        command = ["sh", "-c", words, sys.executable, *options]
        submit = ["submit", "--cluster", "local", "--replicas", "2", "--run-dir", run, "--", *command]
        with started("-c", CLI, *submit) as process:
            events = Path(run) / "events.jsonl"
            while process.poll() is None and not (events.exists() and '"event":"commit"' in events.read_text()):
                time.sleep(0.1)
            slurm_ft("inject", run, "--replica", "1", "--kind", "kill")
            _, errors = process.communicate()
        ensure(process.returncode == 0, f"the run ended with {process.returncode}: {errors.strip()[-300:]}")
        report = json.loads(slurm_ft("report", run, "--json"))
    (incident,) = report["incidents"]
    ensure(incident["outcome"] == "healed", f"the killed replica was {incident['outcome']}")
    found = f"healed after {incident['stages'].get('committed', 0):.1f} s, {report['steps']['committed']} steps"
    if device == "cpu":
        raise Needs(f"torch sees no two GPUs; on the CPU: {found}")
    return found


def slurm_ft(*arguments: str) -> str:
    command = [sys.executable, "-c", CLI, *arguments]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=60)
    ensure(done.returncode == 0, f"slurm-ft {arguments[0]}: {done.stderr.strip()[-300:]}")
    return done.stdout


# --- the check of a host -------------------------------------------------------------------------------------------


@part
def health_check(name: str, size: int) -> str:
    """`slurm-ft check --collectives`: all GPUs compute rightly, and none is slower than the others."""
    from slurm_ft.health.checks import COLLECTIVES, select_checks
    from slurm_ft.health.node import NodeRequirements
    from slurm_ft.health.runner import run_checks

    faults = run_checks(
        select_checks(NodeRequirements(gpus=None if name == "host" else 1), frozenset({COLLECTIVES})), 60.0
    )
    ensure(not faults, "; ".join(faults))
    if name == "host":
        raise Needs("there is no GPU to check")
    return "all GPUs add up rightly and equally fast"

"""Checks ranks on a GPU: live keeper state, state transfer, `titan`, and the node's health check.

If torch has no usable GPU, each part runs on the CPU and reports that, which still tests the part itself.
"""

from __future__ import annotations

import hashlib
import importlib.util
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import types
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import cache, partial
from multiprocessing.connection import Connection
from pathlib import Path

from gpu_parts.common import MIB, Children, Needs, ensure, part, rate

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
CPU = "torch sees no GPU; on the CPU"
STEPS = 40
KILLED_AT = 20


@cache
def torch_device() -> str:
    """Returns `cuda` (also for AMD GPUs) or `cpu`. Uses a subprocess, so that this process initializes no GPU."""
    if importlib.util.find_spec("torch") is None:
        raise Needs("torch is not installed", "torch")
    code = "import torch; print(torch.cuda.device_count())"
    count = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True).stdout
    return "cuda" if int(count) else "cpu"


def require_gpu(device: str, details: str) -> str:
    if device == "cpu":
        raise Needs(f"{CPU}: {details}")
    return details


def environment(**more: str) -> dict[str, str]:
    """Returns an environment in which Python imports slurm-ft from this tree."""
    path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
    return {**os.environ, "PYTHONPATH": path, **more}


# --- the keeper ----------------------------------------------------------------------------------------------------


@contextmanager
def started(*argv: str, **variables: str) -> Iterator[subprocess.Popen[str]]:
    """Runs a Python program and kills it when the block exits."""
    environ = environment(**variables)
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, *argv], env=environ, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def lines(process: subprocess.Popen[str]) -> Iterator[list[str]]:
    """Yields the fields of each output line. Raises AssertionError if the process fails."""
    assert process.stdout is not None and process.stderr is not None
    for line in process.stdout:
        yield line.split()
    if process.wait() > 0:
        raise AssertionError(process.stderr.read().strip().rpartition("\n")[2])


@part
def state_of_a_killed_rank(name: str, size: int) -> str:
    """A killed rank resumes at the same step from live GPU memory, and ends with the same weights as an undisturbed
    rank."""
    from slurm_ft.keeper.address import socket_path

    device = torch_device()
    rank = partial(started, str(HERE / "kept_rank.py"), str(STEPS), device, RANK="0", WORLD_SIZE="1")
    with tempfile.TemporaryDirectory() as folder:
        path = socket_path(folder, "here")
        kept = {"SLURM_FT_KEEPER": str(path), "SLURM_FT_KEEPER_MODE": "live"}
        with started("-m", "slurm_ft.keeper.server", "--run-dir", folder, "--host", "here"):
            while not path.exists():
                time.sleep(0.01)
            with rank(str(KILLED_AT), **kept) as first:
                reached = next(int(fields[1]) for fields in lines(first) if fields == ["step", str(KILLED_AT)])
                first.send_signal(signal.SIGKILL)
                first.wait()
            start_time = time.perf_counter()
            with rank(**kept) as second:
                output = list(lines(second))
            took = time.perf_counter() - start_time
        with rank() as alone:
            expected = list(lines(alone))[-1]
    source, step, *why = output[0][1:]
    ensure(source == "live", f"the killed rank's state is not found: {source} {' '.join(why)}")
    ensure(reached <= int(step) < STEPS, f"killed after step {reached}, but resumed from step {step}")
    ensure(output[-1] == expected, "the final weights differ from those of an undisturbed rank")
    return require_gpu(device, f"killed at step {step} and resumed there with bitwise equal results; {took:.1f} s")


# --- a peer's state ------------------------------------------------------------------------------------------------


def stub_missing_modules() -> None:
    """Stubs what the transport imports from torchft and xxhash, if they are not installed."""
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
    """Rank 0 sends its state to rank 1, which receives it in place."""
    import torch

    stub_missing_modules()
    from slurm_ft.train.replicas.healing.transport import PeerTransport

    rng = torch.Generator().manual_seed(rank)
    state = {"weights": torch.randn(size // 4, generator=rng).to(device), "step": 7 if rank == 0 else 0}
    limit = timedelta(seconds=60)
    transport = PeerTransport(limit, host="127.0.0.1", key=b"k" * 32, into=lambda: state)
    if rank == 0:
        transport.send_checkpoint([1], 7, state, limit)
        pipe.send(transport.metadata())
        pipe.poll(None)
    donor = pipe.recv()
    start_time = time.perf_counter()
    received = transport.recv_checkpoint(0, donor, 7, limit)
    took = time.perf_counter() - start_time
    expected = torch.randn(size // 4, generator=torch.Generator().manual_seed(0))
    ensure(received["step"] == 7 and torch.equal(received["weights"].cpu(), expected), "the received state differs")
    ensure(received["weights"].data_ptr() == state["weights"].data_ptr(), "the state was not received in place")
    pipe.send(took)


@part
def transport_of_a_state(name: str, size: int) -> str:
    """Transfers a state between the GPU memory of two processes, as when a replica heals."""
    device = torch_device()
    with Children(2, serve_or_fetch, (device, size)) as peers:
        peers.pipes[1].send(peers.receive(0))
        took = peers.receive(1)
    return require_gpu(device, f"{size // MIB} MiB, {rate(size, took)}")


# --- a training ----------------------------------------------------------------------------------------------------


CLI = "from slurm_ft.cli import main; main()"
PACKAGES = ("torchtitan", "torchft", "zmq", "click", "jinja2")


@part
def titan_with_a_kill(name: str, size: int) -> str:
    """Two torchtitan replicas train with one GPU each. One is killed and heals from the other, and both finish."""
    if missing := [package for package in PACKAGES if importlib.util.find_spec(package) is None]:
        raise Needs(f"not installed: {', '.join(missing)}", missing[0])
    import torch

    device = "cuda" if torch.cuda.device_count() > 1 else "cpu"
    with tempfile.TemporaryDirectory() as folder:
        run = f"{folder}/run"
        # A stock config, because slurm-ft's own has CUDA graphs off.
        options = ["--config=llama3_8b_tiny", "--steps=16", "--sync-steps=2", "--metrics.log_freq=1"]
        # Both replicas run on this node, and each needs its own GPU.
        own = '"$REPLICA_GROUP_ID"' if device == "cuda" else '""'
        script = f'CUDA_VISIBLE_DEVICES={own} exec "$0" "$SLURM_FT_BOOTSTRAP" -m slurm_ft.train.titan "$@"'
        command = ["sh", "-c", script, sys.executable, *options]
        submit = ["submit", "--cluster", "local", "--replicas=2", "--min-replicas=2", "--run-dir", run, "--", *command]
        with started("-c", CLI, *submit) as process, canceled_on_error(run):
            events = Path(run) / "events.jsonl"
            while process.poll() is None and not (events.exists() and '"event":"commit"' in events.read_text()):
                time.sleep(0.1)
            slurm_ft("inject", run, "--replica", "1", "--kind", "kill")
            _, errors = process.communicate()
        ensure(process.returncode == 0, f"the run ended with {process.returncode}: {errors.strip()[-300:]}")
        report = json.loads(slurm_ft("report", run, "--json"))
        log = slurm_ft("logs", run, "0/0")
    norms = [float(norm) for norm in re.findall(r"grad_norm: +(\S+)", log)]
    ensure(norms and all(norm > 0 for norm in norms), f"some training steps had no gradient: {norms}")
    (incident,) = (incident for incident in report["incidents"] if incident["replica"] == 1)
    ensure(incident["outcome"] == "healed", f"the killed replica was {incident['outcome']}")
    details = f"healed after {incident['stages'].get('committed', 0):.1f} s, {report['steps']['committed']} steps"
    if device == "cpu":
        raise Needs(f"torch sees fewer than two GPUs; on the CPU: {details}")
    return details


@contextmanager
def canceled_on_error(run: str) -> Iterator[None]:
    """A run outlives the `submit` that started it, and would keep its GPUs."""
    try:
        yield
    except BaseException:
        with suppress(AssertionError):
            slurm_ft("cancel", run)
        raise


def slurm_ft(*arguments: str) -> str:
    command = [sys.executable, "-c", CLI, *arguments]
    result = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=60)
    ensure(result.returncode == 0, f"slurm-ft {arguments[0]}: {result.stderr.strip()[-300:]}")
    return result.stdout


# --- health check ---


@part
def health_check(name: str, size: int) -> str:
    """`slurm-ft check --collectives`: all GPUs compute correct results, and none is a straggler."""
    from slurm_ft.health.checks import COLLECTIVES, select_checks
    from slurm_ft.health.node import NodeRequirements
    from slurm_ft.health.runner import run_checks

    faults = run_checks(
        select_checks(NodeRequirements(gpus=None if name == "host" else 1), frozenset({COLLECTIVES})), 60.0
    )
    ensure(not faults, "; ".join(faults))
    if name == "host":
        raise Needs("there is no GPU to check")
    return "all GPUs compute correct sums at the same speed"

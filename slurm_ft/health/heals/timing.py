"""Times `PeerTransport` with each transport and choice of interfaces. All ranks of a node fetch at once.

Each node runs one rank per GPU, with a random key, and the receivers verify their data. The rate is the node's total:
the median of ROUNDS rounds, without the time to connect. A rank uses up to 1 GiB of its GPU, or 256 MiB without GPUs,
and at most a quarter of the free memory. Each setting has 60 s, or a longer `--timeout`.

The environment and the settings select interfaces as in a run. If their choice differs from the fastest interfaces,
both choices are timed, unless a `^` list in NCCL_SOCKET_IFNAME excludes the fastest. A setting that falls back to TCP,
damages data, crashes or hangs is reported as unavailable, with the reason.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from slurm_ft import env
from slurm_ft.health.heals.report import HealReport, Timing
from slurm_ft.health.isolation import Pair
from slurm_ft.health.pairs import end_step, pair_argv, parse_message
from slurm_ft.health.software import python_on_path
from slurm_ft.launch.base import JobAllocation
from slurm_ft.launch.slurm.srun_command import step_environment
from slurm_ft.node.rank_command import BOOTSTRAP
from slurm_ft.util import secrets

START_TIMEOUT = 120.0
"""Seconds. The first import of torch from a shared file system is slow."""
STEP_MINUTES = 10
MIN_BYTES = 4 << 10
MAX_GROWTH = 16
ROUND_SECONDS = 1.0
"""The state grows until its transfer takes about this long, so that a slow link takes no longer than a fast one."""
ROUNDS = 3
FIND_PACKAGES = "import importlib.util, sys; sys.exit(not all(map(importlib.util.find_spec, ['torch', 'torchft'])))"
TASK_ENDED = re.compile(r"srun: error: \S+: tasks? \d")
EXCEPTION = re.compile(r"[\w.]+Error: ")


def time_heals(allocation: JobAllocation, pair: Pair, environ: Mapping[str, str], timeout: float) -> HealReport:
    """Allows `timeout` seconds for each setting. Failures become part of the report."""
    python = next(filter(_has_torchft, (python_on_path(), sys.executable)), None)
    if python is None:
        return HealReport(problem=f"{python_on_path()} lacks torch or torchft (see `slurm-ft docs install`)")
    program = [python, BOOTSTRAP, "-m", "slurm_ft.health.heals.rank", "cuda" if allocation.gpus_per_host else "cpu"]
    argv = pair_argv(allocation, "sft-check-heal", pair, program, STEP_MINUTES)
    step = HealJobStep(argv, {**step_environment(environ, ""), "PYTHONSAFEPATH": "1"}, allocation.gpus_per_host or 1)
    configured = environ.get(env.STATE_TRANSPORT, "")
    fabric = configured if configured.startswith("fabric:") else "fabric"
    return asyncio.run(Timer(step, timeout).time_all(fabric))


def _has_torchft(python: str) -> bool:
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        return subprocess.run([python, "-c", FIND_PACKAGES], capture_output=True, timeout=START_TIMEOUT).returncode == 0
    return False


class _StepFailed(Exception):
    """A rank has reported an error, crashed or hung."""


class HealJobStep:
    """A job step with `ranks` ranks (rank.py) on each of two nodes.

    They are commanded through srun's standard input, which also keeps the key private.
    """

    def __init__(self, argv: Sequence[str], environ: Mapping[str, str], ranks: int) -> None:
        self.ranks = ranks
        self._argv = argv
        self._environ = {**environ, "LOCAL_WORLD_SIZE": str(ranks)}
        self._client: asyncio.subprocess.Process | None = None

    @property
    def is_running(self) -> bool:
        return self._client is not None

    async def start(self) -> None:
        try:
            self._client = await asyncio.create_subprocess_exec(
                *self._argv,
                env=self._environ,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
            )
        except OSError as error:
            raise _StepFailed(f"cannot start srun: {error.strerror}") from None

    async def call(self, method: str, **arguments: Any) -> list[dict[str, Any]]:
        """Calls a method of all ranks. Returns the responses of the donors, and then those of the receivers."""
        assert self._client and self._client.stdin and self._client.stdout
        self._client.stdin.write(json.dumps([method, arguments]).encode() + b"\n")
        responses = []
        exception = ""
        text = ""
        async for line in self._client.stdout:
            response = parse_message(line)
            if "error" in response:
                raise _StepFailed(f"{response['error']} (on {response['host']})")
            if response:
                responses.append(response)
                if len(responses) == 2 * self.ranks:
                    return sorted(responses, key=lambda item: item["task"])
                continue
            text = line.decode(errors="replace").strip()
            if EXCEPTION.match(text):
                exception = text
            if TASK_ENDED.match(text):
                break
        raise _StepFailed(exception or text or "the job step has ended without a result")

    async def end(self, has_finished: bool) -> None:
        if self._client and self._client.stdin:
            self._client.stdin.close()
            await end_step(self._client, has_finished)
        self._client = None


class Timer:
    def __init__(self, step: HealJobStep, timeout: float) -> None:
        self._step = step
        self._timeout = timeout
        self._max_bytes = MIN_BYTES

    async def time_all(self, fabric: str) -> HealReport:
        try:
            donor, *_, receiver = await self._start()
            default = Timing("tcp")
            timings = [default, *(Timing("tcp", name) for name in receiver["interfaces"]), Timing(fabric)]
            for timing in timings:
                await self._try(timing, default.cards)
            await self._step.end(has_finished=True)
            return HealReport(donor["host"], receiver["host"], self._step.ranks, receiver["device"], timings)
        except _StepFailed as error:
            return HealReport(problem=str(error))
        finally:
            await self._step.end(has_finished=False)

    async def _start(self) -> list[dict[str, Any]]:
        await self._step.start()
        try:
            async with asyncio.timeout(START_TIMEOUT):
                ranks = await self._step.call("describe")
        except TimeoutError:
            raise _StepFailed(f"the ranks did not start within {START_TIMEOUT:g} s") from None
        self._max_bytes = max(min(rank["limit"] for rank in ranks), MIN_BYTES)
        return ranks

    async def _try(self, timing: Timing, working_cards: list[str]) -> None:
        try:
            if not self._step.is_running:
                await self._start()
            async with asyncio.timeout(self._timeout):
                timing.rates = await self._measure(timing, working_cards)
        except (_StepFailed, TimeoutError) as error:
            timing.problem = str(error) or f"no result within {self._timeout:g} s"
            await self._step.end(has_finished=False)  # the next setting gets new ranks

    async def _measure(self, timing: Timing, working_cards: list[str]) -> list[float]:
        ranks = await self._step.call(
            "open",
            transport=timing.transport,
            interface=timing.interface,
            key=secrets.token_hex(32),
            working_cards=working_cards,
        )
        timing.provider = ranks[-1]["provider"]
        donors = [rank["address"] for rank in ranks[: self._step.ranks]]
        # Opening connections and libfabric is negligible in a real heal, but not with a state this small.
        setup = min([await self._round(timing, donors, MIN_BYTES) for _ in range(ROUNDS)])
        target = ROUND_SECONDS + min(4 * setup, 2 * ROUND_SECONDS)  # a long setup also varies more
        size = min(MAX_GROWTH * MIN_BYTES, self._max_bytes)
        rates: list[float] = []
        while len(rates) < ROUNDS:
            total = await self._round(timing, donors, size)
            seconds = max(total - setup, total / 4)  # in case this round had a quicker setup
            if seconds < target / 2 and size < self._max_bytes:
                size = min(int(size * min(target / seconds, MAX_GROWTH)), self._max_bytes)
                rates.clear()
            else:
                rates.append(size * self._step.ranks / seconds)
        await self._step.call("close")
        return rates

    async def _round(self, timing: Timing, donors: list[str], size: int) -> float:
        """Returns the seconds in which all receivers, which share a clock, have fetched `size` bytes each."""
        await self._step.call("prepare", size=size, seed=random.getrandbits(48))
        fetched = await self._step.call("fetch", donors=donors)
        verified = await self._step.call("verify")
        receivers = fetched[self._step.ranks :]
        if timing.transport == "tcp":
            timing.cards = sorted({card for rank in receivers for card in rank["cards"]})
            timing.failed_cards = sorted({card for rank in receivers for card in rank["failed_cards"]})
        elif any(rank["used_tcp"] for rank in receivers):
            reasons = (f"{rank['fallback']} (on {rank['host']})" for rank in fetched + verified if rank["fallback"])
            raise _StepFailed(next(reasons, "the transfer has fallen back to TCP"))
        return float(max(rank["ended"] for rank in receivers) - min(rank["began"] for rank in receivers))

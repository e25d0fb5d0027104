"""Tests the communication between pairs of a job's nodes (pair_task.py), for `check` and for the controller.

Each pair has a job step of its own, so that a node that hangs or is cut off affects no other pair.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
from collections.abc import Mapping, Sequence
from typing import Any

from slurm_ft.health.isolation import Measurement, Pair
from slurm_ft.launch.base import JobAllocation
from slurm_ft.launch.slurm.srun_command import INDEPENDENT_TASKS, helper_argv
from slurm_ft.slurm.rate_limit import SRUN_RPCS, RpcBudget
from slurm_ft.util.own_python import own_python

MAX_CONCURRENT_PAIRS = 64
EXIT_TIMEOUT = 2.0
"""Seconds for srun to exit, before each signal."""


class PairTester:
    """A pair has `timeout` seconds to start, and then as long again for its test.

    `responded` has the nodes on which a task has started.
    """

    def __init__(self, allocation: JobAllocation, environ: Mapping[str, str], timeout: float) -> None:
        self.responded: set[str] = set()
        self._allocation = allocation
        self._environ = environ
        self._timeout = timeout
        self._tasks = allocation.gpus_per_host or 1  # on each node
        self._budget = RpcBudget(allocation.rate_limit)

    async def measure(self, pairs: Sequence[Pair]) -> list[Measurement]:
        slots = asyncio.Semaphore(MAX_CONCURRENT_PAIRS)

        async def measure(pair: Pair) -> Measurement:
            async with slots:
                while not self._budget.has(SRUN_RPCS):  # a throttled srun would look like a hung node
                    await asyncio.sleep(self._budget.interval(SRUN_RPCS))
                self._budget.spend(SRUN_RPCS)
                return await self._measure(pair)

        return await asyncio.gather(*map(measure, pairs))

    def _argv(self, pair: Pair) -> list[str]:
        allocation = self._allocation
        medium = "gpu" if allocation.gpus_per_host else "tcp"
        argv = [*own_python(), "-m", "slurm_ft.health.pair_task", medium, f"{2 * self._timeout:g}"]
        minutes = math.ceil(2 * self._timeout / 60)  # ends the job step even if this process dies
        return pair_argv(allocation, "sft-check-pair", pair, argv, minutes)

    async def _measure(self, pair: Pair) -> Measurement:
        try:
            client = await asyncio.create_subprocess_exec(
                *self._argv(pair),
                env=dict(self._environ),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
            )
        except OSError as error:
            return Measurement(f"cannot start srun: {error.strerror}", has_run=False)
        measurement = Measurement("interrupted")
        try:
            measurement = await self._collect(client)
        finally:
            await end_step(client, has_finished=not measurement.error)
        return measurement

    async def _collect(self, client: asyncio.subprocess.Process) -> Measurement:
        """Forwards the invitations, and returns at the first error or once all tasks have reported."""
        assert client.stdin is not None and client.stdout is not None
        results: list[dict[str, Any]] = []
        finished = [0] * self._tasks  # by GPU, the number of its two tasks that have reported
        has_started = False
        srun_error: str | None = None
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._timeout
        while len(results) < 2 * self._tasks:
            try:
                async with asyncio.timeout(deadline - loop.time()):
                    line = await client.stdout.readline()
            except TimeoutError:
                return self._timed_out(finished, has_started)
            if not line:
                return Measurement(srun_error or "the test ended without a result", has_run=False)
            message = parse_message(line)
            if message:
                self.responded.add(message["host"])
            if "error" in message:
                where = f", GPU {message['gpu']}" if self._allocation.gpus_per_host else ""
                return Measurement(f"{message['error']} (on {message['host']}{where})", has_run=has_started)
            if "seconds" in message:
                results.append(message)
                finished[message["gpu"]] += 1
            elif "invitation" in message:
                client.stdin.write(line)
                if not has_started:
                    has_started = True
                    deadline = loop.time() + self._timeout
            elif line.startswith(b"srun: error: ") and srun_error is None:
                srun_error = line.decode(errors="replace").strip()
        by_gpu = [[result["seconds"] for result in results if result["gpu"] == gpu] for gpu in range(self._tasks)]
        return Measurement(seconds=tuple(map(max, by_gpu)))

    def _timed_out(self, finished: Sequence[int], has_started: bool) -> Measurement:
        """Describes a timeout, and names the GPUs that hang unless all do."""
        hung = [gpu for gpu, count in enumerate(finished) if count < 2]
        where = f" on GPU {', '.join(map(str, hung))}" if len(hung) < self._tasks else ""
        verb = "end" if has_started else "start"
        return Measurement(f"the test did not {verb}{where} within {self._timeout:g} s", has_run=has_started)


def pair_argv(allocation: JobAllocation, name: str, pair: Pair, argv: Sequence[str], minutes: int) -> list[str]:
    """Returns the srun command for one task per GPU on both nodes. All tasks receive its standard input."""
    tasks = allocation.gpus_per_host or 1
    options = [*allocation.gpus, f"--ntasks={2 * tasks}", f"--ntasks-per-node={tasks}"]
    options += ["--distribution=block", "--input=all", f"--time={minutes}", *INDEPENDENT_TASKS]
    cpus = allocation.cpus_per_host // tasks
    if cpus == 0:
        options.append("--overcommit")
    return helper_argv(allocation, name, pair, argv, *options, cpus=max(cpus, 1))


def parse_message(line: bytes) -> dict[str, Any]:
    """Returns a task's message, or {} for the output of srun or of a library."""
    with contextlib.suppress(ValueError):
        message = json.loads(line)
        if isinstance(message, dict) and {"host", "gpu"} <= message.keys():
            return message
    return {}


async def end_step(client: asyncio.subprocess.Process, has_finished: bool) -> None:
    """Ends a pair's srun: waits for it if its tasks have finished, then sends SIGTERM, and then SIGKILL.

    On SIGTERM, srun kills its tasks. It then waits for them, which takes long if their node is cut off.
    """
    has_exited = False
    try:
        has_exited = has_finished and await _exits_in_time(client)
    finally:  # also if this task is cancelled meanwhile
        if not has_exited:
            await _stop(client)


async def _stop(client: asyncio.subprocess.Process) -> None:
    for send_signal in (client.terminate, client.kill):
        with contextlib.suppress(ProcessLookupError):
            send_signal()
        if await _exits_in_time(client):
            return


async def _exits_in_time(client: asyncio.subprocess.Process) -> bool:
    # This also runs in a cancelled task, where asyncio.timeout raises CancelledError before Python 3.11.3.
    exiting = asyncio.ensure_future(client.communicate())
    try:
        done, _ = await asyncio.wait([exiting], timeout=EXIT_TIMEOUT)
    finally:
        exiting.cancel()
        await asyncio.wait([exiting])  # the next call must find the pipes without a reader
    return bool(done)

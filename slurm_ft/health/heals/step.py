"""Commands the ranks of a timed heal (rank.py) through srun's standard input, which also keeps the key private."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from slurm_ft.health.pairs import end_step, parse_message

TASK_ENDED = re.compile(r"srun: error: \S+: tasks? \d")
EXCEPTION = re.compile(r"[\w.]+Error: ")


class StepFailed(Exception):
    """A rank has reported an error, crashed or hung."""


class HealJobStep:
    """A job step with `ranks` ranks on each of two nodes."""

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
            raise StepFailed(f"cannot start srun: {error.strerror}") from None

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
                raise StepFailed(f"{response['error']} (on {response['host']})")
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
        raise StepFailed(exception or text or "the job step has ended without a result")

    async def end(self, has_finished: bool) -> None:
        if self._client and self._client.stdin:
            self._client.stdin.close()
            await end_step(self._client, has_finished)
        self._client = None

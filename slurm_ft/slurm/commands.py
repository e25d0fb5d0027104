"""Runs Slurm's command-line tools in a predictable environment."""

from __future__ import annotations

import dataclasses
import os
import re
import subprocess
from collections.abc import Callable, Mapping

from slurm_ft.slurm.views import Unreachable

Run = Callable[..., "subprocess.CompletedProcess[bytes]"]

TIMEOUT = 30.0
"""Timeout of one command in seconds. squeue gives up on an unreachable slurmctld after about 20 s."""

SLURMCTLD_UNREACHABLE = re.compile(
    r"[Uu]nable to contact slurm controller|Socket timed out|[Cc]onnection (refused|timed out)"
    r"|Communication connection failure|Zero Bytes were transmitted"
)
"""Matches the error of a command that could not reach slurmctld."""
SLURM_CONF_VARS = frozenset({"SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_JWT", "SLURM_SACK_KEY", "SLURM_SACK_JWKS"})
"""Variables that Slurm's commands need to find slurmctld (also on configless clusters) and to authenticate."""
_SLURM_VARIABLE = re.compile(r"(?:SLURM|SQUEUE|SCANCEL|SCONTROL|SACCT|SINFO|SBATCH|SRUN|SALLOC)_")


@dataclasses.dataclass(frozen=True)
class CommandResult:
    code: int
    out: str
    err: str

    @property
    def error_line(self) -> str:
        """The most useful output line for an error message: the fatal one, else the first error."""
        lines = [line.strip() for line in (self.err or self.out).splitlines() if line.strip()]
        for prefix in ("fatal: ", "error: ", ""):
            for line in lines:
                if prefix in line:
                    return line
        return f"exited with code {self.code} and no output"

    @property
    def invalid_job_id(self) -> bool:
        return "invalid job id" in self.err.lower()


@dataclasses.dataclass(frozen=True)
class Commands:
    """Runs Slurm commands. `run` has the signature of `subprocess.run`; `cluster` is passed as --clusters."""

    run: Run = subprocess.run
    cluster: str = ""
    environ: Mapping[str, str] = dataclasses.field(default_factory=lambda: os.environ)
    timeout: float = TIMEOUT

    def execute(
        self,
        program: str,
        *arguments: str,
        clustered: bool = True,
        extra: Mapping[str, str] | None = None,
        stdin: str = "",
    ) -> CommandResult | Unreachable:
        """Runs one command. Returns Unreachable if it cannot start or times out."""
        cluster = [f"--clusters={self.cluster}"] if clustered and self.cluster else []
        source = {"input": stdin.encode()} if stdin else {"stdin": subprocess.DEVNULL}
        try:
            process = self.run(
                [program, *cluster, *arguments],
                **source,
                capture_output=True,
                env={**command_environment(self.environ), **(extra or {})},
                timeout=self.timeout,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return Unreachable(f"{program} timed out after {self.timeout:g} s")
        except OSError as error:
            return Unreachable(f"{program} could not be run: {error.strerror or error}")
        return CommandResult(process.returncode, decode_output(process.stdout), decode_output(process.stderr))

    def output(self, program: str, *arguments: str) -> str | Unreachable:
        """Like `execute`, but returns only the standard output. A command that fails is Unreachable too."""
        result = self.execute(program, *arguments)
        if isinstance(result, Unreachable):
            return result
        return Unreachable(result.error_line) if result.code else result.out


def command_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns `environ` with the C locale and without variables that change what Slurm commands print or select."""
    inherited = {
        name: value for name, value in environ.items() if name in SLURM_CONF_VARS or not _SLURM_VARIABLE.match(name)
    }
    return inherited | {"LC_ALL": "C"}


def decode_output(text: bytes | None) -> str:
    """Decodes leniently, because job names may contain any bytes."""
    return (text or b"").decode("utf-8", "replace")

"""Commands."""

from __future__ import annotations

import dataclasses
import os
import re
import subprocess
from collections.abc import Callable, Mapping

from slurm_ft.slurm.views import Unreachable

Run = Callable[..., "subprocess.CompletedProcess[bytes]"]

TIMEOUT = 30.0
"""Seconds for one command. A squeue that cannot reach slurmctld gives up by itself after about 20."""

SLURMCTLD_UNREACHABLE = re.compile(
    r"[Uu]nable to contact slurm controller|Socket timed out|[Cc]onnection (refused|timed out)"
    r"|Communication connection failure|Zero Bytes were transmitted"
)
"""In the words of a command that has found no slurmctld."""
SLURM_CONF_VARS = frozenset({"SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_JWT", "SLURM_SACK_KEY", "SLURM_SACK_JWKS"})
"""By these every command of Slurm's finds it, also where no host has a file of its settings, and is let in."""
_STRAY = re.compile(r"(?:SLURM|SQUEUE|SCANCEL|SCONTROL|SACCT|SINFO|SBATCH|SRUN|SALLOC)_")


@dataclasses.dataclass(frozen=True)
class CommandAnswer:
    code: int
    out: str
    err: str

    @property
    def said(self) -> str:
        """The line that says best what went wrong, for a person: the fatal one, else the first error."""
        lines = [line.strip() for line in (self.err or self.out).splitlines() if line.strip()]
        for sign in ("fatal: ", "error: ", ""):
            for line in lines:
                if sign in line:
                    return line
        return f"exit code {self.code} and no words"

    @property
    def says_unknown(self) -> bool:
        return "invalid job id" in self.err.lower()


@dataclasses.dataclass(frozen=True)
class Commands:
    """Runs Slurm's commands. `run` is called as `subprocess.run` is; `cluster` goes to every command."""

    run: Run = subprocess.run
    cluster: str = ""
    environ: Mapping[str, str] = dataclasses.field(default_factory=lambda: os.environ)
    timeout: float = TIMEOUT

    def ask(
        self, program: str, *arguments: str, clustered: bool = True, extra: Mapping[str, str] | None = None
    ) -> CommandAnswer | Unreachable:
        """Run one command; what it did not live to say is Unreachable. Names may hold any bytes, so all is decoded."""
        cluster = [f"--clusters={self.cluster}"] if clustered and self.cluster else []
        try:
            done = self.run(
                [program, *cluster, *arguments],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                env={**command_environment(self.environ), **(extra or {})},
                timeout=self.timeout,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return Unreachable(f"{program} gave no answer in {self.timeout:g} s")
        except OSError as error:
            return Unreachable(f"{program} could not be run: {error.strerror or error}")
        return CommandAnswer(done.returncode, decode_output(done.stdout), decode_output(done.stderr))


def command_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Give the environment for Slurm's commands: a known locale, nothing that changes what they print or ask."""
    kept = {name: value for name, value in environ.items() if name in SLURM_CONF_VARS or not _STRAY.match(name)}
    return kept | {"LC_ALL": "C"}


def decode_output(text: bytes | None) -> str:
    return (text or b"").decode("utf-8", "replace")

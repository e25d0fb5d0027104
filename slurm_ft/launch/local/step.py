"""A local substitute for srun, with one agent per node name: `python -m slurm_ft.launch.local.step HOST... -- ARGV`.

Like srun, it logs an agent that fails, and kills all on SIGQUIT (see coupling.py). The agents die with this process,
and their ranks die with them. To start quickly, this file imports only the standard library.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import subprocess
import sys

_PR_SET_PDEATHSIG = 1


def main() -> int:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN would discard the agents' exit codes
    split = sys.argv.index("--")
    hosts = sys.argv[1:split]
    command = sys.argv[split + 1 :]
    libc = ctypes.CDLL(None)
    leader = os.getpid()

    def die_with_leader() -> None:
        libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != leader:
            os.kill(os.getpid(), signal.SIGKILL)

    agents = [subprocess.Popen([*command, f"--host={host}"], preexec_fn=die_with_leader) for host in hosts]

    running = {agent.pid: host for agent, host in zip(agents, hosts, strict=True)}

    def forward_signal(number: int, _: object) -> None:
        for pid in running:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL if number == signal.SIGQUIT else number)

    signal.signal(signal.SIGTERM, forward_signal)
    signal.signal(signal.SIGQUIT, forward_signal)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    highest_code = 0
    while running:
        pid, status = os.wait()
        if pid not in running:
            continue
        host = running.pop(pid)
        code = os.waitstatus_to_exitcode(status)
        code = 128 - code if code < 0 else code
        highest_code = max(highest_code, code)
        if code and running:
            with contextlib.suppress(OSError):
                os.write(2, f"the agent on {host} exited with code {code}\n".encode())
    return highest_code


if __name__ == "__main__":
    sys.exit(main())

"""The first process in a container: connects to the agent outside and execs the command that it receives.

    python3 -I -S entrypoint.py @SOCKET

A container runtime only has to start this file with the image's Python. The argv and the environment, which may hold
secrets, arrive over the socket. The command inherits the socket and uses it to detect the agent's exit. This file uses
only the standard library and old syntax, so that the agent can report a Python that is too old.
"""

import json
import os
import signal
import socket
import sys

MAX_PACKET_BYTES = 1 << 20


def collect_info() -> "dict[str, object]":
    """Returns this process's Python version, /dev/shm device (`shm`) and mount namespace (`files`)."""
    try:
        shm = os.stat("/dev/shm").st_dev
    except OSError:
        shm = 0
    return {"python": sys.version_info[:2], "shm": shm, "files": os.readlink("/proc/self/ns/mnt")}


def main() -> None:
    agent = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        agent.connect("\0" + sys.argv[1][1:])
    except OSError:
        sys.exit("slurm-ft: the container does not share the host's network")
    agent.send(json.dumps(collect_info()).encode())
    packet = agent.recv(MAX_PACKET_BYTES)
    if not packet:  # this was only a probe, or the agent rejected the container
        return
    request = json.loads(packet.decode())
    try:
        os.chdir(request["folder"])
    except OSError as error:
        sys.exit(f"slurm-ft: cannot change to `{request['folder']}` in the container: {error.strerror}")
    if request["deaf_to"]:  # the signal to ignore: Slurm's time limit warning
        signal.signal(request["deaf_to"], signal.SIG_IGN)
    environment = dict(request["inherited"])
    environment.update(os.environ)  # the image's variables
    environment.update(request["own"])
    agent.set_inheritable(True)
    argv = [str(agent.fileno()) if arg is None else arg for arg in request["argv"]]
    os.execvpe(argv[0], argv, environment)


if __name__ == "__main__":
    main()

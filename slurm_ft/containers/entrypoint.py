"""The first process in a container of ours: it calls the agent, which stays outside, and becomes what it is told to be.

    python3 -I -S entrypoint.py @SOCKET

So each runtime is asked for one thing alone, to start this file with the image's own Python, and whatever else a
process needs comes by the socket: its command line, its environment, which may hold secrets, and the socket itself,
by which it hears of the agent's end. Standard library alone, and written for old Pythons: that one is too old is the
agent's to say.
"""

import json
import os
import signal
import socket
import sys

MAX_PACKET_BYTES = 1 << 20


def collect_info() -> "dict[str, object]":
    """What tells whether ranks can run here: the Python, and which /dev/shm and whose files it sees."""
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
        sys.exit("slurm-ft: the container hides the host's network")
    agent.send(json.dumps(collect_info()).encode())
    packet = agent.recv(MAX_PACKET_BYTES)
    if not packet:  # we were only to be looked at, or are not fit
        return
    order = json.loads(packet.decode())
    try:
        os.chdir(order["folder"])
    except OSError as error:
        sys.exit(f"slurm-ft: the container has no folder `{order['folder']}`: {error.strerror}")
    if order["deaf_to"]:
        signal.signal(order["deaf_to"], signal.SIG_IGN)
    environment = dict(order["inherited"])
    environment.update(os.environ)  # the image's own
    environment.update(order["own"])
    agent.set_inheritable(True)
    argv = [str(agent.fileno()) if word is None else word for word in order["argv"]]
    os.execvpe(argv[0], argv, environment)


if __name__ == "__main__":
    main()

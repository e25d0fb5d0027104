"""Pretended agents, all in one process: `python agents.py RUN`. They speak to the controller as real ones do,
and train a step each second. Words on stdin are answered by a line of JSON: `fail` kills a rank and times its repair,
`count` says how many train and how many were heard, and `forget` begins that count anew.
"""

from __future__ import annotations

import heapq
import json
import os
import random
import select
import sys
import time
from typing import Any

import zmq

from slurm_ft.agent.aggregator import ReportAggregator
from slurm_ft.agent.outbox import Outbox
from slurm_ft.channel import Keys, agent_socket
from slurm_ft.core.timeouts import until_heartbeat
from slurm_ft.paths import RunPaths
from slurm_ft.processes import raise_open_file_limit
from slurm_ft.protocol import VERSION
from slurm_ft.train.weights import SUMS

STEP = 1.0
"""Seconds between two commits of a replica."""
IMPATIENT = 0.1
"""Seconds between two looks of an agent that the controller does not know yet."""
TOKENS = 8192
RANKS = 8
"""On each host."""
COMPARED = 4
"""Steps from one look at the weights to the next: what one costs a GPU allows it."""
WEIGHTS = {"size": 10**9, "whole": False, "eps": 2**-7, "norm": 100 / 3}
SHARES = {"work": 0.7, "runs": 0.8}
"""Of the time, at least, that a rank tells of its pace."""
MOST = 1 << 14
"""Agents."""


class Agent:
    """One host of a replica whose training goes well."""

    def __init__(self, socket: Any, replica: int, step: int) -> None:
        self._socket, self._replica, self._step = socket, replica, step
        self._welcomes = socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED)
        self._every, self.due, self._next_step = 1.0, 0.0, 0.0
        self._outbox = Outbox(self._send)
        self._aggregator = ReportAggregator(0, self._tell)
        self._waiting: list[bytes] = []
        self._trained = 0
        self._link = f"10.0.{replica // 256}.{replica % 256}>10.0.{(replica + 1) // 256}.{(replica + 1) % 256}"
        self.attempt = 0
        self.trains = self.welcome = False
        self.hello()

    def _send(self, message: dict) -> None:
        self._waiting.append(json.dumps({"v": VERSION, **message}).encode())

    def flush(self) -> None:
        """Send what there is to say, as one."""
        if self._waiting:
            self._socket.send_multipart(self._waiting)
            self._waiting.clear()

    def _tell(self, message: dict) -> None:
        (self._send if message["type"] == "progress" else self._outbox.send)(message)

    def hello(self) -> None:
        about = {"replica": self._replica, "step": self._step, "index": 0, "host": f"node{self._replica:05d}"}
        more = {"address": "127.0.0.1", "port": 20_000, "step_id": "", "agent_pid": os.getpid(), "gpus": []}
        first = self._outbox.first
        self._send({"type": "hello", **about, **more, "attempt": self.attempt, "meet": ["", 0], "first": first})
        self.flush()

    def live(self) -> None:
        """Train on, and have something to say when it is time. A controller that has let us in is called at once."""
        now = time.monotonic()
        if self.trains and now >= self._next_step:
            self._next_step = max(self._next_step + STEP, now)
            self.commit()
        let_in = self._welcomes.poll(0) and self._welcomes.recv_multipart()
        if time.monotonic() < self.due and not let_in:
            return
        self.due = time.monotonic() + until_heartbeat(time.time(), self._every, self._replica)
        self._tell_pace()
        self._aggregator.flush()
        self._outbox.flush()
        told = {"attempt": self.attempt, "told": self._outbox.last, "epoch": 1, "ranks": RANKS if self.trains else 0}
        self._send({"type": "alive", **told, "warned": False, **self._aggregator.heartbeat_fields()})

    def commit(self) -> None:
        """A step of all ranks, of which one speaks for the others. Their weights are compared now and then."""
        self._trained += 1
        step, at = {"step": self._trained}, {"m": time.monotonic()}
        told = {"loss": 2.0 + random.random(), "tokens": self._trained * TOKENS}
        self._aggregator.handle_packet(0, {"type": "commit", **step, "committed": True, "quorum_id": 1, **at})
        self._aggregator.handle_packet(0, {"type": "progress", **step, **told, **at})
        if self._trained % COMPARED in (0, 1):
            for rank in range(RANKS):
                look = {**WEIGHTS, "sums": [rank + 1 / 3] * SUMS}
                self._aggregator.handle_packet(rank, {"type": "weights", **step, "quorum_id": 1, **look, **at})

    def _tell_pace(self) -> None:
        links = {self._link: round(random.uniform(0.2, 0.3), 4)}
        for rank in range(RANKS):
            shares = {name: round(random.uniform(least, 1.0), 4) for name, least in SHARES.items()}
            self._aggregator.handle_packet(rank, {"type": "pace", "m": time.monotonic(), **shares, "links": links})

    def fail(self) -> None:
        self.trains = False
        about = {
            "attempt": self.attempt,
            "rank": 0,
            "host": f"node{self._replica:05d}",
            "code": -9,
            "signal": "SIGKILL",
        }
        what = {"what": "rank 0 was killed by SIGKILL", "age": 0.0, "log": "", "traceback": ""}
        self._tell({"type": "rank_failed", **about, **what})
        self.flush()

    def hear(self) -> None:
        """Take in what there is."""
        while True:
            try:
                message = json.loads(self._socket.recv(zmq.NOBLOCK))
            except zmq.Again:
                self.flush()
                return
            self._obey(message)

    def _obey(self, message: dict) -> None:
        match message["type"]:
            case "alive":
                self.welcome = True
                self._outbox.acknowledge(int(message.get("got", 0)))
            case "start" if message["attempt"] > self.attempt:
                self.attempt, self.trains, self._every = message["attempt"], True, message["every"]
                self.due = time.monotonic() + until_heartbeat(time.time(), self._every, self._replica)
                self._aggregator = ReportAggregator(self.attempt, self._tell, self._outbox.add_commits, self._every)
                at = {"m": time.monotonic()}
                name = f"replica_{self._replica}:{'0' * 36}"
                self._aggregator.handle_packet(0, {"type": "member", "id": name, "timeouts": {"timeout": 60.0}, **at})
                self._aggregator.handle_packet(0, {"type": "quorum", "quorum_id": 1, "step": self._trained, **at})
                self.commit()
            case "clear":
                self._tell({"type": "cleared", "attempt": message["attempt"], "index": 0, "port": 20_001})
            case "who":
                self.hello()
                self._outbox.resend()


class Agents:
    def __init__(self, root: str) -> None:
        self._paths = RunPaths(root)
        self._context = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, MOST)
        self._agents: dict[int, Agent] = {}
        self._due: list[tuple[float, int]] = []
        self._steps = os.open(self._paths.root / "steps", os.O_RDWR | os.O_NONBLOCK)
        self._words = b""

    def run(self) -> None:
        """Until stdin ends."""
        while True:
            pause = max(0.0, self._due[0][0] - time.monotonic()) if self._due else 1.0
            there, _, _ = select.select([self._steps, sys.stdin], [], [], pause)
            if self._steps in there:
                self._start_steps()
            if sys.stdin in there:
                word = sys.stdin.readline().strip()
                if not word:
                    return
                answer = {"fail": self._time_repair, "count": self._count, "forget": self._forget}[word]()
                print(json.dumps(answer), flush=True)
            self._live()

    def _start_steps(self) -> None:
        *lines, self._words = (self._words + os.read(self._steps, 1 << 16)).split(b"\n")
        for line in lines:
            replica, step = map(int, line.split())
            name = f"{replica}.0.{step}".encode()
            socket = agent_socket(self._context, Keys.load(self._paths), name, self._paths.endpoint.read_text())
            self._agents[replica] = Agent(socket, replica, step)
            heapq.heappush(self._due, (time.monotonic() + random.uniform(0, STEP), replica))

    def _live(self, most: int = MOST) -> None:
        """Have all live on whose time has come. They speak at once, as hosts do that are many."""
        now, spoken = time.monotonic(), list[Agent]()
        while self._due and self._due[0][0] <= now and len(spoken) < most:
            at, replica = heapq.heappop(self._due)
            agent = self._agents[replica]
            agent.hear()
            agent.live()
            spoken.append(agent)
            again = min(at + STEP, agent.due) if agent.welcome else at + IMPATIENT
            heapq.heappush(self._due, (max(again, now + 1e-6), replica))
        for agent in spoken:
            agent.flush()

    def _count(self) -> dict[str, int]:
        """How many train, and how many have had an answer of the controller."""
        found = self._agents.values()
        return {"train": sum(agent.trains for agent in found), "welcome": sum(agent.welcome for agent in found)}

    def _forget(self) -> dict[str, int]:
        """The controller is another one from now on."""
        for agent in self._agents.values():
            agent.hear()
            agent.welcome = False
        return self._count()

    def _time_repair(self) -> dict[str, float]:
        """Seconds from a rank's death to the order that starts it again."""
        agent = random.choice([agent for agent in self._agents.values() if agent.trains])
        began, attempt = time.monotonic(), agent.attempt
        agent.fail()
        while agent.attempt == attempt:
            agent.hear()
            self._live(1)  # the others share this process with it, and a host with nobody
            time.sleep(0.0005)
        return {"seconds": time.monotonic() - began}


if __name__ == "__main__":
    raise_open_file_limit(MOST)
    Agents(sys.argv[1]).run()

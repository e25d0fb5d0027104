"""`python agents.py RUN` simulates all agents in one process. They use the real protocol and commit one step per
second. Each command on stdin gets a line of JSON: `fail` fails a rank and times its restart, `count` counts the agents
that train and that the controller has replied to, and `forget` resets the latter count.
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
from slurm_ft.core.timeouts import until_heartbeat
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.runtime.monitors.weights import SUMS
from slurm_ft.util.processes import raise_open_file_limit
from slurm_ft.wire.channel import Keys, agent_socket
from slurm_ft.wire.protocol import VERSION

STEP = 1.0
"""Seconds between two commits of a replica."""
CONNECT_POLL = 0.1
"""Seconds between polls of an agent that has no reply from the controller yet."""
TOKENS = 8192
RANKS = 8
"""Ranks per node."""
COMPARE_INTERVAL = 4
"""Steps between weight comparisons, as the sampling cost on a GPU would allow."""
WEIGHTS = {"size": 10**9, "whole": False, "norm": 100 / 3}
SHARES = {"work": 0.7, "runs": 0.8}
"""Lower bounds of the time fractions in a rank's step time report."""
MAX_AGENTS = 1 << 14


class Agent:
    """The agent of a healthy single-node replica."""

    def __init__(self, socket: Any, replica: int, step: int) -> None:
        self._socket = socket
        self._replica = replica
        self._step = step
        self._handshakes = socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED)
        self._every = 1.0
        self.due = 0.0
        self._next_step = 0.0
        self._outbox = Outbox(self._send)
        self._aggregator = ReportAggregator(0, self._report, self._outbox.add_commits)
        self._waiting: list[bytes] = []
        self._trained = 0
        self._link = f"10.0.{replica // 256}.{replica % 256}>10.0.{(replica + 1) // 256}.{(replica + 1) % 256}"
        self.attempt = 0
        self.trains = self.welcome = False
        self.hello()

    def _send(self, message: dict) -> None:
        self._waiting.append(json.dumps({"v": VERSION, **message}).encode())

    def flush(self) -> None:
        """Sends the queued messages as one batch."""
        if self._waiting:
            self._socket.send_multipart(self._waiting)
            self._waiting.clear()

    def _report(self, message: dict) -> None:
        (self._send if message["type"] == "progress" else self._outbox.send)(message)

    def hello(self) -> None:
        identity = {"replica": self._replica, "step": self._step, "index": 0, "host": f"node{self._replica:05d}"}
        more = {"address": "127.0.0.1", "port": 20_000, "step_id": "", "agent_pid": os.getpid(), "gpus": []}
        first = self._outbox.first
        self._send({"type": "hello", **identity, **more, "attempt": self.attempt, "meet": ["", 0], "first": first})
        self.flush()

    def tick(self) -> None:
        """Commits and queues a heartbeat when due. After a new connection, the heartbeat is due at once."""
        now = time.monotonic()
        if self.trains and now >= self._next_step:
            self._next_step = max(self._next_step + STEP, now)
            self.commit()
        connected = self._handshakes.poll(0) and self._handshakes.recv_multipart()
        if time.monotonic() < self.due and not connected:
            return
        self.due = time.monotonic() + until_heartbeat(time.time(), self._every, self._replica)
        self._report_step_time()
        self._aggregator.flush()
        self._outbox.flush()
        fields = {"attempt": self.attempt, "told": self._outbox.last, "epoch": 1, "ranks": RANKS if self.trains else 0}
        self._send({"type": "alive", **fields, "warned": False, **self._aggregator.heartbeat_fields()})

    def commit(self) -> None:
        """Simulates one step. Rank 0 reports the commit, and all ranks report their weights periodically."""
        self._trained += 1
        step = {"step": self._trained}
        at = {"m": time.monotonic()}
        fields = {"loss": 2.0 + random.random(), "tokens": self._trained * TOKENS}
        self._aggregator.handle_packet(0, {"type": "commit", **step, "committed": True, "quorum_id": 1, **at})
        self._aggregator.handle_packet(0, {"type": "progress", **step, **fields, **at})
        if self._trained % COMPARE_INTERVAL in (0, 1):
            for rank in range(RANKS):
                sample = {**WEIGHTS, "sums": [rank + 1 / 3] * SUMS}
                self._aggregator.handle_packet(rank, {"type": "weights", **step, "quorum_id": 1, **sample, **at})

    def _report_step_time(self) -> None:
        links = {self._link: round(random.uniform(0.2, 0.3), 4)}
        for rank in range(RANKS):
            shares = {name: round(random.uniform(least, 1.0), 4) for name, least in SHARES.items()}
            self._aggregator.handle_packet(rank, {"type": "pace", "m": time.monotonic(), **shares, "links": links})

    def fail(self) -> None:
        self.trains = False
        identity = {
            "attempt": self.attempt,
            "rank": 0,
            "host": f"node{self._replica:05d}",
            "code": -9,
            "signal": "SIGKILL",
        }
        what = {"what": "rank 0 was killed by SIGKILL", "age": 0.0, "log": "", "traceback": ""}
        self._report({"type": "rank_failed", **identity, **what})
        self.flush()

    def receive(self) -> None:
        """Handles all pending messages."""
        while True:
            try:
                message = json.loads(self._socket.recv(zmq.NOBLOCK))
            except zmq.Again:
                self.flush()
                return
            self._handle(message)

    def _handle(self, message: dict) -> None:
        match message["type"]:
            case "alive":
                self.welcome = True
                self._outbox.acknowledge(int(message.get("got", 0)))
            case "start" if message["attempt"] > self.attempt:
                self.attempt = message["attempt"]
                self.trains = True
                self._every = message["every"]
                self.due = time.monotonic() + until_heartbeat(time.time(), self._every, self._replica)
                self._aggregator = ReportAggregator(self.attempt, self._report, self._outbox.add_commits, self._every)
                at = {"m": time.monotonic()}
                name = f"replica_{self._replica}:{'0' * 36}"
                self._aggregator.handle_packet(0, {"type": "member", "id": name, "timeouts": {"timeout": 60.0}, **at})
                self._aggregator.handle_packet(0, {"type": "quorum", "quorum_id": 1, "step": self._trained, **at})
                self.commit()
            case "clear":
                self._report({"type": "cleared", "attempt": message["attempt"], "index": 0, "port": 20_001})
            case "who":
                self.hello()
                self._outbox.resend()


class Agents:
    def __init__(self, root: str) -> None:
        self._paths = RunPaths(root)
        self._context = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, MAX_AGENTS)
        self._agents: dict[int, Agent] = {}
        self._due: list[tuple[float, int]] = []
        self._steps = os.open(self._paths.root / "steps", os.O_RDWR | os.O_NONBLOCK)
        self._buffer = b""

    def run(self) -> None:
        """Runs until stdin is closed."""
        while True:
            pause = max(0.0, self._due[0][0] - time.monotonic()) if self._due else 1.0
            readable, _, _ = select.select([self._steps, sys.stdin], [], [], pause)
            if self._steps in readable:
                self._start_steps()
            if sys.stdin in readable:
                command = sys.stdin.readline().strip()
                if not command:
                    return
                response = {"fail": self._time_restart, "count": self._count, "forget": self._forget}[command]()
                print(json.dumps(response), flush=True)
            self._tick()

    def _start_steps(self) -> None:
        *lines, self._buffer = (self._buffer + os.read(self._steps, 1 << 16)).split(b"\n")
        for line in lines:
            replica, step = map(int, line.split())
            name = f"{replica}.0.{step}".encode()
            socket = agent_socket(self._context, Keys.load(self._paths), name, self._paths.endpoint.read_text())
            self._agents[replica] = Agent(socket, replica, step)
            heapq.heappush(self._due, (time.monotonic() + random.uniform(0, STEP), replica))

    def _tick(self, limit: int = MAX_AGENTS) -> None:
        """Ticks the agents that are due, and sends their messages in a burst, as many nodes would."""
        now = time.monotonic()
        ticked = list[Agent]()
        while self._due and self._due[0][0] <= now and len(ticked) < limit:
            at, replica = heapq.heappop(self._due)
            agent = self._agents[replica]
            agent.receive()
            agent.tick()
            ticked.append(agent)
            next_due = min(at + STEP, agent.due) if agent.welcome else at + CONNECT_POLL
            heapq.heappush(self._due, (max(next_due, now + 1e-6), replica))
        for agent in ticked:
            agent.flush()

    def _count(self) -> dict[str, int]:
        """Counts the agents that train, and those that the controller has replied to."""
        agents = self._agents.values()
        return {"train": sum(agent.trains for agent in agents), "welcome": sum(agent.welcome for agent in agents)}

    def _forget(self) -> dict[str, int]:
        """Resets the reply count after a controller restart."""
        for agent in self._agents.values():
            agent.receive()
            agent.welcome = False
        return self._count()

    def _time_restart(self) -> dict[str, float]:
        """Returns the seconds from a rank's failure to its restart command."""
        agent = random.choice([agent for agent in self._agents.values() if agent.trains])
        start_time = time.monotonic()
        attempt = agent.attempt
        agent.fail()
        while agent.attempt == attempt:
            agent.receive()
            self._tick(1)  # one at a time: on real nodes, other agents would not delay this one
            time.sleep(0.0005)
        return {"seconds": time.monotonic() - start_time}


if __name__ == "__main__":
    raise_open_file_limit(MAX_AGENTS)
    Agents(sys.argv[1]).run()

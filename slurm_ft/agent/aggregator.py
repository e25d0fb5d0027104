"""What the controller gets to hear of all that the ranks of a host say.

Of an attempt that has trained for a while, what goes well waits for the next sign of life. So a host of a large run
says as much with eight ranks as with one, however short their steps are.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from statistics import median
from typing import Any, cast

from slurm_ft.core.commits import UNBATCHED_COMMITS, Commits
from slurm_ft.core.hangs import STEPLESS_PHASES, StepTimes
from slurm_ft.core.state import CHECKPOINT, TRAIN
from slurm_ft.protocol import (
    Commit,
    Packet,
    Phase,
    Progress,
    RankActivity,
    RankOrigin,
    Report,
    TorchftError,
    Weights,
)

Send = Callable[[Report | Progress], None]
HEARTBEATS_PER_WEIGHT_REPORT = 3
"""Signs of life of which one tells of weights, about."""


@dataclass
class _RankState:
    step: int | None = None
    loss: float | None = None
    tokens: int | None = None
    phase: str | None = None
    reported: bool = True
    at: float = 0.0  # when the step was reported (monotonic seconds)
    steps_since_commit: int = 0
    steps_voted_on: int = 0
    votes: int = 0
    again: bool = False
    optimizer_steps: int = 0
    pace: StepTimes | None = None

    def moved(self, now: float) -> None:
        if self.pace is None:
            self.pace = StepTimes(now)
        else:
            self.pace.moved(now)


@dataclass
class ReportAggregator:
    """The news of one attempt's ranks. Progress is kept and sent at most a few times a second, all else at once.

    A commit carries the rank's last progress, and how many training steps it covers: those are lost if it is not
    committed, unless the next one is `again`, on the same work. `join` takes the commits that need not be told one by
    one; then they also tell of a new quorum, and of the error for which a vote failed. A sign of life leaves `every` so
    many seconds. `first` is the first rank of the host.
    """

    attempt: int
    send: Send
    join: Callable[[Commits, int, int], None] | None = None
    every: float = 1.0
    first: int = 0
    waiting: set[int] = field(default_factory=set)
    """The ranks that have waited for a quorum for a while."""
    paces: dict[int, Packet] = field(default_factory=dict)
    """What each rank has told of its pace since the last sign of life."""
    _ranks: dict[int, _RankState] = field(default_factory=dict)
    _votes: int = 0
    _first_vote: float = 0.0
    _samples: int = 0
    _told_by_commits: bool = False
    _phase: str | None = None
    _error: TorchftError | None = None
    _looks: dict[tuple[int, int], dict[int, Packet]] = field(default_factory=dict)
    """What ranks have told of their weights, by quorum and step."""

    @property
    def joins(self) -> bool:
        """Do commits wait for the next sign of life?"""
        return self.join is not None and self._votes > UNBATCHED_COMMITS

    @property
    def settled(self) -> bool:
        """Has it trained for a while? Then progress waits for the next sign of life, too."""
        return self.joins or self._samples > UNBATCHED_COMMITS

    def handle_packet(self, rank: int, packet: Packet) -> None:
        """Take in one packet of a rank; its `m` is the sender's monotonic clock, the same as ours."""
        news = self._ranks.setdefault(rank, _RankState())
        kind = packet.get("type")
        (self.waiting.add if kind == "waits" else self.waiting.discard)(rank)
        common: RankOrigin = {
            "attempt": self.attempt,
            "rank": rank,
            "age": max(0.0, time.monotonic() - float(packet.get("m", 0))),
        }
        if kind == "progress":
            self._progress(news, packet, common)
        elif kind == "commit":
            self._commit(news, packet, common)
        elif kind == "torchft_error":
            self._torchft_error({"type": "torchft_error", **common, "error": packet.get("error")})
        elif kind == "quorum" and not (rank or self.joins):  # all ranks are in the same quorum
            self.send({"type": "quorum", **common, "quorum_id": packet.get("quorum_id"), "step": packet.get("step")})
        elif kind == "member":
            self.send({"type": "member", **common, "id": packet.get("id"), "timeouts": packet.get("timeouts")})
        elif kind == "stepped":
            world, loaded, saved = packet.get("world"), packet.get("loaded"), packet.get("saved")
            self.send({"type": "stepped", **common, "world": world, "loaded": loaded, "saved": saved})
        elif kind == "weights":
            self._weights(packet, common)
        elif kind == "optimizer_steps":
            news.optimizer_steps += int(packet["count"])
        elif kind == "again":
            news.again = True
        elif kind == "pace":
            self.paces[rank] = packet

    def _torchft_error(self, error: TorchftError) -> None:
        if self.joins:
            self._error = self._error or error
        else:
            self.send(error)

    def heartbeat_fields(self) -> RankActivity:
        """What a sign of life says of the ranks."""
        ranks = self._ranks.values()
        usual = next((news.pace.usual for news in ranks if news.pace), None)
        return {
            "waits": len(self.waiting),
            "pace": self._pace(),
            "optimizer_steps": max((news.optimizer_steps for news in ranks), default=0),
            "report_seconds": round(median(usual), 3) if usual else 0.0,
        }

    def _pace(self) -> Packet:
        """The newest words of all ranks here as one: of the host's slowest, and of each of its links."""
        told, links = list(self.paces.values()), dict[str, float]()
        self.paces.clear()
        for ends, share in (item for packet in told for item in packet.get("links", {}).items()):
            links[ends] = max(share, links.get(ends, 0.0))
        shares = {name: max(known) for name in ("work", "runs") if (known := [p[name] for p in told if name in p])}
        return {**shares, **({"links": links} if links else {})}

    def _weights(self, packet: Packet, common: RankOrigin) -> None:
        if self.join is None:  # a controller that began under an older installation takes a rank at a time
            self.send(cast(Weights, {**packet, **common}))
        elif int(packet["step"]) % self._compared == 0:
            looks = self._looks.setdefault((int(packet["quorum_id"]), int(packet["step"])), {})
            looks[common["rank"]] = _only(packet, "size", "whole", "eps", "norm", "sums")

    @property
    def _compared(self) -> int:
        """The weights of each so many-th step are told: in about one of SIGNS signs of life, and a power of two, as in
        train/weights.py, so that hosts which choose differently meet again and again."""
        if not self.joins:
            return 1
        steps = (
            HEARTBEATS_PER_WEIGHT_REPORT
            * self.every
            * self._votes
            / max(time.monotonic() - self._first_vote, self.every)
        )
        return 1 << (max(1, round(steps)) - 1).bit_length()

    def _progress(self, news: _RankState, packet: Packet, common: RankOrigin) -> None:
        phase = packet.get("phase")
        source = packet.get("source")
        if phase and source:
            news.phase = self._phase = str(phase)
            report: Phase = {
                "type": "phase",
                "phase": news.phase,
                "source": source,
                "source_step": packet.get("source_step"),
                **common,
            }
            if packet.get("donor"):
                report["donor"] = packet["donor"]
            news.again = False  # another's state has taken the place of that work
            self.send(report)
        elif phase:
            news.phase = str(phase)
            if self._host_is_in(news):
                self.send({"type": "phase", "phase": self._phase, **common, "rank": self.first})
        step = packet.get("step")
        if isinstance(step, int):
            if step != news.step:
                news.steps_since_commit += 1
                news.moved(time.monotonic() - common["age"])
            news.step, news.at = step, time.monotonic() - common["age"]
            news.reported = False
        for name in ("loss", "tokens"):
            if isinstance(packet.get(name), int | float):
                setattr(news, name, packet[name])
                news.reported = news.step is None  # without a step there is nothing to show it for

    def _host_is_in(self, newest: _RankState) -> bool:
        """Is the host in another phase, by the newest word of a rank? While one of its ranks does something in which no
        step ends, that is what the host does: a thousand of them say so once for each checkpoint."""
        standing = (news.phase for news in self._ranks.values() if news.phase in STEPLESS_PHASES)
        before, self._phase = self._phase, next(standing, newest.phase)
        return self._phase != before

    def _commit(self, news: _RankState, packet: Packet, common: RankOrigin) -> None:
        if not news.again:
            news.steps_voted_on = max(1, news.steps_since_commit)
        again, lost = news.again, news.steps_voted_on
        news.steps_since_commit, news.again = 0, False
        news.votes += 1
        if news.step is None:
            news.moved(time.monotonic() - common["age"])
        self._votes = max(self._votes, news.votes)
        self._first_vote = self._first_vote or time.monotonic()
        if news.phase == CHECKPOINT and packet.get("committed") is True:
            news.phase = TRAIN  # whether it says so or not, as the controller sees it
            self._host_is_in(news)
        if common["rank"]:  # every rank of a replica says the same
            return
        if self.joins and self.join and not again and isinstance(packet.get("step"), int):
            self.join(self._alone(news, packet, time.monotonic() - common["age"], lost), self.attempt, news.votes)
            return
        vote: Commit = {
            "type": "commit",
            **common,
            "step": packet.get("step"),
            "committed": packet.get("committed"),
            "quorum_id": packet.get("quorum_id"),
            "train_step": news.step,
            "loss": news.loss,
            "tokens": news.tokens,
            "lost": lost,
        }
        if again:
            vote["again"] = True
        self.send(vote)

    def _alone(self, news: _RankState, packet: Packet, at: float, lost: int) -> Commits:
        """One commit, to be joined with others. It tells the progress, too."""
        committed, step = packet.get("committed") is True, packet["step"]
        error = "" if committed or self._error is None else str(self._error["error"])
        self._error = None if error else self._error
        self._told_by_commits = True
        return Commits(
            first=step,
            last=step,
            began=at,
            ended=at,
            quorum_id=packet.get("quorum_id"),
            committed=committed,
            train=None if news.step is None else (news.step, news.step),
            lost=lost,
            loss=self._any("loss", news),
            tokens=news.tokens,
            error=error,
        )

    def _any(self, name: str, first: _RankState) -> Any:
        """What this rank says, or else another one: in a pipeline the last has the loss."""
        told = (getattr(news, name) for news in (first, *self._ranks.values()))
        return next((value for value in told if value is not None), None)

    def flush(self, last: bool = False) -> None:
        """Send what has come since the last call: an error that no vote has told of, progress where no commits tell it
        or this is the `last` word of a rank, and numbers of weights."""
        if self._error is not None:
            error, self._error = self._error, None
            self.send(error)
        news = [(rank, news) for rank, news in self._ranks.items() if not news.reported]
        if news and (last or not self._told_by_commits):
            self._samples += 1
            rank, newest = max(news, key=lambda item: (item[1].step, item[1].at))
            self.send(
                {
                    "type": "progress",
                    "attempt": self.attempt,
                    "rank": rank,
                    "age": time.monotonic() - newest.at,
                    "step": newest.step,
                    "loss": self._any("loss", newest),
                    "tokens": self._any("tokens", newest),
                }
            )
            for _, there in news:
                there.reported = True
        self._told_by_commits = False
        looks, self._looks = self._looks, {}
        for (quorum_id, step), ranks in looks.items():
            self.send(
                {"type": "weights", "attempt": self.attempt, "quorum_id": quorum_id, "step": step, "ranks": ranks}
            )


def _only(packet: Packet, *names: str) -> Packet:
    return {name: packet.get(name) for name in names}

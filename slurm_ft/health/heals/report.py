"""Chooses the fastest setting for heals from their timings, and formats the result."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from typing import Any

from slurm_ft.util.statistics import median

MIN_GAIN = 1.15
"""A setting is faster than the default only if its slowest round beats the default's fastest by this factor."""


@dataclass
class Timing:
    """One setting. It has either a node's bytes per second in each round, or a `problem`."""

    transport: str
    interface: str = ""
    provider: str = ""
    cards: list[str] = field(default_factory=list)
    failed_cards: list[str] = field(default_factory=list)
    rates: list[float] = field(default_factory=list)
    problem: str = ""

    @property
    def rate(self) -> float:
        return median(self.rates)

    @property
    def options(self) -> str:
        interface = f" --state-interface '{self.interface}'" if self.interface else ""
        transport = f"'{self.transport}'" if ";" in self.transport else self.transport
        return f"--state-transport {transport}{interface}"

    @property
    def result(self) -> str:
        route = f"libfabric's {self.provider}" if self.provider else ", ".join(self.cards)
        if self.problem:
            return f"unavailable over {route}: {self.problem}" if route else f"unavailable: {self.problem}"
        failed = f"; no connection over {', '.join(self.failed_cards)}" if self.failed_cards else ""
        return f"{self.rate / 1e9:.3g} GB/s over {route or 'the default route'}{failed}"


@dataclass
class HealReport:
    """The first of `timings` is the default. `problem` says why there are none."""

    donor: str = ""
    receiver: str = ""
    ranks: int = 0
    device: str = ""
    timings: list[Timing] = field(default_factory=list)
    problem: str = ""

    @property
    def fastest(self) -> Timing | None:
        working = [timing for timing in self.timings if timing.rates]
        if not working:
            return None
        default = self.timings[0]
        faster = [timing for timing in working if min(timing.rates) > MIN_GAIN * max(default.rates, default=0.0)]
        return max(faster, key=lambda timing: timing.rate, default=default)

    def lines(self) -> Iterator[str]:
        if self.problem:
            yield f"heals were not timed: {self.problem}"
            return
        ranks = "1 rank" if self.ranks == 1 else f"{self.ranks} ranks"
        memory = "GPU" if self.device == "cuda" else "host"
        yield f"a heal from {self.donor} to {self.receiver}, with {ranks} per node, in {memory} memory:"
        width = max(len(timing.options) for timing in self.timings)
        for timing in self.timings:
            yield f"  {timing.options:<{width}}  {timing.result}"
        if fastest := self.fastest:
            remark = " (the default; nothing else is clearly faster)" if fastest is self.timings[0] else ""
            yield f"for `slurm-ft submit` and `run`: {fastest.options}{remark}"
            yield f"for `slurm-ft plan`: --heal-rate {fastest.rate / 1e9:.3g}GB/s"

    def to_json(self) -> dict[str, Any]:
        """Returns the keys that `check --json` gains."""
        fastest = self.fastest
        advice = {"options": fastest and fastest.options, "heal_rate": fastest and fastest.rate}
        transport = {self.donor: f"to {self.receiver}: {fastest.result}"} if fastest else {}
        return {"heals": asdict(self) | advice, "transport": transport}

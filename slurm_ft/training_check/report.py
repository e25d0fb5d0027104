"""Formats the results of the check. Users paste them into public bug reports, so they hold no names or paths."""

from __future__ import annotations

import contextlib
import getpass
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import slurm_ft
from slurm_ft.observe.text import plural
from slurm_ft.training_check.parts import CheckSite
from slurm_ft.training_check.verdict import Result
from slurm_ft.util.units import format_bytes

BEFORE_PATH = r"(?:(?<![\w.])|(?<=-[A-Za-z])|(?<=\\[nt]))"
"""A path is a word of its own, or follows a compiler's option, or a line break in a `repr`."""
PATH = re.compile(rf"(?:\b[a-z]+://|{BEFORE_PATH}(?:~[\w.-]*|\.\.?)?/(?=[\w.]))[^\s'\"`,;)\]]*")
INDENT = " " * 10


def redact(text: str, private: Sequence[str] = ()) -> str:
    """Replaces absolute paths, URLs and the user's name. `private` are paths that may be relative, or have spaces."""
    for path in sorted(filter(None, private), key=len, reverse=True):
        text = re.sub(rf"{BEFORE_PATH}{re.escape(path)}(?![\w-])", "/path", text)
    text = PATH.sub("<path>", text)
    with contextlib.suppress(KeyError, OSError):  # this user ID has no name
        text = re.sub(rf"(?<![^\W_]){re.escape(getpass.getuser())}(?![^\W_])", "<user>", text)
    return text


def describe_site(site: CheckSite, slurm_version: str, container: str) -> dict[str, str]:
    node = site.node
    devices = f"{site.gpus} x {node.gpu_name}" if site.gpus else "CPUs only"
    versions = {"slurm-ft": slurm_ft.__version__, "Slurm": slurm_version, **node.versions}
    return {
        "versions": ", ".join(f"{name} {version}" for name, version in versions.items() if version),
        "system": node.system + (f", in a container of {container}" if container else ""),
        "hardware": f"{plural(site.nodes, 'node')} with {devices}; {plural(site.ranks, 'rank')}",
    }


def site_lines(description: Mapping[str, str]) -> list[str]:
    return [f"{name:<10}{text}" for name, text in description.items()]


def result_lines(result: Result) -> Iterator[str]:
    verdict = result.verdict.upper() if result.problems else result.verdict
    yield f"{result.name:<10}{verdict}: {result.title}" + (f"; {result.obstacle.reason}" if result.obstacle else "")
    details = [*_figure_lines(result.figures)] if result.figures else []
    details += [f"fallback: {text}" for text in result.fallbacks]
    details += [f"problem: {problem.text}" for problem in result.problems]
    details += [f"remedy: {result.remedy}"] if result.remedy else []
    yield from (INDENT + " ".join(line.split()) for line in details)


def _figure_lines(figures: Mapping[str, Any]) -> Iterator[str]:
    if figures["is_bitwise_equal"]:
        yield "weights: bitwise equal to the plain training's"
    elif figures["weight_difference"] is not None:
        yield f"weights: {figures['weight_difference']:.1g} of an update away from the plain training's"
    step = figures["step_seconds"]
    plain = figures["plain_step_seconds"]
    yield f"step time: {1e3 * step:.0f} ms, {step / plain:.2f} times the plain training's {1e3 * plain:.0f} ms"
    if (price := figures.get("step_price_seconds")) is not None:
        yield f"price of a step: {1e3 * price:+.1f} ms against DDP without slurm-ft"
    for seconds, repeated in zip(figures["recovery_seconds"], figures["repeated_updates"], strict=True):
        yield f"recovery: {seconds:.1f} s from the kill to the next update; {plural(repeated, 'update')} repeated"
    if figures["has_survived_abort"]:
        yield "aborted all-reduce: the step was repeated, without a restart"
    if interval := figures.get("snapshot_interval"):
        yield f"snapshots: {interval}, of {format_bytes(figures['state_bytes'])} per rank"
    places = {"free_host_bytes": "host", "free_gpu_bytes": "GPU"}
    if free := [f"{format_bytes(figures[key])} on the {place}" for key, place in places.items() if key in figures]:
        yield f"memory left: {', '.join(free)}"


def summary(results: Sequence[Result], seconds: float, uses_gpu: bool) -> str:
    verdicts = Counter(result.verdict for result in results)
    failed = [result.name for result in results if result.problems]
    counts = f"{verdicts['passed']} passed, {len(failed)} failed, {verdicts['skipped']} skipped in {seconds:.0f} s"
    if failed:
        return f"ERROR: {', '.join(failed)} failed ({counts})"
    if not verdicts["passed"]:
        return f"ERROR: no part can run here ({counts})"
    return counts + ("" if uses_gpu else ". No GPU was tested")


def result_json(result: Result) -> dict[str, Any]:
    return {
        "name": result.name,
        "verdict": result.verdict,
        "skipped": result.obstacle.reason if result.obstacle else "",
        "figures": result.figures,
        "fallbacks": result.fallbacks,
        "problems": [problem._asdict() for problem in result.problems],
        "remedy": result.remedy,
    }

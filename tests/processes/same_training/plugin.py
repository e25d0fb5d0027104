"""The option `--scenarios`, and the table of outcomes after a run."""

import re
from collections import Counter

import pytest

from tests.processes.same_training.scenario import CI_SCENARIOS, parse

PROPERTY = "same_training"
OUTCOMES = ("same", "repeated work", "stopped", "wrong", "error")


def pytest_addoption(parser):
    parser.addoption(
        "--scenarios",
        metavar="'3 10-19 12,scope=none front=trainer,stream,scope=job'",
        help="the seeds or scenarios of tests/processes/same_training/test_search.py; scenario.py has the fields",
    )


def expand(words):
    for word in words.split():
        if seeds := re.fullmatch(r"(\d+)-(\d+)(,.*|)", word):
            yield from (f"{seed}{seeds[3]}" for seed in range(int(seeds[1]), int(seeds[2]) + 1))
        else:
            yield word


def pytest_generate_tests(metafunc):
    if "scenario_text" not in metafunc.fixturenames:
        return
    texts = list(expand(metafunc.config.getoption("--scenarios") or " ".join(CI_SCENARIOS)))
    for text in texts:
        try:
            parse(text)
        except ValueError as error:
            pytest.fail(f"--scenarios: {error}", pytrace=False)
    metafunc.parametrize("scenario_text", texts, ids=texts)


def pytest_terminal_summary(terminalreporter):
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")]
    rows = [row for report in reports for name, row in getattr(report, "user_properties", ()) if name == PROPERTY]
    if not rows:
        return
    terminalreporter.section("same training")
    terminalreporter.line(f"{'outcome':13} {'repeated':>8} {'seed':>10}  scenario")
    for row in rows:
        terminalreporter.line(f"{row['outcome']:13} {row['repeated']:>8} {row['seed']:>10}  {row['scenario']}")
    counts = Counter(row["outcome"] for row in rows)
    outcomes = ", ".join(f"{counts[name]} {name}" for name in OUTCOMES)
    terminalreporter.line(f"{len(rows)} runs: {outcomes}; {sum(row['repeated'] for row in rows)} updates repeated")

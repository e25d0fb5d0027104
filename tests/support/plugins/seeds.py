"""Gives each search a new seed, and keeps the seed of a search that fails in tests/failing_seeds.tsv.

That search then gets the same seed until its line is deleted. With a new one, it would pass and hide its finding.
"""

import random

import pytest

from tests.support.plugins.tiers import TESTS

RECORD = TESTS / "failing_seeds.tsv"
SEED = pytest.StashKey[int]()


def failing_seeds():
    rows = (line.rsplit(maxsplit=1) for line in RECORD.read_text().splitlines()[1:] if line.strip())
    return {name: int(seed) for name, seed in rows}


class Seeds:
    """Draws the seeds in the main process, which thus also knows the seed of a worker that has crashed."""

    def __init__(self):
        self.new_seeds = {}

    def pytest_collection_modifyitems(self, items):
        kept = failing_seeds()
        for item in items:
            if item.nodeid in kept:
                item.stash[SEED] = kept[item.nodeid]
            elif "search_seed" in item.fixturenames:
                seed = random.SystemRandom().randrange(1 << 30)
                item.stash[SEED] = seed
                self.new_seeds[item.nodeid] = seed

    def pytest_runtest_logreport(self, report):
        if report.failed and report.nodeid in self.new_seeds:
            line = f"{report.nodeid}\t{self.new_seeds.pop(report.nodeid)}"
            RECORD.write_text("\n".join([*RECORD.read_text().splitlines(), line, ""]))


@pytest.fixture
def search_seed(request):
    seed = request.node.stash[SEED]
    print(f"The search has the seed {seed}. After a failure, tests/{RECORD.name} keeps it for every later run.")
    return seed


def pytest_configure(config):
    config.pluginmanager.register(Seeds())

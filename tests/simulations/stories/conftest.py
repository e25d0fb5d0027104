import pytest


@pytest.fixture
def exact_seed(monkeypatch):
    """Exempts a story from SLURM_FT_TEST_SEEDS. It asserts a course of events that other seeds need not take."""
    monkeypatch.delenv("SLURM_FT_TEST_SEEDS", raising=False)

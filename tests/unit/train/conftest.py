import pytest

from tests.unit.train.fake_run import FakeRun


@pytest.fixture
def run(tmp_path, monkeypatch):
    run = FakeRun(tmp_path, monkeypatch)
    run.submit()
    return run

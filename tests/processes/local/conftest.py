from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.processes.local.running import Run, a_run


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    """A local run that the test starts. Checks afterwards that none of its processes remain."""
    with a_run(tmp_path) as local_run:
        yield local_run

import gc

import pytest


@pytest.fixture(scope="module", autouse=True)
def cheap_garbage_collections():
    """Trainer collects garbage before each training, and would visit every imported module and collected test."""
    gc.freeze()
    yield
    gc.unfreeze()

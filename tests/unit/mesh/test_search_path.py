import os
import sys

import pytest

from slurm_ft.mesh import search_path

STANDARD = os.path.dirname(os.__file__)


@pytest.mark.parametrize(
    ("client", "pythonpath", "expected"),
    [
        (["/script", STANDARD, "/site"], "", ["/script", "/cwd", "/image", STANDARD, "/site"]),
        (["/inserted", "/script", STANDARD], "", ["/inserted", "/script", "/cwd", "/image", STANDARD]),
        (["/script", STANDARD, "/appended"], "", ["/script", "/cwd", "/image", STANDARD, "/appended"]),
        (["/script", "/module", STANDARD], "/module", ["/script", "/cwd", "/image", "/module", STANDARD]),
        (["/script", "/script", STANDARD], "/script", ["/script", "/cwd", "/image", STANDARD]),
        (["/cwd", STANDARD], "", ["/cwd", "/image", STANDARD]),
    ],
)
def test_only_the_scripts_own_directories_precede_those_of_a_worker(client, pythonpath, expected, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", pythonpath)
    monkeypatch.setattr(sys, "path", client)
    described = search_path.describe()

    monkeypatch.setattr(sys, "path", ["/cwd", "/image"])
    search_path.adopt(*described)

    assert sys.path == expected

import os
import sys

import pytest

from slurm_ft.util import search_path

STANDARD = os.path.dirname(os.__file__)
CWD = "/"


@pytest.mark.parametrize(
    ("client", "pythonpath", "expected"),
    [
        (["/script", STANDARD, "/site"], "", ["/script", "/image", STANDARD, "/site", CWD]),
        (["/inserted", "/script", STANDARD], "", ["/inserted", "/script", "/image", STANDARD, CWD]),
        (["/script", STANDARD, "/appended"], "", ["/script", "/image", STANDARD, "/appended", CWD]),
        (["/script", "/module", STANDARD], "/module", ["/script", "/image", "/module", STANDARD, CWD]),
        (["/script", "/script", STANDARD], "/script", ["/script", "/image", STANDARD, CWD]),
        ([CWD, STANDARD], "", [CWD, "/image", STANDARD]),
        ([STANDARD, "", "/site"], "", [CWD, "/image", STANDARD, "/site"]),
    ],
)
def test_only_the_scripts_own_directories_precede_those_of_a_worker(client, pythonpath, expected, monkeypatch):
    monkeypatch.chdir(CWD)
    monkeypatch.setenv("PYTHONPATH", pythonpath)
    monkeypatch.setattr(sys, "path", client)
    described = search_path.describe()

    monkeypatch.setattr(sys, "path", [CWD, "/image"])
    search_path.adopt(*described)

    assert sys.path == expected

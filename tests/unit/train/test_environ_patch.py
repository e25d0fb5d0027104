"""The patch that observes reads of environment variables."""

import pytest

from slurm_ft.train.patches import environ


def test_subscribing_again_below_a_packages_own_patch(monkeypatch: pytest.MonkeyPatch) -> None:
    class Variables(dict[str, str]):
        pass

    monkeypatch.setattr(environ, "_environ", Variables)  # leaves os.environ alone
    monkeypatch.setattr(environ, "_originals", {})
    monkeypatch.setattr(environ, "_is_installed", False)
    monkeypatch.setattr(environ.before_read, "subscribers", ())
    names: list[str] = []
    environ.before_read.subscribe(names.append)
    ours = Variables.__getitem__
    monkeypatch.setattr(Variables, "__getitem__", lambda variables, name: ours(variables, name))
    environ.unsubscribe(names.append)

    environ.before_read.subscribe(names.append)
    assert Variables(RANK="3")["RANK"] == "3"
    assert names == ["RANK"]

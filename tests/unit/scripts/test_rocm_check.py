"""What scripts/dev/rocm_check downloads, and when it builds again."""

import pytest
from rig_cache import Cache
from rocm_rig.packages import choose_version

from slurm_ft.errors import LaunchError

TESTED = "7.2.4-1~exp3"


def test_tested_version_is_preferred(capsys):
    assert choose_version("librccl1", TESTED, ["7.2.4-2", TESTED]) == TESTED
    assert not capsys.readouterr().err


def test_new_revision_is_tried_with_a_warning(capsys):
    assert choose_version("librccl1", TESTED, ["7.3.0-1~exp1", "7.2.4-2"]) == "7.2.4-2"
    assert f"Debian has replaced librccl1 {TESTED}; trying 7.2.4-2" in capsys.readouterr().err


@pytest.mark.parametrize(("offered", "text"), [(["7.2.40-1", "6.4.3-1"], "7.2.40-1, 6.4.3-1"), ([], "no such package")])
def test_replaced_release_is_named(offered, text):
    with pytest.raises(LaunchError, match=f"Debian has replaced librccl1 {TESTED}: sid and experimental have {text}"):
        choose_version("librccl1", TESTED, offered)


def test_cache_reuses_only_a_complete_entry_with_the_same_inputs(tmp_path):
    cache = Cache(tmp_path)

    def contents(inputs, file):
        entry = cache.entry("build", inputs, lambda folder: (folder / file).touch())
        return [path.name for path in entry.iterdir()]

    def fail(folder):
        (folder / "half").touch()
        raise LaunchError("interrupted")

    with pytest.raises(LaunchError):
        cache.entry("build", "source", fail)
    assert contents("source", "first") == ["first"]
    assert contents("source", "second") == ["first"]
    assert contents("edited source", "third") == ["third"]

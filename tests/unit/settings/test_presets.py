"""Presets in settings files, and their patterns."""

import re
from pathlib import Path

import pytest

from slurm_ft.core.preset import Preset, find_checkpoint
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.errors import SpecError, UsageError
from slurm_ft.settings import config
from slurm_ft.settings.presets import bundled, find_preset


@pytest.mark.parametrize(
    ("pattern", "path", "expected"),
    [
        ("ckpt.pt", "/a/out/ckpt.pt", ("/a/out/ckpt.pt", {})),
        ("ckpt.pt", "/a/best_ckpt.pt", None),
        ("./out/step_{step}/", "/step_1/out/step_20/m/a.pt", ("/step_1/out/step_20", {"step": "20"})),
        ("step{step}", "/a/step20-tmp/a.pt", None),
        ("/a/*/last", "/a/2026-01-01/last/x", ("/a/2026-01-01/last", {})),
        ("/a/*/last", "/b/a/x/last", None),
    ],
)
def test_pattern_matches_the_end_of_a_checkpoints_path(pattern, path, expected):
    assert find_checkpoint((pattern,), path) == expected


def test_later_file_replaces_a_row_and_any_file_a_bundled_one():
    site = config.parse('[presets.timm]\ncheckpoints = "a.pt"\n[presets.own]\ncheckpoints = "b.pt"', "site")
    user = config.parse('[presets.own]\ncheckpoints = ["c.pt"]', "user")
    configured = {name: item.value for name, item in config.combine([site, user], {}).presets.items()}
    assert find_preset("own", configured) == Preset("own", ("c.pt",))
    assert find_preset("timm", configured) == Preset("timm", ("a.pt",))
    with pytest.raises(UsageError) as error:
        find_preset("Megatron-LM", configured)
    assert error.value.hint == "did you mean `megatron`?"


@pytest.mark.parametrize(
    ("row", "message", "hint"),
    [
        ("", "no pattern says where", "ckpt.pt"),
        ('checkpoint = "a"', "has no field `checkpoint`", "`checkpoints`"),
        ("checkpoints = [1]", "invalid value for checkpoints", "list of strings"),
        ('checkpoints = "a_{step"', "unmatched brace", "step_{step}"),
        ('checkpoints = "a_{step:06d}"', "cannot have the placeholder {step:06d}", "step_{step}"),
        ('checkpoints = "{step}/{step}"', "has {step} twice", "step_{step}"),
        ('checkpoints = "**/a.pt"', "may not contain", "the end of"),
        ('checkpoints = "*"', "would match every file", "the end of"),
        ('checkpoints = "s3://a/b"', "is a URL", "the end of"),
        ('checkpoints = "a"\nresume_args = "-r {step}"', "unknown placeholder {step}", "{checkpoint}, {directory}"),
        ('checkpoints = "a"\nresume_args = "-r \'x"', "no closing quotation", "as in a shell"),
        ('checkpoints = "a"\nfiles = ["rank*"]', "files has `rank*`", "without wildcards"),
        ('checkpoints = "a"\ntracker = "x/y"', "tracker is `x/y`", "plain name"),
        ('checkpoints = "a"\nsave_signal = "SIGKILL"', "save_signal is `SIGKILL`", "SIGTERM"),
        ('checkpoints = "a"\ntotal_steps = ["--steps"]', "needs the step", "add {step}"),
    ],
)
def test_bad_row_gets_one_error_with_a_hint(row, message, hint):
    with pytest.raises(UsageError) as error:
        config.parse(f"[presets.own]\n{row}", "site.toml")
    assert error.value.message.startswith("site.toml: preset `own`")
    assert message in error.value.message
    assert hint in error.value.hint


def test_spec_keeps_its_preset_and_takes_its_signal():
    spec = RunSpec("a", ReplicaSpec(("python", "a.py"), preset=bundled()["megatron"]))
    assert RunSpec.from_json(spec.to_json()) == spec
    assert spec.replica.save_signal == "SIGTERM"
    with pytest.raises(SpecError, match="--save-every cannot make this program save"):
        RunSpec("a", spec.replica, policy=Policy(save_every="30m")).validate()


def test_manual_lists_every_bundled_preset():
    page = (Path(__file__).parents[3] / "docs" / "presets.md").read_text()
    table = page.partition("## The presets")[2].partition("\n## ")[0]
    assert re.findall(r"(?m)^\| `([\w-]+)` \|", table) == list(bundled())

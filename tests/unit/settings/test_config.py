"""Settings: their order, their errors, and the profiles that are shipped."""

import json
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from slurm_ft.cli import cli
from slurm_ft.errors import UsageError
from slurm_ft.settings import config

CLEAN = {key: None for item in config.KEYS for key in item.variables} | {"SLURM_FT_ROOT": None, "SLURM_FT_RUN": None}


class Files:
    """A site, a user and a project file, and the variables with which they are found."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.project = folder / "project"
        self.project.mkdir()
        self.environ = {"HOME": str(folder), "XDG_CONFIG_HOME": str(folder / "xdg")}
        (folder / "xdg" / "slurm-ft").mkdir(parents=True)
        self.environ["SLURM_FT_SITE"] = str(folder / "site.toml")
        self.write(site="")

    def write(self, **texts: str) -> None:
        paths = {
            "site": self.folder / "site.toml",
            "user": self.folder / "xdg" / "slurm-ft" / "config.toml",
            "project": self.project / "slurm-ft.toml",
        }
        for name, text in texts.items():
            paths[name].write_text(text, encoding="utf-8")

    def settings(self, **variables: str) -> config.Settings:
        return config.settings(self.environ | variables, self.project)

    def call(self, *arguments: str, **variables: str) -> Result:
        environment = CLEAN | self.environ | {"PATH": "/nowhere"} | variables
        return CliRunner().invoke(cli, arguments, env=environment, prog_name="slurm-ft")


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Files:
    files = Files(tmp_path)
    monkeypatch.chdir(files.project)
    return files


def test_precedence(files: Files) -> None:
    settings = files.settings
    assert settings().single.get("partition") is None
    files.write(site='profile = "frontier"')
    assert settings().single["partition"].value == "batch"
    for layer in ("site", "user", "project"):
        files.write(**{layer: f'profile = "frontier"\npartition = "{layer}"'})
        assert settings().single["partition"].value == layer
    assert settings(SBATCH_PARTITION="slurms").single["partition"].value == "slurms"
    both = settings(SBATCH_PARTITION="slurms", SLURM_FT_PARTITION="ours")
    assert (both.single["partition"].value, both.single["partition"].origin) == ("ours", "$SLURM_FT_PARTITION")
    script = files.call("submit", "--dry-run", "-p", "flag", "--", "true", SLURM_FT_PARTITION="ours").stdout
    assert "#SBATCH --partition=flag\n" in script
    assert "ours" not in script


def test_lists_are_concatenated(files: Files) -> None:
    site = 'sbatch_args = ["--network=x", "--exclusive"]\nsetup = ["module load a"]'
    files.write(site=site, user='setup = ["module load b"]')
    script = files.call("submit", "--dry-run", "--setup", "c", "--sbatch-arg=--network=y", "--", "true").stdout
    lines = script.splitlines()
    assert lines.index("#SBATCH --exclusive") < lines.index("#SBATCH --network=y")
    assert "#SBATCH --network=x" not in lines
    assert lines[lines.index("module load a") :][:3] == ["module load a", "module load b", "c"]


def test_a_value_with_blanks_is_one_value_for_sbatch(files: Files) -> None:
    files.write(site='sbatch_args = ["--comment=a b"]')
    script = files.call("submit", "--dry-run", "--sbatch-arg=--mail-user=x y", "--", "true").stdout
    assert '#SBATCH --comment="a b"\n' in script
    assert '#SBATCH --mail-user="x y"\n' in script


def test_network_defaults_follow_setup(files: Files) -> None:
    files.write(site='setup = ["module load rccl"]\n[network]\nNCCL_A = "a b"', user='[network]\nNCCL_B = "1"')
    lines = files.call("submit", "--dry-run", "--", "true").stdout.splitlines()
    assert lines.index("module load rccl") < lines.index("[ \"${NCCL_A+set}\" ] || export NCCL_A='a b'")
    assert '[ "${NCCL_B+set}" ] || export NCCL_B=1' in lines


def test_local_run_ignores_site_node_settings(files: Files) -> None:
    files.write(site="gpus_per_node = 8\nspares = 2")
    out = files.call("submit", "--cluster", "local", "--dry-run", "--", "true", PATH="/usr/bin:/bin").stdout
    assert len([line for line in out.splitlines() if not line.startswith("#")]) == 1
    script = files.call("submit", "--dry-run", "--", "true").stdout
    assert "--nodes=3" in script and "--gpus-per-node=8" in script


def test_runs_setting_is_expanded_for_every_command(files: Files) -> None:
    (files.folder / "scratch" / "me" / "train-7").mkdir(parents=True)
    (files.folder / "scratch" / "me" / "train-7" / "run.json").write_text("{}")
    files.write(site='runs = "~/scratch/$USER"')
    assert files.settings(USER="me").single["runs"].value == f"{files.folder}/scratch/me"
    assert "train-7" in files.call("stop", "--dry-run", USER="me").stdout
    assert files.call("stop", "--dry-run", "--runs", "elsewhere", USER="me").exit_code == 2


@pytest.mark.parametrize(
    ("text", "says", "hint"),
    [
        ('partiton = "x"', "no setting `partiton`", "did you mean `partition`?"),
        ("colour = 1", "no setting `colour`", "settings: partition"),
        ("gpus_per_node = true", "gpus_per_node: True", "whole number"),
        ("spares = -1", "spares: -1", "whole number"),
        ('setup = "module load x"', "value for setup", "list of strings"),
        ("[network]\nA = 1", "[network] values", "NAME"),
        ('[network]\nSLURM_A = "1"', "cannot set `SLURM_A`", "not start with SLURM_"),
        ('[network]\n"A B" = "1"', "cannot set `A B`", "valid variable name"),
        ("partition = x", "is not TOML", "name ="),
        ('profile = "moon"', "no site profile `moon`", "frontier"),
    ],
)
def test_invalid_file_has_a_hint(files: Files, text: str, says: str, hint: str) -> None:
    files.write(user=text)
    result = files.call("config")
    assert result.exit_code == 2
    assert says in result.stderr and hint in result.stderr
    assert files.call("submit", "--dry-run", "--", "true").exit_code == 2
    assert files.call("submit", "--help").exit_code == 0
    assert files.call("config", "--profiles").exit_code == 0


def test_invalid_site_and_variable(files: Files) -> None:
    with pytest.raises(UsageError, match="no site file"):
        files.settings(SLURM_FT_SITE="/no/such.toml")
    with pytest.raises(UsageError, match="no site profile"):
        files.settings(SLURM_FT_SITE="moon")
    with pytest.raises(UsageError, match="SLURM_FT_SPARES"):
        files.settings(SLURM_FT_SPARES="two")


def test_installed_site_file_is_the_default(files: Files) -> None:
    path = files.folder / "root" / "etc" / "slurm-ft" / "config.toml"
    path.parent.mkdir(parents=True)
    path.write_text('qos = "centre"')
    assert files.settings(SLURM_FT_SITE="", SLURM_FT_ROOT=str(files.folder / "root")).single["qos"].value == "centre"


def test_show_origin(files: Files) -> None:
    files.write(user='profile = "frontier"\nqos = "debug"')
    out = files.call("config", "--show-origin", NCCL_CROSS_NIC="0").stdout
    assert f'qos = "debug"                       # {files.folder}/xdg/slurm-ft/config.toml\n' in out
    assert "# profile frontier (OLCF user guide" in out
    assert next(line for line in out.splitlines() if line.endswith("overridden by your environment")).startswith(
        "NCCL_CROSS_NIC"
    )
    assert tomllib.loads(files.call("config").stdout)["network"]["NCCL_CROSS_NIC"] == "1"
    shown = json.loads(files.call("config", "--json").stdout)
    assert shown["schema"] == 1
    assert shown["settings"]["qos"] == {
        "value": "debug",
        "origin": f"{files.folder}/xdg/slurm-ft/config.toml",
        "source": "",
    }


def test_disallowed_sbatch_args_are_rejected(files: Files) -> None:
    files.write(site='allowed_sbatch_args = ["constraint", "--reservation"]')
    assert files.call("submit", "--dry-run", "--sbatch-arg=--constraint=a", "--", "true").exit_code == 0
    result = files.call("submit", "--dry-run", "--sbatch-arg=--exclusive", "--", "true")
    assert result.exit_code == 2
    assert "allowed: constraint, reservation" in result.stderr


@pytest.mark.parametrize("name", config.profiles())
def test_each_value_of_a_shipped_profile_has_a_source(name: str) -> None:
    layer = config.profile(name)
    assert {*layer.values, *layer.network} == set(layer.sources)
    assert layer.network and "gpus_per_node" in layer.values


def test_the_four_profiles_are_shipped_and_the_sample_is_a_file_that_sets_nothing() -> None:
    assert config.profiles() == ["frontier", "h100-infiniband", "lumi-g", "mi300x-infiniband"]
    layer = config.parse(config.sample(), "sample")
    assert not layer.values and not layer.network
    assert all(f"# {key.name} = " in config.sample() for key in config.KEYS)


def test_uncommented_sample_lines_are_valid() -> None:
    lines = [line.removeprefix("# ") for line in config.sample().splitlines() if " = " in line]
    assert len(lines) > len(config.KEYS)
    for line in lines:
        tomllib.loads(line)


def test_script_options_override_sbatch_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    import os

    from slurm_ft.submit.job_environ import submission_environment

    monkeypatch.setenv("SBATCH_PARTITION", "x")
    monkeypatch.setenv("SBATCH_ACCOUNT", "y")
    with submission_environment(("--partition=flag",)):
        assert "SBATCH_PARTITION" not in os.environ
        assert os.environ["SBATCH_ACCOUNT"] == "y"
    assert os.environ["SBATCH_PARTITION"] == "x"


def test_config_shows_slurm_version_and_backend(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    squeue = tmp_path / "squeue"
    squeue.write_text("#!/bin/sh\necho slurm 21.08.5\n")
    squeue.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    done = CliRunner().invoke(cli, ["config", "--slurm"])
    assert done.exit_code == 0, done.output
    assert done.output.startswith("Slurm 21.08, queried through commands (pyslurm ")
    assert json.loads(CliRunner().invoke(cli, ["config", "--slurm", "--json"]).output)["slurm"] == "21.08"

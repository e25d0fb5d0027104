"""scripts/install_centre: the installation is relocatable, runs a real job, and its removal leaves nothing behind."""

from __future__ import annotations

import json
import shlex
import shutil
import sys
import venv
from pathlib import Path

import pytest

import slurm_ft
from slurm_ft.core.events import Kind
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.centre.conftest import ROOT, ModuleSystem, environment_modules, lmod, run
from tests.clusters.slurm.batch_run import BatchRun
from tests.clusters.slurm.conftest import impatient_cluster, slurm_programs, slurm_root
from tests.support.histories import healed_run, write_run

__all__ = ["impatient_cluster", "slurm_programs", "slurm_root"]

INSTALL = str(ROOT / "scripts" / "install_centre")
VERSION = f"slurm-ft {slurm_ft.__version__}\n"


def test_the_moved_installation_runs_and_finds_its_template(centre: Path, tmp_path: Path) -> None:
    program = str(centre / "bin" / "slurm-ft")
    assert run(program, "--version", folder=tmp_path).stdout == VERSION
    assert "any_script" in run(program, "templates", "list", folder=tmp_path).stdout
    assert "lumi-g" in run(program, "config", "--profiles", folder=tmp_path).stdout
    script = run(program, "submit", "--dry-run", "--replicas", "2", "--", "true", folder=tmp_path).stdout
    assert "#SBATCH --nodes=2" in script
    assert str(centre / "venv" / "bin" / "python") in script


def test_it_has_a_lighthouse_and_no_torch(centre: Path, tmp_path: Path) -> None:
    python = str(centre / "venv" / "bin" / "python")
    code = "from slurm_ft.controller.lighthouse import server as l; print(l._load(l.extension_path()).LighthouseServer)"
    assert "LighthouseServer" in run(python, "-c", code, folder=tmp_path).stdout
    assert "No module named 'torch'" in run(python, "-c", "import torch", folder=tmp_path, code=1).stderr


def test_a_users_pythonpath_reaches_only_the_ranks(centre: Path, tmp_path: Path) -> None:
    theirs = tmp_path / "lib" / "python3.99" / "site-packages"
    theirs.mkdir(parents=True)
    for name in ("zmq", "slurm_ft", "statistics", "sitecustomize"):
        (theirs / f"{name}.py").write_text("raise SystemExit('for another Python')")
    (tmp_path / "statistics.py").write_text("raise SystemExit('an analysis')")
    command = ("run", "--cluster=local", "--no-hooks", "--", "sh", "-c", 'echo "$PYTHONPATH" > seen')
    run(str(centre / "bin" / "slurm-ft"), *command, folder=tmp_path, PYTHONPATH=str(theirs))
    assert (tmp_path / "seen").read_text().endswith(f"{theirs}\n")


def test_it_has_the_manual_and_what_top_plots_and_metrics_need(centre: Path, tmp_path: Path) -> None:
    program = str(centre / "bin" / "slurm-ft")
    assert run(program, "docs", "settings", "timeouts", folder=tmp_path).stdout.startswith("## Timeouts\n")
    write_run(tmp_path / "runs" / "titan", healed_run())
    run(program, "report", "--plot", "run.svg", folder=tmp_path)
    assert list(tmp_path.glob("run*.svg"))
    imports = "import prometheus_client, slurm_ft.observe.render.top"
    run(str(centre / "venv" / "bin" / "python"), "-c", imports, folder=tmp_path)


def test_versions_are_those_of_the_users_python(centre: Path, tmp_path: Path) -> None:
    venv.create(tmp_path / "env")  # it lacks slurm-ft
    check = (str(centre / "bin" / "slurm-ft"), "check", "--versions", "--json")
    report = json.loads(run(*check, folder=tmp_path, PATH=f"{tmp_path}/env/bin:/usr/bin:/bin").stdout)
    assert report["python"] == f"{tmp_path}/env/bin/python"
    assert report["versions"]["torchft"] is None  # the installation has it, for the Lighthouse


def test_a_hint_installs_the_sites_wheel_into_the_users_environment(centre: Path, tmp_path: Path) -> None:
    submit = (str(centre / "bin" / "slurm-ft"), "submit", "--cluster=local", "--", "titan")
    command = run(*submit, folder=tmp_path, code=2).stderr.rpartition(": ")[2]
    (wheel,) = (centre / "share" / "slurm-ft").glob("*.whl")
    assert shlex.split(command) == ["pip", "install", f"{wheel}[torchtitan]"]


def test_sample_config_works_as_the_site_config(centre: Path, module_system: ModuleSystem, tmp_path: Path) -> None:
    sample = centre / "etc" / "slurm-ft" / "config.toml.sample"
    site = sample.with_suffix("")
    site.write_text(f'qos = "centre"\n{sample.read_text()}')
    lines = "module load slurm-ft; slurm-ft config --show-origin"
    out = module_system.shell(lines, centre / "share" / "modulefiles", tmp_path)
    without_module = run(str(centre / "bin" / "slurm-ft"), "config", "--show-origin", folder=tmp_path).stdout
    site.unlink()
    assert 'qos = "centre"' in without_module
    assert f"# {site}\n" in next(line + "\n" for line in out.splitlines() if line.startswith('qos = "centre"'))


def test_sample_prolog_finds_its_installation(centre: Path, tmp_path: Path) -> None:
    share = centre / "share" / "slurm-ft"
    assert {"epilog.sh", "prolog.sh", "slurm-ft.nhc"} <= {path.name for path in share.iterdir()}
    prolog = tmp_path / "prolog.sh"
    prolog.symlink_to(share / "prolog.sh")
    text = (share / "prolog.sh").read_text()
    refusing = share / "refusing.sh"
    refusing.write_text(text.replace("\nrefuse=no\n", "\nrefuse=yes\n").replace("logger -t slurm-ft --", "echo"))
    run("sh", str(prolog), folder=tmp_path, SLURM_JOB_GPUS="")
    out = run("sh", str(refusing), folder=tmp_path, code=1, SLURM_JOB_GPUS="0," * 99, SLURMD_NODENAME="n1").stdout
    refusing.unlink()
    assert "of 99 GPUs were found" in out
    assert "to drain: scontrol update NodeName=n1 State=DRAIN Reason=" in out


def test_only_slurm_ft_is_on_a_users_path(centre: Path) -> None:
    assert [path.name for path in (centre / "bin").iterdir()] == ["slurm-ft"]


def test_the_module_is_loaded_used_and_unloaded(centre: Path, module_system: ModuleSystem, tmp_path: Path) -> None:
    lines = """
before="$PATH|$MANPATH|$XDG_DATA_DIRS"
module load slurm-ft
slurm-ft --version
echo "$SLURM_FT_ROOT|$MANPATH|$XDG_DATA_DIRS"
module unload slurm-ft
echo "${SLURM_FT_ROOT-gone}"
[ "$before" = "$PATH|$MANPATH|$XDG_DATA_DIRS" ] && echo "as before"
"""
    out = module_system.shell(lines, centre / "share" / "modulefiles", tmp_path)
    # Lmod writes two empty entries instead of one. Both mean the system's man path.
    loaded = f"{centre}|{centre}/share/man:|{centre}/share:/usr/local/share:/usr/share\n"
    assert out.replace("::", ":") == f"{VERSION}{loaded}gone\nas before\n"


def test_unload_preserves_the_users_variables(centre: Path, module_system: ModuleSystem, tmp_path: Path) -> None:
    lines = """
export MANPATH=/opt/man XDG_DATA_DIRS=/usr/share:/opt/share
module load slurm-ft
module unload slurm-ft
for entry in $(echo "$MANPATH:$XDG_DATA_DIRS" | tr : " "); do echo "$entry"; done | sort
"""
    assert (
        module_system.shell(lines, centre / "share" / "modulefiles", tmp_path) == "/opt/man\n/opt/share\n/usr/share\n"
    )


def test_module_help_and_whatis(centre: Path, module_system: ModuleSystem, tmp_path: Path) -> None:
    lines = "module help slurm-ft 2>&1; module whatis slurm-ft 2>&1"
    out = module_system.shell(lines, centre / "share" / "modulefiles", tmp_path)
    assert "exec slurm-ft run -- python train.py" in out
    assert "Description: fault-tolerant PyTorch training" in out


@pytest.mark.skipif(not shutil.which("man"), reason="there is no man program here")
def test_man_finds_the_pages_of_the_module(centre: Path, module_system: ModuleSystem, tmp_path: Path) -> None:
    out = module_system.shell(
        "module load slurm-ft; man -w slurm-ft-submit", centre / "share" / "modulefiles", tmp_path
    )
    assert out.strip() == str(centre / "share" / "man" / "man1" / "slurm-ft-submit.1")


def installed(prefix: Path, *modules: Path) -> None:
    """Creates a fake installation with the files that --remove reads."""
    for path in (*modules, prefix / "venv" / "pyvenv.cfg"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    (prefix / ".slurm-ft-centre").write_text("".join(f"{path}\n" for path in modules))


def test_remove_deletes_only_the_prefix_and_its_modulefiles(tmp_path: Path) -> None:
    modules = tmp_path / "modules" / "slurm-ft"
    installed(tmp_path / "0.1", modules / "0.1", modules / "0.1.lua")
    (modules / "0.2").touch()
    run(INSTALL, "--prefix", str(tmp_path / "0.1"), "--remove", folder=tmp_path)
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["0.2", "modules", "slurm-ft"]


def test_foreign_directory_is_neither_removed_nor_installed_into(tmp_path: Path) -> None:
    (tmp_path / "theirs").mkdir()
    (tmp_path / "theirs" / "file").touch()
    for flags in (("--remove",), ()):
        result = run(INSTALL, "--prefix", str(tmp_path / "theirs"), *flags, folder=tmp_path, code=1)
        assert "error: " in result.stderr and "hint: " in result.stderr
    assert (tmp_path / "theirs" / "file").exists()


def test_an_installation_that_fails_leaves_nothing(tmp_path: Path) -> None:
    python = tmp_path / "python"
    python.write_text('#!/bin/sh\necho "no space left" >&2; exit 1\n')
    python.chmod(0o755)
    run(INSTALL, "--prefix", str(tmp_path / "0.1"), "--python", str(python), folder=tmp_path, code=1)
    assert not (tmp_path / "0.1").exists()


VICTIM_NEVER_FINISHES = """\
import os, sys
if (os.environ["SLURM_FT_REPLICA"], os.environ["SLURM_FT_ATTEMPT"]) == ("1", "1"):
    sys.argv[1] = "1000000"
"""


@pytest.fixture(scope="module")
def module_systems() -> tuple[ModuleSystem, ModuleSystem]:
    return environment_modules(), lmod()


def test_install_submit_lose_a_node_and_read_the_report(
    centre: Path, module_systems: tuple[ModuleSystem, ModuleSystem], impatient_cluster: DevCluster, tmp_path: Path
) -> None:
    """End to end, as documented. The job is submitted under Environment Modules and inspected under Lmod."""
    steps = (ROOT / "tests" / "clusters" / "slurm" / "programs" / "steps.py").read_text()
    (tmp_path / "train.py").write_text(VICTIM_NEVER_FINISHES + steps)
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "python").symlink_to(sys.base_exec_prefix + "/bin/python3")
    settings = {**impatient_cluster.settings, "PATH": f"{tmp_path}/bin:/usr/bin:/bin"}
    first, second = module_systems

    def shell(system: ModuleSystem, lines: str) -> str:
        return system.shell(f"module load slurm-ft\n{lines}", centre / "share" / "modulefiles", tmp_path, **settings)

    options = "--replicas 2 --spares 1 --min-replicas 1 --gpus-per-node 1 --time 5 --local-run-dir --parsable"
    job = shell(
        first, f"slurm-ft templates copy any_script\nslurm-ft submit {options} any_script.sbatch -- 200"
    ).strip()
    training = BatchRun(tmp_path / "runs" / f"any_script-{job}")
    training.until(Kind.PROGRESSED, 0)
    training.until(Kind.PROGRESSED, 1)
    dead = training.events(Kind.AGENT_JOINED, 1)[-1].data["host"]
    impatient_cluster.kill_host(dead)
    try:
        out = shell(second, "slurm-ft status --follow >followed; echo code $?; slurm-ft report; slurm-ft explain 1")
    finally:
        impatient_cluster.revive_host(dead)
    spare = training.events(Kind.HOST_REPLACED, 1)[-1].data["spare"]
    assert "code 0\n" in out
    assert "(on a spare node)" in out
    assert f"spare node {spare} replaces {dead}" in (tmp_path / "followed").read_text()
    # Either Slurm or the missing heartbeat reports the failure first.
    (cause,) = [line for line in out.splitlines() if line.startswith("first failure of replica 1: ")]
    assert any(text in cause for text in (f"the agent on {dead}", f"Node failure on {dead}", f"{dead} was lost"))

"""The copy of slurm-ft that a run brings along for images that lack it."""

import base64
import io
import os
import random
import subprocess
import sys
import sysconfig
import tarfile
from pathlib import Path

import pytest

from slurm_ft.launch.kubernetes import package
from slurm_ft.launch.kubernetes.job import prepare
from slurm_ft.launch.kubernetes.manifests import PACKAGE_DIR, container
from tests.unit.launch.kubernetes_samples import OPTIONS, SPEC

MAIN = "from slurm_ft.cli import main; main()"
EVERY_HELP = """
import click
from slurm_ft.cli import cli

def show_help(command, words):
    assert cli.main([*words, "--help"], "slurm-ft", standalone_mode=False) == 0
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            show_help(command.get_command(context, name), [*words, name])

show_help(cli, [])
"""


def mounted_archive(request):
    """Joins the files that the Job's pod finds in PACKAGE_DIR."""
    pod = request.job["spec"]["template"]
    (mount,) = [item for item in container(pod)["volumeMounts"] if item["mountPath"] == PACKAGE_DIR]
    (volume,) = [item for item in pod["spec"]["volumes"] if item["name"] == mount["name"]]
    secrets = {item["metadata"]["name"]: item["data"] for item in request.package_secrets}
    files = {}
    for source in volume["projected"]["sources"]:
        files |= secrets[source["secret"]["name"]]
    return b"".join(base64.b64decode(files[name]) for name in sorted(files))


@pytest.mark.parametrize(("size", "parts"), [(package.PART_BYTES, 1), (11 * package.PART_BYTES + 1, 12)])
def test_package_of_any_size_fits_its_secrets(monkeypatch, size, parts):
    archive = random.Random(0).randbytes(size)
    monkeypatch.setattr(package, "package_archive", lambda: archive)
    request = prepare(SPEC, OPTIONS, "runs", None)
    assert len(request.package_secrets) == parts
    assert mounted_archive(request) == archive
    for secret in (request.secret, *request.package_secrets):
        assert sum(len(base64.b64decode(text)) for text in secret["data"].values()) <= 2**20


def test_test_clusters_and_binaries_are_omitted():
    with tarfile.open(fileobj=io.BytesIO(package.package_archive())) as archive:
        assert not [name for name in archive.getnames() if "/testing/" in name or name.endswith((".so", ".pyc"))]


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    """Returns a function that runs code in an environment whose only slurm-ft is the unpacked copy."""
    folder = tmp_path_factory.mktemp("unpacked")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder / "venv"], check=True)
    (purelib,) = folder.glob("venv/lib/*/site-packages")
    for path in Path(sysconfig.get_path("purelib")).iterdir():
        if "slurm_ft" not in path.name and path.suffix != ".pth":
            (purelib / path.name).symlink_to(path)
    with tarfile.open(fileobj=io.BytesIO(mounted_archive(prepare(SPEC, OPTIONS, "runs", None)))) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # since Python 3.11.4
        archive.extractall(purelib)
    environment = os.environ | {"PYTHONPATH": "", "PATH": f"{folder}/venv/bin:{os.environ['PATH']}"}

    def run(code, *arguments):
        argv = [folder / "venv/bin/python", "-c", code, *arguments]
        result = subprocess.run(argv, cwd=folder, env=environment, capture_output=True, text=True)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    assert run("import slurm_ft; print(slurm_ft.__file__)").startswith(str(purelib))
    return run


def test_copy_has_the_help_of_every_command(python):
    assert "slurm-ft templates list" in python(EVERY_HELP)


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("plan --hosts=4 --state=1GB --step=4s --time=1h", "goodput"),
        ("templates list", "torchtitan_diloco"),
        ("docs kubernetes", "Drains and preemptions"),
        ("submit --cluster=kubernetes --image=i --volume=runs:/runs --dry-run -- true", "-code-0"),
        pytest.param("check --training --only=ddp", "passed", marks=pytest.mark.long),
    ],
)
def test_command_works_in_the_copy(python, command, expected):
    assert expected in python(MAIN, *command.split())

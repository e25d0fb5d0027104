"""Tests the command lines and selection of container runtimes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

import slurm_ft
from slurm_ft.agent.containers import runtimes
from slurm_ft.agent.containers.binds import Bind, collect_binds
from slurm_ft.agent.containers.runtimes import adapt_bundle_config, choose_runtime, prepare_container, pyxis_options
from slurm_ft.cli import cli
from slurm_ft.core.spec import HostSpec, ReplicaSpec, RunSpec
from slurm_ft.errors import SpecError, UsageError
from slurm_ft.launch.base import Session
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.program_checks import check_image

BINDS = (Bind("/work", "/work"), Bind("/data", "/mnt", True))
PACKAGE = str(Path(slurm_ft.__file__).parent)


def spec(*command: str, image: str = "docker://rocm/pytorch", runtime: str = "", **replica: object) -> RunSpec:
    host = HostSpec(container_runtime=runtime)
    return RunSpec("r", ReplicaSpec(command or ("python", "t.py"), image=image, **replica), host=host)  # type: ignore[arg-type]


def test_apptainer_gets_gpus_and_a_clean_environment() -> None:
    argv = runtimes.apptainer_prefix("apptainer", "/images/a.sif", BINDS, "rocm")
    assert " ".join(argv) == "apptainer exec --cleanenv --bind /work:/work --bind /data:/mnt:ro /images/a.sif"
    assert "--nv" in runtimes.apptainer_prefix("singularity", "a.sif", BINDS, "cuda")


def test_podman_shares_network_ipc_and_devices() -> None:
    argv = runtimes.podman_prefix(
        "docker://rocm/pytorch", BINDS, "rocm", "x", lambda device: device == "/dev/infiniband"
    )
    for arg in ("--rm", "--network=host", "--ipc=host", "--cgroups=no-conmon", "--volume=/data:/mnt:ro",
                 "--device=/dev/kfd", "--device=/dev/dri", "--device=/dev/infiniband", "--pull=missing"):  # fmt: skip
        assert arg in argv
    assert argv[-1] == "docker://rocm/pytorch"
    without = runtimes.podman_prefix("localhost/mine", (), "", "x", lambda device: False)
    assert "--pull=never" in without and not any(arg.startswith("--device") for arg in without)


@pytest.mark.parametrize(
    ("image", "name"),
    [
        ("docker://rocm/pytorch:latest", "rocm/pytorch:latest"),
        ("docker://nvcr.io/nvidia/pytorch:25.01-py3", "nvcr.io#nvidia/pytorch:25.01-py3"),
        ("/images/a.sqsh", "/images/a.sqsh"),
    ],
)
def test_pyxis_runs_in_a_job_step_with_enroot_image_names(tmp_path: Path, image: str, name: str) -> None:
    paths = RunPaths(tmp_path / "run")
    paths.create()
    Session("s", "7", ("a", "b"), cpus_per_host=8, gpus_per_host=4).write(paths)
    environ = {"PATH": "/bin", "LD_LIBRARY_PATH": "/x", "SLURM_JOB_ID": "7", "SLURM_NTASKS": "9"}
    run_spec = spec(image=image, runtime="pyxis")
    result = prepare_container(run_spec, paths, "b", "box", "rocm", environ, lambda program: program)
    assert f"--container-image={name}" in result.prefix
    for arg in ("srun", "--jobid=7", "--nodelist=b", "--overlap", "--gres=gpu:4", "--no-container-entrypoint"):
        assert arg in result.prefix
    assert any(arg.startswith("--container-mounts=") and f"{PACKAGE}:{PACKAGE}:ro" in arg for arg in result.prefix)
    assert result.environment is not None
    assert result.environment["PATH"] == "/bin" and not {"LD_LIBRARY_PATH", "SLURM_NTASKS"} & result.environment.keys()


def test_bundle_shares_network_and_shm() -> None:
    own = {
        "ociVersion": "1.0",
        "hostname": "box",
        "root": {"path": "/images/b", "readonly": True},
        "process": {"terminal": True, "env": ["PATH=/opt/bin"]},
        "mounts": [{"destination": "/dev/shm", "type": "tmpfs"}, {"destination": "/proc", "type": "proc"}],
        "linux": {"namespaces": [{"type": name} for name in ("pid", "network", "ipc", "uts", "mount")]},
    }
    adapted = adapt_bundle_config(own, [Bind("/images/b/usr", "/usr")], BINDS, "rocm")
    assert adapted["root"] == {"path": "rootfs"} and adapted["mounts"][0]["source"] == "/images/b/usr"
    assert [each["type"] for each in adapted["linux"]["namespaces"]] == ["pid", "mount"]
    assert "hostname" not in adapted and adapted["process"]["env"] == ["PATH=/opt/bin"]
    mounts = {mount["destination"]: mount for mount in adapted["mounts"]}
    assert mounts["/dev/shm"]["source"] == "/dev/shm" and mounts["/proc"]["type"] == "proc"
    assert mounts["/mnt"]["options"] == ["rbind", "ro"] and "/dev/kfd" in mounts


@pytest.mark.parametrize(
    ("requested", "installed", "chosen"),
    [
        ("", {"apptainer", "podman"}, ("apptainer", "apptainer")),
        ("", {"singularity", "podman"}, ("apptainer", "singularity")),
        ("", {"podman", "srun"}, ("podman", "podman")),
        ("podman", {"apptainer", "podman"}, ("podman", "podman")),
        ("pyxis", {"apptainer", "srun"}, ("pyxis", "srun")),
    ],
)
def test_runtime_is_the_requested_or_installed_one(
    requested: str, installed: set[str], chosen: tuple[str, str]
) -> None:
    assert choose_runtime("docker://x", requested, lambda program: program if program in installed else None) == chosen


def test_image_format_implies_the_runtime(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text("{}")
    assert choose_runtime(str(tmp_path), "", lambda program: program)[0] == "oci"
    assert choose_runtime("/images/a.sqsh", "", lambda program: program)[0] == "pyxis"


def test_missing_runtime_is_reported(tmp_path: Path) -> None:
    result = prepare_container(spec(), RunPaths(tmp_path), "a", "box", "", {}, lambda program: None)
    assert result.error == "cannot find apptainer or podman on this node to run `docker://rocm/pytorch`"
    with pytest.raises(UsageError, match="cannot find podman"):
        choose_runtime("x", "podman", lambda program: None)


def test_slurm_runtimes_need_a_job(tmp_path: Path) -> None:
    run_spec = RunSpec("r", ReplicaSpec(("x",), image="a.sqsh"), cluster="local")
    result = prepare_container(run_spec, RunPaths(tmp_path), "a", "box", "", {}, lambda program: program)
    assert result.error == "the pyxis and oci container runtimes need a Slurm job"


def test_missing_bind_source_is_reported(tmp_path: Path) -> None:
    result = prepare_container(
        spec(binds=("/no/such",)), RunPaths(tmp_path), "a", "box", "", {}, lambda program: program
    )
    assert result.error == "bind source `/no/such` does not exist on this node"


def test_default_binds(tmp_path: Path) -> None:
    work = Path("/usr/lib")
    code = Path("/usr/share/doc")
    script = next(path for path in code.rglob("*") if path.is_file())
    result = collect_binds(spec("python", "-u", str(script), binds=("/etc:/mnt/etc:ro",)), tmp_path, work)
    assert {str(bind) for bind in result} == {
        "/tmp:/tmp", f"{work}:{work}", f"{script.parent}:{script.parent}", f"{PACKAGE}:{PACKAGE}:ro", "/etc:/mnt/etc:ro"
    }  # fmt: skip


def test_user_bind_replaces_a_default(tmp_path: Path) -> None:
    result = collect_binds(spec(binds=("/local/tmp:/tmp",)), tmp_path, Path("/usr"))
    assert [str(bind) for bind in result if bind.target == "/tmp"] == ["/local/tmp:/tmp"]


def test_image_file_must_exist(tmp_path: Path) -> None:
    for image in ("", "docker://rocm/pytorch", "localhost/mine", str(tmp_path)):
        check_image(image)
    for image in ("/no/such", "./here", "mine.sif", "mine.sqsh"):
        with pytest.raises(UsageError, match="there is no image"):
            check_image(image)


def test_invalid_bind_and_runtime_are_rejected() -> None:
    with pytest.raises(SpecError) as caught:
        spec(binds=("data:/data",), runtime="docker").validate()
    assert [what for what, _ in caught.value.problems] == ["--bind is `data:/data`", "--container-runtime is `docker`"]


def test_spec_without_container_fields_still_loads() -> None:
    value = json.loads(json.dumps(spec(image="").to_json()))
    del value["replica"]["image"], value["replica"]["binds"], value["host"]["container_runtime"]
    assert RunSpec.from_json(value) == spec(image="")


def test_local_run_ignores_the_image_in_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "slurm-ft.toml").write_text('image = "docker://a/b"\nbinds = ["/usr"]\ncontainer_runtime = "podman"\n')
    (tmp_path / "t.py").touch()

    def dry_run(*args: str) -> str:
        result = CliRunner().invoke(cli, [*args, "--dry-run", "--", "python", "t.py"], prog_name="slurm-ft")
        assert result.exit_code == 0, result.output
        return result.output

    here = ("run", "--cluster", "local")
    assert "in a container" not in dry_run(*here)
    assert "each rank, in a container of docker://c: python " in dry_run(
        *here, "--image", "docker://c", "--bind", "/etc"
    )
    job = {"SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "a", "SLURMD_NODENAME": "a", "SLURM_FT_ADDRESS": "127.0.0.1"}
    for name, value in job.items():
        monkeypatch.setenv(name, value)
    assert "in a container of docker://a/b: python " in dry_run("run")


@pytest.mark.parametrize("image", ["pytorch.sqsh", "images/pytorch.sqsh", "pytorch.squashfs"])
def test_pyxis_gets_an_absolute_path_for_a_file(image, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pytorch.squashfs").touch()
    assert pyxis_options(image, ())[0] == f"--container-image={tmp_path / image}"

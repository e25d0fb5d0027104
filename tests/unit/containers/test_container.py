"""The command lines of each runtime, what crosses into a container, and what is said when none comes up."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

import slurm_ft
from slurm_ft.cli import cli
from slurm_ft.cli.common import check_image
from slurm_ft.containers import runtimes
from slurm_ft.containers.binds import Bind, collect_binds
from slurm_ft.containers.diagnosis import check_compatibility, explain_start_failure
from slurm_ft.containers.environ import drop_host_variables, split_by_precedence
from slurm_ft.containers.oci_bundle import adapt_config
from slurm_ft.containers.runtimes import choose_runtime, prepare_container
from slurm_ft.core.spec import HostSpec, ReplicaSpec, RunSpec
from slurm_ft.errors import SpecError, UsageError
from slurm_ft.launch.base import Session
from slurm_ft.paths import RunPaths

BINDS = (Bind("/work", "/work"), Bind("/data", "/mnt", True))
PACKAGE = str(Path(slurm_ft.__file__).parent)


def spec(*command: str, image: str = "docker://rocm/pytorch", runtime: str = "", **replica: object) -> RunSpec:
    host = HostSpec(container_runtime=runtime)
    return RunSpec("r", ReplicaSpec(command or ("python", "t.py"), image=image, **replica), host=host)  # type: ignore[arg-type]


def test_apptainer_gets_the_gpus_of_the_host_and_no_environment() -> None:
    argv = runtimes.apptainer_prefix("apptainer", "/images/a.sif", BINDS, "rocm")
    assert " ".join(argv) == "apptainer exec --cleanenv --rocm --bind /work:/work --bind /data:/mnt:ro /images/a.sif"
    assert "--nv" in runtimes.apptainer_prefix("singularity", "a.sif", BINDS, "cuda")


def test_podman_shares_what_ranks_talk_by_and_gets_the_devices_that_there_are() -> None:
    argv = runtimes.podman_prefix(
        "docker://rocm/pytorch", BINDS, "rocm", "x", lambda device: device == "/dev/infiniband"
    )
    for word in ("--rm", "--network=host", "--ipc=host", "--cgroups=no-conmon", "--volume=/data:/mnt:ro",
                 "--device=/dev/kfd", "--device=/dev/dri", "--device=/dev/infiniband", "--pull=missing"):  # fmt: skip
        assert word in argv
    assert argv[-1] == "docker://rocm/pytorch"
    without = runtimes.podman_prefix("localhost/mine", (), "", "x", lambda device: False)
    assert "--pull=never" in without and not any(word.startswith("--device") for word in without)


@pytest.mark.parametrize(
    ("image", "name"),
    [
        ("docker://rocm/pytorch:latest", "rocm/pytorch:latest"),
        ("docker://nvcr.io/nvidia/pytorch:25.01-py3", "nvcr.io#nvidia/pytorch:25.01-py3"),
        ("/images/a.sqsh", "/images/a.sqsh"),
    ],
)
def test_pyxis_gets_a_step_of_its_own_with_the_name_as_enroot_writes_it(tmp_path: Path, image: str, name: str) -> None:
    paths = RunPaths(tmp_path / "run")
    paths.create()
    Session("s", "7", ("a", "b"), cpus_per_host=8, gpus_per_host=4).write(paths)
    surroundings = {"PATH": "/bin", "LD_LIBRARY_PATH": "/x", "SLURM_JOB_ID": "7", "SLURM_NTASKS": "9"}
    asked = spec(image=image, runtime="pyxis")
    found = prepare_container(asked, paths, "b", "box", "rocm", surroundings, lambda program: program)
    assert f"--container-image={name}" in found.prefix
    for word in ("srun", "--jobid=7", "--nodelist=b", "--overlap", "--gres=gpu:4", "--no-container-entrypoint"):
        assert word in found.prefix
    assert any(word.startswith("--container-mounts=") and f"{PACKAGE}:{PACKAGE}:ro" in word for word in found.prefix)
    assert found.environment is not None
    assert found.environment["PATH"] == "/bin" and not {"LD_LIBRARY_PATH", "SLURM_NTASKS"} & found.environment.keys()


def test_the_users_bundle_gets_the_hosts_network_and_shm_and_keeps_the_rest() -> None:
    own = {
        "ociVersion": "1.0",
        "hostname": "box",
        "root": {"path": "/images/b", "readonly": True},
        "process": {"terminal": True, "env": ["PATH=/opt/bin"]},
        "mounts": [{"destination": "/dev/shm", "type": "tmpfs"}, {"destination": "/proc", "type": "proc"}],
        "linux": {"namespaces": [{"type": name} for name in ("pid", "network", "ipc", "uts", "mount")]},
    }
    made = adapt_config(own, [Bind("/images/b/usr", "/usr")], BINDS, "rocm")
    assert made["root"] == {"path": "rootfs"} and made["mounts"][0]["source"] == "/images/b/usr"
    assert [each["type"] for each in made["linux"]["namespaces"]] == ["pid", "mount"]
    assert "hostname" not in made and made["process"]["env"] == ["PATH=/opt/bin"]
    mounts = {mount["destination"]: mount for mount in made["mounts"]}
    assert mounts["/dev/shm"]["source"] == "/dev/shm" and mounts["/proc"]["type"] == "proc"
    assert mounts["/mnt"]["options"] == ["rbind", "ro"] and "/dev/kfd" in mounts


@pytest.mark.parametrize(
    ("named", "there", "chosen"),
    [
        ("", {"apptainer", "podman"}, ("apptainer", "apptainer")),
        ("", {"singularity", "podman"}, ("apptainer", "singularity")),
        ("", {"podman", "srun"}, ("podman", "podman")),
        ("podman", {"apptainer", "podman"}, ("podman", "podman")),
        ("pyxis", {"apptainer", "srun"}, ("pyxis", "srun")),
    ],
)
def test_the_runtime_is_the_one_that_is_named_or_that_the_host_has(
    named: str, there: set[str], chosen: tuple[str, str]
) -> None:
    assert choose_runtime("docker://x", named, lambda program: program if program in there else None) == chosen


def test_the_image_itself_may_say_what_it_is_made_for(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text("{}")
    assert choose_runtime(str(tmp_path), "", lambda program: program)[0] == "oci"
    assert choose_runtime("/images/a.sqsh", "", lambda program: program)[0] == "pyxis"


def test_a_host_without_a_runtime_is_told_of(tmp_path: Path) -> None:
    found = prepare_container(spec(), RunPaths(tmp_path), "a", "box", "", {}, lambda program: None)
    assert found.why == "this host has neither apptainer nor podman to run `docker://rocm/pytorch` with"
    with pytest.raises(UsageError, match="this host has no podman"):
        choose_runtime("x", "podman", lambda program: None)


def test_containers_of_slurm_need_a_job(tmp_path: Path) -> None:
    asked = RunSpec("r", ReplicaSpec(("x",), image="a.sqsh"), cluster="local")
    found = prepare_container(asked, RunPaths(tmp_path), "a", "box", "", {}, lambda program: program)
    assert found.why == "containers of Slurm's need a Slurm job"


def test_a_bind_that_does_not_exist_is_told_of(tmp_path: Path) -> None:
    found = prepare_container(
        spec(binds=("/no/such",)), RunPaths(tmp_path), "a", "box", "", {}, lambda program: program
    )
    assert found.why == "this host has no `/no/such` to bind"


def test_the_container_has_the_run_the_working_folder_the_scripts_and_slurm_ft(tmp_path: Path) -> None:
    work, code = Path("/usr/lib"), Path("/usr/share/doc")
    script = next(path for path in code.rglob("*") if path.is_file())
    found = collect_binds(spec("python", "-u", str(script), binds=("/etc:/mnt/etc:ro",)), tmp_path, work)
    assert {str(bind) for bind in found} == {
        "/tmp:/tmp", f"{work}:{work}", f"{script.parent}:{script.parent}", f"{PACKAGE}:{PACKAGE}:ro", "/etc:/mnt/etc:ro"
    }  # fmt: skip


def test_what_the_user_binds_takes_the_place_of_ours(tmp_path: Path) -> None:
    found = collect_binds(spec(binds=("/local/tmp:/tmp",)), tmp_path, Path("/usr"))
    assert [str(bind) for bind in found if bind.target == "/tmp"] == ["/local/tmp:/tmp"]


def test_the_hosts_own_variables_stay_there_and_the_images_win_but_over_ours_and_the_users() -> None:
    environment = {
        "PATH": "/host/bin", "LD_LIBRARY_PATH": "/host/lib", "PYTHONPATH": "/host", "VIRTUAL_ENV": "/host/env",
        "NCCL_DEBUG": "INFO", "HF_HOME": "/data/hf", "RANK": "3", "ROCR_VISIBLE_DEVICES": "0",
        "SLURM_PROCID": "3", "SEED": "1", "PYTHONHASHSEED": "0",
    }  # fmt: skip
    crossed = drop_host_variables(environment, {"SEED": "1"})
    assert crossed.keys() == {
        "NCCL_DEBUG",
        "HF_HOME",
        "RANK",
        "ROCR_VISIBLE_DEVICES",
        "SLURM_PROCID",
        "SEED",
        "PYTHONHASHSEED",
    }
    assert drop_host_variables(environment, {"PATH": "/host/bin"})["PATH"] == "/host/bin"
    inherited, own = split_by_precedence(crossed, {"SEED": "1"})
    assert inherited.keys() == {"NCCL_DEBUG", "HF_HOME", "PYTHONHASHSEED"}
    assert own == {"RANK": "3", "ROCR_VISIBLE_DEVICES": "0", "SLURM_PROCID": "3", "SEED": "1"}


@pytest.mark.parametrize(
    ("printed", "said"),
    [
        ("Error: localhost/nope: image not known", "the image cannot be had: localhost/nope: image not known"),
        ("FATAL:   could not open image /a.sif: failed to retrieve path for /a.sif: lstat /a.sif: no such file",
         "the image cannot be had: could not open image /a.sif"),
        ("Error: crun: executable file `python3` not found in $PATH: No such file", "the image has no Python"),
        ('FATAL:   "python3": executable file not found in $PATH', "the image has no Python"),
        ("exec container process `/usr/bin/python3`: Exec format error", "the image is made for another processor"),
        ("FATAL: the image's architecture (arm64) could not run on the host's (amd64)",
         "the image is made for another processor"),
        ("RunTimeRun never configured in oci.conf", "Slurm has no runtime for containers here"),
        ("srun: unrecognized option '--container-image=x'", "Slurm has no Pyxis here"),
        ("noise\nslurm-ft: the container hides the host's network", "the container hides the host's network"),
        ("one\ntwo\n", "two"),
        ("", "its runtime exited with code 125"),
    ],
)  # fmt: skip
def test_what_a_runtime_prints_becomes_one_sentence(printed: str, said: str) -> None:
    found = explain_start_failure(printed, 125)
    assert found.startswith(said) and "\n" not in found


def test_a_container_must_have_a_new_python_the_hosts_shm_and_be_one() -> None:
    here = {"python": [3, 11], "shm": 5, "files": "mnt:[1]"}
    fit = {"python": [3, 10], "shm": 5, "files": "mnt:[2]"}
    assert check_compatibility(fit, here) == ""
    assert check_compatibility(fit | {"python": [3, 8]}, here).startswith("the image's Python is 3.8")
    assert "hides the host's /dev/shm" in check_compatibility(fit | {"shm": 6}, here)
    assert "oci.conf" in check_compatibility(fit | {"files": "mnt:[1]"}, here)


def test_an_image_that_is_a_file_must_be_there(tmp_path: Path) -> None:
    for image in ("", "docker://rocm/pytorch", "localhost/mine", str(tmp_path)):
        check_image(image)
    for image in ("/no/such", "./here", "mine.sif", "mine.sqsh"):
        with pytest.raises(UsageError, match="there is no image"):
            check_image(image)


def test_a_spec_names_what_is_wrong_with_a_bind_or_a_runtime() -> None:
    with pytest.raises(SpecError) as caught:
        spec(binds=("data:/data",), runtime="docker").validate()
    assert [what for what, _ in caught.value.problems] == ["--bind is `data:/data`", "--container-runtime is `docker`"]


def test_a_spec_of_a_release_without_images_opens_as_before() -> None:
    value = json.loads(json.dumps(spec(image="").to_json()))
    del value["replica"]["image"], value["replica"]["binds"], value["host"]["container_runtime"]
    assert RunSpec.from_json(value) == spec(image="")


def test_options_and_settings_name_the_image_and_a_run_on_this_machine_takes_only_what_was_typed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "slurm-ft.toml").write_text('image = "docker://a/b"\nbinds = ["/usr"]\ncontainer_runtime = "podman"\n')
    (tmp_path / "t.py").touch()

    def dry_run(*words: str) -> str:
        result = CliRunner().invoke(cli, [*words, "--dry-run", "--", "python", "t.py"], prog_name="slurm-ft")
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

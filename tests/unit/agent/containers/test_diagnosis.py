from __future__ import annotations

import pytest

from slurm_ft.agent.containers.process import check_compatibility, explain_start_failure


@pytest.mark.parametrize(
    ("printed", "expected"),
    [
        ("Error: localhost/nope: image not known", "cannot load the image: localhost/nope: image not known"),
        (
            "FATAL:   could not open image /a.sif: failed to retrieve path for /a.sif: lstat /a.sif: no such file",
            "cannot load the image: could not open image /a.sif",
        ),
        ("Error: crun: executable file `python3` not found in $PATH: No such file", "the image has no Python"),
        ('FATAL:   "python3": executable file not found in $PATH', "the image has no Python"),
        (
            "exec container process `/usr/bin/python3`: Exec format error",
            "the image is built for another CPU architecture",
        ),
        (
            "FATAL: the image's architecture (arm64) could not run on the host's (amd64)",
            "the image is built for another CPU architecture",
        ),
        ("RunTimeRun never configured in oci.conf", "Slurm's oci.conf does not configure a container runtime"),
        ("srun: unrecognized option '--container-image=x'", "Slurm's Pyxis plugin is not installed"),
        (
            "noise\nslurm-ft: the container does not share the host's network",
            "the container does not share the host's network",
        ),
        ("one\ntwo\n", "two"),
        ("", "the container runtime exited with code 125"),
    ],
)
def test_runtime_output_is_explained_in_one_line(printed: str, expected: str) -> None:
    result = explain_start_failure(printed, 125)
    assert result.startswith(expected) and "\n" not in result


def test_incompatible_containers_are_rejected() -> None:
    here = {"python": [3, 11], "shm": 5, "files": "mnt:[1]"}
    valid = {"python": [3, 10], "shm": 5, "files": "mnt:[2]"}
    assert check_compatibility(valid, here) is None
    assert check_compatibility(valid | {"python": [3, 8]}, here).startswith("the image's Python is 3.8")
    assert "does not share the host's /dev/shm" in check_compatibility(valid | {"shm": 6}, here)
    assert "oci.conf" in check_compatibility(valid | {"files": "mnt:[1]"}, here)

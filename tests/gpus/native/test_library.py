"""Selection of the native library, and the errors when none is usable."""

import re
from pathlib import Path

import pytest

from slurm_ft.native import InvalidUse, Library, NativeError, Status, Unavailable, load
from slurm_ft.native.errors import CLASSES, error_of
from slurm_ft.native.library import SIGNATURES, allowed
from tests.gpus.native import toolchain


@pytest.mark.parametrize(
    ("value", "order"),
    [
        ("auto", ("rocm", "cuda", "host")),
        ("", ("rocm", "cuda", "host")),
        ("host, ROCM", ("rocm", "host")),
        ("cuda", ("cuda",)),
    ],
)
def test_gpu_platform_restricts(value: str, order: tuple[str, ...]) -> None:
    assert allowed({"GPU_PLATFORM": value}) == order


def test_unknown_platform_is_rejected() -> None:
    with pytest.raises(NativeError, match="unknown platform vulkan"):
        load(environ={"GPU_PLATFORM": "host,vulkan"})


def test_error_has_a_reason_for_each_platform(tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match=r"rocm: .*; cuda: .*; host: the native library was not built"):
        load(environ={"SLURM_FT_NATIVE_LIB": str(tmp_path)})


def test_wrong_abi_or_invalid_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "other.cpp").write_text('extern "C" int sft_abi() { return 999; }\n')
    other = toolchain.make(tmp_path / "libslurm_ft_host.so", ["-shared", "-fPIC", str(tmp_path / "other.cpp")])
    with pytest.raises(Unavailable, match="ABI 999"):
        Library(other)
    (tmp_path / "text.so").write_text("no library")
    with pytest.raises(Unavailable, match=r"text\.so"):
        Library(tmp_path / "text.so")


def test_bindings_match_the_header() -> None:
    text = (toolchain.NATIVE / "include" / "slurm_ft_native.h").read_text(encoding="utf-8")
    declared = set(re.findall(r"^SFT_API [a-z ]+\*? ?(sft_\w+)\(", text, re.MULTILINE))
    assert declared == {*SIGNATURES, "sft_abi", "sft_platform", "sft_last_error"}
    for status in Status:
        assert f"SFT_{status.name} = {status.value}" in text


def test_unknown_status_is_an_internal_error() -> None:
    assert error_of(99, "text").status is Status.INTERNAL
    assert type(error_of(2, "text")) is InvalidUse and CLASSES[Status.BAD_HANDLE] is InvalidUse

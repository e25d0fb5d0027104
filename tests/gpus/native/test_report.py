"""The report on native libraries, GPUs and network plugins: here, without any library, and on fake devices."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.native import report
from tests.gpus.native import toolchain


def test_report_names_each_platform() -> None:
    lib = str(toolchain.library("host").parent)
    summary = report({"SLURM_FT_NATIVE_LIB": lib, "GPU_PLATFORM": "host"})
    assert summary.chosen == "host"
    assert [platform.name for platform in summary.platforms] == ["rocm", "cuda", "host"]
    assert "native platform: host" in summary.lines()
    assert any(line.startswith("host: memory, collectives, split, shrink") for line in summary.lines())


def test_report_without_libraries(tmp_path: Path) -> None:
    summary = report({"SLURM_FT_NATIVE_LIB": str(tmp_path)})
    assert summary.chosen == ""
    assert all(platform.missing.startswith("not built: the installation has not") for platform in summary.platforms)


@pytest.mark.parametrize(
    ("environ", "reason"),
    [
        ({"CXX": "no-such-compiler"}, "no C++ compiler"),
        ({"CXX": "false", "GPU_PLATFORM": "host"}, "GPU_PLATFORM was host"),
        ({"CXX": "false"}, "no HIP headers"),
        ({"SLURM_FT_NATIVE": "off"}, "SLURM_FT_NATIVE was off"),
    ],
)
def test_report_says_why_the_rocm_library_was_not_built(environ, reason, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(toolchain.build, "hip_version", lambda include: None)
    toolchain.build.build(tmp_path, environ, lambda text: None)
    (line,) = (line for line in report({"SLURM_FT_NATIVE_LIB": str(tmp_path)}).lines() if line.startswith("rocm: "))
    assert line.startswith(f"rocm: not built: {reason}") and "module load rocm" in line


@pytest.mark.parametrize("platform", [pytest.param("cuda", marks=pytest.mark.long), "rocm"])
def test_report_on_fake_devices(platform: str) -> None:
    program = "from slurm_ft.native import report; print('\\n'.join(report().lines()))"
    environ = {
        **os.environ,
        "PYTHONPATH": str(toolchain.ROOT),
        **toolchain.fake_environ(platform),
        "GPU_PLATFORM": platform,
    }
    completed = subprocess.run([sys.executable, "-c", program], env=environ, capture_output=True, text=True, timeout=60)
    lines = toolchain.stdout_of(completed).splitlines()
    assert lines[0] == f"native platform: {platform}"
    assert f"{platform} device 1 at 0000:c1:00.0: Fake GPU 1, 16.0 GiB, memory, dmabuf" in lines


def test_package_imports_without_libraries_or_torch(tmp_path: Path) -> None:
    program = (
        "import sys, slurm_ft.native as n\n"
        "try: n.load()\n"
        "except n.Unavailable as error: print(error.message)\n"
        "assert 'torch' not in sys.modules\n"
    )
    environ = {**os.environ, "PYTHONPATH": str(toolchain.ROOT), "SLURM_FT_NATIVE_LIB": str(tmp_path)}
    completed = subprocess.run([sys.executable, "-c", program], env=environ, capture_output=True, text=True, timeout=60)
    assert "host: the native library was not built" in toolchain.stdout_of(completed)

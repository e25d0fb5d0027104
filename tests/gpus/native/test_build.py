"""The native build. A missing compiler or header fails an installation only with SLURM_FT_NATIVE=required."""

import importlib.util
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.gpus.native import toolchain

build = toolchain.build


def put(path: Path, text: str = "") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def hip(root: Path, major: int, minor: int) -> str:
    text = f"#define HIP_VERSION_MAJOR {major}\n#define HIP_VERSION_MINOR {minor}\n"
    return str(put(root / "include/hip/hip_version.h", text).parents[2])


def plan(environ: dict[str, str]) -> dict[str, str]:
    return {library.platform: library.missing for library in build.libraries(environ)}


def test_headers_decide_what_is_built(tmp_path: Path) -> None:
    put(tmp_path / "cuda/include/cuda.h")
    environ = {"CUDA_HOME": str(tmp_path / "cuda"), "ROCM_PATH": hip(tmp_path / "rocm", 7, 2)}
    assert plan(environ) == {"host": "", "fabric": "", "cuda": "", "rocm": ""}
    by_name = {library.platform: library for library in build.libraries(environ)}
    assert str(tmp_path / "rocm/include") in by_name["rocm"].arguments
    assert "-DUSE_ROCM" in by_name["rocm"].arguments and "-DUSE_ROCM" not in by_name["cuda"].arguments


def test_old_hip_headers_are_refused_with_their_version(tmp_path: Path) -> None:
    include, why = build.hip_include({"ROCM_PATH": hip(tmp_path, 6, 4)})
    if include is not None:
        pytest.skip("this machine has newer HIP headers in a usual place")
    assert "6.4" in why or "have version" in why


def test_old_headers_do_not_hide_newer_ones(tmp_path: Path) -> None:
    environ = {"ROCM_PATH": hip(tmp_path / "old", 5, 2), "HIP_PATH": hip(tmp_path / "new", 7, 0)}
    assert build.hip_include(environ) == (tmp_path / "new/include", "")


@pytest.mark.parametrize(
    ("value", "chosen"),
    [
        ("auto", ("host", "cuda", "rocm")),
        ("", ("host", "cuda", "rocm")),
        ("host", ("host",)),
        ("rocm", ("host", "rocm")),
        ("ROCM, cuda", ("host", "cuda", "rocm")),
    ],
)
def test_gpu_platform_restricts(value: str, chosen: tuple[str, ...]) -> None:
    assert build.chosen_platforms({"GPU_PLATFORM": value}) == chosen


def test_unknown_settings_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(build.BuildError, match="GPU_PLATFORM=vulkan"):
        build.chosen_platforms({"GPU_PLATFORM": "vulkan"})
    with pytest.raises(build.BuildError, match="SLURM_FT_NATIVE=maybe"):
        build.build(tmp_path, {"SLURM_FT_NATIVE": "maybe"})


def test_missing_compiler_fails_only_when_required(tmp_path: Path) -> None:
    stale = put(tmp_path / build.file_name("host"))
    messages: list[str] = []
    assert build.build(tmp_path, {"CXX": "no-such-compiler", "PATH": ""}, messages.append) == []
    assert messages == ["native libraries: no C++ compiler (CXX, g++)"]
    assert not stale.exists(), "a library of an earlier build would get into the wheel"
    with pytest.raises(build.BuildError, match="no C\\+\\+ compiler"):
        build.build(tmp_path, {"CXX": "no-such-compiler", "PATH": "", "SLURM_FT_NATIVE": "required"})


def test_compiler_error_fails_only_when_required(tmp_path: Path) -> None:
    compiler = put(tmp_path / "cxx", "#!/bin/sh\necho 'cannot do it' >&2\nexit 3\n")
    compiler.chmod(0o755)
    messages: list[str] = []
    environ = {"CXX": str(compiler), "GPU_PLATFORM": "host", "PATH": os.environ["PATH"]}
    assert build.build(tmp_path / "lib", environ, messages.append) == []
    assert "not built" in messages[0] and "cannot do it" in messages[0]
    assert [path.name for path in (tmp_path / "lib").iterdir()] == [build.REASONS]
    with pytest.raises(build.BuildError, match="cannot do it"):
        build.build(tmp_path / "lib", {**environ, "SLURM_FT_NATIVE": "required"}, messages.append)


def test_required_mode_needs_the_named_platforms(tmp_path: Path) -> None:
    compiler = put(tmp_path / "cxx", '#!/bin/sh\nfor last; do :; done\n: > "$last"\n')
    compiler.chmod(0o755)
    environ = {"CXX": str(compiler), "SLURM_FT_NATIVE": "required", "PATH": os.environ["PATH"]}
    if build.hip_include(environ)[0] is not None:
        pytest.skip("this machine has HIP headers")
    quiet = [].append  # type: ignore[var-annotated]
    assert tmp_path / "lib" / build.file_name("host") in build.build(tmp_path / "lib", environ, quiet)
    with pytest.raises(build.BuildError, match="HIP headers"):
        build.build(tmp_path / "lib", {**environ, "GPU_PLATFORM": "rocm"}, quiet)


def test_off_builds_nothing(tmp_path: Path) -> None:
    assert build.build(tmp_path, {"SLURM_FT_NATIVE": "off"}, lambda text: None) == []


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A copy of only the files needed to build a wheel."""
    if importlib.util.find_spec("setuptools") is None:
        pytest.skip("setuptools is not installed")
    directory = tmp_path / "tree"
    ignore = shutil.ignore_patterns("__pycache__", "lib", "*.so")
    for name in ("slurm_ft", "native"):
        shutil.copytree(toolchain.ROOT / name, directory / name, ignore=ignore)
    for name in ("setup.py", "setup.cfg", "pyproject.toml", "README.md", "LICENSE", "MANIFEST.in"):
        shutil.copy(toolchain.ROOT / name, directory / name)
    return directory


def wheel(tree: Path, **environ: str) -> zipfile.ZipFile:
    command = [sys.executable, "setup.py", "-q", "bdist_wheel", "-d", "made"]
    completed = subprocess.run(
        command, cwd=tree, env={**os.environ, **environ}, capture_output=True, text=True, timeout=toolchain.LIMIT
    )
    assert completed.returncode == 0, completed.stderr
    (path,) = (tree / "made").iterdir()
    return zipfile.ZipFile(path)


@pytest.mark.filterwarnings("ignore")
def test_wheel_contains_python_independent_libraries(tree: Path) -> None:
    quick = put(tree / "cxx", f'#!/bin/sh\nexec {toolchain.compiler()} "$@" -O0\n')
    quick.chmod(0o755)
    with wheel(tree, GPU_PLATFORM="host", SLURM_FT_NATIVE="required", CXX=str(quick)) as archive:
        assert "-py3-none-linux_" in str(archive.filename)
        names = archive.namelist()
        assert {f"slurm_ft/native/lib/libslurm_ft_{name}.so" for name in ("host", "fabric")} <= set(names)
        assert not [name for name in names if name.startswith(("native/", "slurm_ft/native/src"))]


@pytest.mark.filterwarnings("ignore")
def test_wheel_without_a_compiler_is_pure_python(tree: Path) -> None:
    stale = put(tree / "build/lib/slurm_ft/native/lib/libslurm_ft_host.so", "stale")
    assert stale.exists()
    with wheel(tree, CXX="no-such-compiler") as archive:
        assert archive.filename is not None and archive.filename.endswith("-py3-none-any.whl")
        assert {"slurm_ft/native/library.py", "slurm_ft/docs/install.md"} <= set(archive.namelist())
        assert b"no C++ compiler" in archive.read(f"slurm_ft/native/lib/{build.REASONS}")
        assert not [name for name in archive.namelist() if name.endswith(".so")]


@pytest.mark.parametrize("platform", ["host", "fabric", "cuda", "rocm"])
def test_sources_are_clang_formatted(platform: str) -> None:
    program = shutil.which("clang-format") or shutil.which("clang-format", path=Path(sys.executable).parent)
    if program is None:
        pytest.skip("clang-format is not installed")
    sources = [toolchain.NATIVE / source for source in build.SOURCES[platform] if not source.startswith("hip/")]
    sources += sorted((toolchain.NATIVE / "src").glob("*.h")) + sorted((toolchain.NATIVE / "tests").glob("*.cpp"))
    sources += sorted((toolchain.NATIVE / "fake").glob("*.*"))
    completed = subprocess.run([program, "--dry-run", "-Werror", *sources], capture_output=True, text=True, timeout=60)
    assert completed.returncode == 0, completed.stderr[-2000:]

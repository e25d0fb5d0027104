"""Compiles against the vendors' real headers, taken from the system, triton or Debian.

Debian packages are unpacked into a temporary directory and are not installed.
"""

import functools
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.gpus.native import toolchain

FETCH = """
set -e
mkdir -p lists/partial cache/archives/partial debs root
uri=$(sed -n 's/^URIs: *//p' /etc/apt/sources.list.d/debian.sources | head -n 1)
key=$(sed -n 's/^Signed-By: *//p' /etc/apt/sources.list.d/debian.sources | head -n 1)
echo "deb [signed-by=$key] $uri experimental main" > sources.list
set -- -o Dir::Etc::sourcelist="$PWD/sources.list" -o Dir::Etc::sourceparts=- -o Dir::State::Lists="$PWD/lists" \
    -o Dir::Cache="$PWD/cache" -o Acquire::Retries=0 -o Acquire::http::Timeout=10 -o APT::Sandbox::User=root
apt-get -q "$@" update
cd debs
apt-get -q "$@" download libamdhip64-dev/experimental librccl-dev/experimental
for deb in *.deb; do dpkg-deb -x "$deb" ../root; done
"""


@functools.cache
def debian_rocm() -> Path | str:
    """Returns the directory of the HIP and RCCL headers from Debian experimental, or why they are unavailable."""
    directory = toolchain.folder() / "debian-rocm"
    directory.mkdir()
    try:
        completed = subprocess.run(["sh", "-c", FETCH], cwd=directory, capture_output=True, text=True, timeout=60)
    except subprocess.TimeoutExpired:
        return "the package archive did not answer within 60 s"
    include = directory / "root" / "usr" / "include"
    version = toolchain.build.hip_version(include)
    if completed.returncode != 0 or version is None:
        return (
            f"the ROCm headers cannot be fetched: {completed.stderr.strip()[-200:] or completed.stdout.strip()[-200:]}"
        )
    if version < toolchain.build.OLDEST_HIP:
        return f"the archive has ROCm {version[0]}.{version[1]}"
    return include


def need_debian_rocm() -> Path:
    include = debian_rocm()
    if isinstance(include, str):
        pytest.skip(include)
    return include


@pytest.mark.parametrize("platform", ["cuda", "rocm"])
def test_the_library_compiles_without_a_warning(platform: str) -> None:
    """The library's own test builds have -Wall -Wextra -Werror."""
    assert toolchain.library(platform).is_file()


@pytest.mark.parametrize("source", ["hip/gpu_hip.cpp", "fake/hip/fake_driver_hip.cpp"])
def test_hip_sources_compile_against_debian_rocm(source: str) -> None:
    include = need_debian_rocm()
    folders = [f"-I{toolchain.NATIVE / part}" for part in ("include", "src", "fake")]
    options = [
        *toolchain.build.FLAGS,
        "-O0",
        "-Werror",
        *toolchain.build.ROCM_DEFINES,
        *folders,
        "-isystem",
        str(include),
    ]
    toolchain.make(toolchain.folder() / "debian.o", [*options, "-c", str(toolchain.NATIVE / source)])


# The HIP runtime needs newer libraries than Debian stable has, so it runs with its own dynamic loader.
RUNTIME = """
set -e
mkdir -p runtime/debs runtime/root
set -- -o Dir::Etc::sourcelist="$PWD/sources.list" -o Dir::Etc::sourceparts=- -o Dir::State::Lists="$PWD/lists" \
    -o Dir::Cache="$PWD/cache" -o Acquire::Retries=0 -o Acquire::http::Timeout=10 -o APT::Sandbox::User=root
sed 's/ experimental main/ sid main/' sources.list > both.list
cat both.list >> sources.list
apt-get -q "$@" update
cd runtime/debs
apt-get -q "$@" download libamdhip64-7/experimental libamd-comgr3/experimental libhsa-runtime64-1/experimental
llvm=$(dpkg-deb -f libamd-comgr3_*.deb Depends | grep -o 'libllvm[0-9]*')
apt-get -q "$@" download "$llvm" libdrm-amdgpu1 libdrm2 libelf1t64 libnuma1 libzstd1 zlib1g libc6 libstdc++6 libgcc-s1 \
    libffi8 libedit2 libtinfo6 libxml2-16 libz3-4 libbsd0 libmd0
for deb in *.deb; do dpkg-deb -x "$deb" ../root; done
"""


def test_library_loads_the_real_hip_runtime() -> None:
    """All symbols resolve, the version is accepted, and a machine without a GPU gets the right error."""
    include = need_debian_rocm()
    directory = include.parents[2]
    try:
        completed = subprocess.run(["sh", "-c", RUNTIME], cwd=directory, capture_output=True, text=True, timeout=60)
    except subprocess.TimeoutExpired:
        pytest.skip("the package archive did not answer within 60 s")
    loaders = sorted((directory / "runtime" / "root").rglob("ld-linux-x86-64.so.2"))
    if completed.returncode != 0 or not loaders:
        pytest.skip(f"HIP's runtime cannot be fetched: {completed.stderr.strip()[-200:]}")
    program = toolchain.folder() / "meets-hip"
    sources = [str(toolchain.NATIVE / part) for part in ("hip/gpu_hip.cpp", "tests/fuzz.cpp")]
    toolchain.make(
        program, [*toolchain.options("rocm"), *sources, *toolchain.common_objects(), *toolchain.build.LINK[1:]]
    )
    folders = directory / "runtime" / "root" / "usr" / "lib" / "x86_64-linux-gnu"
    command = [str(loaders[0]), "--library-path", str(folders), str(program), "1", "10"]
    completed = subprocess.run(command, capture_output=True, text=True, timeout=60)
    shutil.rmtree(directory / "runtime")
    without_device = (1, "", "hipInit: no ROCm-capable device is detected (100)\n")
    assert (completed.returncode, completed.stdout, completed.stderr) in [without_device, (0, "fine\n", "")]


def check_nccl(*options: str) -> None:
    flags = [
        "-std=c++17",
        "-Wall",
        "-Wextra",
        "-Werror",
        *(f"-I{toolchain.NATIVE / part}" for part in ("include", "src")),
        *options,
    ]
    source = str(toolchain.NATIVE / "tests" / "nccl_check.cpp")
    completed = subprocess.run(
        [toolchain.compiler(), *flags, "-fsyntax-only", source], capture_output=True, text=True, timeout=60
    )
    assert completed.returncode == 0, completed.stderr


def test_abi_declarations_match_the_rccl_header() -> None:
    check_nccl(*toolchain.build.ROCM_DEFINES, "-isystem", str(need_debian_rocm()))


def test_abi_declarations_match_the_nccl_header() -> None:
    cuda = toolchain.need_headers("cuda")
    candidates = [cuda, Path("/usr/include"), Path("/usr/local/include")]
    include = next((directory for directory in candidates if (directory / "nccl.h").is_file()), None)
    if include is None:
        pytest.skip("no nccl.h here: it comes only with NCCL itself")
    check_nccl("-DNCCL", "-isystem", str(cuda), "-isystem", str(include))

"""Compiles the stand-ins for NVIDIA's libraries and for ATen's kernels, whenever their sources have changed."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

import rig_cache

from cuda_rig import imports, packages

HERE = Path(__file__).parent
RUNTIME = "libcudart.so.13"
NCCL = "libnccl.so.2"
OPERATORS = "librig_operators.so"
DRIVER_LIBRARIES = ("libcuda.so.1", "libnvidia-ml.so.1")
"""They are empty. Their functions are found in RUNTIME, on which they depend."""

FLAGS = ("-std=c++20", "-O1", "-g1", "-fPIC", "-Wall", "-Wextra", "-Werror")
STUB = '__attribute__((weak)) int {function}() {{ rig_missing_function("{function}"); return {error}; }}\n'
STUB_ERRORS = {RUNTIME: 801, NCCL: 5}
"""cudaErrorNotSupported and ncclInvalidUsage. For the other libraries, 1 is an error."""


class Build(NamedTuple):
    """`libraries` is a folder for LD_LIBRARY_PATH, and `operators` the library that a process loads after torch."""

    site_packages: Path
    libraries: Path
    operators: Path


def build(stack: packages.Stack) -> Build:
    site_packages = packages.site_packages(stack)
    torch = site_packages / "torch"
    headers = packages.headers(stack)
    common = (torch, headers, FLAGS, (HERE / "runtime/rig.h").read_bytes())
    library_sources = [rig_cache.sources(HERE / name) for name in ("runtime", "nccl")]
    library_inputs = (common, library_sources, STUB, STUB_ERRORS, Path(imports.__file__).read_bytes())
    operator_inputs = (common, rig_cache.sources(HERE / "operators"))
    entry = rig_cache.CUDA.entry
    with ThreadPoolExecutor() as pool:
        libraries = pool.submit(entry, "libraries", library_inputs, partial(_build_libraries, torch, headers))
        operators = pool.submit(entry, "operators", operator_inputs, partial(_build_operators, torch, headers))
    return Build(site_packages, libraries.result(), operators.result() / OPERATORS)


def _build_libraries(torch: Path, headers: Path, folder: Path) -> None:
    print("== building the stand-ins for NVIDIA's libraries", file=sys.stderr)
    needed = {name: imports.Imports() for name in DRIVER_LIBRARIES} | imports.of_torch(torch)
    _link(folder / RUNTIME, needed.pop(RUNTIME), _compile("runtime", [headers], folder))
    _link(folder / NCCL, needed.pop(NCCL), [*_compile("nccl", [headers], folder), folder / RUNTIME])
    for name, imported in needed.items():
        _link(folder / name, imported, [folder / RUNTIME])


def _build_operators(torch: Path, headers: Path, folder: Path) -> None:
    """Its references to RUNTIME are resolved when it is loaded, so both can be built at once."""
    print("== building the stand-in for ATen's CUDA kernels", file=sys.stderr)
    objects = _compile("operators", [headers, torch / "include"], folder)
    libraries = [f"-L{torch / 'lib'}", "-lc10", "-lc10_cuda", "-ltorch_cpu"]
    subprocess.run(["g++", "-shared", *objects, *libraries, "-o", folder / OPERATORS], check=True)


def _compile(part: str, includes: Sequence[Path], folder: Path) -> list[Path]:
    """Compiles the sources in the folder `part`, and returns the object files."""
    options = [*FLAGS, f"-iquote{HERE / 'runtime'}", *(f"-isystem{include}" for include in includes)]

    def compile_file(source: Path) -> Path:
        output = folder / f"{part}-{source.stem}.o"
        subprocess.run(["g++", *options, "-c", source, "-o", output], check=True)
        return output

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        return list(pool.map(compile_file, sorted((HERE / part).glob("*.cpp"))))


def _link(library: Path, imported: imports.Imports, inputs: Sequence[Path]) -> None:
    """Each imported function that `inputs` do not define becomes a stub, which logs a gap and returns an error."""
    error = STUB_ERRORS.get(library.name, 1)
    stubs = library.with_name(f"{library.name}.c")
    definitions = [STUB.format(function=function, error=error) for function in sorted(imported.functions)]
    stubs.write_text("".join(["void rig_missing_function(const char*);\n", *definitions]))
    versions = library.with_name(f"{library.name}.map")
    versions.write_text(f"{imported.version} {{ global: *; }};\n")
    linker = f"-Wl,--no-as-needed,-soname,{library.name},--version-script,{versions}"
    subprocess.run(["gcc", "-shared", "-fPIC", linker, *inputs, stubs, "-lstdc++", "-o", library], check=True)

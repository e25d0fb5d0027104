"""NCCL and RCCL are found where pip installs them."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.gpus.native import toolchain


@pytest.mark.parametrize(
    ("platform", "file"), [("cuda", "nvidia/nccl/lib/libnccl.so.2"), ("rocm", "torch/lib/librccl.so")]
)
def test_collectives_are_loaded_from_a_wheel(tmp_path, platform, file):
    driver, collectives = (toolchain.fakes(platform) / name for name in toolchain.FAKE_NAMES[platform])
    (tmp_path / file).parent.mkdir(parents=True)
    shutil.copy(driver, tmp_path)
    shutil.copy(collectives, tmp_path / file)
    environ = os.environ | toolchain.fake_environ(platform, LD_LIBRARY_PATH=tmp_path, PYTHONPATH=tmp_path)
    code = f"from slurm_ft.native import Feature, load; assert Feature.COLLECTIVES in load({platform!r}).features"
    subprocess.run([sys.executable, "-c", code], env=environ, check=True)


@pytest.mark.parametrize("preloaded", [False, True])
def test_process_gets_one_copy_of_hip_and_rccl(tmp_path, preloaded):
    """The wheel's are preferred to the system's, unless those are loaded already."""
    system = toolchain.fakes("rocm")
    wheel = tmp_path / "torch" / "lib"
    shutil.copytree(system, wheel)
    # As in torch's wheel, RCCL finds HIP through an RPATH, which precedes LD_LIBRARY_PATH.
    linking = ["-Wl,--no-as-needed,--disable-new-dtags,-rpath,$ORIGIN", f"-L{wheel}", "-l:libamdhip64.so.7"]
    toolchain.make(wheel / "librccl.so", ["-shared", *linking, "-l:librccl.so.1"])
    code = f"""
import ctypes
from slurm_ft.native import load
if {preloaded}:
    ctypes.CDLL("librccl.so.1")
load("rocm")
print(open("/proc/self/maps").read())
"""
    environ = os.environ | toolchain.fake_environ("rocm", PYTHONPATH=tmp_path)
    maps = subprocess.check_output([sys.executable, "-c", code], env=environ, text=True)
    assert (str(system) in maps, str(wheel) in maps) == (preloaded, not preloaded)

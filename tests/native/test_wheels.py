"""NCCL and RCCL are found where pip installs them."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.native import toolchain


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

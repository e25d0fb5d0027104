"""A node without a cache gets the kernels that the run has compiled. Triton compiles for an MI300 without one."""

import os
import shutil
import signal
import zipfile

import pytest

from tests.processes.local.running import TRAINS

pytest.importorskip("triton")

COMPILES = """
import os
import triton
import triton.language as tl
from triton.backends.compiler import GPUTarget

@triton.jit
def double(x):
    offsets = tl.arange(0, 64)
    tl.store(x + offsets, 2 * tl.load(x + offsets))

triton.knobs.compilation.listener = lambda cache_hit, **_: print("cache hit:", cache_hit, flush=True)
triton.compile(triton.compiler.ASTSource(double, {"x": "*fp32"}), target=GPUTarget("hip", "gfx942", 64))
with open("cache", "w") as file:
    file.write(os.environ["TRITON_CACHE_DIR"])
"""


@pytest.mark.cold
def test_triton_kernel_survives_the_loss_of_the_nodes_cache(run):
    for name in ("TRITON_CACHE_DIR", "TORCHINDUCTOR_CACHE_DIR"):
        run.environment.pop(name, None)
    run.program.write_text(COMPILES + TRAINS)
    run.start("--replicas=1").trains(0)
    archive = run.paths.compile_caches / "0.zip"
    run.wait_until(archive.exists)
    with zipfile.ZipFile(archive) as entries:
        assert any(name.endswith("double.hsaco") for name in entries.namelist())
    shutil.rmtree((run.folder / "cache").read_text())
    run.printed("cache hit: False", 0, 1)
    os.kill(run.agent(0), signal.SIGKILL)
    run.trains(0, attempt=2)
    assert run.finished() == 0
    assert "cache hit: False" in run.log(0, 1) and "cache hit: True" in run.log(0, 2)

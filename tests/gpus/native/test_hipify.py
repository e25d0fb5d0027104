"""The generated HIP sources are up to date and contain no undefined CUDA names."""

from pathlib import Path
from typing import Any

import pytest

from tests.gpus.native import toolchain

hipify: Any = toolchain.load_file(toolchain.ROOT / "scripts" / "dev" / "hipify", "slurm_ft_hipify")


def test_hip_sources_are_current() -> None:
    torch = pytest.importorskip("torch", reason="torch is not installed")
    if not torch.__version__.startswith(f"{hipify.TORCH}."):
        pytest.skip(f"torch is {torch.__version__}, the HIP sources were generated with {hipify.TORCH}")
    assert hipify.problems() == [], "run scripts/dev/hipify"


@pytest.mark.parametrize("target", hipify.TWINS.values())
def test_no_name_is_left_over(target: str) -> None:
    """hipify does not report the names that it skips. This check does not need torch."""
    text = (toolchain.NATIVE / target).read_text(encoding="utf-8")
    left = hipify.leftovers(text)
    assert left <= hipify.known() | hipify.CUDA_ONLY


def test_each_name_in_the_list_is_needed() -> None:
    """An unused entry could hide a later mistake."""
    left: set[str] = set()
    for target in hipify.TWINS.values():
        left |= hipify.leftovers((toolchain.NATIVE / target).read_text(encoding="utf-8"))
    assert hipify.known() <= left


def test_leftovers_are_found_in_code_and_only_there() -> None:
    text = 'cuMemNew(x); // cuMemOld\n"cuText" /* CU_A_B */ hipMemNew(CU_MEM_X, CUresult(), cudaFree, CUDA_SUCCESS);'
    assert hipify.leftovers(text) == {"cuMemNew", "CU_MEM_X", "CUresult", "cudaFree", "CUDA_SUCCESS"}


def test_stale_hip_source_is_detected(tmp_path: Path) -> None:
    pytest.importorskip("torch.utils.hipify", reason="torch is not installed")
    for target in hipify.TWINS.values():
        (tmp_path / target).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / target).write_text((toolchain.NATIVE / target).read_text(encoding="utf-8") + "cuNew();\n")
    problems = " ".join(hipify.problems(tmp_path))
    assert "is not what scripts/dev/hipify makes" in problems and "still has cuNew" in problems

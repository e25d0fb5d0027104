"""Each rank's device, from what Slurm wrote into the step's environment."""

import os

import hypothesis
import hypothesis.strategies as st
import pytest

from slurm_ft.node.gpu_visibility import (
    MASKS,
    apply_visibility,
    bus_ids,
    duplicate_masks,
    parse_mask,
    step_gpus,
    unset_duplicate_masks,
    visibility,
)
from slurm_ft.node.gpus import Gpu

ROCR, HIP, CUDA, ORDINAL = MASKS["rocm"]


def test_each_rank_gets_its_own_device_and_no_mask_is_narrowed() -> None:
    environ = {ROCR: "4,5,6,7", "PATH": "/bin"}
    result = [visibility(environ, rank, "rocm") for rank in range(4)]
    assert [item.device for item in result] == [0, 1, 2, 3]
    assert all(apply_visibility(environ, item) == environ for item in result)


def test_duplicate_masks_are_removed_on_rocm() -> None:
    """Slurm without autodetection writes one list to several masks, which would then nest."""
    environ = dict.fromkeys((ROCR, HIP, CUDA, ORDINAL), "4,5")
    visible = visibility(environ, 1, "rocm")
    assert (visible.device, set(visible.unset)) == (1, {HIP, CUDA, ORDINAL})
    assert apply_visibility(environ, visible) == {ROCR: "4,5"}


def test_nothing_is_removed_on_cuda() -> None:
    environ = {ROCR: "4,5", CUDA: "4,5"}
    visible = visibility(environ, 1, "cuda")
    assert (visible.device, visible.unset) == (1, ())


@pytest.mark.parametrize(("amd_gpus", "left"), [(["MI300X"], None), ([], "2,3")])
def test_checks_unset_a_duplicate_mask_only_on_amd_gpus(monkeypatch, amd_gpus, left) -> None:
    monkeypatch.setattr("slurm_ft.node.gpu_visibility.amd_gpus", lambda: amd_gpus)
    monkeypatch.setenv(ROCR, "2,3")
    monkeypatch.setenv(CUDA, "2,3")
    unset_duplicate_masks()
    assert (os.environ[ROCR], os.environ.get(CUDA)) == ("2,3", left)


def test_distinct_inner_mask_is_kept() -> None:
    environ = {ROCR: "4,5,6,7", HIP: "0,1"}
    assert duplicate_masks(environ, "rocm") == ()
    assert step_gpus(environ, "rocm") == 2


@pytest.mark.parametrize(
    ("environ", "count"),
    [
        ({HIP: "0,1,2", CUDA: "0"}, 3),
        ({HIP: "", CUDA: "0"}, 0),
        ({HIP: ""}, 0),
        ({ROCR: "0,1", CUDA: ""}, 0),
        ({HIP: "0,1", CUDA: ""}, 2),
        ({ORDINAL: "0"}, None),
        ({ROCR: "4,5", ORDINAL: "0"}, 2),
        ({ROCR: "4,5,6", HIP: "0,1", CUDA: "0"}, 2),
        ({ROCR: ""}, 0),
    ],
)
def test_rocm_mask_precedence(environ: dict[str, str], count: int | None) -> None:
    assert step_gpus(environ, "rocm") == count


def test_hip_mask_is_outermost_without_rocr() -> None:
    environ = {HIP: "2,3"}
    assert visibility(environ, 1, "rocm").device == 1
    assert visibility(environ, 1, "rocm").unset == ()


def test_a_bound_task_sees_its_gpu_as_device_0() -> None:
    assert visibility({ROCR: "0"}, 0, "rocm").device == 0


@pytest.mark.parametrize("mask", ["", "NoDevFiles", "-1", "-1,0"])
def test_a_mask_may_hide_all(mask: str) -> None:
    visible = visibility({CUDA: mask}, 0, "cuda")
    assert visible.device is None


def test_no_mask_and_no_gpu() -> None:
    assert visibility({}, 3, "rocm").device == 3
    assert visibility({CUDA: "0"}, 0, "").device is None


def test_more_ranks_than_gpus_share() -> None:
    result = [visibility({CUDA: "0,1"}, rank, "cuda") for rank in range(3)]
    assert [item.device for item in result] == [0, 1, 0]


def test_bus_ids_follow_nested_masks() -> None:
    gpus = [Gpu(f"0000:c{i}:00.0", "MI300X", 1, 0, "rocm") for i in range(8)]
    assert bus_ids({ROCR: "4,5,6,7", HIP: "0,3"}, gpus, "rocm") == ["0000:c4:00.0", "0000:c7:00.0"]
    assert bus_ids({ROCR: "4,5", CUDA: "4,5"}, gpus, "rocm") == ["0000:c4:00.0", "0000:c5:00.0"]
    assert bus_ids({ROCR: "GPU-1a2b,1"}, gpus, "rocm") == ["GPU-1a2b", "0000:c1:00.0"]
    assert bus_ids({}, gpus, "cuda") == []


masks = st.dictionaries(st.sampled_from((ROCR, HIP, CUDA, ORDINAL)), st.text("0123456789,-GPUx ", max_size=12))


@hypothesis.given(masks, st.integers(1, 8), st.sampled_from(["rocm", "cuda"]))
def test_device_is_always_visible(environ: dict[str, str], ranks: int, platform: str) -> None:
    for rank in range(ranks):
        visible = visibility(environ, rank, platform)
        left = apply_visibility(environ, visible)
        count = step_gpus(environ, platform)
        assert visible.device is None if count == 0 else visible.device is not None
        assert count is None or visible.device is None or 0 <= visible.device < count
        assert step_gpus(left, platform) == count
        assert duplicate_masks(left, platform) == () and set(left) <= set(environ)


@hypothesis.given(st.text(max_size=20))
def test_entries_are_never_empty(mask: str) -> None:
    assert "" not in parse_mask(mask)


def test_node_without_gpus_has_no_bus_ids() -> None:
    assert bus_ids({"CUDA_VISIBLE_DEVICES": "0,1"}, [], "") == []

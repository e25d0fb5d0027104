"""CUDA and ROCm communicators: setup, results, errors, abort, split and shrink."""

import array
import os
import random
from collections.abc import Callable
from typing import Any

import pytest

from tests.gpus.native import ranks as body
from tests.gpus.native import toolchain
from tests.gpus.native.groups import Ranks

platforms = pytest.mark.parametrize("platform", ["cuda", "rocm"])


def start(
    monkeypatch: pytest.MonkeyPatch,
    platform: str,
    count: int,
    function: Callable[..., Any],
    *rest: Any,
    **settings: object,
) -> Ranks:
    """Starts ranks with a device each. The dynamic loader's variables must be set before they start."""
    environ = toolchain.gpu_environ(platform, FAKE_GPUS=count, **settings)
    with monkeypatch.context() as patch:
        for name, value in environ.items():
            patch.setenv(name, value)
        library_args = (environ["SLURM_FT_NATIVE_LIB"], platform)
        ranks = Ranks(count, body.in_group, library_args, None, count, function, rest)
    group = ranks.receive(0)
    for rank in range(count):
        ranks.send(rank, group)
    return ranks


@toolchain.fake_and_real
def test_all_reduce_result(monkeypatch: pytest.MonkeyPatch, platform: str) -> None:
    with start(monkeypatch, platform, 2, body.one_reduction, 70_000) as ranks:
        assert ranks.receive_all() == [[3.0, 3.0]] * 2


@toolchain.fake_and_real
def test_consecutive_calls_wait_for_nccl(monkeypatch: pytest.MonkeyPatch, platform: str) -> None:
    """Non-blocking NCCL refuses a call before it is done with the last; the fake does so too."""
    with start(monkeypatch, platform, 2, body.reductions, 3) as ranks:
        one, two = ranks.receive_all()
    assert one == two
    rng = random.Random(3)
    for got in one:
        count = rng.choice([0, 1, 2, 15, 16, 17, 1000, 65536, 65537, 200_000])
        kind = rng.choice("bBiIqQfd")
        rng.choice(["sum", "product", "max", "min"])
        rng.randrange(2)
        assert len(got) == count * array.array(kind).itemsize


def test_survivors_shrink_after_nccl_reports_a_killed_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    with start(monkeypatch, "cuda", 3, body.shrink_after_error, 1) as ranks:
        ranks.receive_all()
        ranks.kill(1)
        for rank in (0, 2):
            assert ranks.receive(rank) == ("PeerLost", [4.0, 4.0])


@toolchain.fake_and_real
def test_split(monkeypatch: pytest.MonkeyPatch, platform: str) -> None:
    with start(monkeypatch, platform, 3, body.split_by_parity) as ranks:
        assert ranks.receive_all() == [[2, 6.0, 6.0], [None, 6.0, 6.0], [2, 6.0, 6.0]]


@platforms
def test_an_asynchronous_error_is_raised_by_wait(monkeypatch: pytest.MonkeyPatch, platform: str) -> None:
    with start(monkeypatch, platform, 1, body.reduce_until_error, (), FAKE_NCCL_ERROR_AFTER=3) as ranks:
        ranks.receive(0)
        name, message, _ = ranks.receive(0)
    assert name == "PeerLost"
    assert "asynchronous error" in message and "and its detail" in message


PROGRAMS = ["stuck_operation", "stuck_set_up", "wrong_calls", "several_streams"]


@toolchain.fake_and_real
@pytest.mark.parametrize("program", PROGRAMS)
def test_one_rank(platform: str, program: str) -> None:
    environ = toolchain.gpu_environ(platform)
    assert toolchain.stdout_of(toolchain.program("collective_programs", platform, program, environ=environ)) == "fine"


@platforms
@pytest.mark.parametrize(
    ("call", "program"),
    [
        ("Abort", "abort_hangs"),
        ("Abort", "buffers_outlive_close"),
        ("Finalize", "close_hangs"),
        ("Destroy", "close_hangs"),
        ("InitRankConfig", "set_up_hangs"),
    ],
)
def test_hanging_call_does_not_hold_its_caller(platform: str, call: str, program: str, tmp_path: Any) -> None:
    (tmp_path / "hang").touch()
    environ = toolchain.fake_environ(platform, FAKE_NCCL_HANG=call, FAKE_NCCL_HANG_FILE=tmp_path / "hang")
    assert toolchain.stdout_of(toolchain.program("collective_programs", platform, program, environ=environ)) == "fine"


@platforms
@pytest.mark.parametrize("call", ["GetUniqueId", "InitRankConfig", "GetAsyncError", "AllReduce", "Finalize", "Destroy"])
def test_each_call_may_fail(platform: str, call: str) -> None:
    environ = toolchain.fake_environ(platform, FAKE_NCCL_FAIL=call)
    output = toolchain.stdout_of(toolchain.program("collective_programs", platform, "life_cycle", environ=environ))
    # Finalize fails: the communicator is aborted instead. Destroy fails: close raises.
    assert output == ("fine" if call == "Finalize" else "NativeError")


@platforms
def test_old_nccl_lacks_only_optional_features(platform: str) -> None:
    environ = toolchain.fake_environ(platform) | {"LD_LIBRARY_PATH": str(toolchain.fakes(platform, old=True))}
    assert (
        toolchain.stdout_of(toolchain.program("collective_programs", platform, "old_library", environ=environ))
        == "fine"
    )


@platforms
def test_memory_works_without_nccl(platform: str, tmp_path: Any) -> None:
    driver = toolchain.FAKE_NAMES[platform][0]
    os.symlink(toolchain.fakes(platform) / driver, tmp_path / driver)
    environ = toolchain.fake_environ(platform) | {"LD_LIBRARY_PATH": str(tmp_path)}
    output = toolchain.stdout_of(toolchain.program("collective_programs", platform, "no_library", environ=environ))
    if output == "there is one":
        pytest.skip("this machine has an NCCL or RCCL of its own")
    assert output == "fine"

import pytest

from slurm_ft.mesh.training.replica_tracker import Absences


@pytest.mark.parametrize(
    ("history", "absent"),
    [
        pytest.param("0 enters 7, 1 raises 7", 1, id="error after the peer's entry"),
        pytest.param("1 raises 7, 0 enters 7", 1, id="error before the peer's entry"),
        pytest.param("1 enters 6, 1 leaves 6, 1 raises 7, 0 enters 7", 1, id="after an earlier call"),
        pytest.param("1 enters 7, 1 leaves 7, 1 raises 7, 0 enters 7, 0 leaves 7, 0 enters 7", 1, id="second block"),
        pytest.param("0 enters 7, 1 enters 7, 1 leaves 7, 1 raises 7", None, id="error after the block"),
        pytest.param("0 enters 7, 0 leaves 7, 1 raises 7", None, id="the peer did not wait"),
        pytest.param("1 raises 6, 0 enters 7", None, id="error of an earlier call"),
        pytest.param("0 raises 7, 1 raises 7", None, id="all raise"),
    ],
)
def test_only_a_rank_that_keeps_a_peer_waiting_is_absent(history, absent):
    absences = Absences()
    for index, verb, call in map(str.split, history.split(", ")):
        assert absences.pop() is None
        if verb == "enters":
            absences.on_entered(int(index), int(call))
        elif verb == "leaves":
            absences.on_left(int(index))
        else:
            absences.on_error(int(index), {"i": int(call)})
    assert absences.pop() == (None if absent is None else (absent, {"i": 7}))
    assert absences.pop() is None

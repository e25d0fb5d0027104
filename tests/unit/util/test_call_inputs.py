import argparse
import dataclasses
import functools

import pytest

from slurm_ft.util import call_inputs


@dataclasses.dataclass
class Config:
    decay: float


@pytest.mark.parametrize(
    "wrap",
    [
        lambda value: {"decay": [value, object()]},
        Config,
        lambda value: argparse.Namespace(decay=value),
        lambda value: functools.partial(print, value),
        lambda value: lambda: value,
    ],
)
def test_only_equal_arguments_have_equal_words(wrap):
    first, same, other = map(call_inputs.describe, [wrap(0.1), wrap(0.1), wrap(0.2)])
    assert first == same != other


def test_an_argument_may_contain_itself():
    loop = []
    loop += [loop] * 100
    assert len(call_inputs.describe(loop)) == call_inputs.MAX_WORDS


def test_a_script_has_no_call():
    with call_inputs.running("fold", 3):
        assert call_inputs.current()[1:] == ["fold", "3"]
    assert call_inputs.current() == []

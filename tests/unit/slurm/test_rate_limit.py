import pytest

from slurm_ft.slurm import rate_limit
from slurm_ft.slurm.rate_limit import RateLimit, RpcBudget


@pytest.mark.parametrize(
    ("parameters", "expected"),
    [
        ("", None),
        ("enable_configless,rl_bucket_size=50", None),
        ("enable_configless,RL_enable", RateLimit(30, 2.0)),
        ("rl_enable,rl_bucket_size=50,rl_refill_rate=10,rl_refill_period=4,rl_log_freq=-1", RateLimit(50, 2.5)),
        ("rl_enable,rl_refill_period=0", RateLimit(30, 2.0)),
    ],
)
def test_parse(parameters, expected):
    assert rate_limit.parse(parameters) == expected


def test_debt_delays_launches_and_savings_are_bounded():
    now = [0.0]
    budget = RpcBudget(RateLimit(42, 2.0), lambda: now[0])
    budget.spend(37)  # its share is 30, and 1.5 per second
    now[0] = 5.9
    assert not budget.has(2)
    now[0] = 6.1
    assert budget.has(2)
    now[0] = 1000.0
    assert budget.has(30) and not budget.has(31)

"""`--timeout` and `[timeouts]` reach the run spec, and from there the ranks and the hang detector."""

from operator import attrgetter

import pytest

from slurm_ft.cli import run
from slurm_ft.cli.launch_options import apply_launch_options
from slurm_ft.cli.spec_options import make_spec
from slurm_ft.core.events import Kind
from slurm_ft.core.hangs import HangDetector
from slurm_ft.core.spec import Policy
from slurm_ft.core.timeout_settings import SETTINGS
from slurm_ft.core.timeouts import min_join_timeout, rank_timeouts
from slurm_ft.errors import UsageError
from slurm_ft.observe.ledger import Ledger
from tests.support.histories import T0, History


@pytest.fixture(autouse=True)
def settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path / "slurm-ft.toml"


def policy_of(*argv, cluster="slurm"):
    with run.run_command.make_context("run", [*argv, "--", "true"]) as context:
        apply_launch_options(context.params)
        return make_spec(context.params, cluster, 1).policy


@pytest.mark.parametrize("cluster", ["slurm", "local", "kubernetes"])
def test_every_timeout_can_be_set(cluster):
    policy = policy_of(*(f"--timeout={name}=7m" for name in SETTINGS), cluster=cluster)
    for setting in SETTINGS.values():
        assert attrgetter(setting.field)(policy) == (420_000 if setting.field.endswith("_ms") else 420)
    assert set(rank_timeouts(policy).values()) == {420}


def test_default_join_timeout_yields_to_a_short_quorum_timeout():
    policy = policy_of("--timeout=quorum=10s")
    assert min_join_timeout(policy) == 8
    assert rank_timeouts(policy)["min_quorum"] == 10


def test_defaults():
    assert policy_of() == Policy()
    assert policy_of(cluster="kubernetes").launch_timeout == 900
    assert policy_of("--timeout=outage=1h").orphan_timeout == 3600
    assert not policy_of("--save-within=60").extends_saves


def test_options_override_settings(settings):
    settings.write_text('[timeouts]\nlaunch_timeout = "5m"\nslow = 7\nkill = 9\n')
    policy = policy_of("--slow-after=60", "--timeout", "kill=1")
    assert (policy.launch_timeout, policy.slow_after, policy.kill_grace) == (300, 60, 1)


@pytest.mark.parametrize(
    ("text", "message"),
    [("5m", "NAME=DURATION"), ("colective=5m", "did you mean `collective`"), ("launch=0", "cannot be 0"),
     ("quorum=inf", "cannot be inf"), ("hang=soon", "not a duration")],
)  # fmt: skip
def test_invalid_option(text, message):
    with pytest.raises(UsageError, match=message):
        run.parse_options(["--timeout", text], "script")


@pytest.mark.parametrize("text", ["timeouts = 5", "[timeouts]\nlunch = 5", "[timeouts]\nhang = true"])
def test_invalid_setting_names_its_file(settings, text):
    settings.write_text(text)
    with pytest.raises(UsageError, match=r"slurm-ft\.toml"):
        policy_of()


@pytest.mark.parametrize(("startup", "setting", "limit"), [(10, 0, 600), (900, 0, 2700), (900, 50, 50)])
def test_startup_timeout_follows_successful_startups(startup, setting, limit):
    history = History().launch(0, 0).ranks(1, 0).at(1 + startup, Kind.MEMBER, 0, attempt=1, id="a")
    ledger = Ledger(history.joins(950, 0).progressed(960, 0).launch(999, 1).ranks(1000, 1).sorted())
    detector = HangDetector(300, 1, startup_timeout=setting)
    assert not list(detector.find(ledger.state, ledger.training, 0, T0 + 999 + limit))
    assert list(detector.find(ledger.state, ledger.training, 0, T0 + 1001 + limit))

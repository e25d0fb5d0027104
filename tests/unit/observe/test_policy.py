"""Tests which timeouts `explain` shows, and under which names."""

from dataclasses import replace

from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.core.timeout_settings import SETTINGS, RunFeature
from slurm_ft.observe import policy
from slurm_ft.observe.ledger import Ledger
from tests.support.histories import History, healed_run

LOCAL = RunSpec("train", ReplicaSpec(("python", "train.py")), cluster="local")


def names(lines):
    return [line.split()[0] for line in lines if line.startswith("  ")]


def test_each_timeout_is_shown_once_under_its_option_name():
    shown = names(policy.lines(Policy(), Ledger(), set(RunFeature)))
    assert sorted(shown) == sorted(["min_replicas", "in_place", "step", *SETTINGS])


def test_all_policy_timeouts_have_a_description():
    assert {name for name, value in vars(Policy()).items() if isinstance(value, float)} == set(policy.TIMES)


def test_one_local_replica_has_no_policy_for_torchft_spares_or_slurm():
    ledger = Ledger(History(1, cluster="local").sorted())
    lines = policy.lines(Policy(), ledger, policy.features(LOCAL, ledger))
    assert "hang" in names(lines)
    for word in ("quorum", "peer", "torchft", "Lighthouse", "spare", "Slurm", "min_replicas", "--stage"):
        assert word not in "\n".join(lines)


def test_torchft_run_on_slurm_shows_its_policy():
    ledger = Ledger(healed_run())
    used = policy.features(replace(LOCAL, cluster="slurm", replicas=3), ledger)
    assert {"min_replicas", "quorum", "collective", "drain", "finish"} <= set(
        names(policy.lines(Policy(), ledger, used))
    )


def test_json_keeps_its_names_and_adds_the_option():
    rows = policy.to_json(Policy(), Ledger(), set())["timeouts"]
    renamed = [(row["name"], row["setting"], row["option"]) for row in rows if row["name"] != row["option"]]
    assert renamed == [
        ("process group", "the process group's timeout", "collective"),
        ("vote", "timeout", "manager"),
        ("step", "orphan_timeout", "orphan"),
    ]

import pytest

from slurm_ft import Policy, ReplicaSpec, RunSpec
from slurm_ft.settings import config
from slurm_ft.settings.defaults import with_settings

SITE = """
health_check = "nhc"
on_event = "notify"
save_every = "10m"
[timeouts]
hang = "20m"
agent = "30s"
"""


@pytest.mark.parametrize(("cluster", "health_check"), [("slurm", "nhc"), ("local", "")])
def test_settings_fill_in_what_the_spec_leaves_open(tmp_path, cluster, health_check):
    (tmp_path / config.PROJECT_FILE).write_text(SITE)
    own = RunSpec("run", ReplicaSpec(("true",)), cluster=cluster, policy=Policy(hang_after=5.0))
    spec = with_settings(own, config.settings({"HOME": str(tmp_path)}, tmp_path), {})
    assert (spec.policy.hang_after, spec.policy.agent_timeout, spec.policy.save_every) == (5.0, 30.0, "10m")
    assert (spec.on_event, spec.host.health_check) == ("notify", health_check)

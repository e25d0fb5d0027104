"""The Slurm settings that `check --slurm` names."""

import pytest

from slurm_ft.health.site import Site, findings

DEFAULTS = {
    "JobRequeue": "1", "KillWait": "30 sec", "SlurmdTimeout": "300 sec", "MaxStepCount": "40000", "RequeueExit": "",
    "ProctrackType": "proctrack/cgroup", "PreemptMode": "REQUEUE", "DefMemPerNode": "UNLIMITED",
    "ConstrainRAMSpace": "yes", "MaxBatchRequeue": "5", "KillOnBadExit": "1", "TaskPluginParam": "OOMKillStep",
}  # fmt: skip
SLINGSHOT = {"SwitchType": "switch/hpe_slingshot"}


def named(site):
    return [finding.setting for finding in findings(site)]


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"RequeueExit": "1-9,76-90"},
        {"SlurmctldParameters": "rl_enable,rl_refill_rate=20"},
        {"DefMemPerCPU": "2000", "ConstrainRAMSpace": "no"},
        SLINGSHOT | {"SwitchParameters": "vnis=32768-65535,job_vni=user,single_node_vni"},
    ],
)
def test_harmless_and_overridden_settings_are_not_named(settings):
    assert named(Site(DEFAULTS | settings)) == []


@pytest.mark.parametrize(
    ("settings", "setting", "text"),
    [
        ({"JobRequeue": "0"}, "JobRequeue=0", "#SBATCH --requeue"),
        ({"RequeueExitHold": "1,70-95"}, "RequeueExitHold=1,70-95", "remove 75, 93"),
        ({"KillWait": "10 sec"}, "KillWait=10", "slurm-ft stop"),
        ({"SlurmdTimeout": "0 sec"}, "SlurmdTimeout=0", "cannot be requeued"),
        ({"SlurmdTimeout": "30 sec"}, "SlurmdTimeout=30", "network outage"),
        ({"JobAcctGatherParams": "UsePss,OverMemoryKill"}, "JobAcctGatherParams=OverMemoryKill", "--mem=0"),
        ({"DefMemPerCPU": "2000"}, "DefMemPerCPU=2000", "--mem=0"),
        ({"ProctrackType": "proctrack/pgid"}, "ProctrackType=proctrack/pgid", "proctrack/cgroup"),
        ({"MaxStepCount": "100"}, "MaxStepCount=100", "spare_check"),
        ({"SlurmctldParameters": "rl_enable"}, "SlurmctldParameters=rl_enable", "takes 73 s"),
        (SLINGSHOT | {"SwitchParameters": "job_vni=none"}, "SwitchParameters without job_vni", "job_vni=user"),
        (
            SLINGSHOT | {"SwitchParameters": "job_vni"},
            "SwitchParameters without single_node_vni",
            "single_node_vni=user",
        ),
    ],
)
def test_setting_is_named_with_its_remedy(settings, setting, text):
    (finding,) = findings(Site(DEFAULTS | settings))
    assert finding.setting == setting
    assert text in str(finding)


def test_only_partitions_that_can_be_preempted_without_time_to_save_are_named():
    rows = [
        ("high", "n[1-4]", 9, "REQUEUE", 0),
        ("low", "n[1-8]", 1, "REQUEUE", 0),
        ("scavenge", "n1", 1, "CANCEL", 10),
        ("kind", "n1", 1, "CANCEL", 300),
        ("paused", "n1", 1, "GANG,SUSPEND", 0),
        ("apart", "n[5-8]", 1, "REQUEUE", 0),
        ("empty", "", 1, "REQUEUE", 0),
    ]
    names = ("PartitionName", "Nodes", "PriorityTier", "PreemptMode", "GraceTime")
    partitions = [dict(zip(names, map(str, row), strict=True)) for row in rows]
    assert named(Site(DEFAULTS, partitions)) == [
        "GraceTime=0 in partition low",
        "GraceTime=10 in partition scavenge",
        "PreemptMode=CANCEL in partition scavenge",
    ]


def test_qos_inherits_the_clusters_mode():
    rows = [
        ("high", "00:00:00", "cluster", "low,kind"),
        ("low", "00:00:20", "cluster", ""),
        ("kind", "00:05:00", "cancel", ""),
        ("peers", "00:00:20", "within,requeue", ""),
    ]
    qos = [dict(zip(("Name", "GraceTime", "PreemptMode", "Preempt"), row, strict=True)) for row in rows]
    (finding,) = findings(Site(DEFAULTS, qos=qos))
    assert finding.setting == "GraceTime=20 in QOS low, peers"
    assert "only 50 s" in finding.effect
    assert named(Site(DEFAULTS, qos=None)) == ["PreemptType=preempt/qos"]

import pytest

from slurm_ft.slurm import requeue_settings


@pytest.mark.parametrize(
    ("preempt", "proctrack", "cgroup_conf", "expected"),
    [
        ("preempt/qos", "cgroup", "ConstrainCores=yes\n", False),
        ("preempt/qos", "cgroup", "ConstrainCores=yes\nSignalChildrenProcesses=yes\n", True),
        ("preempt/qos", "cgroup", "#SignalChildrenProcesses=yes\n", False),
        ("preempt/qos", "linuxproc", "", True),
        ("preempt/qos", "pgid", "", False),
        ("preempt/none", "linuxproc", "", False),
        ("", "linuxproc", "", False),
    ],
)
def test_which_sites_signal_all_processes(monkeypatch, tmp_path, preempt, proctrack, cgroup_conf, expected):
    monkeypatch.setattr(requeue_settings, "CONFIGLESS_DIRECTORY", tmp_path / "missing")
    (tmp_path / "cgroup.conf").write_text(cgroup_conf)
    settings = {
        "PreemptType": preempt,
        "ProctrackType": f"proctrack/{proctrack}",
        "SLURM_CONF": f"{tmp_path}/slurm.conf",
    }
    assert requeue_settings.preemption_signals_all(settings) is expected

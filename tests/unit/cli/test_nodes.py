"""`slurm-ft nodes`, and `plan --records`."""

import json
import shlex
from datetime import datetime

import pytest
from click.testing import CliRunner
from prometheus_client.parser import text_string_to_metric_families

from slurm_ft import env
from slurm_ft.cli.app import cli
from slurm_ft.cli.nodes import read_records
from slurm_ft.core.spec import HostSpec, ReplicaSpec, RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.node_records.record import DAY, Cause, NodeFailure
from slurm_ft.plan import rates, simulate
from slurm_ft.settings import config
from slurm_ft.settings.defaults import with_settings
from tests.support.histories import History, write_run
from tests.unit.node_records.histories import ECC, training
from tests.unit.node_records.samples import ALICE, BOB, HOUR, MALLORY, YESTERDAY, needs_root, plant, record


@pytest.fixture(autouse=True)
def empty_home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setenv(env.NODE_RECORDS, str(tmp_path))
    plant(tmp_path, ALICE, record(failed="b", run=1))
    plant(tmp_path, BOB, record(failed="b", run=2, cause=Cause.NODE_LOST))
    plant(tmp_path, BOB, record(run=3)._replace(failures=(NodeFailure("", Cause.PROGRAM, 9, YESTERDAY, 0),)))
    plant(tmp_path, BOB, record(failed="c", run=4, start=YESTERDAY - 20 * DAY))
    plant(tmp_path, MALLORY, record(), "\x1b[2J")


def invoke(*arguments):
    result = CliRunner().invoke(cli, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result


@needs_root
@pytest.mark.usefixtures("site")
class TestSite:
    def test_table_has_the_evidence_and_the_command(self):
        result = invoke("nodes")
        lines = [" ".join(line.split()) for line in result.stdout.splitlines()]
        assert "3 runs of 2 users, 9.0 node hours" in lines[0]
        assert "program 9 1000.00 1 1 0.0" in lines
        assert "b bad 3.0 2 666.67 2 2 8.0 gpu_error 1, node_lost 1" in lines
        assert [line.split()[2:] for line in lines[-3:-1]] == [
            [str(ALICE), "job", "1", "gpu_error"],
            [str(BOB), "job", "2", "node_lost"],
        ]
        reason = "Reason=slurm-ft: failed the runs of 2 users (gpu_error, node_lost)"
        assert shlex.split(lines[-1])[3:] == ["scontrol", "update", "NodeName=b", "State=DRAIN", reason]
        assert f"ignored 1 file of {MALLORY}" in result.stderr

    def test_time_range(self):
        def nodes(*arguments):
            value = json.loads(invoke("nodes", "--json", *arguments).stdout)
            return [(node["node"], node["bad"], node["failures_per_node_hour"]) for node in value["nodes"]]

        assert nodes() == [("b", True, 2 / 3)]
        assert nodes("--since", "2020-01-01", "--until", "10d") == [("c", False, 1.0)]

    def test_prometheus(self):
        families = text_string_to_metric_families(invoke("nodes", "--prometheus").stdout)
        values = {(sample.name, *sample.labels.values()): sample.value for item in families for sample in item.samples}
        assert values["slurm_ft_site_used_seconds",] == 9 * HOUR
        assert values["slurm_ft_node_failures", "b", "node_lost"] == 1
        assert values["slurm_ft_node_lost_gpu_seconds", "b"] == 8 * HOUR
        assert values["slurm_ft_node_bad", "b"] == 1

    def test_hostlist(self):
        assert invoke("nodes", "--hostlist").stdout == "b\n"

    def test_plan_takes_the_rates_without_the_programs_own_errors(self):
        found = rates.from_records(read_records("30d", None, "runs").summary, "the site")
        assert found.of == {simulate.SimulatedCause.GPU: 2 / (12 * HOUR), simulate.SimulatedCause.HOST: 1 / (12 * HOUR)}
        shape = ("--hosts=2", "--step=4s", "--state=1GB", "--time=1h", "--spares=0", "--sync-steps=1")
        assert "3 failures in 12 node hours" in invoke("plan", "--records=30d", *shape).stdout


def test_without_a_site_directory_it_reads_the_users_slurm_runs(tmp_path):
    write_run(tmp_path / "runs" / "a-1", training().killed(100, 1, **ECC).ended(3600).events)
    write_run(tmp_path / "runs" / "b-L1", History(2, cluster="local").ended(3600).events)
    value = json.loads(invoke("nodes", "--since=2020-01-01", "--json").stdout)
    assert (value["runs"], value["node_hours"]) == (1, 3.0)
    assert [(node["node"], node["bad"], node["avoided"]) for node in value["nodes"]] == [("node2", False, True)]
    assert invoke("nodes").stdout.endswith("no failures\n")


@pytest.mark.parametrize(("since", "until", "error"), [("30", None, "not a time"), ("1d", "2d", "range is empty")])
def test_invalid_time_range(since, until, error):
    with pytest.raises(UsageError, match=error):
        read_records(since, until, "runs")


def test_month_is_not_read_as_days_and_hours():
    summary = read_records("2020-03", "2020-04", "runs").summary
    assert (summary.since, summary.until) == (datetime(2020, 3, 1).timestamp(), datetime(2020, 4, 1).timestamp())


def test_empty_answer_says_if_the_site_directory_is_unknown():
    assert "node_records is not set" in invoke("nodes", "--prometheus").stderr
    assert not invoke("nodes", "--own").stderr


def test_misspelled_bad_nodes_is_an_error_where_it_is_set():
    with pytest.raises(UsageError, match="site: invalid value for bad_nodes"):
        config.parse('bad_nodes = "exlude"', "site")
    with pytest.raises(UsageError, match="BAD_NODES `drain`"):
        config.combine([], {env.BAD_NODES: "drain"})


def test_plan_refuses_records_without_a_failure():
    with pytest.raises(UsageError, match="had no failure"):
        rates.from_records(read_records("30d", None, "runs").summary, "the site")


def test_users_opt_out_overrides_the_site():
    site = config.parse('node_records = "~/records"\nbad_nodes_for = "2d"', "site")
    settings = config.combine([site, config.parse("share_records = false", "user")], {})
    expected = HostSpec(node_records="/home/me/records", share_records=False, bad_nodes_for=2 * DAY)
    assert with_settings(RunSpec("run", ReplicaSpec(("true",))), settings, {"HOME": "/home/me"}).host == expected
    with pytest.raises(UsageError, match="invalid value for share_records"):
        config.parse('share_records = "no"', "user")
    with pytest.raises(UsageError, match="SHARE_RECORDS `never`"):
        config.combine([], {env.SHARE_RECORDS: "never"})

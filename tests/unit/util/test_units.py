"""Durations, sizes and rates mean the same in every option, setting and variable."""

import pytest
from click.testing import CliRunner

from slurm_ft.api.cluster import _sbatch_options
from slurm_ft.cli.run import parse_options
from slurm_ft.cli.submit import submit_command
from slurm_ft.core.spec import Policy
from slurm_ft.errors import UsageError
from slurm_ft.plan.rates import read_table
from slurm_ft.settings import config
from slurm_ft.slurm.units import sbatch_memory, sbatch_time
from slurm_ft.util.units import parse_duration, parse_rate, parse_size

VALID: dict = {
    parse_duration: {"90": 90, "1e3": 1000, "250ms": 0.25, "15m": 900, "15 min": 900, "1h 30m": 5400, "1.5H": 5400,
                     "2 weeks": 1209600, "30:00": 1800, "1:30:00": 5400, "7-00:00:00": 604800, "1-12": 129600},
    parse_size: {"80GB": 80e9, "80gb": 80e9, "1.5 TB": 1.5e12, "2GiB": 2**31, "2G": 2**31, "2Gi": 2**31, "7B": 7},
    parse_rate: {"50GB/s": 50e9, "400Gb/s": 50e9, "400 Gbit/s": 50e9, "400gbps": 50e9, "3.2Tbps": 4e11,
                 "1GiB/s": 2**30, "2GBps": 2e9},
    sbatch_time: {"90": "90", "30:00": "30:00", "UNLIMITED": "UNLIMITED", "8h": "08:00:00", "2.5d": "2-12:00:00",
                  "1ms": "00:00:01"},
    sbatch_memory: {"0": "0", "4000": "4000", "64G": "64G", "64GB": "64GB", "64Gi": "65536M", "1.5G": "1536M"},
}  # fmt: skip
INVALID: dict = {
    parse_duration: ["", "-1", "nan", "1h30", "1,5h", "3 months", "5GB", "1:2:3:4"],
    parse_size: ["80", "GB", "-1GB", "1GB/s"],
    parse_rate: ["400", "400G", "50GB", "400gb/s", "400GBPS"],
    sbatch_time: ["1.5", "inf", "0h", "soon"],
    sbatch_memory: ["much", "1h"],
}


@pytest.mark.parametrize("parse", VALID)
def test_valid_values(parse):
    assert {text: parse(text) for text in VALID[parse]} == VALID[parse]


@pytest.mark.parametrize(("parse", "text"), [(parse, text) for parse, texts in INVALID.items() for text in texts])
def test_invalid_value_is_named_with_a_hint(parse, text):
    with pytest.raises(UsageError) as caught:
        parse(text)
    assert f"`{text}`" in caught.value.message and caught.value.hint


@pytest.mark.parametrize("name", ["hang_after", "outage_timeout", "reconnect_timeout", "slow_after", "save_within"])
@pytest.mark.parametrize("text", ["900", "15m", "15:00"])
def test_timeouts_take_units(name, text):
    assert parse_options([f"--{name.replace('_', '-')}", text], "test")[name] == 900
    assert getattr(Policy(**{name: text}), name) == 900


def test_sbatch_gets_its_own_formats(monkeypatch):
    monkeypatch.setenv("SLURM_FT_MEM", "1.5G")
    output = CliRunner().invoke(submit_command, ["--dry-run", "--time", "36h", "--", "true"]).output
    assert "--time=1-12:00:00" in output and "--mem=1536M" in output
    assert _sbatch_options({"time": "2h", "mem": "1Gi"})[0] == {"time": "02:00:00", "mem": "1024M"}


def test_settings_take_units():
    assert config.parse('spare_check = "10m"', "file").values == {"spare_check": 600}
    assert config.combine([], {"SLURM_FT_SPARE_CHECK": "1h"}).single["spare_check"].value == 3600
    with pytest.raises(UsageError, match="file: invalid value for spare_check"):
        config.parse('spare_check = "often"', "file")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_failure_table_is_read_like_a_settings_file(tmp_path, encoding):
    (tmp_path / "rates.toml").write_text("host_days =\u00a01\r\n[failures]\r\nhost = 86400", encoding)
    assert read_table(tmp_path / "rates.toml").total == 1

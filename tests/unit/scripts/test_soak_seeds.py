"""The fixed seeds of the soak, and the search for new ones."""

from slurm_ft.faults.planning import schedule_faults
from tests.native.toolchain import ROOT, load_file

soak_seeds = load_file(ROOT / "scripts" / "soak_seeds", "soak_seeds")


def test_the_recorded_seeds_schedule_every_kind_of_fault():
    kinds = load_file(soak_seeds.SOAK, "soak").KINDS
    scheduled = {
        fault.kind
        for seed, minutes in soak_seeds.recorded()
        for fault in schedule_faults(seed, kinds, soak_seeds.FAULT_INTERVAL, minutes * 60)
    }
    assert scheduled == set(kinds)


def test_a_search_records_only_failing_seeds_and_the_gate_replays_them(tmp_path, monkeypatch):
    calls = []

    def passes(seed, minutes):
        calls.append((seed, minutes))
        return len(calls) != 2

    monkeypatch.setattr(soak_seeds, "passes", passes)
    monkeypatch.setattr(soak_seeds, "SEEDS", tmp_path / "seeds.txt")
    soak_seeds.SEEDS.write_text("# seed minutes\n7 3  # a comment\n")
    assert soak_seeds.main(["--search=3", "--minutes=2"]) == 1
    assert soak_seeds.main([]) == 0
    assert calls[3:] == [(7, 3.0), (calls[1][0], 2.0)]

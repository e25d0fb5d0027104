"""The fixed seeds of the soak, and the search for new ones."""

from model_soak.campaign import PROGRAMS, SNAPSHOTS

from slurm_ft.control.campaign import schedule_faults
from tests.gpus.native.toolchain import ROOT, load_file

soak_seeds = load_file(ROOT / "scripts" / "dev" / "soak_seeds", "soak_seeds")
soak = load_file(soak_seeds.SOAK, "soak")


def test_the_recorded_seeds_schedule_every_kind_of_fault():
    scheduled = {
        fault.kind
        for seed, minutes, options in soak_seeds.recorded()
        if not options
        for fault in schedule_faults(seed, soak.KINDS, soak_seeds.FAULT_INTERVAL, minutes * 60)
    }
    assert scheduled == set(soak.KINDS)


def test_a_search_records_only_failing_seeds_and_a_later_run_replays_them(tmp_path, monkeypatch):
    calls = []

    def passes(soak):
        calls.append(soak)
        return len(calls) != 2

    monkeypatch.setattr(soak_seeds, "passes", passes)
    monkeypatch.setattr(soak_seeds, "SEEDS", tmp_path / "seeds.txt")
    soak_seeds.SEEDS.write_text("# seed minutes\n7 3  # a comment\n")
    assert soak_seeds.main(["--search=3", "--minutes=2", "--program=keep-fsdp"]) == 1
    assert soak_seeds.main([]) == 0
    assert calls[3:] == [(7, 3.0, ()), calls[1]]
    assert calls[1].minutes == 2.0
    assert "--program=keep-fsdp" in calls[1].options


def test_a_search_from_the_same_seed_repeats_its_soak_and_records_it_once(tmp_path, monkeypatch):
    failed = []
    monkeypatch.setattr(soak_seeds, "passes", failed.append)
    monkeypatch.setattr(soak_seeds, "SEEDS", tmp_path / "seeds.txt")
    soak_seeds.SEEDS.touch()

    for _ in range(2):
        assert soak_seeds.main(["--search=1", "--seed=7", "--program=keep-fsdp"]) == 1

    expected = (7, 6.0, ("--program=keep-fsdp", "--snapshots=every-step"))
    assert failed == [expected, expected]
    assert soak_seeds.recorded() == [expected]


def test_nine_seeds_try_every_setup():
    parsed = [soak.parse_options(list(each.options)) for each in soak_seeds.new_soaks(5, 9, None)]
    expected = {(program, snapshots) for program in PROGRAMS for snapshots in SNAPSHOTS}
    assert {(options.program, options.snapshots) for options in parsed} == expected | {("torchft", "paced")}

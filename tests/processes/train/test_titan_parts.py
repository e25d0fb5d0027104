"""The command line and the parts of the torchtitan adapter, without peers."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
import slow_storage_workers
import train_workers as workers

from slurm_ft.errors import UsageError
from slurm_ft.train import titan
from slurm_ft.train.titan import options


def test_peer_state_loads_in_place(in_fork):
    in_fork(workers.peer_states)


def test_heal_transfers_the_schedule_and_the_step(in_fork):
    in_fork(workers.peer_progress)


def test_kept_state_has_the_uncommitted_data_position(in_fork):
    in_fork(workers.kept_position)


def test_random_numbers_of_a_micro_batch_do_not_depend_on_who_computes_it(in_fork):
    in_fork(workers.micro_batch_seeds)


def test_batches_depend_on_the_step_alone(in_fork, tmp_path):
    (tmp_path / "a.txt").write_text("abcdefghij" * 30)
    (tmp_path / "b.jsonl").write_text('{"text": "xyz"}\n\n')
    in_fork(workers.loader, str(tmp_path))


def test_the_cpu_stands_in_for_a_gpu(in_fork):
    in_fork(workers.devices)


def test_step_count_after_all_replicas_restart(in_fork):
    in_fork(workers.steps_are_counted)


def test_all_replicas_restart_with_any_sync_delay(in_fork):
    in_fork(workers.all_restart_with_a_delay)


def test_resume_inside_an_interval(in_fork):
    in_fork(workers.disk_steps)


def test_healed_replica_rolls_back_with_its_donor(in_fork):
    in_fork(workers.healed_and_not_committed)


def test_heal_during_a_retry_aligns_the_step(in_fork):
    in_fork(workers.healed_in_a_second_try)


def test_late_replica_checks_for_a_checkpoint_at_its_first_commit(in_fork):
    in_fork(workers.late_until_committed)


def test_repeated_steps_replace_earlier_ones_in_tensorboard(in_fork, tmp_path):
    in_fork(workers.curves, tmp_path)


def test_tensorboard_outlasts_a_stall_and_a_full_disk(in_fork, tmp_path):
    in_fork(slow_storage_workers.tensorboard, tmp_path)


def test_unwritable_profile_only_warns(in_fork):
    in_fork(slow_storage_workers.profile)


def test_new_quorum_creates_no_directory_for_the_flight_recorder(in_fork, tmp_path):
    in_fork(slow_storage_workers.flight_recorder, tmp_path)


def test_ranks_wait_for_their_data_outside_of_collectives(in_fork):
    in_fork(slow_storage_workers.reads)


def test_first_commit_publishes_the_size_of_a_checkpoint(in_fork, tmp_path):
    in_fork(slow_storage_workers.save_size, tmp_path)


def test_completion_marker(in_fork, tmp_path):
    in_fork(workers.run_ends, str(tmp_path))


def test_unwritable_completion_marker_only_warns(in_fork, tmp_path):
    in_fork(workers.end_without_a_disk, str(tmp_path))


@pytest.mark.parametrize(
    ("argv", "message", "hint"),
    [
        (["--sync-steps", "5", "--fragments", "2"], "not a multiple of --fragments 2", "use --sync-steps 6"),
        (["--outer-lr", "nan"], "outer learning rate nan is out of range", "above 0"),
        (["--outer-momentum", "1"], "outer momentum 1 is out of range", "below 1"),
        (["--outer-momentum", "0", "--mode", "per-step"], "apply to DiLoCo only", "use --mode diloco"),
        (["--steps", "0"], "'--steps'", "titan -h"),
        (["--mode", "psychic"], "'--mode'", "titan -h"),
        (["--dataset-path", "/no/such"], "'--dataset-path'", "titan -h"),
    ],
)
def test_mistakes_are_named_with_a_hint(argv, message, hint, capsys):
    assert titan.main(argv) == 2
    error = capsys.readouterr().err
    assert error.startswith("error: ") and message in error
    assert "hint: " in error and hint in error


def test_per_step_has_no_interval():
    assert titan.needs_check(["--sync-steps", "10", "--fragments", "3", "--mode", "per-step"])


@pytest.mark.parametrize("name", ["no_such_module:f", "json:nothing", "os:sep", "llama3_9b"])
def test_unknown_config(name):
    with pytest.raises(UsageError) as refusal:
        options.find_config(name)
    assert refusal.value.hint and name in str(refusal.value)


def test_help_has_examples_and_needs_no_torch(tmp_path):
    check = (
        "import sys\nfrom slurm_ft.train import titan\n"
        "assert titan.main(['-h']) == 0\nassert not {'torch', 'torchtitan', 'torchft'} & sys.modules.keys()\n"
    )
    done = subprocess.run([sys.executable, "-c", check], capture_output=True, text=True, check=True, cwd=tmp_path)
    assert done.stdout.count("titan --steps") == 2


def test_assets_are_what_the_script_makes():
    script = Path(__file__).resolve().parents[3] / "scripts" / "dev" / "make_assets"
    done = subprocess.run([sys.executable, str(script), "--check"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_stale_heartbeat_does_not_count_as_training(in_fork):
    in_fork(workers.starts)


def test_text_encodings_and_line_endings(in_fork, tmp_path):
    for name, text in {"A.TXT": "one\ntwo", "b.jsonl": '{"text": "three"}\n{"text": "four"}'}.items():
        (tmp_path / name).write_bytes(text.replace("\n", "\r\n").encode("utf-16"))
    in_fork(workers.texts, str(tmp_path), ["one\ntwo\n", "three", "four"])

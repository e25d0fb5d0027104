"""Which of a program's own checkpoints count as complete, and what a restart makes of the files that a kill leaves."""

import os
import shutil
import subprocess
import sys
import threading

import pytest

from slurm_ft import env
from slurm_ft.core.preset import Preset, find_checkpoint
from slurm_ft.settings.presets import bundled
from slurm_ft.train.runtime.monitors.own_saves import Content, OwnSave
from slurm_ft.train.single_replica.presets import activity, arguments, ending, files, resume, watcher
from slurm_ft.train.single_replica.presets.journal import COMPLETE, FINISHED, Journal, ObservedCheckpoint, ProcessStart
from tests.unit.train.single_replica import preset_program
from tests.unit.train.single_replica.preset_program import PeerRefused, Program, read, statement, write

outside_a_rank = preset_program.outside_a_rank  # the fixture

PRESETS = bundled()
TRACKER = "latest_checkpointed_iteration.txt"


# One file


def test_debug_level_explains_the_choice(tmp_path, monkeypatch, capsys):
    program = Program(tmp_path, PRESETS["nanogpt"]).train(5).save("out/ckpt.pt").train(5)
    monkeypatch.setenv(env.LOG_LEVEL, "debug")
    program.save("out/ckpt.pt", torn=True).restart()
    log = capsys.readouterr().err
    assert f"dropped {tmp_path}/out/ckpt.pt: it is incomplete" in log
    assert "chosen, because step 5 is the newest intact one" in log


def test_torn_file_is_replaced_by_the_last_good_one(tmp_path):
    program = Program(tmp_path, PRESETS["nanogpt"]).train(5).save("out/ckpt.pt", "5").train(5)
    program = program.save("out/ckpt.pt", "10", torn=True).restart()
    assert (program.resumed.step, read(tmp_path / "out/ckpt.pt")) == (5, "5")
    program = program.train(5).save("out/ckpt.pt", "10", torn=True).restart()
    assert (program.resumed.step, read(tmp_path / "out/ckpt.pt")) == (5, "5")


@pytest.mark.parametrize(
    ("name", "pattern", "kept"),
    [
        ("ckpt.pt", "ckpt.pt", (1, 0, 1, 0)),
        ("step_{}.pt", "step_{step}.pt", (1, 0, 1, 0)),
        ("step_{}/a.pt", "step_{step}", (1, 2)),
    ],
)
def test_a_file_that_is_torn_again_is_deleted_but_no_directory(tmp_path, name, pattern, kept):
    program = Program(tmp_path, Preset(checkpoints=(pattern,))).train(5).save(name.format(5), "5")
    for copies in kept:
        program = program.train(5).save(name.format(10), "10", torn=True).restart()
        assert (program.resumed.step, read(tmp_path / name.format(5))) == (5, "5")
        assert len(list((tmp_path / files.SET_ASIDE).iterdir())) == copies


def test_whole_file_counts_although_no_step_has_followed(tmp_path):
    program = Program(tmp_path, PRESETS["nanogpt"]).train(5).save("ckpt.pt", "5").train(5).save("ckpt.pt", "10")
    assert (program.restart().resumed.step, read(tmp_path / "ckpt.pt")) == (10, "10")


@pytest.mark.parametrize(("content", "is_torn"), [(b"7", False), (b"", True), (b"PK\x03", True), (b"\x80\x02", True)])
def test_short_file_is_torn_unless_it_is_text(tmp_path, content, is_torn):
    (tmp_path / "counter.ckpt").write_bytes(content)
    assert files.is_truncated(tmp_path / "counter.ckpt") == is_torn


def test_checkpoint_from_before_the_run_survives_the_first_write(tmp_path):
    write(tmp_path / "ckpt.pt", "weeks of training")
    Program(tmp_path, PRESETS["nanogpt"]).train().save("ckpt.pt", "1").restart().train().save("ckpt.pt", "2")
    assert [read(path) for path in (tmp_path / files.SET_ASIDE).iterdir()] == ["weeks of training"]


def test_end_marker_inside_a_tensor_does_not_complete_a_torn_file(tmp_path):
    tensor = "PK\x05\x06" + "\x01" * 16 + "\x00" * 200
    assert Program(tmp_path, PRESETS["nanogpt"]).train().save("ckpt.pt", tensor).restart().resumed
    os.truncate(tmp_path / "ckpt.pt", 100)
    assert files.is_truncated(tmp_path / "ckpt.pt")


def test_file_of_another_run_is_not_taken_for_a_write_that_never_started(tmp_path):
    write(tmp_path / "ckpt.pt", "foreign")
    program = Program(tmp_path, PRESETS["nanogpt"]).train(5)
    program.watcher.before_write(str(tmp_path / "ckpt.pt"), {}, str(tmp_path / "ckpt.pt"))
    assert program.restart().resumed is None


@pytest.mark.parametrize("linkable", ["beside", "nowhere"])
def test_last_good_file_survives_without_links_into_the_run_folder(tmp_path, monkeypatch, linkable):
    def link(source, target):
        if linkable == "nowhere" or "/run/" in target:
            raise OSError("cross-device link")
        os.link(source, target)

    monkeypatch.setattr(files, "_link", link)
    program = Program(tmp_path, PRESETS["nanogpt"]).train(5).save("ckpt.pt", "5").train(5)
    program.save("ckpt.pt", "10", torn=True).restart()
    assert read(tmp_path / "ckpt.pt") == "5"


def test_file_whose_data_a_node_crash_has_lost_is_passed_over(tmp_path, monkeypatch):
    program = Program(tmp_path, PRESETS["nanogpt"]).train(5).save("ckpt.pt", "good").train(5)
    program.watcher.close()
    monkeypatch.setattr(files.CheckpointFiles, "sync", lambda self: None)
    program.save("ckpt.pt", "unflushed").train().watcher.close()
    assert program.watcher.newest.state == COMPLETE
    path = tmp_path / "ckpt.pt"
    before = path.stat()
    path.write_bytes(path.read_bytes().replace(b"unflushed", bytes(9)))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert (program.restart().resumed.step, read(path)) == (5, "good")


def test_run_whose_only_checkpoint_another_process_has_overwritten_does_not_start_over(tmp_path):
    program = Program(tmp_path, PRESETS["nanogpt"]).train(5).save("ckpt.pt").train()
    write(tmp_path / "ckpt.pt", "other")
    with pytest.raises(resume.CannotResume, match="has been changed or deleted"):
        program.restart()


def test_replicas_that_begin_the_same_checkpoint_at_once_are_refused_at_the_next(tmp_path):
    program = Program(tmp_path, PRESETS["nanogpt"]).train(5).save("ckpt.pt", "5")
    shutil.copytree(program.journal.folder, program.journal.folder.with_name("1"))
    with pytest.raises(PeerRefused, match=r"replica 1 writes its checkpoint to .*ckpt\.pt too"):
        program.train(5).save("ckpt.pt", "10")
    assert read(tmp_path / "ckpt.pt") == "5"


def test_unreadable_journal_of_a_peer_does_not_cost_the_second_checkpoint(tmp_path, monkeypatch):
    def fail():
        raise OSError("Stale file handle")

    program = Program(tmp_path, PRESETS["nanogpt"]).train(5).save("ckpt.pt")
    monkeypatch.setattr(program.journal, "other_replicas", fail)
    assert program.train(5).save("ckpt.pt").train().restart().resumed.step == 10


# Directories


def test_tracker_decides_and_is_repaired(tmp_path):
    program = Program(tmp_path, PRESETS["megatron"]).train(5).save("iter_0000005/common.pt").train(3)
    assert program.watcher.newest is None  # the write goes on in the background
    (tmp_path / TRACKER).write_text("5")
    assert program.train(2).watcher.newest.step == 5
    program.save("iter_0000010/common.pt").train(2)
    (tmp_path / TRACKER).write_text("")
    assert program.restart().resumed.step == 5
    assert (tmp_path / TRACKER).read_text() == "5"
    assert [path.name for path in tmp_path.glob("iter_*")] == ["iter_0000005"]


LAYOUTS = {
    "megatron": (TRACKER, "{}", ["iter_{:07d}/" + name for name in ("__0_0.distcp", "common.pt", ".metadata")]),
    "verl-sft": (
        TRACKER,
        "{}",
        [
            "global_step_{}/model_world_size_2_rank_0.pt",
            "global_step_{}/optim_world_size_2_rank_0.pt",
            "global_step_{}/extra_state_world_size_2_rank_0.pt",
            "global_step_{}/data_0.pt",
        ],
    ),
    "openrlhf": (
        "latest",
        "global_step{}",
        ["global_step{}/mp_rank_00_model_states.pt", "global_step{}_hf/pytorch_model.bin"],
    ),
}
"""The tracker, its content and the files of one save, as the programs' releases name them."""


@pytest.mark.parametrize("name", LAYOUTS)
def test_layout_of_a_release_that_has_not_run(tmp_path, name):
    tracker, content, paths = LAYOUTS[name]
    program = Program(tmp_path, PRESETS[name])
    for step in (5, 10):
        program.train(5)
        for path in paths:
            program.save(path.format(step))
        if step == 5:
            (tmp_path / tracker).write_text(content.format(step))
    resumed = program.train().restart().resumed
    assert resumed.path == str((tmp_path / paths[0].format(5)).parent)
    assert not (tmp_path / paths[0].format(10)).exists()
    assert PRESETS[name].caveat


def test_torn_first_tracker_is_removed(tmp_path):
    program = Program(tmp_path, PRESETS["megatron"]).train(5).save("iter_0000005/common.pt")
    (tmp_path / TRACKER).write_text("")
    assert program.restart().resumed is None
    assert not (tmp_path / TRACKER).exists()


def test_tracker_and_checkpoints_of_another_run_count_for_nothing(tmp_path):
    write(tmp_path / "iter_0000900/common.pt")
    (tmp_path / TRACKER).write_text("5")
    program = Program(tmp_path, PRESETS["megatron"]).train(5).save("iter_0000005/common.pt").train(2)
    assert program.restart().resumed is None
    assert (tmp_path / "iter_0000900/common.pt").exists()


def test_link_is_a_tracker_too(tmp_path):
    program = Program(tmp_path, PRESETS["lerobot"]).train(5).save("checkpoints/000005/state.pt").train()
    assert program.watcher.newest is None
    (tmp_path / "checkpoints/last").symlink_to("000005")
    assert program.restart().resumed.step == 5


@pytest.mark.parametrize(("second_rank", "step"), [("whole", 10), ("torn", 5), ("missing", 5)])
def test_files_of_all_ranks_are_needed(tmp_path, second_rank, step):
    program = Program(tmp_path, PRESETS["nanochat"])
    for number, state in (("000005", "whole"), ("000010", second_rank)):
        program.train(5).save(f"model_{number}.pt").save(f"optim_{number}_rank0.pt")
        (tmp_path / f"meta_{number}.json").write_text("{}")
        if state != "missing":
            write(tmp_path / f"optim_{number}_rank1.pt", torn=state == "torn")
    assert program.restart().resumed.step == step
    assert (tmp_path / "model_000010.pt").exists() == (step == 10)


@pytest.mark.parametrize(("later_steps", "step"), [(0, 5), (1, 10)])
def test_directory_without_a_marker_needs_a_later_step(tmp_path, later_steps, step):
    preset = Preset(checkpoints=("step_{step}",), resume_args="--resume {checkpoint}")
    program = Program(tmp_path, preset).train(5).save("step_5/a.pt").train(5)
    assert program.save("step_10/a.pt").train(later_steps).restart().resumed.step == step


def before_second_save(folder, resume_args=""):
    program = Program(folder, Preset(checkpoints=("step_{step}",), resume_args=resume_args))
    return program.train(5).save("step_5/a.pt").save("step_5/b.pt").train(5)


@pytest.mark.parametrize("resume_args", ["", "--resume", "--load {directory}"])
def test_intact_directory_stays_for_the_programs_pointer_although_starts_fail(tmp_path, resume_args):
    program = before_second_save(tmp_path, resume_args).save("step_10/a.pt").save("step_10/b.pt")
    for _ in range(3):
        program = program.restart()
        assert (program.resumed.step, read(tmp_path / "step_10/b.pt")) == (10, "state")


@pytest.mark.parametrize("damage", ["missing", "torn", "zeroed"])
def test_damaged_directory_is_set_aside_at_once(tmp_path, damage):
    program = before_second_save(tmp_path).save("step_10/a.pt")
    path = tmp_path / "step_10/b.pt"
    if damage != "missing":
        program.save("step_10/b.pt", torn=damage == "torn")
    if damage == "zeroed":
        path.write_bytes(path.read_bytes().replace(b"state", bytes(5)))
    assert program.restart().resumed.step == 5
    assert not path.parent.exists()


@pytest.mark.parametrize("starts_without_it", [False, True])
def test_directory_goes_after_a_failed_start_and_returns_if_that_does_not_help(tmp_path, starts_without_it):
    program = Program(tmp_path, Preset(checkpoints=("step_{step}",))).train(5).save("step_5/a.pt")
    program = program.restart().train().restart()
    assert program.resumed.step == 5
    program = program.restart()
    assert not (tmp_path / "step_5").exists()
    program = program.train(int(starts_without_it)).restart()
    assert bool(program.resumed) == (tmp_path / "step_5/a.pt").exists() == (not starts_without_it)


def test_program_whose_pointer_names_the_older_directory_writes_the_newer_again(tmp_path):
    program = before_second_save(tmp_path).save("step_10/a.pt").save("step_10/b.pt").restart().train(5)
    shutil.rmtree(tmp_path / "step_10")
    newest = program.save("step_10/a.pt").save("step_10/b.pt").train().watcher.newest
    assert (newest.step, newest.is_complete, program.watcher.step) == (10, True, 11)


@pytest.mark.parametrize(("rewritten", "step"), [("a", 10), ("ab", 15)])
def test_reused_directory_stays_only_if_all_its_files_are_new(tmp_path, rewritten, step):
    program = Program(tmp_path, Preset(checkpoints=("slot_*",)))
    for slot, names in (("x", "ab"), ("y", "ab"), ("x", rewritten)):
        program.train(5)
        for name in names:
            program.save(f"slot_{slot}/{name}.pt")
    assert program.restart().resumed.step == step


def test_later_steps_prove_nothing_while_a_thread_writes(tmp_path):
    program = Program(tmp_path, Preset(checkpoints=("step_{step}",))).train(5)
    between_files = threading.Barrier(2)

    def save():
        program.save("step_5/model.pt")
        between_files.wait()
        between_files.wait()
        program.save("step_5/optimizer.pt")

    writer = threading.Thread(target=save)
    writer.start()
    between_files.wait()
    early = program.train(3).watcher.newest
    between_files.wait()
    writer.join()
    assert early is None
    assert len(program.journal.files(program.train().watcher.newest)) == 2


def test_distributed_checkpoint_needs_new_metadata(tmp_path):
    write(tmp_path / "last/.metadata")
    program = Program(tmp_path, Preset(checkpoints=("last",))).train(5).save("last/__0_0.distcp").train(2)
    assert program.watcher.newest is None
    write(tmp_path / "last/.metadata")
    assert program.train().watcher.newest.step == 5


def test_shard_from_a_node_whose_clock_is_ahead_is_not_torn(tmp_path):
    program = Program(tmp_path, PRESETS["megatron"]).train(5).save("iter_0000005/__0_0.distcp")
    write(tmp_path / "iter_0000005/.metadata")
    os.utime(tmp_path / "iter_0000005/__0_0.distcp", (write.clock + 2, write.clock + 2))
    (tmp_path / TRACKER).write_text("5")
    assert program.train().restart().resumed.step == 5


def test_checkpoints_that_a_wrong_preset_never_completes_wait_for_its_correction(tmp_path):
    program = Program(tmp_path, Preset(checkpoints=("step_{step}",), files=("rng.pt",)))
    for step in (5, 10):
        program.train(5).save(f"step_{step}/random.pt")
    with pytest.raises(resume.CannotResume, match=r"none of its 2 checkpoints .*step_5/rng\.pt has not been written"):
        program.restart()
    assert Program(tmp_path, Preset(checkpoints=("step_{step}",), files=("random.pt",))).resumed.step == 10


def test_program_without_visible_steps_gets_a_warning(tmp_path, monkeypatch):
    warnings = []
    monkeypatch.setattr(watcher, "warn", lambda key, text: warnings.append(text))
    program = Program(tmp_path, PRESETS["nanogpt"]).save("ckpt.pt")
    assert not warnings
    program.save("ckpt.pt")
    assert "no optimizer step has been seen" in warnings[0]


def test_overwritten_directory_is_restored_as_a_whole(tmp_path):
    program = Program(tmp_path, Preset(checkpoints=("last",), files=("rng_{rank}.pt",))).train(5)
    program.save("last/model.pt", "5").save("last/rng_0.pt", "5").save("last/rng_1.pt", "5").train(5)
    program.save("last/model.pt", "10").save("last/rng_0.pt", "10").train()  # rank 1 is late
    assert program.restart().resumed.step == 5
    assert {read(path) for path in tmp_path.glob("last/*.pt")} == {"5"}


def test_checkpoint_that_the_program_deletes_before_it_writes_the_next_comes_back(tmp_path):
    program = Program(tmp_path, PRESETS["openrlhf"]).train(5).save("global_step5/model.pt", "5")
    (tmp_path / "latest").write_text("global_step5")
    program.train(5)
    shutil.rmtree(tmp_path / "global_step5")
    assert program.save("global_step10/model.pt").restart().resumed.step == 5
    assert read(tmp_path / "global_step5/model.pt") == "5"


def test_only_the_newest_checkpoint_stays_linked(tmp_path):
    program = Program(tmp_path, PRESETS["nanogpt"])
    for _ in range(3):
        program.train(5).save("ckpt.pt")
    program.train().watcher.close()
    [kept] = tmp_path.glob("run/preset/0/kept/*/*")
    assert kept.samefile(tmp_path / "ckpt.pt")


def test_program_that_counts_from_zero_is_refused_before_it_writes(tmp_path):
    program = Program(tmp_path, PRESETS["litgpt"]).train(5).save("step-5/lit_model.pth", "trained").restart()
    with pytest.raises(PeerRefused, match="has started over"):
        program.train(5).save("step-5/lit_model.pth", "fresh")
    assert read(tmp_path / "step-5/lit_model.pth") == "trained"


RECOUNTED = {
    "epoch{epoch}_step{step}.pt": ["epoch0_step5.pt", "epoch0_step10.pt", "epoch1_step5.pt", "epoch1_step10.pt"],
    "ckpt_{step}.pt": ["pretrain/ckpt_5.pt", "pretrain/ckpt_10.pt", "finetune/ckpt_5.pt", "finetune/ckpt_10.pt"],
}


@pytest.mark.parametrize("pattern", RECOUNTED)
@pytest.mark.parametrize("restarts", [False, True])
def test_latest_checkpoint_is_resumed_although_the_program_counts_anew(tmp_path, pattern, restarts):
    program = Program(tmp_path, Preset(checkpoints=(pattern,)))
    for name in RECOUNTED[pattern][:3]:
        program = (program.restart() if restarts else program).train(5).save(name)
    program = program.restart()
    assert (program.resumed.step, program.resumed.path) == (15, str(tmp_path / RECOUNTED[pattern][2]))
    assert program.train(5).save(RECOUNTED[pattern][3]).restart().resumed.step == 20


@pytest.mark.parametrize("names", [("ckpt_10.pt", "old/ckpt_5.pt"), ("old/ckpt_5.pt", "ckpt_10.pt")])
def test_archived_checkpoint_does_not_displace_the_new_one(tmp_path, names):
    program = Program(tmp_path, Preset(checkpoints=("ckpt_{step}.pt",))).train(5).save("ckpt_5.pt").train(5)
    resumed = program.save(names[0]).save(names[1]).restart().resumed
    assert (resumed.step, resumed.path) == (10, str(tmp_path / "ckpt_10.pt"))


@pytest.mark.parametrize("names", [("out/last.pt", "out/ema/last.pt"), ("out/ema/last.pt", "out/last.pt")])
def test_file_of_the_same_name_in_a_subfolder_is_not_resumed(tmp_path, monkeypatch, names):
    warnings = []
    monkeypatch.setattr(watcher, "warn", lambda key, text: warnings.append(key))
    program = Program(tmp_path, Preset(checkpoints=("last.pt",))).train(5).save(names[0]).save(names[1]).train()
    assert program.restart().resumed.path == str(tmp_path / "out/last.pt")
    assert warnings == ["preset_twins"]


@pytest.mark.parametrize("pattern", ["epoch_{epoch}", "epoch_{step}"])
def test_directory_that_has_only_logs_is_no_checkpoint(tmp_path, pattern):
    program = Program(tmp_path, Preset(checkpoints=(pattern,)))
    for number in (5, 10):
        folder = tmp_path / f"epoch_{number}"
        program.train().watcher.before_write(*find_checkpoint((pattern,), str(folder)), str(folder), is_mkdir=True)
        folder.mkdir()
        (folder / "log.txt").write_text("loss")
        program.train(4)
        if number == 5:
            program.save("epoch_5/state.pt")
    resumed = program.restart().resumed
    assert (resumed.step, resumed.path) == (5, str(tmp_path / "epoch_5"))


@pytest.mark.parametrize("saves", [False, True])
def test_directory_of_logs_neither_slows_the_steps_nor_is_moved(tmp_path, monkeypatch, saves):
    monkeypatch.setattr(watcher, "_wait_for_gpu", lambda: pytest.fail("the step waits for the GPU"))
    program = Program(tmp_path, Preset(checkpoints=("step_{step}",))).train()
    folder = tmp_path / "step_9"
    program.watcher.before_write(str(folder), {"step": "9"}, str(folder), is_mkdir=True)
    folder.mkdir()
    (folder / "log.txt").write_text("loss")
    assert program.train(2).watcher.is_writing
    monkeypatch.setattr(watcher, "BARE_SECONDS", 0.0)
    assert not program.train(6).watcher.is_writing
    if saves:
        monkeypatch.setattr(watcher, "_wait_for_gpu", lambda: None)
        program.save("step_9/state.pt").train()
    resumed = program.restart().resumed
    assert (resumed and resumed.step) == (9 if saves else None)
    assert (folder / "log.txt").exists()


def test_rollback_after_a_resume_is_no_start_over(tmp_path):
    program = Program(tmp_path, Preset(checkpoints=("ckpt_{step}.pt",)))
    for step in (5, 10, 15, 20):
        program.train(5).save(f"ckpt_{step}.pt")
    resumed = program.restart().train(7).save("ckpt_15.pt").restart().resumed
    assert resumed.path == str(tmp_path / "ckpt_15.pt")


@pytest.mark.parametrize(("name", "warns"), [("last.pt", True), ("model_best.pt", False)])
def test_optimizer_outside_the_pattern_is_pointed_out(tmp_path, monkeypatch, name, warns):
    warnings = []
    monkeypatch.setattr(watcher, "warn", lambda key, text: warnings.append(text))
    program = Program(tmp_path, Preset(checkpoints=("weights.pt",))).train(5).save("weights.pt").train()
    program.watcher.on_stray_save(OwnSave(str(tmp_path / name), Content.STATE, 5))
    assert any(f"pass --checkpoints {name}" in text for text in warnings) == warns


def test_file_that_all_checkpoints_share_comes_back_with_the_one_that_is_resumed(tmp_path):
    for preset, name, shared in (
        (PRESETS["torchtune"], "epoch_{}/model.safetensors.pt", "recipe_state/recipe_state.pt"),
        (Preset(checkpoints=("model_{epoch}.pt",), files=("optimizer.pt",)), "model_{}.pt", "optimizer.pt"),
    ):
        program = Program(tmp_path / shared[:3], preset)
        for epoch in range(3):
            program.train(5).save(name.format(epoch)).save(shared, str(epoch), torn=epoch == 2)
        assert program.restart().resumed.values == {"epoch": "1"}
        assert read(program.folder / shared) == "1"


# The statement of protection


def test_protection_is_unverified_until_a_checkpoint_matches(tmp_path):
    program = Program(tmp_path, PRESETS["nanogpt"]).train(5)
    program.watcher.on_stray_save(OwnSave("/out/best.pt", Content.WEIGHTS, 5))
    assert statement().is_unverified and not statement().protected
    program.watcher.on_stray_save(OwnSave("/out/ckpt.pth", Content.STATE, 5))
    assert not statement().is_unverified and not statement().protected
    assert (
        "which does not match ckpt.pt (if that is its checkpoint, pass --checkpoints ckpt.pth)" in statement().causes[0]
    )
    program.save("ckpt.pt").train()
    program.watcher.on_stray_save(OwnSave("/out/best.pt", Content.STATE, 6))
    assert statement().protected


def test_pattern_that_matches_only_the_first_checkpoint_withdraws_the_protection(tmp_path):
    program = Program(tmp_path, Preset(checkpoints=("step_5",))).train(5).save("step_5/state.pt").train(5)
    program.watcher.on_stray_save(OwnSave(str(tmp_path / "step_10/state.pt"), Content.STATE, 10))
    assert not statement().protected
    assert "--checkpoints 'step_{step}/state.pt'" in statement().causes[0]


@pytest.mark.parametrize(
    ("total", "was_asked", "saves", "continues"),
    [
        (20, False, True, True),
        (20, True, False, False),
        (10, True, True, False),
        (8, True, True, True),
        (8, False, True, False),
        (None, True, True, True),
        (None, False, True, False),
    ],
)
def test_exit_is_early_only_if_work_is_left_and_the_checkpoint_has_advanced(
    tmp_path, total, was_asked, saves, continues
):
    program = Program(tmp_path, PRESETS["nanogpt"]).train(5).save("ckpt.pt").restart().train(5)
    program.watcher.total = total
    program.watcher.was_asked = was_asked
    if saves:
        program.save("ckpt.pt").watcher.settle(moved_on=False)
    assert bool(ending._why_unfinished(program.watcher)) == continues


# Several trainings with one command


def run_training(journal, attempt, exact_command, outcome=FINISHED):
    start = ProcessStart(attempt, "train.py", 1, "train --data *", exact_command, outcome=outcome)
    start.training = resume.find_training(journal, start, identity="")
    journal.write(start)
    journal.write(ObservedCheckpoint(start.training, "ckpt.pt", {}, 5, 1))
    return start.training


@pytest.mark.parametrize("skips_finished", [False, True])
def test_trainings_that_differ_in_a_date_keep_their_own_checkpoints(tmp_path, skips_finished):
    journal = Journal(str(tmp_path), "0")
    january = run_training(journal, "1", "january")
    february = run_training(journal, "1", "february", outcome="")
    assert february != january
    assert skips_finished or run_training(journal, "2", "january") == january
    assert run_training(journal, "2", "february") == february
    assert run_training(journal, "2", "march") not in (january, february)


def test_only_training_continues_although_its_date_changes(tmp_path):
    journal = Journal(str(tmp_path), "0")
    first = run_training(journal, "1", "monday", outcome="")
    assert run_training(journal, "1", "retried by the wrapper", outcome="") == first
    assert run_training(journal, "2", "tuesday") == first


def test_restart_does_not_guess_between_trainings_with_the_same_arguments(tmp_path):
    journal = Journal(str(tmp_path), "0")
    assert run_training(journal, "1", "same") != run_training(journal, "1", "same", outcome="")
    with pytest.raises(resume.CannotResume, match="cannot tell which one"):
        run_training(journal, "2", "same")


# Arguments


@pytest.mark.parametrize(
    ("name", "path", "given", "expected"),
    [
        ("megatron", "/c/iter_0000100", "--load /base --finetune --lr 1 --ckpt-step=5", "--lr 1 --load /c"),
        ("nanogpt", "/o/ckpt.pt", "cfg.py --init_from=gpt2", "cfg.py --init_from=resume --out_dir=/o"),
        ("nanochat", "/d/model_000100.pt", "--resume-from-step -1 --depth 4", "--depth 4 --resume-from-step 100"),
        ("timm", "/2026/last.pth.tar", "--no-resume-opt data --resume old", "data --resume /2026/last.pth.tar"),
        ("timm", "/o/last.pth.tar", "--resume --amp -- --resume x", "--amp --resume /o/last.pth.tar -- --resume x"),
        ("open-clip", "/logs/2026_b/checkpoints/epoch_3.pt", "--lr 1", "--lr 1 --resume latest --name 2026_b"),
        ("olmo-core", "/s/step100", "run --save-folder /s", "run --save-folder /s"),
        (
            "verl-sft",
            "/c/global_step_7",
            "+trainer.resume_mode=disable data.x=1",
            "data.x=1 trainer.resume_mode=resume_path trainer.resume_from_path=/c/global_step_7",
        ),
    ],
)
def test_resume_arguments_replace_the_conflicting_ones(name, path, given, expected):
    preset = PRESETS[name]
    added = arguments.resume_args(preset, *find_checkpoint(preset.checkpoints, path))
    assert arguments.merge(preset, given.split(), added) == expected.split()


@pytest.mark.parametrize(
    ("template", "given", "expected"),
    [
        ("--resume {checkpoint} {args}", "--resume old SOLVER.LR 1", "--resume /c SOLVER.LR 1"),
        ("--resume {args}", "config.yaml --resume SOLVER.LR 1", "--resume config.yaml SOLVER.LR 1"),
        ("fit --resume {checkpoint} {args} SEED 0", "fit SOLVER.LR 1", "fit --resume /c SOLVER.LR 1 SEED 0"),
    ],
)
def test_user_says_where_the_resume_arguments_go(template, given, expected):
    preset = Preset(checkpoints=("c",), resume_args=template)
    assert not preset.problems()
    assert arguments.merge(preset, given.split(), arguments.resume_args(preset, "/c", {})) == expected.split()


@pytest.mark.parametrize("template", ["{args} --resume {args}", "--resume={args}"])
def test_own_arguments_have_one_place(template):
    assert "once, as a word of its own" in Preset(checkpoints=("c",), resume_args=template).problems()[0][0]


def test_torchtune_is_given_the_shards_of_its_checkpoint(tmp_path):
    for name in ("model-2-of-2.safetensors", "model-1-of-2.safetensors", "model.safetensors.index.json"):
        write(tmp_path / "epoch_1" / name)
    added = arguments.resume_args(PRESETS["torchtune"], str(tmp_path / "epoch_1"), {"epoch": "1"})
    assert arguments.merge(PRESETS["torchtune"], ["checkpointer.checkpoint_files=[base.safetensors]"], added)[2:] == [
        "~checkpointer.checkpoint_files=",
        "checkpointer.checkpoint_files=[epoch_1/model-1-of-2.safetensors,epoch_1/model-2-of-2.safetensors]",
    ]


def test_path_with_spaces_and_braces_stays_one_argument():
    assert arguments.resume_args(PRESETS["timm"], "/a b/{step}/x", {}) == ["--resume", "/a b/{step}/x"]


@pytest.mark.parametrize(
    ("given", "total"),
    [("--train-iters 50", 50), ("--train-samples=640 --global-batch-size 64", 10), ("--train-samples 640", None)],
)
def test_total_steps_come_from_the_arguments(given, total):
    assert arguments.total_steps(PRESETS["megatron"], given.split()) == total


# Hangs


def test_long_evaluation_suspends_the_hang_timeout_until_the_thread_stands_still():
    phases = []
    watch = activity.PauseActivity(lambda: "eval", phases.append)
    watch.on_step(0.0)
    watch.on_step(30.0)
    assert not watch.is_paused(65.0)
    for now in range(130, 10_000, 10):
        watch.sample(now // 60, now)
    assert phases == ["eval"]
    for now in range(10_000, 10_200, 10):
        watch.sample("all_reduce", now)
    assert phases == ["eval", "train"]


def test_position_of_a_blocked_thread_stays_and_that_of_a_working_one_moves():
    first = activity.position_of(threading.get_ident())
    assert activity.position_of(threading.get_ident()) != first
    assert len({tuple(activity.position_of(threading.get_ident())) for _ in range(3)}) == 1


SAMPLES_AMID_GARBAGE = """
import gc, threading
from slurm_ft.train.single_replica.presets.activity import position_of

for threshold in range(1, 50):  # moves the collection through the allocations of the call
    gc.collect()
    gc.set_threshold(threshold)
    cycle = [threading.local()]
    cycle.append(cycle)
    del cycle
    assert position_of(threading.get_ident())
    assert gc.isenabled()
"""


def test_sampling_a_thread_does_not_deadlock_with_the_garbage_collector():
    subprocess.run([sys.executable, "-c", SAMPLES_AMID_GARBAGE], check=True, timeout=120)

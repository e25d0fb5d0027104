"""Which events the live output shows, and how it names the three kinds of step."""

import re
from dataclasses import replace

import pytest
from click.testing import CliRunner

from slurm_ft.cli import cli
from slurm_ft.core.events import Kind
from slurm_ft.observe.event_lines import EventFormatter
from slurm_ft.observe.event_text import describe_save, describe_source, describe_start
from slurm_ft.observe.ledger import Ledger
from slurm_ft.train.patches.torchft import ProcessGroupAborted
from tests.support.histories import History, failed_run, healed_run, write_run


def messages(events, verbose=False):
    lines = "\n".join(filter(None, map(EventFormatter(verbose).line, events))).splitlines()
    return [re.sub(r"^ *\S+s(  replica \d+)?  +", "", line) for line in lines]


def test_default_output_has_only_milestones_and_incidents():
    assert messages(healed_run()) == [
        "run titan in job 4711 started: 3 replicas on 3 nodes",
        "injected kill into rank 0",
        "rank 0 was killed by SIGKILL on node3 (injected)",
        "attempt 2: 1 rank started, restarted in place",
        "training resumed from a peer, 3.7 s after the failure",
        "run ended with exit code 0 (done): 3 of 3 replicas finished",
    ]


def test_verbose_output_adds_routine_events():
    routine = {"job step 1 launched on node1", "quorum 1 formed at sync step 1", "job step 1 exited with code 0"}
    assert set(messages(healed_run(), verbose=True)) >= {*routine, *messages(healed_run())}


@pytest.mark.parametrize("options", [[], ["--verbose"]])
def test_rank_exits_need_the_verbose_option(tmp_path, options):
    paths = write_run(tmp_path / "run", healed_run())
    result = CliRunner().invoke(cli, ["status", str(paths.root), "--follow", *options])
    assert result.exit_code == 0
    assert result.stdout.count("rank 0 exited with code 0") == (3 if options else 0)


def test_giving_up_a_replica_is_shown():
    assert any(line.startswith("giving up: rank 0") for line in messages(failed_run()))


def test_only_unexpected_job_step_exits_are_shown():
    history = History(1).launch(0.1, 0).at(1, Kind.STEP_ENDING, 0, step=1, then="PENDING", why="no heartbeat")
    history.at(2, Kind.STEP_EXITED, 0, step=1, code=143).launch(3, 0, step=2)
    history.at(4, Kind.STEP_EXITED, 0, step=2, code=0, what="srun exited")
    assert messages(history.events)[1:] == ["srun exited"]


@pytest.mark.parametrize("kind", [Kind.PROGRESS, Kind.TORCHFT_ERROR])
def test_events_that_every_replica_repeats_are_shown_once(kind):
    history = History(16)
    for t in (1, 20):
        for replica in range(16):
            history.at(t, kind, replica, attempt=1, rank=0, step=t, error="timeout")
    assert len(messages(history.events[1:])) == 2
    assert len(messages(history.events[1:], verbose=True)) == 32


def test_sync_steps_and_training_steps_are_distinguished():
    history = History(1).commit(1, 0, 2, attempt=2, train_step=30)
    assert (
        messages(history.events, verbose=True)[-1] == "committed sync step 2 (training step 30), the first of attempt 2"
    )
    assert describe_source({"source": "peer", "source_step": 2}) == "a peer (sync step 2)"
    assert describe_source({"source": "disk", "source_step": 20}) == "disk (training step 20)"


def test_a_heal_is_shown_once_for_all_ranks_of_a_replica():
    history = History(2)
    heals = [(0, 2, 5), (1, 2, 5), (0, 2, 6), (0, 3, 6)]
    for replica, attempt, step in heals:
        for rank in range(8):
            history.at(1, Kind.PHASE, replica, attempt=attempt, rank=rank, phase="healed", source_step=step)
    assert messages(history.events)[1:] == [f"healed from a peer (sync step {step})" for _, _, step in heals]


@pytest.mark.parametrize("phase", ["healed", "resumed", "restore"])
def test_only_a_verified_state_is_a_resume(phase):
    field = "loads" if phase == "restore" else "source"
    events = [
        replace(event, data={**event.data, "phase": phase, field: "jit", f"{field}_step": 7})
        if event.data.get("phase") == "healed"
        else event
        for event in healed_run()
    ]
    is_resume = phase != "restore"
    shown = [message for message in messages(events) if "just-in-time" in message]
    resumed = "training resumed from a just-in-time checkpoint (training step 7), 3.7 s after the failure"
    assert shown == ([resumed] if is_resume else [])
    (incident,) = Ledger(events).incidents.all
    assert ("healed" in incident.stages, incident.source == "jit") == (is_resume, is_resume)


GLOO = "RuntimeError: [/__w/gloo/transport/tcp/pair.cc:547] Connection closed by peer [127.0.0.1]:4711. GLHF!"
NCCL = "DistBackendError: NCCL error in: NCCLUtils.cpp:94, remote process exited or there was a network error"
OWN_FAULT = "DistBackendError: NCCL error: ncclUnhandledCudaError: Cuda failure 'out of memory'"


def after_kill():
    return History(2).launch(0.1, 1).ranks(0.5, 1).killed(10, 1)


@pytest.mark.parametrize(
    ("error", "replica", "t", "shown"),
    [
        (GLOO, 0, 11, None),
        (NCCL, 0, 11, None),
        ("process_group_abort", 0, 11, None),
        ("RuntimeError: aborted", 0, 11, None),
        (f"ProcessGroupAborted: {ProcessGroupAborted()}", 0, 9, "an aborted collective"),
        ("DistBackendError: NCCL communicator was aborted on rank 0.", 0, 11, None),
        (
            "ConnectionAbortedError: a member of this quorum was lost",
            0,
            9,
            "a lost peer (a member of this quorum was lost)",
        ),
        (GLOO, 0, 9, "a lost peer (Connection closed by peer)"),
        (GLOO, 0, 500, "a lost peer (Connection closed by peer)"),
        (GLOO, 1, 11, "a lost peer (Connection closed by peer)"),
        (OWN_FAULT, 0, 11, OWN_FAULT),
        ("PeerGone: chunk 3 has a wrong checksum", 0, 11, "PeerGone: chunk 3 has a wrong checksum"),
    ],
)
def test_raw_error_of_a_survivor_needs_the_verbose_option(error, replica, t, shown):
    events = after_kill().at(t, Kind.TORCHFT_ERROR, replica, rank=0, error=error).sorted()
    reports = [message for message in messages(events) if "torchft" in message]
    assert reports == ([f"rank 0: torchft reports {shown}"] if shown else [])
    assert f"rank 0: torchft reports {error}" in messages(events, verbose=True)


def test_lost_peer_does_not_hide_its_cause():
    history = History(2).at(1, Kind.TORCHFT_ERROR, 0, error=GLOO).at(2, Kind.TORCHFT_ERROR, 1, error=OWN_FAULT)
    assert OWN_FAULT in messages(history.events)[-1]


@pytest.mark.parametrize(("model", "where"), [("/final", ""), ("/save", " to /save"), ("", " to /save")])
def test_final_checkpoint_names_no_other_path_than_the_model(model, where):
    history = History(1).at(1, Kind.CHECKPOINT_ENDED, 0, step=9, final=True, complete=True, path="/save", model=model)
    assert messages(history.events)[-1] == f"final checkpoint of training step 9 written{where}"


def test_save_on_a_signal_is_not_called_missing():
    line = describe_save({"complete": False, "unconfirmed": True, "why": "the ranks received --save-signal"})
    assert line.startswith("slurm-ft cannot tell whether the program has saved")


@pytest.mark.parametrize(
    ("data", "text"),
    [
        ({"source": "none"}, "started from scratch: no checkpoint was loaded"),
        ({"source": "peer", "source_step": 0}, "started from a peer (sync step 0)"),
        ({"source": "disk", "source_step": 1}, "resumed from disk (training step 1)"),
    ],
)
def test_start_from_step_0_is_no_resume(data, text):
    assert describe_start(data) == text

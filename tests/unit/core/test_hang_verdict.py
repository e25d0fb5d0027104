"""The verdict on a hang, from the ranks' flight records."""

import pickle
import sys

import pytest

from slurm_ft.core.hang_verdict import Evidence, judge
from slurm_ft.train.patches import flight_recorder
from slurm_ft.train.runtime import flight_records
from tests.support.flight_entries import entry

HOSTS = ["a", "a", "b", "b"]
NETWORK = "is stuck although all its {} ranks have entered it, which points to the network or a GPU"


def verdict(*ranks, groups=None, running=range(4), workers=None, timed_out=(), places=None, destroyed=()):
    """`ranks` has the entries of each rank, or None if it has not answered."""
    records = {}
    for rank, entries in enumerate(ranks):
        if entries is None:
            continue
        dumps = {}
        for each in entries:
            dumps.setdefault(each["profiling_name"].partition(":")[0], {"entries": []})["entries"].append(each)
        members = {"0": [], "1": []} | {name: group for name, group in (groups or {}).items() if rank in group}
        members = {"0": []} if rank in destroyed else members
        records[rank] = flight_records.summarize(dumps, members, rank in timed_out)
    return judge(Evidence(HOSTS, records, running, places or {}, workers or {}, stuck_after=30))


def test_hosts_that_have_run_ahead_wait_in_the_first_missed_collective():
    ahead = [entry(4, done=True), *(entry(number, line=number) for number in range(5, 300))]
    expected = "rank 3 on b never entered all_reduce 5, which 3 ranks wait in (train.py:5)"
    assert verdict(ahead, ahead, ahead, [entry(4, done=True)]) == expected


def test_rank_without_any_record_has_entered_nothing():
    waits = [entry(1)]
    assert verdict(waits, [], waits, []).startswith("ranks 1,3 on a,b never entered all_reduce 1, which 2 ranks wait")


def test_rank_that_only_waits_for_the_culprit_is_not_blamed():
    everybody = [entry(5)]
    pair = [entry(4, done=True), entry(9, group="pair", line=2)]
    found = verdict(everybody, everybody, pair, [entry(4, done=True)], groups={"pair": [2, 3]})
    assert found == "rank 3 on b never entered all_reduce 5, which 2 ranks wait in (train.py:1)"


def test_dead_link_in_a_subgroup_blames_none_of_the_ranks_that_it_delays():
    everybody = [entry(5)]
    pair = [entry(4, done=True), entry(9, group="pair", line=2)]
    found = verdict(everybody, everybody, pair, pair, groups={"pair": [2, 3]})
    assert found == f"all_reduce 9 of ranks 2-3 (train.py:2) {NETWORK.format(2)}"


def test_stuck_gpu_whose_host_has_stopped_earlier_is_no_skipped_collective():
    ahead = [entry(5), entry(6), entry(1, group="1")]
    assert verdict(ahead, ahead, [entry(5)], ahead) == f"all_reduce 5 (train.py:1) {NETWORK.format(4)}"


def test_ranks_that_have_finished_a_stuck_collective_have_entered_it():
    further = [entry(5, done=True), entry(6, done=True), entry(7)]
    assert verdict(further, further, further, [entry(5), entry(6), entry(7)]).startswith("all_reduce 5 (train.py:1) is")


def test_groups_in_another_order_do_not_point_to_the_network():
    usual = [entry(5), entry(2, group="1", line=2, age=99)]
    swapped = [entry(2, group="1", line=2), entry(5, age=99)]
    expected = "rank 3 on b entered all_reduce 2 (train.py:2) before all_reduce 5, which 3 ranks wait in (train.py:1)"
    assert verdict(usual, usual, usual, swapped) == expected


def test_receive_without_a_sender_does_not_point_to_the_network():
    receives = [entry(4, "recv 3<-0", p2p=1, line=2, age=101), entry(5, p2p=1)]
    expected = "rank 3 on b entered recv 3<-0 (train.py:2) before all_reduce 5, which 4 ranks wait in (train.py:1)"
    assert verdict([entry(5)], [entry(5)], [entry(5)], receives) == expected


def test_parts_of_a_coalesced_launch_end_with_it():
    batch = [entry(4, "send 3->0", p2p=1, age=102), entry(4, "coalesced", p2p=1, done=True, age=101)]
    assert verdict([entry(5)], [entry(5)], [entry(5)], [*batch, entry(5, p2p=1)]).endswith(NETWORK.format(4))


@pytest.mark.parametrize(("is_last", "ending"), [(True, "of another group (train.py:2)"), (False, "in (train.py:1)")])
def test_operation_between_replicas_counts_only_as_the_last_record(is_last, ending):
    late = [entry(4, done=True), entry(7, group="torchft_quorum_1", line=2, age=99 if is_last else 200)]
    assert verdict([entry(5)], [entry(5)], [entry(5)], late).endswith(ending)


def test_backends_of_one_group_count_separately():
    waits = [entry(2, backend="gloo"), entry(50, done=True, age=200)]
    found = verdict(waits, waits, waits, [entry(50, done=True)])
    assert found.startswith("rank 3 on b never entered all_reduce 2")


def test_mismatch_names_the_smaller_party():
    usual = [entry(5)]
    assert verdict([entry(5, size=9, line=2)], usual, usual, usual) == (
        "collective 5 does not match: rank 0 on a called all_reduce on 9 Float (train.py:2), "
        "but ranks 1-3 called all_reduce on 8 Float (train.py:1)"
    )


@pytest.mark.parametrize("operation", ["all_to_all", "alltoall_base", "scatter", "gather"])
def test_sizes_that_may_differ_are_no_mismatch(operation):
    assert verdict(*([entry(5, operation, size=rank)] for rank in range(4))).endswith(NETWORK.format(4))


def test_busy_replica_gets_no_verdict():
    assert verdict([entry(5, age=1)], [entry(6, age=1)], [entry(4, done=True)], [entry(5, age=2)]) is None


def test_rank_that_has_only_just_entered_does_not_point_to_the_network():
    assert verdict([entry(5)], [entry(5)], [entry(5)], [entry(5, age=1)]) is None


def test_ranks_without_an_answer_are_named():
    found = verdict([entry(5)], [entry(5)], None, None, running=[0, 1, 2])
    assert found == "2 ranks wait in all_reduce 5 (train.py:1); rank 3 on b had exited; rank 2 on b did not answer"


def test_program_without_records_gets_no_verdict():
    assert verdict([], [], [], None) is None


def test_failed_gloo_collective_is_not_taken_for_finished():
    failed = [entry(4, backend="gloo", done=True, age=101), entry(5, backend="gloo", done=True)]
    found = verdict(failed, failed, failed, failed[:1], timed_out=[0, 1, 2])
    assert found == "rank 3 on b never entered all_reduce 5, which 3 ranks wait in (train.py:1)"


def test_rank_in_a_receive_of_gloo_is_not_the_culprit():
    waits = [entry(5, backend="gloo")]
    places = {2: "recv (distributed_c10d.py:9) from train.py:3"}
    assert verdict(waits, waits, [], [], places=places).startswith("rank 3 on b never entered all_reduce 5")
    assert verdict(waits, waits, [], waits, places=places).endswith(f"; rank 2 waits in {places[2]}")


def test_peers_know_the_groups_that_a_failing_rank_has_destroyed():
    found = verdict([], [], [entry(5, group="pair")], [], groups={"pair": [2, 3]}, destroyed=[2])
    assert found == "rank 3 on b never entered all_reduce 5 of ranks 2-3, which rank 2 waits in (train.py:1)"


def test_group_that_reaches_beyond_the_replica_is_not_judged():
    assert verdict([entry(5, group="wide")], [], [], [], groups={"wide": [0, 1, 7]}) is None


def test_records_from_before_a_second_init_process_group_are_dropped(monkeypatch):
    entries = [entry(1, done=True), entry(7, group="1"), entry(2, done=True), entry(1)]
    monkeypatch.setattr(flight_recorder, "dump", lambda with_frames: {"nccl": pickle.dumps({"entries": entries})})
    assert flight_records._read(with_frames=False) == {"nccl": {"entries": [entries[1], entries[3]]}}


def test_dump_for_the_analyzer_has_the_groups_of_the_replica_with_their_ranks(monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setattr(flight_recorder, "group_members", lambda: {"0": []})
    entries = [entry(1), entry(1, group=""), entry(1, group="torchft_quorum_1_rank_1")]
    dump = flight_recorder.within_replica({"entries": entries, "pg_config": {"": {}, "torchft_quorum_1_rank_1": {}}})
    assert dump == {"entries": entries[:1], "pg_config": {"0": {"name": "0", "desc": "", "ranks": "[0, 1]"}}}


def test_workers_are_named_without_any_collective():
    found = verdict([], [], [], [], workers={3: "with a worker in read (data.py:3)", 1: "whose workers are idle"})
    assert found == "rank 1 on a waits for its DataLoader, whose workers are idle; the same wait holds up rank 3 on b"


TIMED_OUT = "[gloo/transport/tcp/unbound_buffer.cc:78] Timed out waiting 600000ms for recv operation"
CLOSED = "[gloo/transport/tcp/pair.cc:553] Connection closed by peer"
C10D = "/env/torch/distributed/distributed_c10d.py"


@pytest.mark.parametrize(
    ("message", "file", "function", "age", "last_has_failed"),
    [
        (TIMED_OUT, C10D, "all_reduce", 600, [True]),
        (CLOSED, C10D, "all_reduce", 590, [True]),
        (CLOSED, C10D, "all_reduce", 5, []),
        (TIMED_OUT, C10D, "recv", 600, [False]),
        (TIMED_OUT, "train.py", "wait_for_irecv", 600, [False]),
        ("Watchdog caught collective operation timeout", C10D, "all_reduce", 600, [False]),
        ("DataLoader timed out after 500 seconds", "/env/torch/utils/data/dataloader.py", "_get_data", 600, []),
    ],
)
def test_only_a_timeout_makes_a_rank_hand_over_its_records(monkeypatch, message, file, function, age, last_has_failed):
    calls = []
    monkeypatch.setattr(flight_records, "_read", lambda with_frames: {"gloo": {"entries": [entry(1, age=age)]}})
    monkeypatch.setattr(flight_records, "after_timeout", lambda last_has_failed: calls.append(last_has_failed))
    program = f"def {function}(): raise RuntimeError({message!r})\ntry: {function}()\nexcept RuntimeError: exit(1)"
    with pytest.raises(SystemExit) as raised:
        exec(compile(program, file, "exec"), {"exit": sys.exit})
    flight_records.after_error(raised.value)
    assert calls == last_has_failed

"""Nothing from an open port is unpickled without the run's signature."""

import ast
import pickle
import re
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest

pytest.importorskip("torchft")

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

import slurm_ft
from slurm_ft import env
from slurm_ft.core import vote_errors
from slurm_ft.train import signing
from slurm_ft.train.patches import object_collectives
from slurm_ft.train.recovery import last_save
from slurm_ft.train.recovery.checkpoint_writer import DeferredWriter
from slurm_ft.train.replicas import collectives
from slurm_ft.train.single_replica.jit import exchange
from slurm_ft.train.state import codec
from slurm_ft.wire.peer_stream import TransportError

CPU = torch.device("cpu")
PACKAGE = Path(slurm_ft.__file__).parent
UNPICKLES = re.compile(
    r"(pickle|dill|marshal|joblib|numpy|^torch|serialization)\.(loads?|Unpickler)$"
    r"|(codec\.deserialize|tensor_bytes\.(unpack|join)|recv_pyobj)$"
    r"|(gather|scatter|broadcast|send|recv)_object(_list)?$|strategy\.broadcast$"
    r"|distributed\.checkpoint\.(\w+\.)?(load|save|async_save)$"
)
READS_OPEN_PORT = re.compile(
    r"store\.get$|\.(multi_get|compare_set|queue_pop)$|distributed\.(i?recv|broadcast|scatter|(all_)?gather)$"
)
SIGNED = "verified by train/signing.py"
AUTHENTICATED = "from a connection that requires the key, or the same user"
FILE = "from a file"
OWN = "from this process's torch"
KEPT = "from this rank, a private file, a keeper, or a signed exchange"
POSITION = "from this rank, a checkpoint, an authenticated donor, or gather_bytes, which verifies it"
UTILITY = "from an authenticated donor, or a caller in this list"
NO_PICKLE = "tensors or text"
REVIEWED = {
    "mesh/calls/call.py": (2, AUTHENTICATED),
    "mesh/worker.py": (3, AUTHENTICATED),
    "run_folder/event_log.py": (1, FILE),
    "submit/job_entry.py": (1, FILE),
    "train/single_replica/adapters/trainer_log.py": (1, KEPT),
    "train/data/stream.py": (2, POSITION),
    "train/patches/torchft.py": (1, NO_PICKLE),
    "train/single_replica/patches/lightning.py": (1, SIGNED),
    "train/patches/titan/v0_5/checkpoint.py": (1, SIGNED),
    "train/recovery/checkpoint_writer.py": (1, SIGNED),
    "train/single_replica/disk.py": (1, FILE),
    "train/single_replica/jit/exchange.py": (3, SIGNED),
    "train/single_replica/jit/shares.py": (1, NO_PICKLE),
    "train/single_replica/jit/store.py": (6, KEPT),
    "train/recovery/last_save.py": (1, SIGNED),
    "train/single_replica/memory/contents.py": (1, NO_PICKLE),
    "train/single_replica/script_checkpoints.py": (2, KEPT),
    "train/single_replica/step_state.py": (1, KEPT),
    "train/replicas/healing/transport/pickled.py": (1, SIGNED),
    "train/replicas/healing/catch_up/coordinator.py": (1, AUTHENTICATED),
    "train/replicas/optimizer/checkpoints.py": (3, SIGNED),
    "train/replicas/optimizer/ddp.py": (2, NO_PICKLE),
    "train/replicas/optimizer/preview.py": (1, AUTHENTICATED),
    "train/replicas/quorum_client.py": (1, NO_PICKLE),
    "train/runtime/communication/collectives.py": (3, SIGNED),
    "train/runtime/flight_records.py": (1, OWN),
    "train/runtime/communication/step_agreement.py": (2, NO_PICKLE),
    "train/state/codec.py": (2, UTILITY),
    "train/state/data_position.py": (1, KEPT),
    "train/state/module_state.py": (3, KEPT),
    "train/single_replica/state/rank_state.py": (5, KEPT),
    "train/state/tensor_bytes.py": (2, UTILITY),
    "train/state/training_state.py": (2, KEPT),
    "train/titan/description.py": (1, FILE),
    "train/titan/data/committed.py": (2, POSITION),
    "train/titan/data/loader.py": (1, POSITION),
    "train/titan/data/micro_batches.py": (1, POSITION),
    "train/titan/data/positions.py": (1, POSITION),
    "train/titan/data/readers.py": (1, POSITION),
    "train/titan/dcp.py": (2, FILE),
    "train/titan/export.py": (1, FILE),
    "train/titan/save_reader.py": (1, FILE),
    "train/titan/saves.py": (1, FILE),
}
"""For each file: how often it unpickles or reads from a store or a process group, and why that is safe."""


def risky_names(source, is_in_rank=True):
    """Returns the uses of such functions, however they were imported."""
    nodes = list(ast.walk(ast.parse(source)))
    imported = {}
    for node in nodes:
        if isinstance(node, ast.ImportFrom):
            imported |= {alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names}
        elif isinstance(node, ast.Import):
            imported |= {alias.asname: alias.name for alias in node.names}

    def full_name(node):
        if isinstance(node, ast.Attribute):
            return f"{full_name(node.value)}.{node.attr}"
        if isinstance(node, ast.Call):
            return full_name(node.func)
        return imported.get(node.id, node.id) if isinstance(node, ast.Name) else ""

    names = [full_name(node) for node in nodes if isinstance(node, ast.Attribute | ast.Name)]
    reads = filter(READS_OPEN_PORT.search, names) if is_in_rank else ()
    return [*filter(UNPICKLES.search, names), *reads]


def test_all_code_that_unpickles_was_reviewed():
    """If this fails, find out where the bytes come from. Use train/signing.py for an open port, and extend the list."""
    sources = {str(file.relative_to(PACKAGE)): file.read_text() for file in PACKAGE.rglob("*.py")}
    counts = {file: len(risky_names(source, file.startswith("train/"))) for file, source in sources.items()}
    found = {file: count for file, count in counts.items() if count}
    assert found == {file: count for file, (count, _) in REVIEWED.items()}


@pytest.mark.parametrize(
    "source",
    [
        "from pickle import loads as read\nread(data)",
        "import cloudpickle as c\nmap(c.loads, data)",
        "import torch\ntorch.load(file)",
        "import torch.distributed as dist\ndist.all_gather_object(values, value)",
        "import torch.distributed.checkpoint as dcp\ndcp.async_save(state)",
        "default_store().get(key)",
    ],
)
def test_review_finds(source):
    assert len(risky_names(source)) == 1


@pytest.fixture
def use_key(tmp_path, monkeypatch):
    def use(name):
        secret = tmp_path / name
        secret.touch(0o600)
        secret.write_text(name * 32)
        monkeypatch.setenv(env.TRANSPORT_KEY, str(secret))

    use("own")
    return use


def test_signature_covers_the_name_and_the_data(use_key):
    signed = signing.sign("name", b"data")
    assert signing.verify("name", signed) == b"data"
    for name, value in [("other", signed), ("name", signed + b"."), ("name", b"data"), ("name", b"")]:
        with pytest.raises(signing.NotSigned):
            signing.verify(name, value)


def test_heal_loads_any_type_only_with_a_signature(use_key):
    skeleton, _ = codec.flatten({"network": deque([1])})
    assert codec.unflatten(skeleton, trusted=True)[0] == {"network": deque([1])}
    use_key("other")
    with pytest.raises(signing.NotSigned):
        codec.unflatten(skeleton, trusted=True)


def test_type_that_a_transport_refuses_is_no_network_fault():
    skeleton, _ = codec.flatten({"network": deque([1])})
    with pytest.raises(TransportError) as refusal:
        codec.unflatten(skeleton)
    assert vote_errors.is_own(f"{refusal.typename}: {refusal.value}")


def test_secret_that_is_not_private_warns_once(use_key, tmp_path, capsys):
    (tmp_path / "own").chmod(0o644)
    assert signing.verify("name", signing.sign("name", b"data")) == b"data"
    assert capsys.readouterr().err.count("cannot authenticate") == 1


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_background_save_needs_signed_results(use_key, tmp_path):
    store = dist.HashStore()

    def flush(rank, key):
        use_key(key)
        writer = DeferredWriter(str(tmp_path / "step"), "0")
        vars(writer).update(_rank=rank, _shared_results=store, _keys=["0", "1"])
        dcp.save({"weight": torch.ones(1)}, storage_writer=writer, no_dist=True)
        writer.flush()

    flush(1, "other")
    with pytest.raises(signing.NotSigned):
        flush(0, "own")
    assert not (tmp_path / "step/.metadata").exists()
    flush(1, "own")
    flush(0, "own")
    assert (tmp_path / "step/.metadata").exists()


@pytest.mark.parametrize(("key", "expected"), [("own", "first"), ("other", "second")])
def test_ranks_resume_only_from_a_signed_path(use_key, monkeypatch, key, expected):
    monkeypatch.setattr(dist, "is_initialized", lambda: True)
    monkeypatch.setattr(last_save, "default_store", mock.Mock(return_value=dist.HashStore()))
    use_key(key)
    last_save._same_in_all_ranks(last_save.LastSave(1, "first", 0.0))
    use_key("own")
    assert last_save._same_in_all_ranks(last_save.LastSave(2, "second", 0.0)).path == expected


def test_partner_holds_only_signed_payloads(use_key):
    rows = exchange._Rows({0: 100, 1: 100}, CPU)
    use_key("other")
    rows.write(1, 7, b"foreign")
    use_key("own")
    rows.write(0, 7, b"signed")
    assert rows.payloads(7) == {0: b"signed"}


@pytest.mark.parametrize(("key", "expected"), [("own", [b"0", b"1"]), ("other", None)])
def test_requested_payloads_must_be_signed(use_key, key, expected):
    store = dist.HashStore()

    def in_rank(rank):
        made = exchange.PayloadRequests(mock.Mock(retained=lambda: {7: {rank: b"%d" % rank}}), "token")
        vars(made).update(_rank=rank, _size=2, _store=store, _prefix="token")
        return made

    use_key(key)
    in_rank(1)._answer(store, 7)
    use_key("own")
    assert in_rank(0).of_all_ranks(7) == expected


@pytest.mark.parametrize(("key", "expected"), [("own", [b"", b"position"]), ("other", [])])
def test_unsigned_data_position_fails_the_sync_step(use_key, monkeypatch, key, expected):
    manager = mock.Mock()
    monkeypatch.setattr(collectives, "has_failed", lambda _: False)
    monkeypatch.setattr(collectives, "sum_across", lambda _, tensor: use_key("own") or tensor)
    use_key(key)
    assert collectives.gather_bytes(manager, b"position", 1, [0, 8], CPU) == expected
    assert manager.report_error.called == (key == "other")


def test_only_our_object_collectives_are_signed(use_key, monkeypatch):
    def send():
        return dist.distributed_c10d._object_to_tensor("plan", CPU, None)

    def receive(message):
        return dist.distributed_c10d._tensor_to_object(*message, None)

    monkeypatch.setattr(object_collectives, "_in_all_threads", False)
    with ThreadPoolExecutor(1) as other_thread:
        with object_collectives.signed():
            assert receive(send()) == "plan"
            bare = other_thread.submit(send).result()
            with pytest.raises(signing.NotSigned):
                receive(bare)
        assert receive(bare) == pickle.loads(bytes(bare[0].tolist())) == "plan"
        object_collectives.sign_all()
        with pytest.raises(signing.NotSigned):
            other_thread.submit(receive, bare).result()

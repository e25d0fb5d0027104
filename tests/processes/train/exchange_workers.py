"""The rank programs of test_exchange.py. See replicas.py."""

import os
import pickle
import random
from pathlib import Path
from unittest import mock

import pytest

from tests.support.waiting import wait_until


def join():
    import torch.distributed as dist

    dist.init_process_group("gloo")
    return dist.get_rank()


def payload(rank, exchange):
    """Rank 1's outgrows its row at the third exchange, while the others' shrink."""
    size = 40_000 if rank == 1 and exchange >= 3 else 6000 - 1000 * exchange
    return random.Random(100 * rank + exchange).randbytes(size)


def exchanges():
    """Three nodes of two ranks."""
    import torch
    import torch.distributed as dist

    from slurm_ft.train.single_replica.jit.exchange import HEADER, ByteExchange

    rank = join()
    held = [rank % 2, rank % 2 + 2, rank % 2 + 4]
    exchange = ByteExchange(torch.device("cpu"), ranks_per_node=2)
    for number in range(1, 7):
        with mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce) as all_reduce:
            assert exchange(payload(rank, number)) == number
        assert [call.args[0].nbytes for call in all_reduce.call_args_list] == [16] * (2 if number in (1, 3) else 1)
    assert exchange.retained() == {number: {each: payload(each, number) for each in held} for number in (3, 4, 5, 6)}

    # An aborted all-reduce returns without a result. Other ranks may have got theirs, and need these payloads.
    with mock.patch.object(dist, "all_reduce"), pytest.raises(RuntimeError, match="aborted"):
        exchange(b"%d" % rank)
    assert exchange.retained()[7] == {each: b"%d" % each for each in held}

    # A payload that has arrived only in part counts as missing.
    sender = exchange.senders[0]
    exchange._rows.of[sender].memory[HEADER.size] ^= 1
    assert exchange.retained()[7].keys() == set(held) - {sender}
    dist.barrier()


def saves_alone(folder, resumes):
    """Rank 0 saves steps 2 and 3 alone, the last one after the other ranks have left the loop."""
    import torch
    import torch.distributed as dist

    from slurm_ft.train import keep
    from slurm_ft.train.runtime import automatic
    from slurm_ft.train.runtime.monitors import weights
    from slurm_ft.train.single_replica.jit.store import JitStore

    rank = join()
    automatic.replica_size = dist.get_world_size()
    os.environ["SLURM_FT_JIT_DIR"] = str(folder / "jit")
    torch.manual_seed(rank)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    weights.live_ddp_wrappers = lambda: [model]  # the bootstrap would have noted it
    if resumes:
        model.load_state_dict(torch.load(folder / f"{resumes}.pt"))
    kept = keep(model, optimizer)
    assert kept.restore(resumes).step == resumes
    if resumes:
        assert torch.get_rng_state().tolist() == pickle.loads((folder / f"rng-{resumes}-{rank}").read_bytes())
    with mock.patch.object(JitStore, "write"):  # so that only the script's checkpoints exist
        for step in () if resumes else (1, 2, 3):
            model(torch.randn(2, 4)).sum().backward()
            with kept.step():
                optimizer.step()
            (folder / f"rng-{step}-{rank}").write_bytes(pickle.dumps(torch.get_rng_state().tolist()))
            if rank == 0 and step == 3:
                wait_until(lambda: len(list(folder.glob("closed-*"))) == dist.get_world_size() - 1, 100)
            if rank == 0 and step >= 2:
                torch.save(model.state_dict(), folder / f"{step}.pt")
        kept.close()
    Path(folder, f"closed-{rank}").touch()
    dist.barrier()

"""Asserts that the ranks of a replica launch their collectives in one order, across all communicators.

Otherwise each of two kernels may keep the other from starting on some GPU. A collective's position is the number of
earlier ones that span the replica. The first rank to launch it records that position, and the others compare theirs.
"""

import collections
import contextlib

import torch.distributed as dist

from emulated_gpu import terminate

launches = collections.Counter()
stores = []
WHOLE_REPLICA = "whole replica"


def begin():
    """Follows init_process_group(). Another thread may block the program's own connection to the store."""
    stores.append(dist.distributed_c10d._get_default_store().clone())


def record(communicator, spans_replica=False):
    """`communicator` is a name that the ranks share, or None for the default group."""
    if not stores or not dist.is_initialized() or dist.get_world_size() == 1:
        return
    position = launches[WHOLE_REPLICA]
    launches[WHOLE_REPLICA] += spans_replica
    if communicator is None:  # its place follows from that of all others
        return
    launches[communicator] += 1
    collective = f"collective {launches[communicator]} of {communicator}"
    with contextlib.suppress(RuntimeError):  # the store has died with rank 0
        first = int(stores[-1].compare_set(collective, "", str(position)))
        if first != position:
            terminate(f"the ranks launch {collective} in different places: at {first} and at {position}")

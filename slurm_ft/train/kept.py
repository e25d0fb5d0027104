"""Keeps a training state in memory that the node's keeper holds, so that it survives a restart of the rank.

    kept = slurm_ft.train.keep(model=model, optimizer=optimizer)
    for step in range(kept.restore().step, steps):
        loss = ...; loss.backward()
        with kept.step():
            optimizer.step()
    kept.close()

Code that writes parameters or optimizer state outside `with kept.step()` must call `begin` before and `commit` after.
Buffers may be written at any time.

A state that DistributedDataParallel replicates is handed to the keeper only after a failure, by the survivors.
"""

from slurm_ft import optional

optional.SINGLE_REPLICA.require()

from slurm_ft.train.recovery.keeping import Restored  # noqa: E402
from slurm_ft.train.single_replica.keep import keep  # noqa: E402
from slurm_ft.train.single_replica.keeping import Kept  # noqa: E402

__all__ = ["Kept", "Restored", "keep"]

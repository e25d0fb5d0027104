"""Keeps a training state in memory that the node's keeper holds, so that it survives a restart of the rank.

    kept = slurm_ft.train.keep(model=model, optimizer=optimizer)
    for step in range(kept.restore().step, steps):
        loss = ...; loss.backward()
        with kept.step():
            optimizer.step()
    kept.close()

Code that writes parameters or optimizer state outside `with kept.step()` must call `begin` before and `commit` after.
Buffers may be written at any time.

A state that DistributedDataParallel replicates needs no keeper: the survivors of a failure write it to disk (jit/).
"""

from slurm_ft.train.kept.api import Kept, Restored, keep

__all__ = ["Kept", "Restored", "keep"]

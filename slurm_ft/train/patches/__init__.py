"""Everything that depends on the internals of torch, torchft, torchtitan, datasets and W&B.

    registry.py         every patch with its reason and tested versions, and the warnings
    <package>.py        monkey patches
    *_internals.py      accessors for private attributes
    *_bases.py          base classes that map private methods to public ones

This package imports nothing else from slurm-ft: callers pass callbacks. The bootstrap loads it before the training
script starts, so only `*_bases.py` and `torchtitan_compat.py` import third-party packages at module level.
"""

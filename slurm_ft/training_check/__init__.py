"""`slurm-ft check --training`: trains small models with and without slurm-ft, kills ranks, and compares the results."""

PART_NAMES = ("ddp", "fsdp1", "fsdp2", "offload", "replicas", "trainer", "zero")
"""Those in parts.py. `slurm-ft check` needs them for its options, and as a health check must not import more."""

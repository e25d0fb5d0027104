"""`slurm-ft check --training`: trains small models with and without slurm-ft, kills ranks, and compares the results."""

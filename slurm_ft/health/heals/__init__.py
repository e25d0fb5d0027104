"""Times the state transports of a heal between two nodes, for `slurm-ft check --hosts`."""

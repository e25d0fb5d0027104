"""Submits and starts runs: as a Slurm job, inside an existing allocation, on Kubernetes or on this machine."""
